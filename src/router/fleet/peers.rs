//! State that gateways exchange so that several route as one: where prompts were sent, the work in flight, the state of
//! KV paths, and the results of output checks.

use std::collections::BTreeMap;

use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};

use super::Fleet;
use crate::cache::{BLOCKS_PER_SAMPLE, Blocks, PREFIX_HASH_VERSION, samples};
use crate::engines::{EngineNotes, Engines, Work};
use crate::health::{CheckMode, SharedCheck, SharedVerdict};
use crate::paths::{SharedMember, SharedSample};
use crate::placement::RecentPrompts;
use crate::queue::{Backlogs, Expectation};

/// One gateway's update for another. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerUpdate {
    /// The prompts since the last update, with their engines.
    sent: Vec<(NodeName, Blocks)>,
    /// The definition of the hashes in `sent`.
    pub hash_version: u32,
    /// The rank of each entry of `sent`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sent_ranks: Vec<u16>,
    /// The work in flight on each engine. A total, not a delta, so a lost update causes no drift.
    work: BTreeMap<NodeName, Work>,
    /// The work in flight by rank, for engines with several.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    rank_work: BTreeMap<NodeName, Vec<Work>>,
    /// The requests queued in the gateway itself.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    backlogs: Backlogs,
    /// The classes that have recently sent requests to the gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    expected: Vec<Expectation>,
    /// The samples of KV transfers since the last update.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<SharedSample>,
    /// The transfers since the last update whose decode ranks have counted a failed fetch.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<SharedMember>,
    /// Set if the gateway runs output checks. The gateway with the lowest ticket is the first to run a check that is
    /// due.
    #[serde(skip_serializing_if = "Option::is_none")]
    check_ticket: Option<u64>,
    /// The output checks that have run since the last update. The receiving gateway passes each to its router as a
    /// separate input, without the check's text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<SharedCheck>,
    /// All current verdicts of wrong output, so that a gateway that joined later learns of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    verdicts: Vec<SharedVerdict>,
    /// All that the gateway knows about engines and that their polls do not show.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    notes: EngineNotes,
}

/// `Eq` is sound because the floats come from clocks and from JSON, and so are never NaN.
impl Eq for PeerUpdate {}

impl PeerUpdate {
    /// Replaces the hash of each block.
    pub fn map_hashes(&mut self, map: impl Fn(u64) -> u64) {
        for (_, blocks) in &mut self.sent {
            *blocks = blocks.iter().copied().map(&map).collect();
        }
    }

    /// Drops the prompts unless their hashes have this version.
    pub fn keep_hashes_of(&mut self, version: u32) {
        if self.hash_version != version {
            (self.sent, self.sent_ranks) = Default::default();
        }
    }

    /// The number of blocks in all its prompts.
    pub fn block_count(&self) -> usize {
        self.sent.iter().map(|(_, blocks)| blocks.len()).sum()
    }
}

impl Fleet {
    /// Returns the next update for a peer gateway, and the number of prompts that were dropped before they could be
    /// sent to that peer. `cursor` tracks what the peer has been sent, and starts as `None`.
    pub fn peer_update(&self, cursor: &mut Option<usize>) -> (PeerUpdate, usize) {
        let RecentPrompts { prompts, dropped, .. } = &*self.placement.recent_prompts;
        let total = dropped + prompts.len();
        let known = cursor.replace(total).unwrap_or(total);
        let new = prompts.iter().skip(known.saturating_sub(*dropped));
        let (sent, sent_ranks) = new.map(|(engine, rank, blocks)| ((engine.clone(), blocks.clone()), *rank)).unzip();
        let check_ticket = (self.checks.mode != CheckMode::Off).then_some(self.checks.ticket);
        let mut update = PeerUpdate {
            sent,
            hash_version: PREFIX_HASH_VERSION,
            sent_ranks,
            check_ticket,
            verdicts: self.checker().shared_verdicts(),
            notes: self.engines.notes(),
            backlogs: self.demand.backlogs.clone(),
            expected: self.queue.expected.shared(),
            ..PeerUpdate::default()
        };
        for engine in self.engines.iter() {
            let ranks = engine.endpoints.iter().map(|endpoint| endpoint.shared_work(self.now));
            let total = Work::sum(ranks.clone());
            if total != Work::default() {
                update.work.insert(engine.contact.name.clone(), total);
                update
                    .rank_work
                    .extend((engine.endpoints.len() > 1).then(|| (engine.contact.name.clone(), ranks.collect())));
            }
        }
        (update, dropped.saturating_sub(known))
    }

