//! Draws grouped bar charts.

use super::frame::{Canvas, Frame, Point, RIGHT, SAMPLE, left, sharp};
use super::ink::{self, Ink};
use super::scale::{Scale, decimals, fixed};
use super::svg::{AXIS, Anchor, LABEL, tenth};
use super::{BarChart, ChartError, text};

/// The height of a row of bars if the chart has only one row.
const PLOT: f64 = 240.0;
/// The height of each row of bars if the chart has several rows.
const PLOT_ROW: f64 = 150.0;
/// Space below the plot for the labels of negative bars.
const VALUE_MARGIN: f64 = 18.0;
/// The maximum bar width, and the minimum gap between groups.
const WIDEST: f64 = 46.0;
const APART: f64 = 22.0;
/// A word in a group's name that is wider than this may be split.
const PIECE: f64 = 120.0;

struct Plot<'a> {
    chart: &'a BarChart,
    y: Scale,
    left: f64,
    /// The width of one bar, including its value label.
    slot: f64,
    /// The width of one group of bars, including the space around it.
    group: f64,
    /// Groups per row.
    per_row: usize,
    decimals: u8,
}

pub(super) fn draw(chart: &BarChart) -> Result<String, ChartError> {
    let plot = Plot::new(chart)?;
    let frame = Frame {
        title: &chart.title,
        subtitle: &chart.subtitle,
        footnote: &chart.footnote,
        label: &chart.y.label,
        series: chart.series.iter().map(|series| (series.name.as_str(), series.style)).collect(),
        description: plot.describe(),
    };
    let sample =
        |canvas: &mut Canvas, (x, y): Point, style| bar(canvas, (x + 0.5, y - 6.5), (SAMPLE - 1.0, 13.0), style);
    Ok(frame.around(sample, |canvas| {
        for first in (0..chart.groups.len()).step_by(plot.per_row) {
            plot.draw_row(canvas, first);
        }
    }))
}

impl<'a> Plot<'a> {
    fn new(chart: &'a BarChart) -> Result<Self, ChartError> {
        let values = || chart.series.iter().flat_map(|series| &series.values).filter_map(|value| *value);
        let (low, high) = values().fold((0.0_f64, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
        let y = Scale::new(chart.y.range, low, high, 5);
        let left = left(&y);
        let decimals = decimals(values());

        let texts = values().map(|value| fixed(value, decimals)).chain(["n/a".to_owned()]);
        let widest = texts.max_by(|one, other| LABEL.width(one).total_cmp(&LABEL.width(other))).unwrap_or_default();
        let value = LABEL.width(&widest) + 5.0;
        let names = chart.groups.iter().map(|name| text::widest_piece(&text::clean(name), AXIS.size, AXIS.bold));
        let bars = chart.series.len() as f64;
        let min_width = (bars * value + APART).max(names.fold(0.0, f64::max).min(PIECE) + 12.0);
        if min_width > RIGHT - left {
            return Err(ChartError::Misfit {
                field: "value labels".to_owned(),
                found: format!("{widest:?}"),
                allowed: format!(
                    "a label that fits above its bar with {bars} series; use another unit or fewer decimals"
                ),
            });
        }
        let max_per_row = ((RIGHT - left) / min_width) as usize;
        // Spread the groups evenly over the rows.
        let per_row = chart.groups.len().div_ceil(chart.groups.len().div_ceil(max_per_row));
        let group = (RIGHT - left) / per_row as f64;
        let slot = ((group - APART) / bars).min((WIDEST + 6.0).max(value));
        Ok(Self { chart, y, left, slot, group, per_row, decimals })
    }

    /// Draws one row of groups, starting at index `first`.
    fn draw_row(&self, canvas: &mut Canvas, first: usize) {
        let top = canvas.y + 14.0;
        let bottom = top + if self.per_row < self.chart.groups.len() { PLOT_ROW } else { PLOT };
        let y_of = |value| self.y.position(value, bottom, top);
        canvas.ticks(&self.y, self.left, (top, bottom));
        let names = bottom + if self.y.from < 0.0 { VALUE_MARGIN } else { 0.0 } + 17.0;
        let mut middle = self.left + self.group / 2.0;
        for (index, name) in self.chart.groups.iter().enumerate().skip(first).take(self.per_row) {
            let next = canvas.text((middle, names), Anchor::Middle, AXIS, name, self.group - 10.0);
            canvas.y = canvas.y.max(next);
            self.draw_group(canvas, index, middle, y_of);
            middle += self.group;
        }
        // Draw the axis last, so that it covers the bars' edges.
        canvas.level(y_of(0.0), self.left, Ink::Axis);
    }

    fn draw_group(&self, canvas: &mut Canvas, group: usize, middle: f64, y_of: impl Fn(f64) -> f64) {
        let zero = sharp(y_of(0.0));
        let width = (self.slot - 6.0).clamp(4.0, WIDEST).floor();
        let mut at = middle - self.slot * (self.chart.series.len() as f64 - 1.0) / 2.0;
        for series in &self.chart.series {
            let value = series.values.get(group).copied().flatten();
            let mut baseline = zero - 5.0;
            if let Some(value) = value {
                let end = y_of(value);
                bar(canvas, (sharp(at - width / 2.0), zero.min(end)), (width, (zero - end).abs()), series.style);
                // Put the label below the bar only if the axis has a negative part. On any other axis, a negative value
                // is so small that it rounds to zero, and its label goes above the baseline.
                let below = value < 0.0 && self.y.from < 0.0;
                baseline = if below { end + 14.0 } else { end.min(zero) - 5.0 };
            }
            let text = self.value(value);
            // Mask the gridlines behind the label.
            let half = LABEL.width(&text) / 2.0;
            rect(canvas, (at - half, baseline - 10.5), (2.0 * half, 12.5), &Ink::Background.fill());
            canvas.text((at, baseline), Anchor::Middle, LABEL, &text, f64::INFINITY);
            at += self.slot;
        }
    }

    fn value(&self, value: Option<f64>) -> String {
        value.map_or("n/a".to_owned(), |value| fixed(value, self.decimals))
    }

    fn describe(&self) -> String {
        let mut description = format!("Bar chart. Vertical axis: {}.", self.chart.y.label);
        for (index, group) in self.chart.groups.iter().enumerate() {
            let value = |values: &[Option<f64>]| self.value(values.get(index).copied().flatten());
            let bars = self.chart.series.iter().map(|series| format!("{} {}", series.name, value(&series.values)));
            description += &format!(" {group}: {}.", bars.collect::<Vec<_>>().join(", "));
        }
        description
    }
}

/// Draws a bar. The outline keeps its edges solid where the hatching meets them.
fn bar(canvas: &mut Canvas, at: Point, size: Point, style: usize) {
    let ink = Ink::Series(style);
    rect(canvas, at, size, &ink.fill());
    if let Some(hatch) = ink::hatch(style) {
        rect(canvas, at, size, &format!(r#"fill="{hatch}""#));
    }
    rect(canvas, at, size, &format!(r#"fill="none" {}"#, ink.stroke()));
}

fn rect(canvas: &mut Canvas, (x, y): Point, (width, height): Point, paint: &str) {
    let [x, y, width, height] = [x, y, width, height].map(tenth);
    canvas.element(format_args!(r#"<rect x="{x}" y="{y}" width="{width}" height="{height}" {paint}/>"#));
}
