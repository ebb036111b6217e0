//! Fuzz targets for Seam's untrusted input, one module per target.
//!
//! A target accepts any bytes and must not panic, hang or use unbounded memory. Each also asserts invariants of the
//! input that Seam accepts. `fuzz_targets/` connects the targets to libFuzzer; the `smoke` program runs them with
//! seeded mutations on any machine that builds Seam.

pub mod api;
pub mod codec;
pub mod config;
pub mod gateway;
pub mod journal;
pub mod mesh;
pub mod rail;
pub mod record;
pub mod replay;
pub mod trace;
pub mod whatif;

/// A fuzz target.
pub struct Target {
    /// The name of the target and of its program.
    pub name: &'static str,
    /// Runs the target on arbitrary bytes.
    pub run: fn(&[u8]),
    /// Returns the seed corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Every target.
pub const TARGETS: [Target; 11] = [
    Target { name: "api", run: api::run, seeds: api::seeds },
    Target { name: "codec", run: codec::run, seeds: codec::seeds },
    Target { name: "config", run: config::run, seeds: config::seeds },
    Target { name: "gateway", run: gateway::run, seeds: gateway::seeds },
    Target { name: "journal", run: journal::run, seeds: journal::seeds },
    Target { name: "mesh", run: mesh::run, seeds: mesh::seeds },
    Target { name: "rail", run: rail::run, seeds: rail::seeds },
    Target { name: "record", run: record::run, seeds: record::seeds },
    Target { name: "replay", run: replay::run, seeds: replay::seeds },
    Target { name: "trace", run: trace::run, seeds: trace::seeds },
    Target { name: "whatif", run: whatif::run, seeds: whatif::seeds },
];

/// Prefixes each of `bodies` with `choice`, the byte that selects a target's input format.
fn chosen(choice: u8, bodies: &[&[u8]]) -> Vec<Vec<u8>> {
    bodies.iter().map(|body| [&[choice], *body].concat()).collect()
}
