//! The canvas, and the title, legend and footnote around a plot.

use std::fmt::Arguments;

use super::ink::Ink;
use super::scale::Scale;
use super::svg::{self, AXIS, Anchor, Face, LABEL, PAD, TITLE};

/// The width of every chart in pixels.
pub(super) const WIDTH: f64 = 760.0;
/// The right edge of every plot.
pub(super) const RIGHT: f64 = WIDTH - PAD;
/// Width of the legend's samples.
pub(super) const SAMPLE: f64 = 34.0;
const SUBTITLE: Face = Face { size: 13.0, bold: false, ink: Ink::Muted };
/// The maximum width of a tick label.
const TICK: f64 = 150.0;

/// A point in pixels from the upper left.
pub(super) type Point = (f64, f64);

/// The drawing surface, filled from the top down.
pub(super) struct Canvas {
    pub(super) body: String,
    /// The baseline of the next line of text.
    pub(super) y: f64,
}

/// The text and legend around a plot.
pub(super) struct Frame<'a> {
    pub(super) title: &'a str,
    pub(super) subtitle: &'a str,
    pub(super) footnote: &'a str,
    /// The vertical axis's label, set horizontally above the axis.
    pub(super) label: &'a str,
    /// Name and style of each series.
    pub(super) series: Vec<(&'a str, usize)>,
    /// A description of the plot, for screen readers.
    pub(super) description: String,
}

impl Frame<'_> {
    /// Renders the document. `sample` draws a style's legend swatch, starting at a point on its centre line. `plot`
    /// draws below the existing content, and must leave the canvas's baseline below the plot.
    pub(super) fn around(&self, sample: fn(&mut Canvas, Point, usize), plot: impl FnOnce(&mut Canvas)) -> String {
        let mut canvas = Canvas { body: String::new(), y: PAD + 15.0 };
        canvas.paragraph(self.title, TITLE);
        canvas.paragraph(self.subtitle, SUBTITLE);
        canvas.y += 8.0;
        self.legend(&mut canvas, sample);
        canvas.paragraph(self.label, AXIS);
        plot(&mut canvas);
        canvas.y += 10.0;
        canvas.paragraph(self.footnote, AXIS);
        let content = [self.subtitle, &self.description, self.footnote].map(str::trim);
        let content = content.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
        svg::document(self.title, &content, (WIDTH, canvas.y + 4.0), "", &canvas.body)
    }

    fn legend(&self, canvas: &mut Canvas, sample: fn(&mut Canvas, Point, usize)) {
        const INDENT: f64 = SAMPLE + 8.0;
        let available = RIGHT - PAD - INDENT;
        let mut x = PAD;
        for &(name, style) in &self.series {
            let width = INDENT + LABEL.width(name).min(available);
            if x > PAD && x + width > RIGHT {
                x = PAD;
                canvas.y += 21.0;
            }
            sample(canvas, (x, canvas.y - 4.0), style);
            let next = canvas.text((x + INDENT, canvas.y), Anchor::Start, LABEL, name, available);
            canvas.y = next - leading(LABEL);
            x = (x + width + 20.0).ceil();
        }
        canvas.y += 27.0;
    }
}

impl Canvas {
    /// Appends one SVG element.
    pub(super) fn element(&mut self, element: Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = std::fmt::write(&mut self.body, element);
        self.body.push('\n');
    }

    /// Draws text wrapped to `max_width` pixels, starting at this baseline. Returns the next baseline.
    pub(super) fn text(&mut self, (x, mut y): Point, anchor: Anchor, face: Face, content: &str, max_width: f64) -> f64 {
        for line in face.wrap(content, max_width) {
            self.body += &svg::text((x, y), anchor, face, &line);
            y += leading(face);
        }
        y
    }

    fn paragraph(&mut self, content: &str, face: Face) {
        if !content.trim().is_empty() {
            self.y = self.text((PAD, self.y), Anchor::Start, face, content, RIGHT - PAD);
        }
    }

    /// Draws a vertical axis's tick labels, and its gridlines from `left` to the right edge.
    pub(super) fn ticks(&mut self, scale: &Scale, left: f64, (top, bottom): (f64, f64)) {
        for tick in &scale.ticks {
            let y = scale.position(tick.at, bottom, top);
            self.level(y, left, Ink::Grid);
            let first = y + 12.0 - tick_height(&tick.text) / 2.0;
            self.text((left - 8.0, first), Anchor::End, AXIS, &tick.text, TICK);
        }
    }

    /// Draws a horizontal line across the plot.
    pub(super) fn level(&mut self, y: f64, left: f64, ink: Ink) {
        self.element(format_args!(r#"<path d="M{left} {}H{RIGHT}" {}/>"#, sharp(y), ink.stroke()));
    }
}

/// The plot's left edge, leaving space for the vertical axis's tick labels.
pub(super) fn left(scale: &Scale) -> f64 {
    let lines = scale.ticks.iter().flat_map(|tick| AXIS.wrap(&tick.text, TICK));
    (PAD + lines.map(|line| AXIS.width(&line)).fold(0.0, f64::max) + 8.0).ceil()
}

/// The distance between baselines.
fn leading(face: Face) -> f64 {
    (face.size * 1.3).round()
}

/// The height of a tick label on a vertical axis.
pub(super) fn tick_height(text: &str) -> f64 {
    AXIS.wrap(text, TICK).len() as f64 * leading(AXIS)
}

/// Snaps to a pixel's centre, so that a one-pixel line is sharp.
pub(super) fn sharp(at: f64) -> f64 {
    at.floor() + 0.5
}
