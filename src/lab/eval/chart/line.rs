//! Draws line and step charts.

use std::fmt::Write as _;

use super::frame::{Canvas, Frame, Point, RIGHT, SAMPLE, WIDTH, left, sharp, tick_height};
use super::ink::{self, Ink};
use super::scale::{Scale, Tick, decimals, fixed, with_near_zero};
use super::svg::{AXIS, Anchor, PAD, tenth};
use super::{Join, LineChart, Series, Ticks};

/// The plot's height if the vertical axis is numeric.
const PLOT: f64 = 260.0;
/// The vertical offset between series that lie on the same named level of the y axis, so that neither hides the other.
const APART: f64 = 6.5;

struct Plot<'a> {
    chart: &'a LineChart,
    x: Scale,
    y: Scale,
    left: f64,
    top: f64,
    bottom: f64,
}

pub(super) fn draw(chart: &LineChart) -> String {
    let frame = Frame {
        title: &chart.title,
        subtitle: &chart.subtitle,
        footnote: &chart.footnote,
        label: &chart.y.label,
        series: chart.series.iter().map(|series| (series.name.as_str(), series.style)).collect(),
        description: describe(chart),
    };
    let sample = |canvas: &mut Canvas, (x, y): Point, style| {
        line(canvas, &format!("M{} {}h{SAMPLE}", tenth(x), tenth(y)), style);
        markers(canvas, &[(x + SAMPLE / 2.0, y)], style);
    };
    frame.around(sample, |canvas| {
        let plot = Plot::new(chart, canvas.y + 4.0);
        plot.draw_axes(canvas);
        chart.series.iter().enumerate().for_each(|(index, series)| plot.draw_series(canvas, index, series));
    })
}

impl<'a> Plot<'a> {
    fn new(chart: &'a LineChart, top: f64) -> Self {
        let (y, height) = match &chart.y.ticks {
            Ticks::Named(names) => (levels(names), level_height(chart, names) * names.len() as f64),
            Ticks::Auto => {
                let (low, high) = bounds(chart, |point| point.1);
                let (low, high) = with_near_zero(low, high);
                (Scale::new(chart.y.range, low, high, 6), PLOT)
            }
        };
        let left = left(&y);
        Self { chart, x: x_scale(chart, left), y, left, top, bottom: top + height }
    }

