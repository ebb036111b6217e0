//! Tracks which *sections* of a part are affected by the part's fault. The sections of the fabric are its pairs, and
//! the sections of an engine are its ranks.
//!
//! A bad switch may leave some pairs unaffected, and an engine with several bad NICs may still have a good rank.
//! Traffic then moves to the unaffected sections. Their timely transfers must not be mistaken for a repair, or requests
//! would keep returning to the faulty sections.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::suspect::{PathCondition, Suspect};
use crate::paths::observation::TransferId;
use crate::paths::part::{Part, Path};
use crate::paths::scales::MAX_PAIRS;

/// A section's most recent late transfer, and the start time of its most recent timely transfer. A timely transfer
/// counts only if it was large enough to reveal the fault.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Latest {
    late: Option<(Mono, TransferId)>,
    timely_at: Option<Mono>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Reach {
    sections: BTreeMap<Part, Latest>,
    /// The most recent `timely_at` of any section.
    pub(super) timely_at: Option<Mono>,
}

impl Reach {
    fn section_mut(&mut self, section: Part) -> Option<&mut Latest> {
        if self.sections.len() >= MAX_PAIRS {
            return self.sections.get_mut(&section);
        }
        Some(self.sections.entry(section).or_default())
    }

    pub(super) fn add_timely(&mut self, section: Part, began: Mono) {
        self.timely_at = self.timely_at.max(Some(began));
        if let Some(latest) = self.section_mut(section) {
            latest.timely_at = latest.timely_at.max(Some(began));
        }
    }

    pub(super) fn add_late(&mut self, section: Part, began: Mono, id: TransferId) {
        if let Some(latest) = self.section_mut(section).filter(|it| it.late.is_none_or(|(at, _)| at <= began)) {
            latest.late = Some((began, id));
        }
    }

    pub(super) fn withdraw(&mut self, section: Part, id: TransferId) {
        if let Some(latest) = self.sections.get_mut(&section) {
            latest.late.take_if(|(_, own)| *own == id);
        }
    }

    /// Whether the section's most recent transfer was late; `None` if it has had no transfer from `since` on.
    pub(super) fn is_late(&self, section: Part, since: Mono) -> Option<bool> {
        let Latest { late, timely_at } = self.sections.get(&section)?;
        let late_at = late.map(|(at, _)| at);
        if late_at.max(*timely_at)? >= since { Some(late_at >= *timely_at) } else { None }
    }

    /// The start of the section's latest timely transfer, if that was after this time.
    pub(super) fn timely_since(&self, section: Part, since: Mono) -> Option<Mono> {
        self.sections.get(&section)?.timely_at.filter(|at| *at >= since)
    }

    /// Whether this section is unaffected by a fault that persists elsewhere. The fault persists if most of its late
    /// transfers were on sections that are still late.
    pub(super) fn spares(&self, part: Part, suspect: &Suspect, section: Part) -> bool {
        let is_late = |section: Part| self.is_late(section, suspect.since) == Some(true);
        let is_wide = match part {
            Part::Fabric { .. } => suspect.condition == PathCondition::Gray,
            _ => self.has_mostly_late_sections(suspect.since) && has_several_sections(part, &suspect.paths),
        };
        if !is_wide || is_late(section) {
            return false;
        }
        let still_late = suspect.paths.iter().filter(|path| part.section_on(**path).is_some_and(is_late)).count();
        2 * still_late > suspect.paths.len()
    }

    /// Whether most of the measured sections are late. If only a few ranks are bad, their NICs are to blame rather than
    /// their engine.
    fn has_mostly_late_sections(&self, since: Mono) -> bool {
        let known = self.sections.keys().filter_map(|section| self.is_late(*section, since));
        2 * known.clone().filter(|is_late| *is_late).count() > known.count()
    }

    /// Whether a steady fault of several ranks has spared some other rank of their engine.
    pub(super) fn spares_some_rank(&self, part: Part, suspect: &Suspect) -> bool {
        let is_spared = |section: &Part| self.is_late(*section, suspect.since) == Some(false);
        suspect.is_steady() && has_several_sections(part, &suspect.paths) && self.sections.keys().any(is_spared)
    }
}

fn has_several_sections(part: Part, paths: &[Path]) -> bool {
    let mut sections = paths.iter().filter_map(|path| part.section_on(*path));
    sections.next().is_some_and(|first| sections.any(|other| other != first))
}
