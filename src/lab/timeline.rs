//! Draws an incident from journals as one picture: each path's states, decisions and transfers, and the members and
//! processes that came and went.
//!
//! ```text
//! Header, Entries ─▶ gather ─▶ Facts ─▶ fold ─▶ lanes ─▶ draw ─▶ SVG ─▶ page ─▶ HTML
//!                    bounded            the healthy ones are one lane
//! ```
//!
//! A [`Timeline`] is fed the journals of one or more nodes. Incarnations may be interleaved, but each one's entries
//! must be in order. Each incarnation is anchored at the wall time when its first segment was opened, and then follows
//! its own monotonic clock, so wall clock adjustments have no effect. The same input gives the same bytes.
//!
//! ```
//! use seam::timeline::{Options, Timeline, TimelineError};
//!
//! let timeline = Timeline::new(Options::default())?;
//! assert!(matches!(timeline.draw(), Err(TimelineError::Nothing { .. })));
//! # Ok::<(), TimelineError>(())
//! ```

mod draw;
mod facts;
mod fold;
mod gather;
mod lack;
mod page;
mod scale;
mod spans;
mod time;

pub use lack::Lack;
pub use time::parse_time;

use crate::io::journal::{Entry, Header};
use crate::lab::replay::journal::utc;
use facts::Facts;

/// The most decisions and transfers kept. The rest are counted, and the picture says so.
pub const MAX_EVENTS: usize = 200_000;
/// The most changes of paths, members, processes and overrides kept. The rest are counted, and the picture says so.
pub const MAX_CHANGES: usize = 200_000;
/// The most paths that get their own lane.
pub const MAX_LANES: usize = 400;
/// The widths that a picture may have, in pixels.
pub const WIDTHS: std::ops::RangeInclusive<u32> = 640..=8_000;
/// The default width of a picture, in pixels.
pub const WIDTH: u32 = 1_200;

/// Selects the time range, paths and width to draw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The start, in milliseconds since the Unix epoch; `None` starts at the first entry.
    pub from_ms: Option<u64>,
    /// The end, in milliseconds since the Unix epoch; `None` ends at the last entry.
    pub to_ms: Option<u64>,
    /// Draw only paths whose name, `source>destination/rail/backend`, contains this text.
    pub paths: Option<String>,
    /// The width in pixels, within [`WIDTHS`].
    pub width: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self { from_ms: None, to_ms: None, paths: None, width: WIDTH }
    }
}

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
    #[error("journal entries {asked}: found none, allowed at least one; {there}")]
    Nothing {
        /// The requested range.
        asked: String,
        /// The range that the journals cover.
        there: String,
    },
    /// No path's name contains the filter text.
    #[error("paths: found {found:?}, which no path has in its name, allowed a part of one; {there}")]
    NoPath {
        /// The filter text.
        found: String,
        /// Some of the paths that exist.
        there: String,
    },
}

/// Collects the journals of an incident, and draws it.
#[derive(Debug)]
pub struct Timeline {
    options: Options,
    facts: Facts,
}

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
    /// Paths with trouble that got no lane because of [`MAX_LANES`].
    pub crowded_out: u64,
    /// Decisions.
    pub decisions: u64,
    /// Decisions that found no admissible path.
    pub refused: u64,
    /// Transfers.
    pub transfers: u64,
    /// Transfer attempts that failed.
    pub failed: u64,
    /// Items omitted because of [`MAX_EVENTS`] and [`MAX_CHANGES`].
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
    /// The decision's time, which selects the right one if the request was decided several times.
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

impl Timeline {
    /// Creates an empty timeline.
    ///
    /// # Errors
    /// The width is outside [`WIDTHS`], or the range does not end after it starts.
    pub fn new(options: Options) -> Result<Self, TimelineError> {
        if !WIDTHS.contains(&options.width) {
            return Err(TimelineError::Width { found: options.width });
        }
        if let (Some(from), Some(to)) = (options.from_ms, options.to_ms)
            && from >= to
        {
            return Err(TimelineError::Reversed { from: utc(from), to: utc(to) });
        }
        let facts = Facts::new(&options);
        Ok(Self { options, facts })
    }

    /// Starts a segment, to which the following entries belong. An incarnation that was fed before continues where it
    /// left off.
    pub fn life(&mut self, header: &Header) {
        self.facts.life(header);
    }

    /// Adds the current incarnation's next entry.
    pub fn entry(&mut self, entry: &Entry) {
        self.facts.entry(entry);
    }

    /// Records a hole in the current incarnation's journal. Its paths are unknown until its next snapshot.
    pub fn interrupted(&mut self, lack: Lack) {
        self.facts.interrupted(lack);
    }

    /// Renders the picture.
    ///
    /// # Errors
    /// No entry is in the requested range, or no path matches the filter.
    pub fn draw(&self) -> Result<Picture, TimelineError> {
        let window = self.facts.window(&self.options)?;
        let folded = fold::fold(&self.facts, &self.options, window)?;
        Ok(draw::draw(&self.facts, &folded, &self.options, window))
    }
}
