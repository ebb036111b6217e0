//! What a path costs a request of each class, and when an overdue request may be copied.

use super::baseline::{HANGS_AFTER_MS, MIN_SAMPLES};
use super::record::{DOUBT_HOLDS_MS, Record, Trouble};
use super::timing::MAX_BESIDE;
use super::transfer::Owner;
use super::{Pair, Paths};
use crate::cores::routing::cost::DOUBT_US;
use crate::cores::routing::fleet::{Dispatcher, Engine, EngineId, Fleet};

/// The least time to transfer the KV cache of one token, in microseconds: 128 KiB at 250 Gbit/s.
const MIN_TRANSFER_US: u64 = 4;
/// The time of a bad transfer counts this many times for a strict request. For a tolerant request it is divided by this,
/// because that leaves the healthy paths to others.
const CLASS_WEIGHT: u64 = 3;
/// While no pair is gray, one request in this many is copied or rerouted at most, after a burst of `COPY_BURST`.
const HANDOVERS_PER_COPY: u32 = 125;
const COPY_BURST: u32 = 5;
/// The same for requests on gray paths. Their fault may have stopped all handovers, so each upkeep counts as one too.
const HANDOVERS_PER_GRAY_COPY: u32 = 10;
const GRAY_COPY_BURST: u32 = 50;

/// The terms that a path adds to the cost of a decode leg, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PathCost {
    pub(crate) token_us: u64,
    pub(crate) penalty_us: u64,
}

/// A request's handover that is late.
pub(crate) struct Overdue {
    pub(crate) pair: Pair,
    pub(crate) elapsed_ms: u64,
    pub(crate) expected_ms: u64,
    /// It is far later than the pair's slowness explains.
    pub(crate) hangs: bool,
}

impl Engine {
    /// The usual time to fetch the KV cache of one token, in microseconds.
    #[inline]
    pub(crate) fn usual_transfer_us(&self) -> u64 {
        self.transfer_us.max(MIN_TRANSFER_US)
    }
}

impl Paths {
    #[inline]
    pub(crate) fn cost(&self, prefill: EngineId, decode: &Engine, is_strict: bool) -> PathCost {
        let pair = (prefill, decode.id);
        let token_us = decode.usual_transfer_us() + self.records.get(&pair).map_or(0, |record| record.extra_us);
        let cost = match self.culprit(pair) {
            None => PathCost { token_us, penalty_us: 0 },
            Some(_) if self.awaits_trial(pair, is_strict) => PathCost { token_us, penalty_us: 0 },
            Some(culprit) => self.cost_of_trouble((pair, culprit), token_us, is_strict),
        };
        let of_probes_us = match self.link_fault(pair) {
            Some(fault) if fault.is_severe => 2 * DOUBT_US + HANGS_AFTER_MS * 1_000,
            Some(_) if is_strict => 2 * DOUBT_US,
            Some(_) | None => 0,
        };
        PathCost { penalty_us: cost.penalty_us.max(of_probes_us), ..cost }
    }

    /// Whether the pair is half open, so that the next request of this kind should try it.
    pub(crate) fn awaits_trial(&self, pair: Pair, is_strict: bool) -> bool {
        self.culprit(pair).and_then(|it| self.half_open.get(&it)).is_some_and(|for_strict| *for_strict || !is_strict)
    }

    fn cost_of_trouble(&self, (pair, culprit): (Pair, Pair), usual_us: u64, is_strict: bool) -> PathCost {
        let Some(trouble @ Trouble { fault, .. }) = self.trouble(culprit) else {
            return PathCost { token_us: usual_us, penalty_us: 0 };
        };
        let sharing = self.in_flight.values().rev().take(MAX_BESIDE).filter(|other| {
            let shares = |engine| self.suspects.contains_key(&engine) && super::has(other.pair(), engine);
            // A transfer that hangs takes no bandwidth from other pairs.
            other.pair() == pair || !fault.is_total() && (shares(pair.0) || shares(pair.1))
        });
        // On average, half of each transfer in flight is left.
        let backlog_us = sharing.map(|other| other.new_tokens).sum::<u64>().saturating_mul(fault.token_us()) / 2;
        let (token_us, doubts) = if is_strict && trouble.is_weak() {
            (fault.token_us(), 0)
        } else if is_strict || fault.is_total() {
            let is_own = pair == culprit || self.is_blamed(pair.0) || self.is_blamed(pair.1);
            (fault.token_us() * CLASS_WEIGHT, if is_own { 2 } else { 1 })
        } else {
            (fault.token_us() / CLASS_WEIGHT, 0)
        };
        PathCost { token_us: token_us.max(usual_us), penalty_us: doubts * DOUBT_US + backlog_us.min(1 << 50) }
    }

