//! Renders line and bar charts as SVG. The output is byte-identical on any machine.
//!
//! A [`LineChart`] or [`BarChart`] is plain data, which [`LineChart::to_svg`] or [`BarChart::to_svg`] validates and
//! draws. The picture follows the viewer's light or dark theme. Series differ not only in colour, but also in their
//! dashes and markers or their hatching, so a chart can be read without colour.

mod bar;
mod check;
mod frame;
pub(crate) mod ink;
mod limits;
mod line;
mod scale;
pub(crate) mod svg;
#[cfg(test)]
mod tests;
pub mod text;

pub use limits::{MAX_GROUPS, MAX_LEVELS, MAX_NAME_CHARS, MAX_POINTS, MAX_SERIES, MAX_TEXT_CHARS, MAX_VALUE};

/// An error in a chart's data.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ChartError {
    /// A number is not finite, too large, or not on its axis.
    #[error("{field}: found {found}, allowed {allowed}")]
    Value {
        /// The number's location in the chart.
        field: String,
        /// The number.
        found: f64,
        /// The allowed values.
        allowed: String,
    },
    /// A count is out of range.
    #[error("{field}: found {found}, allowed {allowed}")]
    Count {
        /// The item counted.
        field: String,
        /// The count found.
        found: usize,
        /// The allowed counts.
        allowed: String,
    },
    /// A setting conflicts with the rest of the chart.
    #[error("{field}: found {found}, allowed {allowed}")]
    Misfit {
        /// The setting's location in the chart.
        field: String,
        /// The value found.
        found: String,
        /// The allowed values.
        allowed: String,
    },
}

/// The placement and labels of an axis's ticks.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Ticks {
    /// Round numbers with as many decimals as they need.
    #[default]
    Auto,
    /// Labels the values 0, 1, 2 and so on with 2 to [`MAX_LEVELS`] names, the first at the top. Only the vertical axis
    /// of a [`LineChart`] supports this.
    Named(Vec<String>),
}

/// One axis.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Axis {
    /// The label, with its unit: `p99 latency (ms)`.
    pub label: String,
    /// The lower and upper end. If `None`, the range fits the data and ends on round numbers.
    pub range: Option<(f64, f64)>,
    /// The kind of ticks.
    pub ticks: Ticks,
}

impl Axis {
    /// An axis whose range follows the data.
    #[must_use]
    pub fn new(label: impl Into<String>) -> Self {
        Self { label: label.into(), range: None, ticks: Ticks::Auto }
    }

    /// An axis with a name for each of the values 0, 1, 2 and so on, the first at the top.
    #[must_use]
    pub fn named<S: Into<String>>(label: impl Into<String>, names: impl IntoIterator<Item = S>) -> Self {
        Self { label: label.into(), range: None, ticks: Ticks::Named(names.into_iter().map(Into::into).collect()) }
    }

    /// Sets the range. All data must lie inside it.
    #[must_use]
    pub fn range(mut self, from: f64, to: f64) -> Self {
        self.range = Some((from, to));
        self
    }
}

/// How a series' points are connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Join {
    /// Straight lines.
    #[default]
    Straight,
    /// Steps: each value lasts until the next point.
    Step,
}

/// One line of a [`LineChart`].
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// Its name in the legend.
    pub name: String,
    /// The index of its colour, dashes and marker: below [`MAX_SERIES`] and unique in the chart. Use the same style for
    /// the same series in every chart.
    pub style: usize,
    /// The points, 1 to [`MAX_POINTS`].
    pub points: Vec<(f64, f64)>,
}

impl Series {
    /// Creates a series.
    #[must_use]
    pub fn new(name: impl Into<String>, style: usize, points: impl IntoIterator<Item = (f64, f64)>) -> Self {
        Self { name: name.into(), style, points: points.into_iter().collect() }
    }
}

/// Lines over a numeric axis.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LineChart {
    /// The title.
    pub title: String,
    /// A line below the title; may be empty.
    pub subtitle: String,
    /// A line below the chart, for sample sizes and caveats; may be empty.
    pub footnote: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// How points are connected.
    pub join: Join,
    /// The lines, 1 to [`MAX_SERIES`].
    pub series: Vec<Series>,
}

