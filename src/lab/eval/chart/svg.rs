//! SVG primitives shared by charts and timelines: text, and the enclosing document.

use std::fmt::Write as _;

use super::ink::{self, Ink};
use super::text;

/// The padding inside the picture's border, in pixels.
pub(crate) const PAD: f64 = 20.0;

pub(crate) const TITLE: Face = Face { size: 17.0, bold: true, ink: Ink::Text };
/// The text style of names and values.
pub(crate) const LABEL: Face = Face { size: 12.0, bold: false, ink: Ink::Text };
/// The text style of axis labels and notes.
pub(crate) const AXIS: Face = Face { size: 12.0, bold: false, ink: Ink::Muted };

/// A text style.
#[derive(Clone, Copy)]
pub(crate) struct Face {
    pub size: f64,
    pub(crate) bold: bool,
    pub(crate) ink: Ink,
}

/// The horizontal alignment of a text to its position.
#[derive(Clone, Copy)]
pub(crate) enum Anchor {
    Start,
    Middle,
    End,
}

impl Face {
    pub(crate) fn width(&self, content: &str) -> f64 {
        text::width(content, self.size, self.bold)
    }

    pub(crate) fn wrap(&self, content: &str, max_width: f64) -> Vec<String> {
        text::wrap(&text::clean(content), self.size, self.bold, max_width)
    }
}

/// Rounds a length to a tenth of a pixel.
pub(crate) fn tenth(length: f64) -> f64 {
    (length * 10.0).round() / 10.0
}

/// Renders a `<text>` element whose baseline is at `(x, y)`.
pub(crate) fn text((x, y): (f64, f64), anchor: Anchor, face: Face, content: &str) -> String {
    let anchor = match anchor {
        Anchor::Start => "",
        Anchor::Middle => r#" text-anchor="middle""#,
        Anchor::End => r#" text-anchor="end""#,
    };
    let bold = if face.bold { r#" font-weight="600""# } else { "" };
    let x = tenth(x);
    let y = tenth(y);
    let size = face.size;
    let ink = face.ink.fill();
    let content = text::escape(content);
    format!("<text x=\"{x}\" y=\"{y}\"{anchor} font-size=\"{size}\"{bold} {ink}>{content}</text>\n")
}

/// Wraps `body` in an SVG document with a background of this size and an accessible description. `patterns` defines any
/// fill patterns other than the hatchings.
pub(crate) fn document(
    title: &str,
    description: &str,
    (width, height): (f64, f64),
    patterns: &str,
    body: &str,
) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"seam-chart\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" role=\"img\" font-family=\"system-ui, sans-serif\">\n\
         <title>{}</title>\n<desc>{}</desc>\n",
        text::escape(title),
        text::escape(description)
    );
    svg += &ink::style_sheet();
    if body.contains("url(#") {
        svg += &ink::hatches();
    }
    svg += patterns;
    let card = format!(r#"x="0.5" y="0.5" width="{}" height="{}" rx="8""#, width - 1.0, height - 1.0);
    // Writing to a string cannot fail.
    let _ = writeln!(svg, "<rect {card} {}/>", Ink::Background.fill());
    let _ = writeln!(svg, r#"<rect {card} fill="none" {}/>"#, Ink::Edge.stroke());
    svg + body + "</svg>\n"
}
