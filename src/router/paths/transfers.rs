//! Tracks each KV transfer from its start until nothing more can be learned about it, and turns it into observations.
//!
//! ```text
//! timing.rs ─▶ in flight ─▶ endings.rs ─▶ waits for a poll ─▶ polls.rs ─▶ observe.rs ─▶ Observation
//!  sets a limit    │ overdue: a provisional observation            │ a counter that names no sender
//!                  ▼                                               ▼
//!             Observation                             groups.rs ─▶ inquiries.rs: one sender at a time
//! ```
//!
//! A transfer's time limit is its usual time plus a margin for the delays that healthy transfers also have
//! ([`seam_cores::lateness`]). `send_queues.rs` keeps slow transfers from holding up the others of their sender.

mod endings;
mod groups;
mod handshakes;
mod inquiries;
mod observe;
mod pauses;
mod polls;
mod queues;
mod records;
mod send_queues;
mod slow_links;
mod timing;
mod transfer;
mod usual;

use std::collections::BTreeMap;

pub use seam_cores::lateness::Resolution;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::observation::Observation;
use super::part::{Pair, Path, pairs_from};
use super::scales::{MAX_BESIDE, MEMORY, RECENT_MS};
use crate::engines::{EndpointId, EngineId, Engines};
use groups::Groups;
pub(super) use groups::{FailureRange, Member};
use inquiries::Inquiries;
pub(crate) use records::{Connection, PairRecord};
use records::{ModelRecord, RankRecord};
pub(crate) use slow_links::{MIN_SLOW_TRANSFERS, SlowRun};
pub(crate) use transfer::{Ending, Owner, Reported, Transfer};

/// The gateway state that this component reads.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub now: Mono,
    pub engines: &'a Engines,
    /// A random number that names this gateway's process.
    pub gateway: u64,
    /// The number of gateways that send requests to the same engines, including this one.
    pub gateways: usize,
}

