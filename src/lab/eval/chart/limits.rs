//! The limits on a chart's data.

/// The maximum number of series in one chart, which equals the number of styles.
pub const MAX_SERIES: usize = 6;
/// The maximum number of points in one series.
pub const MAX_POINTS: usize = 10_000;
/// The maximum number of groups in a bar chart.
pub const MAX_GROUPS: usize = 32;
/// The maximum number of named levels on an axis.
pub const MAX_LEVELS: usize = 16;
/// The maximum number of characters in the name of a series, group or level.
pub const MAX_NAME_CHARS: usize = 60;
/// The maximum number of characters in a title, subtitle, axis label or footnote.
pub const MAX_TEXT_CHARS: usize = 400;
/// The largest magnitude that can be drawn. Use another unit for larger values.
pub const MAX_VALUE: f64 = 1e12;
