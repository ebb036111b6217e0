//! Remembers the streams that broke, so that their clients' retries go to another engine. A retry would otherwise
//! follow its cached prompt to the same engine.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::breaker::MAX_OPEN_MS;
use crate::engines::EngineId;
use crate::request::RequestProfile;

/// The size limit of the table. It exceeds the number of streams that several engines run at once.
const MAX_PROMPTS: usize = 16_384;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BrokenStreams {
    /// For each [`key`](Self::key): the engine on which the stream broke, the time at which it broke, and the number of
    /// retries that are still expected.
    by_prompt: BTreeMap<u64, (EngineId, Mono, u32)>,
    /// The number of streams dropped since startup because the table was full.
    pub(crate) dropped: u64,
}

impl BrokenStreams {
    /// A key that matches a retry to the original request, even if the retry appends the partial answer to the prompt.
    pub(crate) fn key(demand: &RequestProfile) -> u64 {
        demand.blocks.last().copied().unwrap_or(demand.fingerprint)
    }

    pub(crate) fn record(&mut self, now: Mono, key: u64, engine: EngineId) {
        if self.by_prompt.len() >= MAX_PROMPTS {
            self.dropped += 1;
            return;
        }
        let retries = self.by_prompt.get(&key).map_or(0, |(_, _, retries)| *retries);
        self.by_prompt.insert(key, (engine, now, retries + 1));
    }

    /// If this request looks like the retry of a broken stream, returns the engine on which that stream broke. Each
    /// broken stream matches only once, because many other prompts may share its prefix.
    pub(crate) fn take(&mut self, demand: &RequestProfile) -> Option<EngineId> {
        self.by_prompt.first_key_value()?;
        let mut keys = demand.blocks.iter().rev().chain([&demand.fingerprint]);
        let key = keys.find(|key| self.by_prompt.get(key).is_some_and(|(_, _, retries)| *retries > 0))?;
        let (engine, _, retries) = self.by_prompt.get_mut(key)?;
        *retries -= 1;
        Some(*engine)
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.by_prompt.retain(|_, (_, at, retries)| *retries > 0 && now.ms_since(*at) < MAX_OPEN_MS);
    }
}
