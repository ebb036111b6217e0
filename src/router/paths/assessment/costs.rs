//! Computes the penalty that a request pays for crossing a suspect or gray part.

use seam_cores::policy::limits::{Limits, REFUSED_MS, refusal_cost_ms};
use seam_engines::LinkFault;

use super::Needs;
use crate::engines::{EngineId, MAX_QUEUE_US};
use crate::paths::Paths;
use crate::paths::estimates::links::link_admits;
use crate::paths::estimates::{Exposure, PathCondition};
use crate::paths::part::{End, Pair, Part, Path, Side};
use crate::paths::scales::LARGE_TOKENS;
use crate::placement::SUSPICION_US;

/// The weight that adapts a delay's cost to the request's class. A delay that exceeds the class's limits is multiplied
/// by the weight. A delay within a tolerant class's limits is divided by it, because a request that accepts the delay
/// leaves the healthy paths to others.
const CLASS_WEIGHT: f64 = 3.0;
/// If a part's delay exceeds the class's limits, the part gets an extra cost of this many times the delay, up to
/// [`REFUSED_MS`]. The cost scales with the delay, so that a request does not queue for seconds to avoid a
/// stall of milliseconds.
const REFUSED_WEIGHT: f64 = 10.0;
/// The extra cost, in microseconds, of a path that has been late and whose two ends are both suspect. Another transfer
/// on that path could not show which end is at fault.
pub(super) const AMBIGUITY_US: u64 = SUSPICION_US / 10;

/// The extra cost of a path compared with a healthy one, in microseconds. It has a per-token and a fixed component.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Penalty {
    pub(crate) token_us: u64,
    pub(crate) fixed_us: u64,
}

impl Penalty {
    pub(crate) fn total_us(self, tokens: u64) -> u64 {
        self.token_us.saturating_mul(tokens).saturating_add(self.fixed_us).min(MAX_QUEUE_US)
    }

    /// Combines two penalties by taking the larger of each component. They are not added, because suspects on one path
    /// usually explain the same late transfers.
    pub(super) fn max(self, other: Self) -> Self {
        Self { token_us: self.token_us.max(other.token_us), fixed_us: self.fixed_us.max(other.fixed_us) }
    }
}

pub(super) fn penalty_of_link(fault: &LinkFault, limits: Limits) -> u64 {
    if !fault.is_severe && link_admits(fault, limits) { 0 } else { 1_000 * u64::from(refusal_cost_ms(fault.is_severe)) }
}

impl Paths {
    /// The extra cost per token of a distant pair, in microseconds; 0 for any other pair.
    #[inline]
    pub(crate) fn distance_cost_us(&self, pair: Pair, limits: Limits) -> u64 {
        let extra_us = self.transfers.extra_us(pair);
        if extra_us > 0
            && let Some(run) = self.transfers.pair(pair).and_then(|it| it.slow_run)
            && !run.is_within(limits)
        {
            return (CLASS_WEIGHT * extra_us as f64) as u64;
        }
        extra_us
    }

