//! The state of a path, and what it costs a request of each class.

use std::time::Duration;

use super::baseline::HANGS_AFTER_MS;
use super::evidence::{PathCondition, Suspect};
use super::part::{End, Pair, Part, Path, Side, pairs_from};
use super::{Paths, Trial};
use crate::cores::routing::engines::{Engine, EngineId};
use crate::cores::routing::placement::DOUBT_US;

use crate::cores::policy::limits::Limits;

/// The least time to transfer the KV cache of one token, in microseconds: 128 KiB at 250 Gbit/s.
const MIN_TRANSFER_US: u64 = 4;
/// A delay counts this many times if it is beyond the class's limits. Within those of a tolerant class it is divided by
/// this, because that leaves the healthy paths to others.
const CLASS_WEIGHT: f64 = 3.0;
/// A suspect whose last transfer was late may have a steady fault, and is treated so for this long.
const ACUTE_FOR: Duration = Duration::from_secs(10);
/// The cost of repeating a late transfer between two suspects, which cannot tell them apart, in microseconds.
const AMBIGUITY_US: u64 = DOUBT_US / 10;
/// A fault of the fabric has spared no pair if this many transfers in a row were late.
const LATE_EVERYWHERE: u32 = 12;

/// What a path costs beyond the usual, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Penalty {
    pub(crate) token_us: u64,
    pub(crate) fixed_us: u64,
}

impl Penalty {
    pub(crate) fn total_us(self, tokens: u64) -> u64 {
        self.token_us.saturating_mul(tokens).saturating_add(self.fixed_us).min(1 << 50)
    }

    /// Suspects on one path usually explain the same transfers, so their costs do not add up.
    fn max(self, other: Self) -> Self {
        Self { token_us: self.token_us.max(other.token_us), fixed_us: self.fixed_us.max(other.fixed_us) }
    }
}

impl Engine {
    /// The usual time to fetch the KV cache of one token, in microseconds.
    #[inline]
    pub(crate) fn usual_transfer_us(&self) -> u64 {
        self.transfer_us.max(MIN_TRANSFER_US)
    }
}

/// A suspect on a path.
#[derive(Clone, Copy)]
pub(super) struct Exposure<'a> {
    pub(super) part: Part,
    pub(super) suspect: &'a Suspect,
    pub(super) state: PathCondition,
    /// The probability that its fault affects the path.
    weight: f64,
}