    fn draw_axes(&self, canvas: &mut Canvas) {
        canvas.ticks(&self.y, self.left, (self.top, self.bottom));
        canvas.level(self.bottom, self.left, Ink::Axis);
        let bottom = self.bottom.floor();
        for (at, middle, text) in x_labels(&self.x, self.left) {
            canvas.element(format_args!(r#"<path d="M{} {bottom}v4" {}/>"#, sharp(at), Ink::Axis.stroke()));
            canvas.text((middle, bottom + 18.0), Anchor::Middle, AXIS, text, f64::INFINITY);
        }
        let middle = (self.left + RIGHT) / 2.0;
        canvas.y = canvas.text((middle, bottom + 36.0), Anchor::Middle, AXIS, &self.chart.x.label, RIGHT - self.left);
    }

    fn draw_series(&self, canvas: &mut Canvas, index: usize, series: &Series) {
        let aside = match self.chart.y.ticks {
            Ticks::Named(_) => (index as f64 - (self.chart.series.len() as f64 - 1.0) / 2.0) * APART,
            Ticks::Auto => 0.0,
        };
        let to_pixels = |&(x, y): &Point| {
            (tenth(self.x.position(x, self.left, RIGHT)), tenth(self.y.position(y, self.bottom, self.top) + aside))
        };
        let mut points = series.points.iter().map(to_pixels).collect::<Vec<_>>();
        points.dedup();
        let mut d = String::new();
        for (x, y) in &points {
            // Writing to a string cannot fail.
            let _ = match self.chart.join {
                _ if d.is_empty() => write!(d, "M{x} {y}"),
                Join::Straight => write!(d, "L{x} {y}"),
                Join::Step => write!(d, "H{x}V{y}"),
            };
        }
        line(canvas, &d, series.style);
        markers(canvas, &marked(&points, series.style), series.style);
    }
}

fn line(canvas: &mut Canvas, d: &str, style: usize) {
    let dashes = ink::dashes(style);
    let ink = Ink::Series(style).stroke();
    canvas.element(format_args!(
        r#"<path d="{d}" fill="none" stroke-width="2.2" stroke-linejoin="round" {ink} stroke-dasharray="{dashes}"/>"#
    ));
}

fn markers(canvas: &mut Canvas, points: &[Point], style: usize) {
    let marker = ink::marker(style);
    let d = points.iter().map(|(x, y)| format!("M{} {}{marker}", tenth(*x), tenth(*y))).collect::<String>();
    canvas.element(format_args!(r#"<path d="{d}" {}/>"#, Ink::Series(style).fill()));
}

/// A scale of named levels, with the first at the top.
fn levels(names: &[String]) -> Scale {
    let ticks = (0..).zip(names).map(|(at, name)| Tick { at: f64::from(at), text: name.clone() });
    Scale { from: names.len() as f64 - 0.5, to: -0.5, ticks: ticks.collect() }
}

/// The height of one level, if the y axis shows named levels instead of numbers. It is enough for the tallest label,
/// and for all series to be drawn on that level without overlapping.
fn level_height(chart: &LineChart, names: &[String]) -> f64 {
    let name = names.iter().map(|name| tick_height(name)).fold(0.0, f64::max);
    (name + 8.0).max(chart.series.len() as f64 * APART + 18.0)
}

fn bounds(chart: &LineChart, of: impl Fn(&Point) -> f64) -> (f64, f64) {
    let values = chart.series.iter().flat_map(|series| &series.points).map(of);
    values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(value), high.max(value)))
}

/// The horizontal scale, with as many ticks as fit. If every x value is an integer, integer ticks are preferred.
fn x_scale(chart: &LineChart, left: f64) -> Scale {
    let (low, high) = bounds(chart, |point| point.0);
    let scale = |intervals| Scale::new(chart.x.range, low, high, intervals);
    let fits = |scale: &Scale| {
        let labels = x_labels(scale, left);
        let half = |text: &str| AXIS.width(text) / 2.0;
        let mut pairs = labels.iter().zip(labels.iter().skip(1));
        pairs.all(|(one, next)| one.1 + half(one.2) + 10.0 <= next.1 - half(next.2))
    };
    let whole = |value: f64| value.fract() == 0.0;
    let whole_points = chart.series.iter().flat_map(|series| &series.points).all(|point| whole(point.0));
    let suits = |scale: &Scale| !whole_points || scale.ticks.iter().all(|tick| whole(tick.at));
    let fitting = || (2..=8).rev().map(scale).filter(fits);
    fitting().find(suits).or_else(|| fitting().next()).unwrap_or_else(|| scale(1))
}

/// For each tick, returns its position, the centre of its label (kept within the chart) and the label's text.
fn x_labels(scale: &Scale, left: f64) -> Vec<(f64, f64, &str)> {
    let ticks = scale.ticks.iter().map(|tick| {
        let at = scale.position(tick.at, left, RIGHT);
        let edge = PAD / 2.0 + AXIS.width(&tick.text) / 2.0;
        (at, at.min(WIDTH - edge).max(edge), tick.text.as_str())
    });
    ticks.collect()
}

/// Selects the points that get a marker. If the points are far apart, they all get one. Otherwise the first, the last
/// and some in between get one, at a spacing that differs by style.
fn marked(points: &[Point], style: usize) -> Vec<Point> {
    let [first, between @ .., last] = points else { return points.to_vec() };
    let apart = |one: &Point, other: &Point| (one.0 - other.0).abs() + (one.1 - other.1).abs();
    let wide = points.iter().zip(points.iter().skip(1)).all(|(one, next)| apart(one, next) >= 16.0);
    let min_gap = if wide { 0.0 } else { 45.0 + 9.0 * style as f64 };
    let mut marked = vec![*first];
    for point in between {
        if apart(point, last) >= min_gap && marked.last().is_some_and(|before| apart(before, point) >= min_gap) {
            marked.push(*point);
        }
    }
    marked.push(*last);
    marked
}

/// A description of the chart, for screen readers.
fn describe(chart: &LineChart) -> String {
    let kind = if chart.join == Join::Step { "Step chart" } else { "Line chart" };
    let mut description = format!("{kind}. Horizontal axis: {}. Vertical axis: {}.", chart.x.label, chart.y.label);
    for series in &chart.series {
        description += &describe_series(chart, series);
    }
    description
}

fn describe_series(chart: &LineChart, series: &Series) -> String {
    let values = || series.points.iter().map(|point| point.1);
    let auto = decimals(values());
    let format_value = |value: f64| match &chart.y.ticks {
        Ticks::Named(names) => names.get(value as usize).cloned().unwrap_or_default(),
        Ticks::Auto => fixed(value, auto),
    };
    let first = values().next().unwrap_or_default();
    let last = values().next_back().unwrap_or_default();
    let count = match series.points.len() {
        1 => "1 point".to_owned(),
        count => format!("{count} points"),
    };
    let mut text = format!(" {}: {count}, first {}, last {}", series.name, format_value(first), format_value(last));
    if chart.y.ticks == Ticks::Auto {
        let (low, high) = values().fold((first, first), |(low, high), value| (low.min(value), high.max(value)));
        text += &format!(", lowest {}, highest {}", format_value(low), format_value(high));
    }
    text + "."
}
