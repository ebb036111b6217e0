//! The health of the parts of KV paths. It takes observations from any source, and knows nothing of requests.
//!
//! `evidence.rs` keeps the late transfers, `blame.rs` decides which part explains each, and `cusum.rs` estimates how
//! likely that part's fault is. The result is a [`Suspect`] for each part that is not clear. `links.rs` adds what the
//! agents' probes have found.

mod blame;
mod cusum;
mod evidence;
mod harm;
mod links;
mod reach;
mod suspect;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::observation::{Late, Observation, Outcome, Symptom, TransferId};
use super::part::{End, Pair, Part, Path, Side, is_end_of};
use crate::cores::routing::engines::EngineId;
use evidence::Evidence;
pub(crate) use evidence::RankOutlook;
pub(crate) use suspect::{PathCondition, Suspect};

use crate::base::core::Mono;
use crate::engines::LinkFault;

/// A suspect whose last transfer was late may have a steady fault, and is treated so for this long.
const ACUTE_FOR: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Estimates {
    evidence: Evidence,
    judged_at: Mono,
    /// The evidence has changed since then.
    is_stale: bool,
    /// What the agents' probes have found. Only they clear it, and they clear no gray part.
    link_faults: BTreeMap<Pair, LinkFault>,
    dropped_link_faults: u64,
}

/// A suspect on a path.
#[derive(Clone, Copy)]
pub(crate) struct Exposure<'a> {
    pub(crate) part: Part,
    pub(crate) suspect: &'a Suspect,
    /// The suspect's own condition, unless it is not known whether its fault reaches this path.
    pub(crate) condition: PathCondition,
    /// The probability that its fault affects the path.
    pub(crate) weight: f64,
    /// Its last transfer was late, and was recent.
    pub(crate) is_acute: bool,
}

impl Estimates {
    /// Returns whether the observation may change a part's condition at once.
    pub(crate) fn observe(&mut self, Observation { transfer, path, began, outcome }: Observation) -> bool {
        match outcome {
            Outcome::Timely { tokens } => {
                self.evidence.add_timely(path, began, tokens);
                let mut is_urgent = false;
                let mut has_suspect = false;
                for (part, suspect) in self.suspects_on(path) {
                    has_suspect = true;
                    is_urgent |= suspect.timely_since == 0 && suspect.is_revealed_by(part, tokens);
                }
                self.is_stale |= has_suspect;
                return is_urgent;
            }
            Outcome::Late(late) => self.evidence.add_late(transfer, path, began, late),
            // A group may prove a failure only after the transfer's own reading has withdrawn its delay.
            Outcome::Revised(late) if late.symptom == Symptom::Failed => {
                self.evidence.add_late(transfer, path, began, late)
            }
            Outcome::Revised(late) | Outcome::Prolonged(late) => self.evidence.revise(transfer, late),
            Outcome::Withdrawn => self.evidence.withdraw(transfer),
        }
        self.is_stale = true;
        !matches!(outcome, Outcome::Prolonged(_))
    }

    pub(crate) fn judge(&mut self, now: Mono) {
        self.evidence.update(now);
        self.judged_at = now;
        self.is_stale = false;
    }

    /// Whether judging now takes no noticeable share of the time since it was last done.
    pub(crate) fn can_afford_judging(&self, now: Mono) -> bool {
        self.evidence.len() <= 8 + 2 * now.ms_since(self.judged_at) as usize
    }

    /// Whether the evidence has changed, or has aged by a second.
    pub(crate) fn needs_judging(&self, now: Mono) -> bool {
        self.is_stale || self.has_evidence() && now.ms_since(self.judged_at) >= 1_000
    }

    pub(crate) fn retain_paths(&mut self, exists: impl Fn(Path) -> bool) {
        self.evidence.retain_paths(exists);
    }

    pub(crate) fn forget(&mut self, id: EngineId) {
        self.link_faults.retain(|pair, _| !is_end_of(*pair, id));
        self.retain_paths(|path| !is_end_of(path.pair(), id));
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.evidence.dropped + self.dropped_link_faults
    }

