//! What the other components may ask about the paths, apart from the assessment of one path for one request.

use std::collections::BTreeMap;

use seam_cores::policy::limits::Limits;
use seam_engines::LinkFault;
use seam_types::core::Mono;

use super::Paths;
use super::estimates::{Exposure, PathCondition, Suspect};
use super::part::{End, Pair, Part, Path, Side};
use super::transfers::{Owner, PairRecord, Resolution, SlowRun, Transfer};
use crate::engines::{EndpointId, EngineId, Engines};

/// Faults.
impl Paths {
    pub fn has_gray(&self) -> bool {
        self.estimates.has_gray()
    }

    /// Whether any part is suspect or gray, or probes have found a fault.
    pub(crate) fn has_trouble(&self) -> bool {
        !self.estimates.is_all_clear()
    }

    pub(crate) fn condition(&self, path: Path) -> PathCondition {
        self.estimates.condition(path)
    }

    /// Whether the path is gray because its transfers hang or fail.
    pub(crate) fn is_losing(&self, path: Path) -> bool {
        self.estimates.is_losing(path)
    }

    /// Whether a gray part has made transfers of this prefill engine late.
    pub(crate) fn has_gray_from(&self, prefill: EngineId) -> bool {
        self.estimates.has_gray_from(prefill)
    }

    /// Whether some sender's transfers to this decode engine are known to hang or fail.
    pub(crate) fn has_losing_path_to(&self, model: u64, engine: EngineId) -> bool {
        self.estimates.has_losing_path_to(model, engine)
    }

    /// Whether the rank's NIC or its engine is gray on this side.
    pub(crate) fn is_gray_end(&self, side: Side, end: End) -> bool {
        self.estimates.exposures_of_end(side, end).any(|it| it.condition == PathCondition::Gray)
    }

    pub(crate) fn suspects(&self) -> &BTreeMap<Part, Suspect> {
        self.estimates.suspects()
    }

    pub(crate) fn gray_parts(&self) -> impl Iterator<Item = (Part, &Suspect)> + Clone {
        self.estimates.gray_parts()
    }

    /// The suspects that may affect a path.
    pub(crate) fn exposures(&self, path: Path) -> impl Iterator<Item = Exposure<'_>> {
        self.estimates.exposures(path)
    }

    pub(crate) fn worst(&self, path: Path) -> Option<Exposure<'_>> {
        self.estimates.worst(path)
    }

    /// Whether the evidence has changed, or was last judged at least a second ago.
    pub(crate) fn needs_judging(&self, now: Mono) -> bool {
        self.estimates.needs_judging(now)
    }

    pub(crate) fn link_faults(&self) -> &BTreeMap<Pair, LinkFault> {
        self.estimates.link_faults()
    }

    /// The start time of the pair's most recent late transfer.
    pub(crate) fn last_late(&self, pair: Pair) -> Option<Mono> {
        self.estimates.last_late(pair)
    }

    /// Whether the part's fault is within the limits of all classes in use.
    pub(crate) fn is_harmless(&self, part: Part, suspect: &Suspect) -> bool {
        self.remedies.is_harmless(part, suspect)
    }

    /// Whether a slow link is within the limits of all classes in use.
    pub(crate) fn is_harmless_run(&self, run: SlowRun) -> bool {
        self.remedies.classes.all(|limits| run.is_within(limits))
    }

    /// The ranks that have lately counted failures whose sender is not known.
    pub(crate) fn ranks_with_unattributed_failures(&self) -> impl Iterator<Item = EndpointId> {
        self.transfers.inquiries.unattributed()
    }

    /// The share of recent time for which the gateway was paused, if it is so high that no path can be blamed.
    pub(crate) fn starved_share(&self) -> Option<f64> {
        self.transfers.starved_share()
    }
}

/// Transfers.
impl Paths {
    /// Whether the gateway has timed any transfer.
    pub fn is_timing(&self) -> bool {
        self.transfers.is_timing()
    }

    /// The request's transfer, while it is in flight.
    pub(crate) fn transfer_of(&self, request: u64) -> Option<&Transfer> {
        self.transfers.in_flight(Owner::Request(request))
    }

    pub(crate) fn transfer_of_test(&self, test: u64) -> Option<&Transfer> {
        self.transfers.in_flight(Owner::Test(test))
    }

    /// The send queue that the next transfer over this path must use.
    pub(crate) fn next_send_queue(&self, engines: &Engines, path: Path) -> Option<u8> {
        Some(self.transfers.next_slot(engines, &self.estimates, path)?.queue)
    }

    /// The hashes of the base models that have had transfers.
    pub(crate) fn models(&self) -> impl Iterator<Item = u64> {
        self.transfers.models()
    }

    /// The time in which a model's pairs usually transfer the KV cache of one token, in microseconds.
    pub(crate) fn usual_token_us(&self, model: u64) -> Option<u64> {
        self.transfers.usual_token_us(model)
    }

    /// The extra time per token that a distant pair takes, in microseconds; 0 for any other pair.
    #[inline]
    pub(crate) fn extra_us(&self, pair: Pair) -> u64 {
        self.transfers.extra_us(pair)
    }

    /// Returns `None` unless the model has had enough recent handovers.
    pub(crate) fn resolution(&self, model: u64) -> Option<Resolution> {
        self.transfers.resolution(model)
    }

    pub(crate) fn pair(&self, pair: Pair) -> Option<&PairRecord> {
        self.transfers.pair(pair)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&Pair, &PairRecord)> {
        self.transfers.pairs()
    }

    pub(crate) fn pairs_of_sender(&self, prefill: EngineId) -> impl Iterator<Item = (&Pair, &PairRecord)> {
        self.transfers.pairs_of_sender(prefill)
    }

    pub(crate) fn has_sent_kv(&self, rank: EndpointId) -> bool {
        self.transfers.has_sent_kv(rank)
    }

    pub(crate) fn is_connected(&self, now: Mono, path: Path) -> bool {
        self.transfers.is_connected(now, path)
    }

    /// Whether a transfer to this engine waits for its next poll.
    pub(crate) fn awaits_poll(&self, engine: EngineId) -> bool {
        self.transfers.awaits_poll(engine)
    }

    /// Whether an inquiry, or the result of a test, waits for this engine's counters.
    pub(crate) fn needs_poll(&self, now: Mono, engine: EngineId) -> bool {
        self.transfers.needs_poll(now, engine)
    }
}

/// Remedies.
impl Paths {
    /// The number of copies that requests have had.
    pub fn hedge_count(&self) -> u64 {
        self.remedies.hedges.count
    }

    /// Whether the budget allows a prompt to be computed a second time, to avoid a path in this condition.
    pub(crate) fn allows_repeat(&self, condition: PathCondition) -> bool {
        self.remedies.hedges.allows(condition)
    }

    /// Whether the budget allows a prompt to stall the streams of one of the model's decode engines.
    pub(crate) fn allows_stall(&self, model: u64) -> bool {
        self.remedies.budget(model).allows_stall()
    }

    /// Whether a class with these limits has had requests lately.
    pub(crate) fn is_in_use(&self, limits: Limits) -> bool {
        self.remedies.classes.contains(limits)
    }
}

#[cfg(test)]
impl Paths {
    pub(crate) fn has_evidence(&self) -> bool {
        self.estimates.has_evidence()
    }

    pub(crate) fn late_count_after(&self, at: Mono) -> usize {
        self.estimates.late_after(at).count()
    }
}