impl Paths {
    fn exposure(&self, part: Part) -> Option<Exposure<'_>> {
        let suspect = self.evidence.suspects.get(&part)?;
        let weight = match suspect.state {
            PathCondition::Gray => 1.0,
            // The evidence lags behind a fault that has just begun.
            _ if self.is_acute(suspect) => (2.0 * suspect.probability).min(1.0),
            _ => suspect.probability,
        };
        Some(Exposure { part, suspect, state: suspect.state, weight })
    }

    pub(super) fn exposures(&self, path: Path) -> impl Iterator<Item = Exposure<'_>> {
        path.parts().take_while(|_| !self.evidence.suspects.is_empty()).filter_map(move |part| {
            let whole = self.exposure(part)?;
            if !part.is_fabric() || self.is_late_everywhere(path.model) {
                return Some(whole);
            }
            // Only a pair's own transfers show whether a fault of the fabric reaches it.
            match self.records.get(&path.pair()).and_then(|record| record.is_late_since(whole.suspect.since)) {
                Some(true) => Some(whole),
                Some(false) => None,
                None => Some(Exposure { state: PathCondition::Suspect, weight: whole.weight / 2.0, ..whole }),
            }
        })
    }

    fn is_late_everywhere(&self, model: u64) -> bool {
        self.models.get(&model).is_some_and(|it| it.late_in_a_row >= LATE_EVERYWHERE)
    }

    pub(super) fn worst(&self, path: Path) -> Option<Exposure<'_>> {
        self.exposures(path).max_by(|a, b| a.state.cmp(&b.state).then(a.weight.total_cmp(&b.weight)))
    }

    pub(crate) fn state(&self, path: Path) -> PathCondition {
        if self.link_faults.contains_key(&path.pair()) {
            return PathCondition::Gray;
        }
        self.worst(path).map_or(PathCondition::Clear, |it| it.state)
    }

    /// Whether the path is gray, or the last transfer of a suspect on it was late on this very path.
    pub(crate) fn is_late(&self, path: Path) -> bool {
        self.state(path) == PathCondition::Gray
            || self.exposures(path).any(|it| self.is_acute(it.suspect) && it.suspect.paths.last() == Some(&path))
    }

    /// Whether the path's transfers hang or fail.
    pub(crate) fn is_failing(&self, path: Path) -> bool {
        self.exposures(path)
            .any(|it| it.suspect.example.is_lost() && (it.state == PathCondition::Gray || it.suspect.was_late_on(path)))
    }

    pub(super) fn is_acute(&self, suspect: &Suspect) -> bool {
        suspect.timely_since == 0 && self.judged_at.since(suspect.late_at) < ACUTE_FOR
    }

    /// Whether the next request of this kind should try the path, because no test can.
    pub(crate) fn awaits_trial(&self, path: Path, limits: Limits) -> bool {
        self.exposures(path).any(|it| self.is_on_trial(it, limits))
    }

    fn is_on_trial(&self, Exposure { part, suspect, .. }: Exposure<'_>, limits: Limits) -> bool {
        match self.traffic.get(&part).map_or(Trial::None, |it| it.trial) {
            Trial::None => false,
            // No class tolerates losses, so the tolerant ones still go first there.
            Trial::Tolerant => {
                !limits.is_strict() && (suspect.example.is_lost() || self.tolerates(part, suspect, limits))
            }
            Trial::Any => true,
        }
    }

    fn penalty_of(&self, Exposure { part, suspect, state, weight }: Exposure<'_>, limits: Limits) -> Penalty {
        let (delay_us, token_us) = (suspect.harm.delay.as_micros() as f64, suspect.harm.token_delay.as_micros() as f64);
        let (is_gray, is_acute) = (state == PathCondition::Gray, self.is_acute(suspect));
        let is_slow = suspect.is_steady() && (is_gray || is_acute);
        let (token_us, mut fixed_us) = match !self.tolerates(part, suspect, limits) || suspect.example.is_lost() {
            true if is_slow => (CLASS_WEIGHT * token_us, 2.0 * DOUBT_US as f64),
            true if is_gray || is_acute => (0.0, CLASS_WEIGHT * delay_us + 2.0 * DOUBT_US as f64),
            // At worst it stalls now and then, which is not worth a long queue elsewhere.
            true => (0.0, delay_us.min(2.0 * DOUBT_US as f64) / CLASS_WEIGHT),
            false if limits.is_strict() && is_slow => (token_us, 0.0),
            false if limits.is_strict() => (0.0, suspect.harm.late_share * delay_us),
            false if is_slow && is_gray => (token_us / CLASS_WEIGHT, 0.0),
            // Most transfers are timely, or may be. Tolerant requests find out.
            false => (0.0, 0.0),
        };
        // Transfers do not queue on a part that is known to only stall.
        if let Some(traffic) =
            self.traffic.get(&part).filter(|_| (is_slow || is_acute && !is_gray) && !part.is_fabric())
        {
            // On average, half of each transfer in flight is left.
            fixed_us += traffic.tokens_in_flight as f64 * suspect.harm.token_delay.as_micros() as f64 / 2.0;
        }
        Penalty { token_us: (weight * token_us) as u64, fixed_us: (weight * fixed_us).min(1e15) as u64 }
    }

    pub(crate) fn penalty_of_part(&self, part: Part, limits: Limits) -> Penalty {
        let exposure = self.exposure(part).filter(|it| !self.is_on_trial(*it, limits));
        exposure.map(|it| self.penalty_of(it, limits)).unwrap_or_default()
    }

    pub(crate) fn penalty_of_end(&self, side: Side, end: End, limits: Limits) -> Penalty {
        let parts = end.parts(side).into_iter().flatten();
        parts.map(|part| self.penalty_of_part(part, limits)).fold(Penalty::default(), Penalty::max)
    }

    pub(crate) fn penalty(&self, path: Path, limits: Limits) -> Penalty {
        self.assess(path, limits, true).0
    }

    /// The penalty and the state of a path, as an example of all that its prefill engine has. A fault of the fabric
    /// that spares some pairs probably spares one of those, so it does not count.
    pub(crate) fn assess_as_example(&self, path: Path, limits: Limits) -> (Penalty, PathCondition) {
        self.assess(path, limits, self.is_late_everywhere(path.model))
    }

    fn assess(&self, path: Path, limits: Limits, counts_fabric: bool) -> (Penalty, PathCondition) {
        let (of_probes_us, mut state) = match self.link_faults.get(&path.pair()) {
            Some(fault) if fault.is_severe => (2 * DOUBT_US + HANGS_AFTER_MS * 1_000, PathCondition::Gray),
            Some(fault) => (if fault.admits(limits) { 0 } else { 2 * DOUBT_US }, PathCondition::Gray),
            None => (0, PathCondition::Clear),
        };
        let base = Penalty { token_us: self.extra_us(path.pair()), fixed_us: of_probes_us };
        let (mut of_sender, mut of_rest, mut is_on_trial) = (Penalty::default(), base, false);
        for exposure in self.exposures(path).filter(|it| counts_fabric || !it.part.is_fabric()) {
            let sum = if exposure.part.side() == Some(Side::Prefill) { &mut of_sender } else { &mut of_rest };
            *sum = sum.max(self.penalty_of(exposure, limits));
            state = state.max(exposure.state);
            is_on_trial |= self.is_on_trial(exposure, limits);
        }
        // The sender's cost is the same for all decode engines, and must not hide their differences.
        let mut fixed_us = of_sender.fixed_us + of_rest.fixed_us;
        if state == PathCondition::Suspect
            && [Side::Prefill, Side::Decode]
                .into_iter()
                .all(|side| self.exposures(path).any(|it| it.part.side() == Some(side) && it.suspect.was_late_on(path)))
        {
            fixed_us += AMBIGUITY_US;
        }
        (if is_on_trial { base } else { Penalty { fixed_us, ..of_sender.max(of_rest) } }, state)
    }

    /// How much longer than its peers a pair that is farther away takes for a token, in microseconds.
    #[inline]
    pub(crate) fn extra_us(&self, pair: Pair) -> u64 {
        if self.has_distant_pairs { self.records.get(&pair).map_or(0, |record| record.extra_us) } else { 0 }
    }

    /// Whether all pairs of this prefill engine may cost more than their peers. One that does not is enough to say no.
    #[inline]
    pub(crate) fn may_cost_more(&self, prefill: EngineId) -> bool {
        let first = || self.records.range(pairs_from(prefill)).next();
        !self.is_all_clear() || self.has_distant_pairs && first().is_some_and(|(_, record)| record.extra_us > 0)
    }

    /// The microseconds for which each token that is queued on a prefill rank will hold its NIC, if that is slow.
    pub(crate) fn queued_token_us(&self, nic: Part) -> u64 {
        let slow = self.exposure(nic).filter(|it| it.suspect.is_steady() && it.suspect.timely_since == 0);
        slow.map_or(0, |it| (it.weight * it.suspect.harm.token_delay.as_micros() as f64) as u64)
    }
}
