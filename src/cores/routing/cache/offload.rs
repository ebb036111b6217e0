//! What is known about an endpoint's offloaded cache. `hits.rs` uses and corrects it.

use serde::{Deserialize, Serialize};

use super::prefix::PrefixIndex;
use crate::cores::routing::copy_on_write::CopyOnWrite;

/// The cache beyond an endpoint's GPU: CPU offloading, LMCache or HiCache. It also holds what the GPU holds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Offload {
    /// See [`RankStatus::offload_tokens`](crate::engines::RankStatus::offload_tokens).
    pub(super) reported_tokens: Option<u64>,
    /// Its size as far as hits have shown it, if the engine reports none.
    pub(super) learned_tokens: u64,
    /// The prefixes in the GPU, while the endpoint's index is larger than that.
    pub(super) in_gpu: Option<CopyOnWrite<PrefixIndex>>,
    pub(super) unexpected_hits: u8,
}

impl Offload {
    pub(crate) fn report(&mut self, tokens: Option<u64>) {
        // A poll may lack some metrics, while the cache lasts as long as its process.
        self.reported_tokens = tokens.or(self.reported_tokens);
    }
}
