//! The component's output: the assessment of one path for one request. Placement, the agents, the decision record and
//! the findings all use the same assessment.

mod costs;
mod words;

use seam_cores::policy::limits::Limits;
use seam_engines::LinkFault;
use seam_types::model::{Blame, PathHealth};
use serde::{Deserialize, Serialize};

use super::Paths;
use super::estimates::links::{link_admits, link_health};
use super::estimates::{Exposure, PathCondition};
use super::part::{Part, Path, Side};
use super::scales::{HANGS_AFTER_MS, LARGE_TOKENS, MAX_BESIDE};
use crate::placement::SUSPICION_US;
pub(crate) use costs::Penalty;
use costs::{AMBIGUITY_US, penalty_of_link};

/// A request's requirements for its path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Needs {
    /// The limits of its class.
    pub limits: Limits,
    /// The gray part whose half-open permit the request holds. The request may cross that part without a penalty.
    pub permit: Option<Part>,
}

impl From<Limits> for Needs {
    fn from(limits: Limits) -> Self {
        Self { limits, permit: None }
    }
}

/// A path's condition, its verdict for one request, and its cost.
#[derive(Clone, Copy)]
pub struct Assessment<'a> {
    paths: &'a Paths,
    path: Path,
    pub condition: PathCondition,
    /// The path is within the limits of the request's class.
    pub is_admissible: bool,
    /// The propagation risk score (PRS) on which `is_admissible` is based, given for a class of criticality 1. `None`
    /// if no part of the path is gray.
    pub(crate) risk: Option<f64>,
    pub(crate) penalty: Penalty,
    /// Whether the request holds, or could take, the permit for a gray part of the path. A permit lets one request try
    /// a part that test transfers cannot check.
    pub(crate) has_permit: bool,
}

