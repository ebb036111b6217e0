//! The options that select what a timeline shows.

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
