//! Locates a fault as precisely as its late transfers allow. Findings, decision records and path listings all use this
//! location.

use seam_types::model::Blame;

use super::assessment::Assessment;
use super::estimates::{PathCondition, Suspect};
use super::part::{End, Part, Path, Side};

impl Suspect {
    /// Applies `of` to the path of each confirmed late transfer, and returns the result if it is the same for all.
    pub(crate) fn common<T: PartialEq>(&self, of: impl Fn(&Path) -> T) -> Option<T> {
        self.confirmed_paths.first().map(&of).filter(|first| self.confirmed_paths.iter().all(|path| of(path) == *first))
    }

    /// The end on `side` that is involved in the fault of `part`. If all late transfers were between the same two ends,
    /// either may be at fault, so both count as involved.
    pub(crate) fn involved_end(&self, part: Part, side: Side) -> Option<End> {
        match part {
            Part::Nic(..) => self.common(|path| path.end(side)),
            Part::Engine(..) | Part::Pair(_) => self.common(|path| End { rank: None, ..path.end(side) }),
            Part::Uplink { .. } | Part::Racks(..) | Part::Fabric { .. } => None,
        }
    }
}

impl Assessment<'_> {
    /// The site of the path's worst fault; `None` unless the path is gray.
    pub(crate) fn fault_site(&self) -> Option<Blame> {
        let Some(worst) = self.worst().filter(|it| it.condition == PathCondition::Gray) else {
            return self.link_fault().and(Some(Blame::Between));
        };
        Some(match [Side::Prefill, Side::Decode].map(|side| worst.suspect.involved_end(worst.part, side)) {
            [Some(_), None] => Blame::Source,
            [None, Some(_)] => Blame::Destination,
            [Some(_), Some(_)] | [None, None] => Blame::Between,
        })
    }
}