    /// Merges another gateway's [`prefixes`](Engines::prefixes).
    pub(crate) fn inherit_prefixes(&mut self, name: &NodeName, rank: u16, blocks: &[(u64, u64)]) {
        let Some(engine) = self.engines.id_of(name).and_then(|id| self.engines.by_id_mut(id)) else { return };
        let Some(endpoint) = engine.endpoints.get_mut(usize::from(rank)) else { return };
        endpoint.inherit_prefixes(blocks);
        let sampled = blocks.iter().step_by(BLOCKS_PER_SAMPLE).map(|(block, _)| *block);
        self.placement.homes.record_blocks(engine, sampled);
    }

    pub(crate) fn apply_peer_update(&mut self, gateway: &NodeName, update: &PeerUpdate) {
        if *update == PeerUpdate::default() {
            self.other_gateways.remove(gateway);
        } else {
            self.other_gateways.insert(gateway.clone());
        }
        self.demand.set_peer_backlogs(gateway, &update.backlogs);
        self.queue.expected.set_of_peer(gateway, &update.expected);
        self.update_checks(|checker| checker.set_peer(gateway, update.check_ticket, &update.verdicts));
        // An inherited verdict begins a cache epoch. The notes come second, so that this is not one beyond the peer's.
        self.engines.set_peer_notes(gateway, &update.notes);
        self.update_paths(|paths, cx| paths.adopt(cx, &update.samples, &update.members));
        for ((name, blocks), rank) in update.sent.iter().zip(&update.sent_ranks) {
            let Some(engine) = self.engines.id_of(name).and_then(|id| self.engines.by_id_mut(id)) else { continue };
            if let Some(endpoint) = engine.endpoints.get_mut(usize::from(*rank)) {
                // Stop counting these tokens as young here, because the peer counts them from now on.
                samples(blocks).for_each(|(block, _)| endpoint.young.forget_if_idle(block));
                endpoint.remember_prompt(blocks);
                endpoint.served_at = self.now;
                self.protection.record_arrival(self.now, blocks);
                self.placement.homes.record_prompt(engine, blocks);
            }
        }
        for engine in self.engines.iter_mut() {
            // Look up the peer's work under the engine's configured name first. A peer that does not know the engine's
            // agent yet still uses that name.
            let direct_name = engine.direct_name.as_ref().filter(|name| update.work.contains_key(*name));
            let name = direct_name.unwrap_or(&engine.contact.name);
            let count = engine.endpoints.len();
            let by_rank = update.rank_work.get(name).filter(|ranks| ranks.len() == count);
            let total = update.work.get(name).copied().unwrap_or_default();
            for (rank, endpoint) in engine.endpoints.iter_mut().enumerate() {
                let share = |all: u32| all / count as u32 + u32::from((rank as u32) < all % count as u32);
                let work = by_rank.and_then(|ranks| ranks.get(rank).copied()).unwrap_or_else(|| Work {
                    prefill_tokens: share(total.prefill_tokens),
                    prefills: share(total.prefills),
                    responses: share(total.responses),
                    cancelled: share(total.cancelled),
                    young_tokens: share(total.young_tokens),
                    ..total
                });
                if work.responses > 0 || work.prefills > 0 {
                    endpoint.served_at = self.now;
                }
                endpoint.set_peer_work(self.now, gateway, work);
            }
        }
    }
}

impl Engines {
    /// The prefix index of one endpoint, for a gateway that has just started: each block with its tokens.
    pub fn prefixes(&self, engine: &NodeName, rank: u16) -> Vec<(u64, u64)> {
        let endpoint = self.named(engine).and_then(|engine| engine.endpoints.get(usize::from(rank)));
        endpoint.map(|endpoint| endpoint.prefixes.entries().collect()).unwrap_or_default()
    }

    /// The available prefill and aggregated engines, each with its number of ranks.
    pub fn prompt_engines(&self) -> impl Iterator<Item = (&NodeName, u16)> {
        let engines = self.iter().filter(|engine| engine.has_role(Role::Prefill) || engine.status.aggregated_only);
        engines.filter(|engine| engine.is_serving()).map(|engine| (&engine.contact.name, engine.endpoints.len() as u16))
    }
}