    pub(super) fn penalty_of(&self, exposure: Exposure<'_>, needs: Needs) -> Penalty {
        let Exposure { part, suspect, condition, weight, is_acute } = exposure;
        // A permit waives the penalty of its own part only. Any other fault on the path would spoil the trial transfer.
        if self.remedies.permits(part, suspect, needs) {
            return Penalty::default();
        }
        let delay_us = suspect.harm.delay.as_micros() as f64;
        let token_delay_us = suspect.harm.token_delay.as_micros() as f64;
        let is_gray = condition == PathCondition::Gray;
        let is_slow = suspect.is_steady() && (is_gray || is_acute);
        let is_refused = suspect.harm.is_losing || !self.remedies.tolerates(part, suspect, needs.limits);
        let max_us = 1e3 * f64::from(REFUSED_MS);
        let refused_us = (REFUSED_WEIGHT * delay_us).min(max_us);
        let is_strict = needs.limits.is_strict();
        let (token_us, mut fixed_us) = if is_refused && is_slow {
            (CLASS_WEIGHT * token_delay_us, refused_us)
        } else if is_refused && (is_gray || is_acute) {
            (0.0, CLASS_WEIGHT * delay_us + refused_us)
        } else if is_refused && part.side() == Some(Side::Prefill) {
            // At worst this sender stalls now and then. Keep the penalty small, because avoiding such stalls is not
            // worth a long queue at another prefill engine.
            (0.0, delay_us.min(max_us) / CLASS_WEIGHT)
        } else if is_refused {
            // Moving to another decode engine costs only a slightly larger batch, so even a weak suspicion justifies
            // it.
            (0.0, delay_us.min(max_us / CLASS_WEIGHT))
        } else if is_strict && is_slow && suspect.example.tokens >= LARGE_TOKENS {
            (token_delay_us, 0.0)
        } else if is_strict {
            (0.0, suspect.harm.late_share * delay_us)
        } else if is_slow && is_gray {
            (token_delay_us / CLASS_WEIGHT, 0.0)
        } else {
            // Most transfers over the part may well be timely. Tolerant requests pay nothing, so their transfers
            // provide more evidence.
            (0.0, 0.0)
        };
        // If the part may lack bandwidth, add the time spent waiting behind its transfers in flight. Skip this for a
        // part that only stalls now and then, because no queue builds up there. Also skip it for the fabric and for a
        // partly faulty engine, because their pairs or ranks do not share one queue.
        if (is_slow || is_acute && !is_gray) && !part.is_fabric() && !suspect.is_partial {
            // On average, half of each transfer in flight is left.
            fixed_us += self.remedies.tokens_in_flight(part) as f64 * token_delay_us / 2.0;
        }
        Penalty { token_us: (weight * token_us) as u64, fixed_us: ((weight * fixed_us) as u64).min(MAX_QUEUE_US) }
    }

    /// Whether the path is gray, but none of its gray parts costs this request anything. A suspect on the same path may
    /// still add a penalty for a moment.
    pub(crate) fn is_gray_at_no_cost(&self, path: Path, needs: Needs) -> bool {
        let mut gray = self.estimates.exposures(path).filter(|it| it.condition == PathCondition::Gray).peekable();
        gray.peek().is_some()
            && gray.all(|it| self.penalty_of(it, needs) == Penalty::default())
            && !self.estimates.link_faults().contains_key(&path.pair())
    }

    /// The penalty that applies to every path of this sender or receiver.
    pub(crate) fn penalty_of_end(&self, side: Side, end: End, needs: Needs) -> Penalty {
        let exposures = self.estimates.exposures_of_end(side, end);
        exposures.map(|it| self.penalty_of(it, needs)).fold(Penalty::default(), Penalty::max)
    }

    /// The suspects that affect one rank among several, and not its engine as a whole.
    pub(crate) fn exposures_of_rank(&self, side: Side, end: End) -> impl Iterator<Item = Exposure<'_>> {
        let exposures = self.estimates.exposures_of_end(side, end);
        exposures.filter(|it| matches!(it.part, Part::Nic(..)) || it.suspect.is_partial)
    }

    /// The penalty of one rank of a multi-rank engine, on top of the engine's penalty. For a decode rank, `from` is the
    /// path from its sender. For a prefill rank, it is `None`.
    pub(crate) fn penalty_of_rank(&self, end: End, from: Option<Path>, needs: Needs) -> Penalty {
        let side = if from.is_some() { Side::Decode } else { Side::Prefill };
        let penalties = self.exposures_of_rank(side, end).map(|it| self.penalty_of(it, needs));
        let mut penalty = penalties.fold(Penalty::default(), Penalty::max);
        if from.is_some_and(|path| self.transfers.inquiries.other_turn(path).is_some()) {
            penalty.fixed_us += SUSPICION_US;
        }
        penalty
    }

    /// Whether even the best path from this prefill engine may have a penalty.
    #[inline]
    pub(crate) fn may_cost_more(&self, prefill: EngineId) -> bool {
        !self.is_all_clear() || self.transfers.may_be_distant(prefill)
    }

    /// The extra time for which each token queued on a prefill rank will occupy the rank's NIC, in microseconds. It is
    /// 0 unless the NIC is steadily slow.
    pub(crate) fn queued_token_us(&self, sender: End) -> u64 {
        let mut exposures = self.estimates.exposures_of_end(Side::Prefill, sender);
        let nic = exposures.find(|it| matches!(it.part, Part::Nic(..)));
        let slow = nic.filter(|it| it.suspect.is_steady() && it.suspect.timely_since == 0);
        slow.map_or(0, |it| (it.weight * it.suspect.harm.token_delay.as_micros() as f64) as u64)
    }
}