    /// Whether any late transfer is kept.
    pub(crate) fn has_evidence(&self) -> bool {
        self.evidence.len() > 0
    }

    /// The late transfers that were in flight at some time after `at`.
    pub(crate) fn late_after(&self, at: Mono) -> impl Iterator<Item = (TransferId, Path, Late)> {
        self.evidence.late_after(at)
    }

    /// The start of the pair's latest late transfer that is kept.
    pub(crate) fn last_late(&self, pair: Pair) -> Option<Mono> {
        self.evidence.last_late(pair)
    }

    /// Whether no part is suspect or gray.
    #[inline]
    pub(crate) fn is_all_clear(&self) -> bool {
        self.evidence.suspects.is_empty() && self.link_faults.is_empty()
    }

    pub(crate) fn suspects(&self) -> &BTreeMap<Part, Suspect> {
        &self.evidence.suspects
    }

    pub(crate) fn link_faults(&self) -> &BTreeMap<Pair, LinkFault> {
        &self.link_faults
    }

    pub(crate) fn gray_parts(&self) -> impl Iterator<Item = (Part, &Suspect)> + Clone {
        let gray = self.evidence.suspects.iter().filter(|(_, it)| it.condition == PathCondition::Gray);
        gray.map(|(part, suspect)| (*part, suspect))
    }

    pub(crate) fn has_gray(&self) -> bool {
        !self.link_faults.is_empty() || self.gray_parts().next().is_some()
    }

    /// Whether a gray part has made transfers of this prefill engine late.
    pub(crate) fn has_gray_from(&self, prefill: EngineId) -> bool {
        self.gray_parts().flat_map(|(_, it)| &it.paths).any(|path| path.from.engine == prefill)
    }

    /// Whether the transfers of this sender to some receiver are known to hang or fail.
    pub(crate) fn has_losing_path_from(&self, sender: End) -> bool {
        let mut losing = self.gray_parts().filter(|(part, it)| it.harm.is_losing && part.side() != Some(Side::Decode));
        losing.any(|(_, suspect)| suspect.paths.iter().any(|path| path.from == sender))
    }

    /// Whether any sender's path to the receiver of this one is gray.
    pub(crate) fn has_gray_path_to(&self, path: Path) -> bool {
        self.gray_parts().any(|(part, suspect)| suspect.reaches_receiver(part, path))
    }

    /// Whether another sender's transfers to the receiver of this path are known to hang or fail.
    pub(crate) fn has_other_losing_path_to(&self, path: Path) -> bool {
        let mut others = self.gray_parts().filter(|(part, suspect)| suspect.harm.is_losing && !path.crosses(*part));
        others.any(|(part, suspect)| suspect.reaches_receiver(part, path))
    }

    /// Whether some sender's transfers to this decode engine are known to hang or fail.
    pub(crate) fn has_losing_path_to(&self, model: u64, engine: EngineId) -> bool {
        self.gray_parts().filter(|(_, it)| it.harm.is_losing).any(|(part, suspect)| {
            let is_any_receiver = part.side() == Some(Side::Prefill);
            suspect.paths.iter().any(|path| path.model == model && (is_any_receiver || path.to.engine == engine))
        })
    }

    /// All suspects that a path crosses, also those that spare it.
    pub(crate) fn suspects_on(&self, path: Path) -> impl Iterator<Item = (Part, &Suspect)> {
        let suspects = &self.evidence.suspects;
        path.parts().take_while(|_| !suspects.is_empty()).filter_map(|part| Some((part, suspects.get(&part)?)))
    }