impl Paths {
    pub fn assess(&self, path: Path, needs: Needs) -> Assessment<'_> {
        self.assess_parts(path, needs, |_| true)
    }

    /// Assesses a path as a representative of all paths from its prefill engine. A fabric fault that affects only some
    /// pairs is ignored, because the engine probably has an unaffected path.
    pub(crate) fn assess_as_example(&self, path: Path, needs: Needs) -> Assessment<'_> {
        self.assess_parts(path, needs, |it| !(it.part.is_fabric() && it.suspect.is_partial))
    }

    /// Assesses a path for no particular request, by the tightest limits.
    pub fn inspect(&self, path: Path) -> Assessment<'_> {
        self.assess(path, Limits::TIGHTEST.into())
    }

    fn assess_parts(&self, path: Path, needs: Needs, counts: impl Fn(&Exposure<'_>) -> bool) -> Assessment<'_> {
        let mut assessment = self.assess_alone(path, needs, counts);
        // An inquiry is testing another sender at this path's receiver, and needs that sender to have the receiver to
        // itself. So make this path cost more than that sender's path, however suspect that one is.
        if let Some(turn) = self.transfers.inquiries.other_turn(path) {
            assessment.penalty = assessment.penalty.max(self.assess_alone(turn, needs, |_| true).penalty);
            assessment.penalty.fixed_us += SUSPICION_US;
        }
        assessment
    }

    fn assess_alone(&self, path: Path, needs: Needs, counts: impl Fn(&Exposure<'_>) -> bool) -> Assessment<'_> {
        let link = self.estimates.link_faults().get(&path.pair());
        let permitted = if self.remedies.has_permits {
            self.estimates.exposures(path).find(|it| self.remedies.permits(it.part, it.suspect, needs))
        } else {
            None
        };
        let mut assessment = Assessment {
            paths: self,
            path,
            condition: if link.is_some() { PathCondition::Gray } else { PathCondition::Clear },
            is_admissible: link.is_none_or(|fault| link_admits(fault, needs.limits)),
            risk: None,
            penalty: Penalty::default(),
            has_permit: permitted.is_some(),
        };
        let mut of_sender = Penalty::default();
        let mut of_rest = Penalty {
            token_us: self.distance_cost_us(path.pair(), needs.limits),
            fixed_us: link.map_or(0, |fault| penalty_of_link(fault, needs.limits)),
        };
        let mut of_gray_link = Penalty::default();
        let mut is_sender_late = false;
        let mut is_receiver_late = false;
        for exposure in self.estimates.exposures(path).filter(counts) {
            let Exposure { part, suspect, condition, .. } = exposure;
            assessment.condition = assessment.condition.max(condition);
            if condition == PathCondition::Gray {
                assessment.is_admissible &= self.remedies.tolerates(part, suspect, needs.limits);
                assessment.risk = Some(assessment.risk.unwrap_or(0.0).max(self.remedies.risk(part)));
            }
            // The request may hold a permit for a gray part. If all late transfers of this suspect also crossed that
            // part, the suspect is only another explanation of the same fault, so it adds no penalty.
            let is_covered = permitted.is_some_and(|it| suspect.paths.iter().all(|late| late.crosses(it.part)));
            if is_covered && condition != PathCondition::Gray {
                continue;
            }
            let sum = match part.side() {
                Some(Side::Prefill) => &mut of_sender,
                None if condition == PathCondition::Gray => &mut of_gray_link,
                Some(Side::Decode) | None => &mut of_rest,
            };
            *sum = sum.max(self.penalty_of(exposure, needs));
            is_sender_late |= part.side() == Some(Side::Prefill) && suspect.was_late_on(path);
            is_receiver_late |= part.side() == Some(Side::Decode) && suspect.was_late_on(path);
        }
        // Add the fixed costs instead of taking their maximum. The cost of one end is the same on all paths of that
        // end. If it were the largest, the maximum would make those paths look equally good.
        let mut fixed_us = of_sender.fixed_us + of_gray_link.fixed_us + of_rest.fixed_us;
        if assessment.condition == PathCondition::Suspect && is_sender_late && is_receiver_late {
            fixed_us += AMBIGUITY_US;
        }
        assessment.penalty = Penalty { fixed_us, ..of_sender.max(of_gray_link).max(of_rest) };
        assessment
    }

    /// Whether some gray path is not admissible for the class.
    pub(crate) fn refuses_any(&self, limits: Limits) -> bool {
        self.verdicts_on_gray(limits).any(|is_tolerated| !is_tolerated)
    }

    /// Whether some gray path is admissible for the class.
    pub(crate) fn tolerates_any(&self, limits: Limits) -> bool {
        self.verdicts_on_gray(limits).any(|is_tolerated| is_tolerated)
    }

    fn verdicts_on_gray(&self, limits: Limits) -> impl Iterator<Item = bool> {
        // Check only a sample of the link faults, so that the work per request does not grow with the number of pairs.
        let of_links =
            self.estimates.link_faults().values().take(MAX_BESIDE).map(move |fault| link_admits(fault, limits));
        of_links.chain(self.estimates.gray_parts().map(move |(part, it)| self.remedies.tolerates(part, it, limits)))
    }
}

impl<'a> Assessment<'a> {
    /// See [`Estimates::is_late`](super::Estimates::is_late).
    pub fn is_late(&self) -> bool {
        self.paths.estimates.is_late(self.path)
    }

    /// Whether the path crosses a part whose transfers hang or fail. A part that is only suspect counts if one of its
    /// late transfers was on this path.
    pub fn is_failing(&self) -> bool {
        self.exposures().any(|it| {
            it.suspect.harm.is_losing && (it.condition == PathCondition::Gray || it.suspect.was_late_on(self.path))
        })
    }

    /// The health of the path, combined from the worst figures of its gray parts. If no part is gray, the figures come
    /// from its suspect parts. Returns `None` if the path has neither.
    pub fn health(&self) -> Option<PathHealth> {
        let of_parts = self.exposures().filter(|it| it.condition == self.condition);
        let all = of_parts.map(|it| it.suspect.health(self.condition)).chain(self.link_fault().map(link_health));
        all.reduce(|one, other| one.shown_with(&other))
    }

    pub fn blame(&self) -> Option<Blame> {
        Some(match self.worst_gray()?.part.side() {
            Some(Side::Prefill) => Blame::Source,
            Some(Side::Decode) => Blame::Destination,
            None => Blame::Between,
        })
    }

    /// The delay that a gray path is expected to add to a transfer, in microseconds.
    pub(crate) fn mean_delay_us(&self, tokens: u64) -> u64 {
        let Some(Exposure { suspect, .. }) = self.worst_gray() else { return 0 };
        let delay_s = if suspect.is_steady() && !suspect.harm.is_losing {
            suspect.harm.token_delay.as_secs_f64() * tokens.max(LARGE_TOKENS) as f64
        } else {
            suspect.harm.delay.as_secs_f64()
        };
        (suspect.harm.late_share * delay_s * 1e6) as u64
    }

    /// Whether a steady fault would make a transfer of this many tokens fail, hang or lose more than `limit_us`. A
    /// fault of only some of an engine's ranks does not count, because the request can use the other ranks.
    pub(crate) fn is_worse_than(&self, tokens: u64, limit_us: u64) -> bool {
        let is_worse = |Exposure { part, suspect, condition, .. }: Exposure<'_>| {
            let is_of_some_ranks = part.side().is_some_and(|side| {
                suspect.is_partial || matches!(part, Part::Nic(..)) && self.path.end(side).has_siblings
            });
            let delay_us = tokens.saturating_mul(suspect.harm.token_delay.as_micros() as u64);
            // After a failed transfer, the decode engine would compute the prompt anyway.
            let is_costly = suspect.harm.is_losing || delay_us > limit_us.min(HANGS_AFTER_MS * 1_000);
            condition == PathCondition::Gray && !is_of_some_ranks && suspect.is_steady() && is_costly
        };
        self.exposures().any(is_worse) || self.link_fault().is_some_and(|it| it.is_severe)
    }

    pub(crate) fn link_fault(&self) -> Option<&'a LinkFault> {
        self.paths.estimates.link_faults().get(&self.path.pair())
    }

    /// The suspect that accounts for the path's condition; `None` if the path is clear or only probes have found a
    /// fault.
    pub fn worst(&self) -> Option<Exposure<'a>> {
        self.paths.estimates.worst(self.path)
    }

    fn worst_gray(&self) -> Option<Exposure<'a>> {
        self.worst().filter(|it| it.condition == PathCondition::Gray)
    }

    fn exposures(&self) -> impl Iterator<Item = Exposure<'a>> {
        self.paths.estimates.exposures(self.path)
    }
}
