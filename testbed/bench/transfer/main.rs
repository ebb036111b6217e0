//! Measures each backend's throughput between two processes on loopback. The baselines are plain TCP, a memory copy, a
//! hash, a cipher, and each bare library. Every round runs all of them. Prints the median, minimum and maximum over the
//! rounds, as a table and as one line of JSON.
//!
//! `cargo bench --features nixl,ucx --bench transfer [-- ROUNDS [BYTES...]]`. NIXL is measured if `SEAM_NIXL_LIBRARY`
//! points to its wheel's libraries, UCX if its library is found, and `ucx_perftest` if it is installed.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs)]

mod ends;
mod plain;
mod tcp;

use std::collections::BTreeMap;
use std::time::Duration;

use seam_types::stats::quantile;

use ends::{Kind, Sender};

/// The same allocator as the agent.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: u64 = 1024 * 1024;
const SIZES: [u64; 4] = [MIB / 16, MIB, 16 * MIB, 64 * MIB];
const ROUNDS: usize = 5;
/// After this long, the threads of both ends are asleep.
const PAUSE: Duration = Duration::from_millis(200);
const PROBES: usize = 400;

/// Results by name and size, in GB/s.
#[derive(Default)]
struct Table(BTreeMap<(String, u64), Vec<f64>>);

impl Table {
    fn add(&mut self, name: &str, bytes: u64, gb_per_s: f64) {
        self.0.entry((name.to_owned(), bytes)).or_default().push(gb_per_s);
    }

    fn median(&self, name: &str, bytes: u64) -> Option<f64> {
        self.0.get(&(name.to_owned(), bytes)).map(|values| median(values))
    }
}

fn median(values: &[f64]) -> f64 {
    quantile(&mut values.to_vec(), 0.5).unwrap()
}

/// The median of several measurements in a row, after one that warms up. The bare libraries are warm too.
fn warm(mut measure: impl FnMut() -> f64) -> f64 {
    measure();
    median(&Vec::from_iter((0..plain::TIMES).map(|_| measure())))
}

/// The baseline that a backend is compared with.
fn baseline(name: &str) -> Option<&'static str> {
    Some(match name {
        "quic write" | tcp::HASHED => tcp::BARE,
        "nixl put" | "nixl write" => plain::NIXL,
        "ucx put" | "ucx write" => plain::UCX,
        "ucx puts, 8 at once" => plain::UCX_AT_ONCE,
        _ => return None,
    })
}

fn main() {
    let mut words = std::env::args().skip(1).filter(|word| word != "--bench");
    let first = words.next();
    if first.as_deref() == Some(ends::RECEIVER) {
        return ends::receive(&words.collect::<Vec<_>>());
    }
    let rounds = first.map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let mut sizes: Vec<u64> = words.map(|bytes| bytes.parse().unwrap()).collect();
    if sizes.is_empty() {
        sizes = SIZES.to_vec();
    }
    let largest = *sizes.iter().max().unwrap();

    let dir = tempfile::tempdir().unwrap();
    let senders: Vec<Sender> =
        Kind::here().into_iter().map(|kind| Sender::start(kind, dir.path(), largest).unwrap()).collect();
    let load_before = plain::load();
    let (mut table, mut probes) = (Table::default(), BTreeMap::<&str, Vec<f64>>::new());
    for round in 0..=rounds {
        let mut round_of = Table::default();
        for bytes in &sizes {
            for sender in &senders {
                let name = sender.kind.name();
                for (at_once, what) in [(1, "put"), (plain::AT_ONCE, "puts, 8 at once")] {
                    if let Some(put) = sender.put(*bytes, at_once) {
                        round_of.add(&format!("{name} {what}"), *bytes, put);
                    }
                }
                round_of.add(&format!("{name} write"), *bytes, warm(|| sender.write(*bytes)));
                std::thread::sleep(PAUSE);
                round_of.add(&format!("{name} write after a pause"), *bytes, sender.write(*bytes));
            }
            if let Some(tcp) = senders.iter().find_map(|sender| sender.tcp.as_ref()) {
                round_of.add(tcp::BARE, *bytes, warm(|| tcp.write(*bytes, false)));
                round_of.add(tcp::HASHED, *bytes, warm(|| tcp.write(*bytes, true)));
            }
            for (name, gb_per_s) in plain::round(*bytes) {
                round_of.add(name, *bytes, gb_per_s);
            }
        }
        for sender in &senders {
            let times = (0..PROBES / rounds.max(1)).map(|_| sender.probe_us());
            let times: Vec<f64> = times.collect();
            if round > 0 {
                probes.entry(sender.kind.name()).or_default().extend(times);
            }
        }
        for (name, bytes, gb_per_s) in plain::libraries(&sizes) {
            round_of.add(name, bytes, gb_per_s);
        }
        // The first round warms connections and memory.
        if round > 0 {
            round_of.0.into_iter().for_each(|((name, bytes), values)| table.add(&name, bytes, values[0]));
        }
    }
    print(&table, &probes, &sizes, load_before);
}

fn print(table: &Table, probes: &BTreeMap<&str, Vec<f64>>, sizes: &[u64], load_before: f64) {
    println!("GB/s, medians [min, max]; load {load_before:.1} before, {:.1} after", plain::load());
    print!("{:<28}", "bytes");
    sizes.iter().for_each(|bytes| print!("{bytes:>22}"));
    println!();
    let mut names: Vec<&String> = table.0.keys().map(|(name, _)| name).collect();
    names.dedup();
    let mut json = Vec::new();
    for name in names {
        print!("{name:<28}");
        for bytes in sizes {
            let Some(values) = table.0.get(&(name.clone(), *bytes)) else {
                print!("{:>22}", "–");
                continue;
            };
            let least = values.iter().copied().fold(f64::MAX, f64::min);
            let most = values.iter().copied().fold(0.0, f64::max);
            print!("{:>22}", format!("{:.3} [{least:.3}, {most:.3}]", median(values)));
            json.push(serde_json::json!({"name": name, "bytes": bytes, "gb_per_s": values}));
        }
        println!();
        let ratio = |bytes: &u64| Some(table.median(name, *bytes)? / table.median(baseline(name)?, *bytes)?);
        if sizes.iter().any(|bytes| ratio(bytes).is_some()) {
            print!("{:<28}", format!("  of {}", baseline(name).unwrap_or_default()));
            sizes.iter().for_each(|bytes| print!("{:>22}", ratio(bytes).map_or("–".into(), |r| format!("{r:.2}"))));
            println!();
        }
    }
    for (name, times) in probes {
        let [p50, p99] = [0.5, 0.99].map(|share| quantile(&mut times.clone(), share).unwrap());
        println!("probe of 64 B over {name}: p50 {p50:.0} µs, p99 {p99:.0} µs");
        json.push(serde_json::json!({"name": format!("{name} probe"), "bytes": 64, "us": {"p50": p50, "p99": p99}}));
    }
    println!("{}", serde_json::Value::from(json));
}