impl LineChart {
    /// Creates an empty chart of straight lines.
    #[must_use]
    pub fn new(title: impl Into<String>, x: Axis, y: Axis) -> Self {
        Self { title: title.into(), x, y, ..Self::default() }
    }

    /// Creates an empty step chart, for example of a state over sample numbers.
    #[must_use]
    pub fn steps(title: impl Into<String>, x: Axis, y: Axis) -> Self {
        Self { title: title.into(), x, y, join: Join::Step, ..Self::default() }
    }

    /// Adds a series.
    #[must_use]
    pub fn series(mut self, series: Series) -> Self {
        self.series.push(series);
        self
    }

    /// Sets the subtitle.
    #[must_use]
    pub fn subtitle(mut self, text: impl Into<String>) -> Self {
        self.subtitle = text.into();
        self
    }

    /// Sets the footnote.
    #[must_use]
    pub fn footnote(mut self, text: impl Into<String>) -> Self {
        self.footnote = text.into();
        self
    }

    /// The chart as one SVG document that ends with a line feed.
    ///
    /// # Errors
    /// The data exceeds a limit, is not finite, or lies outside its axis.
    pub fn to_svg(&self) -> Result<String, ChartError> {
        check::line_chart(self)?;
        Ok(line::draw(self))
    }
}

/// One series of a bar chart, with one bar per group.
#[derive(Clone, Debug, PartialEq)]
pub struct BarSeries {
    /// Its name in the legend.
    pub name: String,
    /// The index of its colour and hatching: below [`MAX_SERIES`] and unique in the chart. Use the same style for the
    /// same series in every chart.
    pub style: usize,
    /// One value per group; `None` is shown as `n/a`.
    pub values: Vec<Option<f64>>,
}

impl BarSeries {
    /// Creates a series.
    #[must_use]
    pub fn new(name: impl Into<String>, style: usize, values: impl IntoIterator<Item = Option<f64>>) -> Self {
        Self { name: name.into(), style, values: values.into_iter().collect() }
    }
}

/// Grouped bars on a zero baseline, each labelled with its value. Groups that do not fit wrap to further rows with the
/// same scale.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BarChart {
    /// The title.
    pub title: String,
    /// A line below the title; may be empty.
    pub subtitle: String,
    /// A line below the chart, for sample sizes and caveats; may be empty.
    pub footnote: String,
    /// The vertical axis. Its range must include zero.
    pub y: Axis,
    /// The names of the groups, 1 to [`MAX_GROUPS`].
    pub groups: Vec<String>,
    /// The bars of each group, 1 to [`MAX_SERIES`].
    pub series: Vec<BarSeries>,
}

impl BarChart {
    /// Creates an empty chart.
    #[must_use]
    pub fn new(title: impl Into<String>, y: Axis) -> Self {
        Self { title: title.into(), y, ..Self::default() }
    }

    /// Sets the groups.
    #[must_use]
    pub fn groups<S: Into<String>>(mut self, groups: impl IntoIterator<Item = S>) -> Self {
        self.groups = groups.into_iter().map(Into::into).collect();
        self
    }

    /// Adds a series.
    #[must_use]
    pub fn series(mut self, series: BarSeries) -> Self {
        self.series.push(series);
        self
    }

    /// Sets the subtitle.
    #[must_use]
    pub fn subtitle(mut self, text: impl Into<String>) -> Self {
        self.subtitle = text.into();
        self
    }

    /// Sets the footnote.
    #[must_use]
    pub fn footnote(mut self, text: impl Into<String>) -> Self {
        self.footnote = text.into();
        self
    }

    /// The chart as one SVG document that ends with a line feed.
    ///
    /// # Errors
    /// The data exceeds a limit, is not finite, or lies outside its axis.
    pub fn to_svg(&self) -> Result<String, ChartError> {
        check::bar_chart(self)?;
        bar::draw(self)
    }
}
