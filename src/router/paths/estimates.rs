//! Estimates the health of each part of the KV paths. This module accepts observations from any source, and knows
//! nothing about requests.
//!
//! `evidence.rs` keeps the late transfers, `blame.rs` decides which part explains each, and `cusum.rs` estimates how
//! likely that part's fault is. The result is a [`Suspect`] for each part that is not clear. `links.rs` adds what the
//! agents' probes have found.

mod blame;
mod cusum;
mod evidence;
mod harm;
pub(super) mod links;
mod reach;
mod suspect;

use std::collections::BTreeMap;
use std::time::Duration;

use seam_engines::LinkFault;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::observation::{Late, Observation, Outcome, Symptom, TransferId};
use super::part::{End, Pair, Part, Path, Side, is_end_of};
use crate::engines::{EngineId, Engines};
use evidence::Evidence;
pub(crate) use evidence::RankOutlook;
pub(crate) use suspect::{PathCondition, Suspect};

/// For this long after its last late transfer, a suspect is treated as if it had a steady fault, unless a timely
/// transfer has followed.
const ACUTE_FOR: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Estimates {
    evidence: Evidence,
    judged_at: Mono,
    /// The evidence has changed since `judged_at`.
    is_stale: bool,
    /// The network faults that the agents' probes have found. Only probes can clear these faults, and probes never
    /// clear a part that transfers have shown to be gray.
    link_faults: BTreeMap<Pair, LinkFault>,
    dropped_link_faults: u64,
}

/// The effect of one suspect part on one path.
#[derive(Clone, Copy)]
pub struct Exposure<'a> {
    pub part: Part,
    pub(crate) suspect: &'a Suspect,
    /// The part's condition. It is lowered to `Suspect` if it is unknown whether the fault affects this path.
    pub condition: PathCondition,
    /// The probability that its fault affects the path.
    pub weight: f64,
    /// The part's last transfer was both late and recent.
    pub(crate) is_acute: bool,
}

impl Estimates {
    /// Adds an observation to the evidence. Returns whether it may change a part's condition immediately.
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
            // A group test may prove that a transfer failed after its late observation has been withdrawn, so the
            // transfer may have to be added again.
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

    /// Notes the models in which fetches hang or fail on a decode rank that has siblings.
    pub(crate) fn read_siblings(&mut self, engines: &Engines) {
        let has_siblings = |path: &&Path| engines.by_id(path.to.engine).is_some_and(|it| it.sibling_group.is_some());
        let paths = self.losing_receivers().flat_map(|suspect| &suspect.paths);
        self.evidence.recomputing_models = paths.filter(has_siblings).map(|path| path.model).collect();
    }

    /// Whether the work of judging all parts is negligible compared with the time since they were last judged.
    pub(crate) fn can_afford_judging(&self, now: Mono) -> bool {
        self.evidence.len() <= 8 + 2 * now.ms_since(self.judged_at) as usize
    }

    /// Whether the evidence has changed, or was last judged at least a second ago.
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

    /// Whether the evidence contains any late transfer.
    pub(crate) fn has_evidence(&self) -> bool {
        self.evidence.len() > 0
    }

    /// The late transfers that were in flight at some time after `at`.
    pub(crate) fn late_after(&self, at: Mono) -> impl Iterator<Item = (TransferId, Path, Late)> {
        self.evidence.late_after(at)
    }

    /// The start time of the pair's most recent late transfer in the evidence.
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

    /// Whether any sender has a gray path to the receiver of `path`.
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

    /// The gray parts on which transfers hang or fail, except senders.
    fn losing_receivers(&self) -> impl Iterator<Item = &Suspect> {
        let losing = self.gray_parts().filter(|(part, it)| it.harm.is_losing && part.side() != Some(Side::Prefill));
        losing.map(|(_, suspect)| suspect)
    }

    /// Whether transfers hang or fail on this decode engine or one of its pairs, rather than on a sender.
    pub(crate) fn is_losing_receiver(&self, engine: EngineId) -> bool {
        self.losing_receivers().any(|suspect| suspect.paths.iter().any(|path| path.to.engine == engine))
    }

    /// All suspects that a path crosses, including those whose fault is known not to affect it.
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

    /// Returns the suspect's effect on a path, or `None` if it has none. A fault may affect only some sections of a
    /// part, so `section` says which one the path uses. It is a pair if the part is the fabric, and a rank if the part
    /// is an engine.
    fn exposure<'a>(&self, part: Part, suspect: &'a Suspect, section: Option<Part>) -> Option<Exposure<'a>> {
        let is_acute = suspect.timely_since == 0 && self.judged_at.since(suspect.late_at) < ACUTE_FOR;
        let weight = match suspect.condition {
            PathCondition::Gray => 1.0,
            // Double the weight, because the probability lags behind a fault that has just begun.
            _ if is_acute => (2.0 * suspect.probability).min(1.0),
            _ => suspect.probability,
        };
        let whole = Exposure { part, suspect, condition: suspect.condition, weight, is_acute };
        if !suspect.is_partial {
            return Some(whole);
        }
        // A missing section means that the path's rank is not chosen yet. The request can still get an unaffected rank,
        // so return `None`.
        match self.evidence.is_section_late(part, section?) {
            Some(true) => Some(whole),
            Some(false) => None,
            None => Some(Exposure { condition: PathCondition::Suspect, weight: weight / 2.0, ..whole }),
        }
    }

    /// Whether the evidence shows if this path is affected by the fault of `part`. This is always true for a part
    /// without sections. For the fabric or an engine, a transfer must have used the same pair or rank as this path.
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

    /// Whether an existing finding accounts for failures on this path. If a NIC has failed with only one partner, the
    /// fault may lie in that pair, so failures with a second partner are new evidence.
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

    pub(crate) fn is_likely_faulty_sender(&self, sender: End) -> bool {
        self.exposures_of_end(Side::Prefill, sender).any(|it| it.suspect.probability > 0.5)
    }

    /// Like `is_likely_faulty`, but ignores the fabric, which all paths share.
    pub(crate) fn has_likely_fault_of_its_own(&self, path: Path) -> bool {
        self.exposures(path).any(|it| it.suspect.probability > 0.5 && !it.part.is_fabric())
    }
}
