//! Benchmarks a decision: by itself, with its record, and with the record serialised as JSON.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, reason = "a program, not a library")]

mod each;
mod fabric;

use std::hint::black_box;
use std::time::Instant;

use seam_cores::health::Thresholds;
use seam_cores::policy::decide::{Terms, decide};
use seam_types::model::Profile;

fn main() {
    let thresholds = Thresholds::default();
    let workload = fabric::interactive();
    let context = fabric::context(&workload);
    for count in [1, 8, 64, 256, 1024] {
        let candidates = fabric::candidates(count);
        let decided = || decide(&Terms::new(Profile::Reference, &thresholds, &workload), black_box(&candidates));
        let recorded = || context.clone().with_decision(&candidates, &decided());
        time(&format!("decide/alone/{count}"), count, decided);
        time(&format!("decide/record/{count}"), count, recorded);
        time(&format!("decide/json/{count}"), count, || serde_json::to_vec(&recorded()));
    }
}

fn time<T>(name: &str, candidates: usize, work: impl Fn() -> T) {
    let times = (100_000 / candidates) as u32;
    each::print(name, times, || {
        let start = Instant::now();
        (0..times).for_each(|_| drop(black_box(work())));
        start.elapsed()
    });
}
