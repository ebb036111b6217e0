//! The timeline's drawing surface: its SVG elements and its current height.

use std::fmt::Write as _;

use seam_types::model::PathState;

use crate::eval::chart::ink::{self, Ink};
use crate::eval::chart::svg::{self, AXIS, Anchor, Face, LABEL, PAD, tenth};
use crate::eval::chart::text;
use crate::timeline::scale::Scale;
use crate::timeline::time;

/// The maximum number of elements with their own tooltip title, to keep the file small.
const MAX_DETAILS: usize = 4_000;
/// The maximum number of marks named in one title.
const NAMED: usize = 4;
/// Marks closer than this many pixels are merged.
const MARKS_APART: f64 = 6.0;

pub(super) const HEADING: Face = Face { size: 13.0, bold: true, ink: Ink::Text };
const SIDE: Face = Face { size: 11.0, bold: false, ink: Ink::Muted };

/// The drawing surface.
pub(super) struct Sheet {
    pub(super) body: String,
    /// The height drawn so far.
    pub(super) y: f64,
    pub(super) scale: Scale,
    pub(super) width: f64,
    details: usize,
}

/// The shape of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Up,
    Down,
    Square,
    Cross,
    /// An opening bracket, where a journal begins later than its process.
    From,
}

/// An event drawn as a mark on a lane.
pub(super) struct Mark {
    pub(super) at: u64,
    pub(super) shape: Shape,
    pub(super) label: String,
}

