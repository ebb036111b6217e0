//! Draws an incident from journals as one picture: each path's states, decisions and transfers, and when members joined
//! or left and processes started or exited.
//!
//! ```text
//! Header, Entries ─▶ gather ─▶ Facts ─▶ fold ─▶ lanes ─▶ draw ─▶ SVG ─▶ page ─▶ HTML
//!                    bounded            healthy paths share one lane
//! ```
//!
//! A [`Timeline`] is fed the journals of one or more nodes. Incarnations may be interleaved, but each one's entries
//! must be in order. Each incarnation is anchored at the wall time when its first segment was opened, and then follows
//! its own monotonic clock, so wall clock adjustments have no effect. The same input gives the same bytes.

mod draw;
mod error;
mod facts;
mod fold;
pub mod gather;
mod incidents;
mod lack;
mod options;
mod page;
mod picture;
mod scale;
mod spans;
mod time;

use seam_journal::{Entry, Header};

use crate::replay::journal::utc;
pub use error::TimelineError;
use facts::Facts;
pub use facts::{MAX_CHANGES, MAX_EVENTS};
pub use fold::MAX_LANES;
pub use lack::Lack;
pub use options::{Options, WIDTH, WIDTHS};
pub use picture::{Example, Picture};
pub use time::parse_time;

/// Collects the journals of an incident, and draws it.
#[derive(Debug)]
pub struct Timeline {
    options: Options,
    facts: Facts,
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
        self.facts.start_segment(header);
    }

    /// Adds the current incarnation's next entry.
    pub fn entry(&mut self, entry: &Entry) {
        self.facts.add_entry(entry);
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
