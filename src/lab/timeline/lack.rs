//! Holes in an incarnation's journal, between two entries or at its end.

/// The cause of a hole in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// A segment cannot be read to its end.
    Damaged,
    /// This many segments are missing.
    Missing(u64),
}

/// All causes of one hole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HoleCauses {
    damaged: bool,
    missing: u64,
}

impl HoleCauses {
    pub(super) fn add(&mut self, lack: Lack) {
        match lack {
            Lack::Damaged => self.damaged = true,
            Lack::Missing(segments) => self.missing = self.missing.saturating_add(segments),
        }
    }

    /// A two-word label, for tight spaces.
    pub(super) fn short(self) -> &'static str {
        if self.damaged { "journal damaged" } else { "segments missing" }
    }

    pub(super) fn describe(self) -> String {
        let missing = match self.missing {
            1 => "1 segment is missing".to_owned(),
            segments => format!("{segments} segments are missing"),
        };
        match (self.damaged, self.missing) {
            (true, 0) => "the journal is damaged".to_owned(),
            (true, _) => format!("the journal is damaged, and {missing}"),
            (false, _) => missing,
        }
    }
}
