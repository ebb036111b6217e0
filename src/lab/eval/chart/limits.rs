//! The limits on a chart's data.

/// The most series in one chart: one per style.
pub const MAX_SERIES: usize = 6;
/// The most points in one series.
pub const MAX_POINTS: usize = 10_000;
/// The most groups in a bar chart.
pub const MAX_GROUPS: usize = 32;
/// The most named levels on an axis.
pub const MAX_LEVELS: usize = 16;
/// The most characters in the name of a series, group or level.
pub const MAX_NAME_CHARS: usize = 60;
/// The most characters in a title, subtitle, axis label or footnote.
pub const MAX_TEXT_CHARS: usize = 400;
/// The largest magnitude that can be drawn. Use another unit for larger values.
pub const MAX_VALUE: f64 = 1e12;
