//! A rendered timeline.

use super::page;

/// A rendered timeline, with counts of its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Picture {
    /// The SVG document, which ends with a line feed.
    pub svg: String,
    /// The start, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// The end, in milliseconds since the Unix epoch.
    pub to_ms: u64,
    /// The range as text: `2027-01-15T08:00:00.000Z to 2027-01-15T08:00:20.000Z`.
    pub when: String,
    /// Paths with a lane of their own.
    pub lanes: u64,
    /// Paths that were healthy whenever their state was known, folded into one lane per node.
    pub folded: u64,
    /// Paths with trouble that got no lane because of [`MAX_LANES`](super::MAX_LANES).
    pub crowded_out: u64,
    /// The number of decisions in the picture.
    pub decisions: u64,
    /// Decisions that found no admissible path.
    pub refused: u64,
    /// The number of transfer attempts in the picture.
    pub transfers: u64,
    /// Transfer attempts that failed.
    pub failed: u64,
    /// Items omitted because of [`MAX_EVENTS`](super::MAX_EVENTS) and [`MAX_CHANGES`](super::MAX_CHANGES).
    pub left_out: u64,
    /// The time at which a path first had trouble, if any did.
    pub first_trouble: Option<String>,
    /// A decision to look at, if there was trouble.
    pub example: Option<Example>,
}

/// A decision that shows the trouble's effect: preferably the first that a node made while one of its paths was not
/// healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Example {
    /// The request that was decided.
    pub request: String,
    /// The decision's time, which identifies the decision if the request was decided several times.
    pub at: String,
}

impl Picture {
    /// Renders the picture as a self-contained web page. Its script adds zoom and tooltips; the picture and its titles
    /// also work without the script.
    #[must_use]
    pub fn html(&self) -> String {
        page::html(&self.svg, &self.when)
    }
}