impl Shape {
    /// The shape's SVG path centred on `(x, y)`, and its paint attributes.
    pub(super) fn at(self, x: f64, y: f64) -> (String, String) {
        let corner = (tenth(x - 3.5), tenth(y - 3.5));
        match self {
            Self::Up => (format!("M{x} {}l4.5 8h-9z", tenth(y - 4.0)), Ink::Series(0).fill()),
            Self::Down => (format!("M{x} {}l-4.5-8h9z", tenth(y + 4.0)), Ink::Text.fill()),
            Self::Square => (format!("M{} {}h7v7h-7z", corner.0, corner.1), Ink::Muted.fill()),
            Self::From => {
                let paint = format!(r#"fill="none" stroke-width="2.2" {}"#, Ink::Series(0).stroke());
                (format!("M{} {}h-4.5v9h4.5", tenth(x + 4.0), tenth(y - 4.5)), paint)
            }
            Self::Cross => {
                let paint = format!(r#"fill="none" stroke-width="2.2" {}"#, Ink::Series(5).stroke());
                (format!("M{} {}l7 7m0-7l-7 7", corner.0, corner.1), paint)
            }
        }
    }
}

impl Sheet {
    pub(super) fn new(scale: Scale, width: f64) -> Self {
        Self { body: String::new(), y: PAD, scale, width, details: MAX_DETAILS }
    }

    /// Uses up one of the `MAX_DETAILS` tooltips, and returns whether there was one left.
    pub(super) fn take_detail(&mut self) -> bool {
        let may = self.details > 0;
        self.details -= usize::from(may);
        may
    }

    /// The number of tooltips that may still be added.
    pub(super) fn details(&self) -> usize {
        self.details
    }

    pub(super) fn line(&mut self, line: std::fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = self.body.write_fmt(line);
        self.body.push('\n');
    }

    pub(super) fn text(&mut self, at: (f64, f64), face: Face, label: &str) {
        self.body += &svg::text(at, Anchor::Start, face, label);
    }

    /// Draws the heading of a group of lanes, followed by the summary `more`.
    pub(super) fn heading(&mut self, name: &str, more: &str) {
        self.y += 8.0;
        let y = self.y + 14.0;
        let right = self.width - PAD;
        self.text((PAD, y), HEADING, name);
        let x = tenth(PAD + HEADING.width(name) + 10.0);
        let more = shortened(more, AXIS, right - x);
        self.text((x, y), AXIS, &more);
        self.y += 22.0;
    }

    /// Draws a lane's name on the left and its summary on the right, at baseline `y`, shortened to fit.
    pub(super) fn names(&mut self, y: f64, name: &str, summary: &str) {
        let short = shortened(name, LABEL, self.scale.left - PAD - 10.0);
        self.text((PAD, y), LABEL, &short);
        if !summary.is_empty() {
            let x = tenth(self.scale.right + 8.0);
            let summary = shortened(summary, SIDE, self.width - PAD - x + 8.0);
            self.text((x, y), SIDE, &summary);
        }
    }

    /// Begins a lane of this height. `title` is the lane's default tooltip, shown wherever no element has its own.
    pub(super) fn begin(&mut self, class: &str, height: f64, title: &str) {
        self.line(format_args!("<g class=\"{class}\"><title>{}</title>", text::escape(title)));
        // Add an invisible rectangle, so that the tooltip also appears when the pointer is between marks.
        let y = tenth(self.y);
        let width = tenth(self.width - 2.0 * PAD);
        self.line(format_args!(
            r#"<rect x="{PAD}" y="{y}" width="{width}" height="{height}" fill="none" pointer-events="all"/>"#
        ));
    }

    /// Draws a faint line above a lane.
    pub(super) fn divide(&mut self) {
        let y = tenth(self.y + 0.5);
        let right = self.scale.right;
        self.line(format_args!(r#"<path d="M{PAD} {y}H{right}" fill="none" {}/>"#, Ink::Grid.stroke()));
    }

    pub(super) fn end(&mut self) {
        self.line(format_args!("</g>"));
    }

    /// Draws a rectangle, with `title` as its tooltip unless that is empty or no tooltips are left.
    pub(super) fn rect(&mut self, (left, right): (f64, f64), (top, height): (f64, f64), paint: &str, title: &str) {
        let top = tenth(top);
        let width = tenth(right - left);
        let shape = format!(r#"<rect x="{left}" y="{top}" width="{width}" height="{height}" {paint}"#);
        if !title.is_empty() && self.take_detail() {
            self.line(format_args!("{shape}><title>{}</title></rect>", text::escape(title)))
        } else {
            self.line(format_args!("{shape}/>"))
        }
    }

    /// Draws a path's state as a bar over the x range `across`, standing on the baseline `floor`.
    pub(super) fn state(&mut self, across: (f64, f64), floor: f64, state: Option<PathState>, title: &str) {
        let Some(state) = state else {
            self.rect(across, (floor - 6.0, 6.0), r#"class="unknown" fill="url(#seam-unknown)""#, title);
            return;
        };
        let (ink, height, hatch) = look(state);
        self.rect(across, (floor - height, height), &ink.fill(), title);
        if let Some(hatch) = hatch {
            self.rect(across, (floor - height, height), &format!(r#"fill="{hatch}" pointer-events="none""#), "");
        }
    }

    /// Draws marks on a line, merging nearby ones of the same shape.
    pub(super) fn marks(&mut self, y: f64, mut marks: Vec<Mark>) {
        marks.sort_by(|one, other| (one.at, &one.label).cmp(&(other.at, &other.label)));
        let mut together: Vec<(f64, Shape, Vec<String>, usize)> = Vec::new();
        for mark in marks {
            let x = self.scale.x(mark.at);
            let label = format!("{} {}", time::clock(mark.at), mark.label);
            let near =
                together.iter_mut().rev().take(4).find(|(at, shape, ..)| *shape == mark.shape && x - at < MARKS_APART);
            match near {
                Some((_, _, all, more)) if all.len() >= NAMED => *more += 1,
                Some((_, _, all, _)) => all.push(label),
                None => together.push((x, mark.shape, vec![label], 0)),
            }
        }
        for (x, shape, label, more) in together {
            let mut title = label.join("; ");
            if more > 0 {
                let _ = write!(title, "; and {more} more");
            }
            let (d, paint) = shape.at(x, tenth(y));
            if self.take_detail() {
                self.line(format_args!(r#"<path d="{d}" {paint}><title>{}</title></path>"#, text::escape(&title)))
            } else {
                self.line(format_args!(r#"<path d="{d}" {paint}/>"#))
            }
        }
    }
}

/// A state's colour, height and hatching. Worse states are taller, so they can be told apart without colour.
pub(super) fn look(state: PathState) -> (Ink, f64, Option<String>) {
    match state {
        PathState::Healthy => (Ink::Series(3), 3.0, None),
        PathState::Restored => (Ink::Series(4), 5.0, None),
        PathState::DegradedUsable => (Ink::Series(1), 7.0, None),
        PathState::DegradedRestricted => (Ink::Series(5), 9.0, ink::hatch(1)),
        PathState::QuarantineCandidate => (Ink::Series(2), 11.0, ink::hatch(4)),
        PathState::Quarantined => (Ink::Text, 13.0, None),
    }
}

/// The hatch pattern for unknown periods.
pub(super) fn unknown_pattern() -> String {
    format!(
        "<defs><pattern id=\"seam-unknown\" width=\"6\" height=\"6\" patternUnits=\"userSpaceOnUse\" \
         patternTransform=\"rotate(-45)\"><rect width=\"1.4\" height=\"6\" {}/></pattern></defs>\n",
        Ink::Axis.fill()
    )
}

/// Shortens a text to `max_width` pixels by eliding its middle.
pub(super) fn shortened(label: &str, face: Face, max_width: f64) -> String {
    if face.width(label) <= max_width {
        return label.to_owned();
    }
    let letters: Vec<char> = label.chars().collect();
    let cut = |kept: usize| -> String {
        let head = kept.div_ceil(2);
        let tail = kept / 2;
        let head: String = letters.iter().take(head).collect();
        let tail: String = letters.iter().skip(letters.len() - tail).collect();
        format!("{head}…{tail}")
    };
    (0..letters.len()).rev().map(cut).find(|text| face.width(text) <= max_width).unwrap_or_default()
}
