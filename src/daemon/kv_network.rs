//! Finds and probes the network over which this host's engines move their KV caches.
//! [`seam_cores::kv_network`] judges the results.
//!
//! Two tasks share the state in `state.rs`. `survey.rs` keeps this host's ports open, with the evidence from `usage.rs`.
//! `prober.rs` probes from those ports, and has `verdicts.rs` pass the results to the policy and the gateways.

pub(super) mod handles;
mod port;
pub(super) mod prober;
mod rdma;
pub(super) mod state;
pub(super) mod survey;
mod usage;
mod verdicts;
