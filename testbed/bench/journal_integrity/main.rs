//! Long-running checks of real agents' journals.
//!
//! `cargo bench --profile dev --bench journal_integrity -- mesh [REQUESTS] | kills [TIMES [SEED]]`
//!
//! - `mesh`: sends 2,000 requests through two prefill and two decode hosts while a path is gray, a decode host is
//!   killed and another joins. Every node's journal must replay identically. Under other rules, each choice
//!   that differs must name its rule.
//! - `kills`: kills agents at random times under load (default: 8 times; the full run is 50). After each kill the
//!   journal must be readable, replay identically to its end, and have lost no more than `journal.fsync` allows.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    missing_docs,
    reason = "a check fails by panicking"
)]

mod journals;
mod kills;
mod load;
mod mesh;

#[path = "../../../tests/support"]
#[allow(dead_code, reason = "each crate uses a part of the shared support")]
mod support {
    pub(crate) mod common;
    pub(crate) mod ports;
    pub(crate) mod process;
}

const USAGE: &str = "mesh [REQUESTS] | kills [TIMES [SEED]]";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let number =
        |at: usize| arguments.get(at).map(|text| text.parse::<u64>().unwrap_or_else(|_| panic!("{text}: {USAGE}")));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let began = std::time::Instant::now();
    match arguments.first().map(String::as_str) {
        Some("mesh") => runtime.block_on(mesh::run(number(1).unwrap_or(mesh::REQUESTS))),
        Some("kills") => {
            let seed = number(2).unwrap_or_else(|| u64::from(std::process::id()));
            runtime.block_on(kills::run(number(1).unwrap_or(kills::DEFAULT_KILLS), seed));
        }
        _ => panic!("found {arguments:?}, allowed {USAGE}"),
    }
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    println!("passed in {:.0} s; load {}", began.elapsed().as_secs_f64(), load.trim());
}
