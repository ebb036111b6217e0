//! Measures the cost of an agent's history: retained decisions and journal segments. `testbed/bench/instructions
//! growth` measures growth inside the cores.
//!
//! `cargo bench --bench growth`
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

mod agents;
#[allow(dead_code, reason = "shared with the benchmark of routes")]
mod client;

use std::fs::File;
use std::time::{Duration, Instant};

use seam_types::stats::quantile;

use agents::{Mesh, load, until};
use client::Script;

const CANDIDATES: usize = 8;
const REQUEST: &str = r#"{"workload":"batch","kv_bytes":65536}"#;
const SEGMENT_BYTES: u64 = 64 << 20;

fn main() {
    println!("load {}", load());
    decisions();
    segments();
}

fn decisions() {
    let mesh = Mesh::new("lan");
    let _decode = mesh.decode("d0", true);
    let prefill = mesh.prefill("p0", CANDIDATES);
    until("a host has capacity", || prefill.post("/v1/route", REQUEST).contains("\"lease\":{"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let script = Script::post("/v1/route", REQUEST, true);
    println!("{:>10} {:>16} {:>22} {:>8}", "decisions", "µs per route", "ms per lookup miss", "MB");
    let mut made = 0;
    for wanted in [1_000, 10_000, 100_000, 1_000_000] {
        let (before, cpu_s) = (made, prefill.cpu_s());
        while made < wanted {
            let time = Duration::from_micros(wanted as u64 * 5);
            made += runtime.block_on(client::run(prefill.api, &script, 32, time)).latencies_us.len();
        }
        let route_us = (prefill.cpu_s() - cpu_s) * 1e6 / (made - before) as f64;
        let find_ms = median_ms(|| _ = prefill.get("/v1/requests/none"));
        println!("{made:>10} {route_us:>16.0} {find_ms:>22.2} {:>8.0}", prefill.rss_anon() as f64 / 1e6);
    }
}

/// Startup lists all segments but reads only the newest, so the others can be sparse files of the right size.
fn segments() {
    println!("{:>10} {:>16} {:>8}", "segments", "ms to start", "MB");
    for count in [85, 850, 8_500] {
        let (mesh, dir) = (Mesh::new("lan"), tempfile::tempdir().unwrap());
        let more = format!("[journal]\ndir = \"{}\"\nretain = \"1TiB\"\n", dir.path().display());
        let start = || mesh.agent("g0", "router", true, &more);
        drop(start());
        for number in 0..count {
            let name = seam_journal::segment_name(&"g0".parse().unwrap(), 1, number);
            File::create(dir.path().join(name)).unwrap().set_len(SEGMENT_BYTES).unwrap();
        }
        let start_ms = median_ms(|| drop(start()));
        println!("{count:>10} {start_ms:>16.0} {:>8.1}", start().rss_anon() as f64 / 1e6);
    }
}

fn median_ms(mut work: impl FnMut()) -> f64 {
    let mut times = [(); 9].map(|()| {
        let begun = Instant::now();
        work();
        begun.elapsed().as_secs_f64() * 1e3
    });
    quantile(&mut times, 0.5).unwrap()
}
