//! Counts of dropped steps, from which gap entries are made.

use seam_journal::{Gap, Part};
use seam_types::core::Now;

/// Dropped steps of one core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lost {
    count: u64,
    /// Time of the first dropped step.
    since: Now,
}

/// Dropped steps for each core.
#[derive(Debug, Default)]
pub(super) struct Losses([Option<Lost>; 4]);

impl Lost {
    /// Counts one dropped step.
    pub(super) fn add(lost: &mut Option<Self>, now: Now) {
        Self::merge(lost, Self { count: 1, since: now });
    }

    /// The gap entry to write when recording resumes.
    pub(super) fn gap(self, part: Part, until: Now) -> Gap {
        Gap { part, lost: self.count, since: self.since, until }
    }

    fn merge(lost: &mut Option<Self>, more: Self) {
        *lost = Some(match *lost {
            None => more,
            Some(Self { count, since }) => Self {
                count: count.saturating_add(more.count),
                since: if more.since.mono < since.mono { more.since } else { since },
            },
        });
    }
}

impl Losses {
    /// Counts one dropped step.
    pub(super) fn add(&mut self, part: Part, now: Now) {
        Lost::add(self.slot(part), now);
    }

    /// Adds dropped steps.
    pub(super) fn merge(&mut self, part: Part, more: Option<Lost>) {
        if let Some(more) = more {
            Lost::merge(self.slot(part), more);
        }
    }

    /// Moves all counts into `other`, and returns the number of steps moved.
    pub(super) fn move_into(&mut self, other: &mut Self) -> u64 {
        let mut count = 0;
        for &part in Part::ALL {
            let lost = self.slot(part).take();
            count += lost.map_or(0, |lost| lost.count);
            other.merge(part, lost);
        }
        count
    }

    /// Whether a core has dropped steps.
    pub(super) fn has(&mut self, part: Part) -> bool {
        self.slot(part).is_some()
    }

    /// Returns and resets a core's count.
    pub(super) fn take(&mut self, part: Part) -> Option<Lost> {
        self.slot(part).take()
    }

    fn slot(&mut self, part: Part) -> &mut Option<Lost> {
        let [health, policy, ledger, mesh] = &mut self.0;
        match part {
            Part::Health => health,
            Part::Policy => policy,
            Part::Ledger => ledger,
            Part::Mesh => mesh,
        }
    }
}
