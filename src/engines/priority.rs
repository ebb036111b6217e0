//! Maps a request's urgency to the `priority` field of an engine.

use serde::{Deserialize, Serialize};

/// The order in which an engine serves values of `priority`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Priority {
    /// The lowest number is served first.
    LowFirst,
    /// The highest number is served first.
    HighFirst,
    /// The engine serves in order of arrival, and may reject a request that has a priority.
    #[default]
    #[serde(other)]
    None,
}

impl Priority {
    /// The engine's number for an urgency of 0 to 100.
    #[must_use]
    pub fn of(self, urgency: u8) -> Option<u8> {
        match self {
            Self::LowFirst => Some(100_u8.saturating_sub(urgency)),
            Self::HighFirst => Some(urgency),
            Self::None => None,
        }
    }
}