    /// Whether the pair costs no more than its peers.
    #[inline]
    pub(crate) fn is_free(&self, pair: Pair) -> bool {
        self.is_clear(pair) && self.records.get(&pair).is_none_or(|record| record.extra_us == 0)
    }

    /// Whether all pairs of this prefill engine may cost more than their peers. One that does not is enough to say no.
    #[inline]
    pub(crate) fn may_cost_more(&self, prefill: EngineId) -> bool {
        let mut own = self.records.range((prefill, EngineId(0))..).take_while(|(pair, _)| pair.0 == prefill);
        !self.is_all_clear() || own.next().is_some_and(|(_, record)| record.extra_us > 0)
    }

    /// The microseconds that each token queued on a prefill engine will hold its link for, if that is suspected.
    pub(crate) fn suspected_token_us(&self, prefill: EngineId) -> u64 {
        self.suspects.get(&prefill).and_then(|pair| self.trouble(*pair)).map_or(0, |it| it.fault.token_us())
    }

    /// Whether the pair's transfers hang or fail.
    pub(crate) fn is_failing(&self, pair: Pair) -> bool {
        self.trouble(pair).is_some_and(|trouble| trouble.fault.is_total())
    }

    /// Whether the pair has carried enough good transfers to know its own usual time.
    pub(crate) fn has_past(&self, pair: Pair) -> bool {
        self.records.get(&pair).is_some_and(|record| record.samples.len() >= MIN_SAMPLES)
    }

    /// Whether a gray pair is the reason to avoid this one.
    pub(crate) fn is_avoided_for_gray(&self, pair: Pair) -> bool {
        let is_gray = |culprit: Option<&Pair>| culprit.is_some_and(|it| self.is_gray(*it));
        self.is_gray(pair) || is_gray(self.suspects.get(&pair.0)) || is_gray(self.suspects.get(&pair.1))
    }

    /// Whether a request on this pair may be computed a second time. Doubts also arise in overload, so their
    /// budget is much smaller.
    pub(crate) fn may_repeat(&self, pair: Pair) -> bool {
        if self.is_avoided_for_gray(pair) {
            self.gray_copy_debt <= (GRAY_COPY_BURST - 1) * HANDOVERS_PER_GRAY_COPY
        } else {
            self.copy_debt <= (COPY_BURST - 1) * HANDOVERS_PER_COPY
        }
    }
}

impl Fleet {
    /// Whether the pair is in doubt or gray, or has just been. A transfer of that time may still hang.
    pub(crate) fn has_had_trouble(&self, pair: Pair) -> bool {
        let has_changed = |record: &Record| record.version > 0 && self.now.ms_since(record.changed_at) < DOUBT_HOLDS_MS;
        self.paths.is_troubled(pair) || self.paths.records.get(&pair).is_some_and(has_changed)
    }

    pub(crate) fn overdue_handover(&self, request: u64) -> Option<Overdue> {
        let transfer = self.paths.in_flight.get(&Owner::Request(request)).filter(|it| it.is_late && !it.has_failed)?;
        let (pair, elapsed_ms) = (transfer.pair(), transfer.elapsed_ms(self.now));
        Some(Overdue { pair, elapsed_ms, expected_ms: transfer.expected_ms(), hangs: transfer.hangs(self.now) })
    }

    /// Whether a request has waited long on a pair whose transfers hang. Its own handover is never overdue if it may be
    /// waiting in a full engine.
    pub(crate) fn waits_on_failing_pair(&self, request: u64) -> bool {
        self.paths.in_flight.get(&Owner::Request(request)).is_some_and(|it| {
            !it.has_failed && it.hangs(self.now) && self.paths.is_gray(it.pair()) && self.paths.is_failing(it.pair())
        })
    }
}

impl Dispatcher<'_> {
    /// Charges the budget for a request on this pair that is computed a second time.
    pub(crate) fn charge_repeat(&mut self, pair: Pair) {
        let paths = &mut self.fleet.paths;
        if paths.is_avoided_for_gray(pair) {
            paths.gray_copy_debt += HANDOVERS_PER_GRAY_COPY;
        } else {
            paths.copy_debt += HANDOVERS_PER_COPY;
        }
    }

    pub(crate) fn count_hedge(&mut self) {
        self.fleet.paths.hedges += 1;
    }
}
