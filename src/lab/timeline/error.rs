//! The errors of drawing a timeline.

use super::options::WIDTHS;

/// An error that prevents drawing a timeline.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimelineError {
    /// The width is out of range.
    #[error("width: found {found}, allowed {} to {} pixels", WIDTHS.start(), WIDTHS.end())]
    Width {
        /// The requested width.
        found: u32,
    },
    /// A time cannot be parsed.
    #[error("found {found:?}, allowed {allowed}")]
    Time {
        /// The text.
        found: String,
        /// The allowed formats.
        allowed: &'static str,
    },
    /// The requested range does not end after it starts.
    #[error("from and to: found {from} to {to}, allowed an end later than the start")]
    Reversed {
        /// The start of the range.
        from: String,
        /// The end of the range.
        to: String,
    },
    /// The journals have no entries in the requested range.
    #[error("no journal entries {asked}; {there}")]
    Nothing {
        /// The requested range.
        asked: String,
        /// The range that the journals cover.
        there: String,
    },
    /// No path's name contains the filter text.
    #[error("paths: found {found:?}, which matches no path, allowed part of a path's name; {there}")]
    NoPath {
        /// The filter text.
        found: String,
        /// Some of the paths that exist.
        there: String,
    },
}
