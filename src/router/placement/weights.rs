//! The weights of the cost function that an operator may set, as `[gateway.cost]`.
//!
//! The defaults are tuned on modelled engines with `testbed/incidents/run tune`. The default for `offload` comes from a
//! ratio of times instead: PCIe loads a token of Llama 3.1 8B in about a seventh of the time that an H100 needs to
//! compute it, and each load also waits for one step.

use serde::{Deserialize, Serialize};

/// The weights of the cost function. Factors are in percent, so that costs stay integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Weights {
    /// The extra cost of an uncached token, relative to the time to compute it. Such a token delays later prompts, and
    /// ends up cached twice.
    pub cache_percent: u32,
    /// The cost of adding a token to a cache that is full of young (recently used) tokens, relative to the time to
    /// compute it.
    pub evict_percent: u32,
    /// The cost of loading an offloaded token, relative to the time to compute it. At most 100.
    pub offload_percent: u32,
    /// The cost of each token of KV memory in use, which every decode step reads, relative to the time to compute one.
    pub context_percent: u32,
    /// The cost of each response in the batch, in microseconds.
    pub batch_us: u32,
    /// The cost of moving a session to another endpoint, in microseconds. Bounds the extra load that affinity accepts.
    pub session_us: u32,
}

impl Weights {
    pub const DEFAULT: Self = Self {
        cache_percent: 400,
        evict_percent: 200,
        offload_percent: 25,
        context_percent: 5,
        batch_us: 20_000,
        session_us: 300_000,
    };
}

impl Default for Weights {
    fn default() -> Self {
        Self::DEFAULT
    }
}
