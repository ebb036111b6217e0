//! What is known about an endpoint's offloaded cache. `hits.rs` uses and corrects it.

use serde::{Deserialize, Serialize};

use super::prefix::PrefixIndex;
use crate::copy_on_write::CopyOnWrite;

/// The cache beyond an endpoint's GPU: CPU offloading, LMCache or HiCache. Its contents include those of the GPU's
/// cache.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Offload {
    /// See [`RankStatus::offload_tokens`](seam_engines::RankStatus::offload_tokens).
    pub(super) reported_tokens: Option<u64>,
    /// The size of the cache as inferred from cache hits. Used if the engine reports no size.
    pub(super) learned_tokens: u64,
    /// An index of only the prefixes that are in the GPU. Set while the endpoint's total cache is larger than the
    /// GPU's.
    pub(super) in_gpu: Option<CopyOnWrite<PrefixIndex>>,
    pub(super) unexpected_hits: u8,
}

impl Offload {
    pub fn report(&mut self, tokens: Option<u64>) {
        // Keep the previous size if this poll lacks the metric. The cache exists for as long as the engine's process
        // does.
        self.reported_tokens = tokens.or(self.reported_tokens);
    }
}