impl Context<'_> {
    fn has_peers(self) -> bool {
        self.gateways > 1
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum TransferOutput {
    Observed(Observation),
    /// A transfer has joined a group in which a fetch failed. This must be shared with the other gateways.
    Joined(Member),
    Ended {
        path: Path,
        tokens: u64,
    },
    /// A leg on this rank is waiting for its KV cache. The number is the sequence number of the routing choice that
    /// placed the leg.
    Waits(EndpointId, u64),
    TestPassed {
        path: Path,
        ends: [EndpointId; 2],
        tokens: u64,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Transfers {
    /// The number of transfers since startup.
    count: u64,
    in_flight: BTreeMap<Owner, Transfer>,
    /// The transfers that have ended but still await a poll of their decode engine, keyed by that engine.
    unsettled: BTreeMap<EngineId, Vec<Transfer>>,
    /// The transfers that were judged without an engine-reported time. That time may still arrive at the end of the
    /// response.
    untimed: BTreeMap<Owner, Transfer>,
    pairs: BTreeMap<Pair, PairRecord>,
    ranks: BTreeMap<EndpointId, RankRecord>,
    /// Each model's record, keyed by the hash of the base model.
    models: BTreeMap<u64, ModelRecord>,
    /// The pairs that are clearly slower than other pairs, each with its extra time per token in microseconds.
    distant: BTreeMap<Pair, u64>,
    /// For each prefill engine, its count of KV caches that expired unfetched, and when the count last increased.
    expired: BTreeMap<EngineId, (u64, Option<Mono>)>,
    /// The last time that any rank has counted a failed fetch.
    failed_at: Option<Mono>,
    groups: Groups,
    pub(crate) inquiries: Inquiries,
    /// An exponentially decaying sum of the gateway's own pauses, in seconds.
    paused_s: f64,
    outputs: Vec<TransferOutput>,
    pub dropped: u64,
}

impl Transfers {
    pub(crate) fn take_outputs(&mut self) -> Vec<TransferOutput> {
        std::mem::take(&mut self.outputs)
    }

    /// Whether the gateway has timed any transfer.
    pub(crate) fn is_timing(&self) -> bool {
        !self.pairs.is_empty()
    }

    pub(crate) fn in_flight(&self, owner: Owner) -> Option<&Transfer> {
        self.in_flight.get(&owner)
    }

    /// All transfers in flight, with the tests last.
    pub(crate) fn all_in_flight(&self) -> impl DoubleEndedIterator<Item = &Transfer> {
        self.in_flight.values()
    }

    /// The paths and token counts of the newest transfers in flight, up to a fixed limit.
    pub(crate) fn newest_in_flight(&self) -> impl Iterator<Item = (Path, u64)> {
        self.in_flight.values().rev().take(4 * MAX_BESIDE).map(|it| (it.path, it.new_tokens))
    }

    /// The tests that have ended, but whose failure the next poll could still reveal.
    pub(crate) fn unsettled_tests(&self, now: Mono) -> impl Iterator<Item = &Transfer> {
        self.unsettled.values().flatten().filter(move |it| it.is_test() && self.may_have_failed(now, it.decode))
    }

    /// Whether a transfer to this engine waits for its next poll.
    pub(crate) fn awaits_poll(&self, engine: EngineId) -> bool {
        self.unsettled.contains_key(&engine)
            || self.in_flight.values().any(|it| it.is_test() && it.decode.engine == engine)
    }

    /// Whether an inquiry, or the result of a test, waits for this engine's counters.
    pub(crate) fn needs_poll(&self, now: Mono, engine: EngineId) -> bool {
        let mut unsettled = self.unsettled.get(&engine).into_iter().flatten();
        self.inquiries.awaits_poll(engine) || unsettled.any(|it| it.is_test() && self.may_have_failed(now, it.decode))
    }

    pub(crate) fn has_open_groups(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(crate) fn change_owner(&mut self, from: Owner, owner: Owner) {
        if let Some(transfer) = self.in_flight.remove(&from) {
            self.in_flight.insert(owner, Transfer { owner, ..transfer });
        }
    }

    /// Records that a request's response has ended, so the engine can no longer report a time for its transfer.
    pub(crate) fn end_response(&mut self, request: u64) {
        self.untimed.remove(&Owner::Request(request));
    }

    pub(crate) fn pair(&self, pair: Pair) -> Option<&PairRecord> {
        self.pairs.get(&pair)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Pair, &PairRecord)> {
        self.pairs.iter()
    }

    pub(crate) fn pairs_of_sender(&self, prefill: EngineId) -> impl Iterator<Item = (&Pair, &PairRecord)> {
        self.pairs.range(pairs_from(prefill))
    }

    /// The prefill engines on which a KV cache has expired since this time.
    pub(crate) fn senders_with_expired_kv(&self, since: Mono) -> impl Iterator<Item = EngineId> {
        self.expired.iter().filter(move |(_, (_, at))| *at > Some(since)).map(|(id, _)| *id)
    }

    /// Whether the rank has sent a KV cache since its start, so that some decode rank is connected to it.
    pub(crate) fn has_sent_kv(&self, rank: EndpointId) -> bool {
        self.ranks.get(&rank).is_some_and(|it| it.has_sent_kv)
    }

    /// Whether a transfer of this rank has begun after `other`, and has arrived in time.
    pub(crate) fn has_overtaken(&self, rank: EndpointId, other: &Transfer) -> bool {
        self.ranks.get(&rank).is_some_and(|it| it.timely_at > other.since)
    }

    /// Whether an apparently successful transfer to this rank may in fact have failed quickly, which only the next poll
    /// can show. Recent failures at any rank count, because a sender that fails at one rank may be failing at all of
    /// them.
    fn may_have_failed(&self, now: Mono, rank: EndpointId) -> bool {
        self.has_recent_failures(now, rank) || self.failed_at.is_some_and(|at| now.ms_since(at) < RECENT_MS)
    }

    fn has_recent_failures(&self, now: Mono, rank: EndpointId) -> bool {
        self.ranks.get(&rank).and_then(|it| it.failed_at).is_some_and(|at| now.since(at) < MEMORY)
    }

    /// Whether the rank's last poll has shown a failure in a group that included a test.
    pub(crate) fn has_just_failed_test(&self, rank: EndpointId) -> bool {
        self.ranks.get(&rank).is_some_and(|it| it.has_failed_test)
    }

    pub(crate) fn counts_reads(&self, rank: EndpointId) -> bool {
        self.ranks.get(&rank).and_then(|it| it.meter).is_some_and(|it| it.counts_reads)
    }

    /// The extra time per token that a distant pair takes compared with other pairs, in microseconds; 0 for any other
    /// pair.
    #[inline]
    pub(crate) fn extra_us(&self, pair: Pair) -> u64 {
        self.distant.get(&pair).copied().unwrap_or(0)
    }

    /// The distant pairs that have had several slow transfers, and no quick one since.
    pub(crate) fn slow_pairs(&self) -> impl Iterator<Item = (&Pair, SlowRun)> {
        self.distant
            .keys()
            .filter_map(|pair| Some((pair, self.pairs.get(pair)?.slow_run?)))
            .filter(|(_, run)| run.count > 1)
    }

    /// A quick check of whether every pair of this prefill engine could be distant (clearly slower than other pairs).
    /// It looks only at the first pair. If that pair is not distant, the answer is certainly no.
    #[inline]
    pub(crate) fn may_be_distant(&self, prefill: EngineId) -> bool {
        !self.distant.is_empty()
            && self.pairs_of_sender(prefill).next().is_some_and(|(pair, _)| self.extra_us(*pair) > 0)
    }
}