    /// The suspects that may affect a path.
    pub(crate) fn exposures(&self, path: Path) -> impl Iterator<Item = Exposure<'_>> {
        self.suspects_on(path).filter_map(move |(part, suspect)| self.exposure(part, suspect, part.section_on(path)))
    }

    /// The suspects that may affect all paths of one end.
    pub(crate) fn exposures_of_end(&self, side: Side, end: End) -> impl Iterator<Item = Exposure<'_>> {
        let [nic, _] = end.parts(side);
        let parts = end.parts(side).into_iter().flatten();
        parts.filter_map(move |part| self.exposure(part, self.evidence.suspects.get(&part)?, nic))
    }

    /// `section` is the pair or rank by which a path crosses the part, if the part consists of several.
    fn exposure<'a>(&self, part: Part, suspect: &'a Suspect, section: Option<Part>) -> Option<Exposure<'a>> {
        let is_acute = suspect.timely_since == 0 && self.judged_at.since(suspect.late_at) < ACUTE_FOR;
        let weight = match suspect.condition {
            PathCondition::Gray => 1.0,
            // The evidence lags behind a fault that has just begun.
            _ if is_acute => (2.0 * suspect.probability).min(1.0),
            _ => suspect.probability,
        };
        let whole = Exposure { part, suspect, condition: suspect.condition, weight, is_acute };
        if !suspect.is_partial {
            return Some(whole);
        }
        // A path to any rank of the engine can take one that the fault spares.
        match self.evidence.is_section_late(part, section?) {
            Some(true) => Some(whole),
            Some(false) => None,
            None => Some(Exposure { condition: PathCondition::Suspect, weight: weight / 2.0, ..whole }),
        }
    }

    /// Whether a transfer on this path has shown how far the fault of a suspect reaches.
    pub(crate) fn knows_reach(&self, part: Part, path: Path) -> bool {
        part.section_on(path).is_none_or(|section| self.evidence.is_section_late(part, section).is_some())
    }

    pub(crate) fn rank_outlook(&self, side: Side, end: End, since: Mono) -> RankOutlook {
        self.evidence.rank_outlook(Part::Engine(side, end.engine), Part::Nic(side, end.endpoint()), since)
    }

    pub(crate) fn worst(&self, path: Path) -> Option<Exposure<'_>> {
        self.exposures(path).max_by(|a, b| a.condition.cmp(&b.condition).then(a.weight.total_cmp(&b.weight)))
    }

    pub(crate) fn condition(&self, path: Path) -> PathCondition {
        if self.link_faults.contains_key(&path.pair()) {
            return PathCondition::Gray;
        }
        self.exposures(path).map(|it| it.condition).max().unwrap_or(PathCondition::Clear)
    }

    /// Whether the path is gray, or the last transfer of a suspect on it was late on this very path.
    pub(crate) fn is_late(&self, path: Path) -> bool {
        self.condition(path) == PathCondition::Gray
            || self.exposures(path).any(|it| it.is_acute && it.suspect.paths.last() == Some(&path))
    }

    /// Whether the path is gray because its transfers hang or fail.
    pub(crate) fn is_losing(&self, path: Path) -> bool {
        self.exposures(path).any(|it| it.condition == PathCondition::Gray && it.suspect.harm.is_losing)
    }

    /// Whether a finding accounts for failures on this path. A NIC that has failed with only one partner may be a bad
    /// pair, so failures with a second partner are news.
    pub(crate) fn explains_failures_on(&self, path: Path) -> bool {
        let mut losing =
            self.exposures(path).filter(|it| it.condition == PathCondition::Gray && it.suspect.harm.is_losing);
        losing.any(|it| {
            it.suspect.has_several_pairs() || it.suspect.confirmed_paths.iter().any(|late| late.pair() == path.pair())
        })
    }

    pub(crate) fn is_likely_faulty(&self, path: Path) -> bool {
        self.exposures(path).any(|it| it.suspect.probability > 0.5)
    }

    /// The same, for a part that not all paths share.
    pub(crate) fn has_likely_fault_of_its_own(&self, path: Path) -> bool {
        self.exposures(path).any(|it| it.suspect.probability > 0.5 && !it.part.is_fabric())
    }
}
