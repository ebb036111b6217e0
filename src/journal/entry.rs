//! Accessors that apply to any kind of entry.

use seam_types::core::Now;

use super::{Entry, Part};

impl Entry {
    /// The entry's core; `None` for `Closed` and for external events.
    #[must_use]
    pub fn part(&self) -> Option<Part> {
        match self {
            Self::Snapshot(snapshot) => Some(snapshot.part()),
            Self::Turn(turn) => Some(turn.input.part()),
            Self::Gap(gap) => Some(gap.part),
            Self::Panicked(input, _) => Some(input.part()),
            Self::Unknown(unknown) => Some(unknown.part),
            Self::Heard(..) | Self::Closed(_) => None,
        }
    }

    /// The entry's time, which for a gap is its end. `None` for a snapshot, which lies between two steps.
    #[must_use]
    pub fn now(&self) -> Option<Now> {
        match self {
            Self::Snapshot(_) => None,
            Self::Turn(turn) => Some(turn.now),
            Self::Gap(gap) => Some(gap.until),
            Self::Panicked(_, now) | Self::Heard(_, now) | Self::Closed(now) => Some(*now),
            Self::Unknown(unknown) => unknown.now,
        }
    }
}
