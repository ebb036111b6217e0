//! Workloads of the cores whose instructions `testbed/bench/instructions` counts. Arguments: a subject and its size.
//! Prints the number of iterations inside [`counted`], and the size of the subject's state in KiB.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::panic, reason = "a program, not a library")]

mod fabric;
mod gateway;
mod paths;
mod routes;

use std::hint::black_box;

use seam_cores::health::Thresholds;
use seam_cores::policy::decide::{Terms, decide};
use seam_types::model::Profile;

const ROUNDS: usize = 100;

/// One iteration, which receives its index.
type Work = Box<dyn FnMut(usize)>;

fn main() {
    let mut words = std::env::args().skip(1).filter(|word| word != "--bench");
    let subject = words.next().unwrap_or_else(|| "decision".to_owned());
    let size = words.next().map_or(8, |size| size.parse().unwrap());
    let before_kib = anonymous_kib();
    let mut work = match subject.as_str() {
        "decision" => decisions(Profile::Mesh, size),
        "reference" => decisions(Profile::Reference, size),
        "route-members" => routes::among(size, 0),
        "route-leases" => routes::among(16, size),
        "complaint-members" => routes::complaints(size),
        "gateway-engines" => gateway::requests(gateway::Sizes { engines: size, ..gateway::USUAL }),
        "gateway-ranks" => gateway::requests(gateway::Sizes {
            engines: 100,
            ranks: size as u32,
            has_agents: false,
            blocks: 65_536,
            ..gateway::USUAL
        }),
        "gateway-requests" => gateway::requests(gateway::Sizes { in_flight: size, ..gateway::USUAL }),
        "gateway-prompt" => gateway::requests(gateway::Sizes { prompt_bytes: size, ..gateway::USUAL }),
        "gateway-prefixes" => gateway::requests(gateway::Sizes { blocks: size, ..gateway::USUAL }),
        "gateway-wide-fault" => paths::wide_fault(size),
        other => panic!("found the subject {other:?}, allowed those of testbed/bench/instructions"),
    };
    let kib = anonymous_kib().saturating_sub(before_kib);
    // Warm up, so that one-time initialisation is not counted.
    (0..ROUNDS / 10).for_each(&mut work);
    let started = std::time::Instant::now();
    counted(&mut work);
    eprintln!("{:.1?} each", started.elapsed() / ROUNDS as u32);
    println!("{ROUNDS} {kib}");
}

#[inline(never)]
fn counted(work: &mut Work) {
    (ROUNDS..2 * ROUNDS).for_each(work);
}

/// A decision among `count` candidates, including its record.
fn decisions(profile: Profile, count: usize) -> Work {
    let (thresholds, workload) = (Thresholds::of(profile), fabric::interactive());
    let (context, candidates) = (fabric::context(&workload), fabric::candidates(count));
    Box::new(move |_| {
        let decision = decide(&Terms::new(profile, &thresholds, &workload), black_box(&candidates));
        black_box(context.clone().with_decision(&candidates, &decision));
    })
}

fn anonymous_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}
