//! Judges the network over which engines move their KV caches. It is seldom the one that carries the mesh.
//!
//! ```text
//! decode host                                          prefill host
//! engine's bytes ─┐
//! RDMA counters ──┼─▶ carrier.rs ─▶ ports.rs ── RPC ──▶ links.rs: pairs the ports, and schedules their probes
//! tcp.rs ─────────┘   what carries   which ports            │
//!                     the KV         to probe               ▼
//!                                                       loss.rs: judges one link's trains ─▶ fault.rs
//! ```
//!
//! A *link* joins a port of a prefill host to a port of a decode host. No field of a request picks a port, so links are
//! not alternatives: one fault counts against every rank that uses its port.

pub mod carrier;
pub mod fault;
pub mod links;
mod loss;
pub mod ports;
pub mod report;
pub mod restarts;
pub mod tcp;
pub mod train;

#[cfg(test)]
mod tests;
