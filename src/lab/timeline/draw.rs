//! Lays out the timeline from top to bottom, and wraps it in an SVG document.

mod captions;
mod example;
mod head;
mod incidents;
mod members;
mod paths;
mod processes;
mod sheet;

use std::fmt::Write as _;

use super::facts::{Facts, Window};
use super::fold::Folded;
use super::options::Options;
use super::picture::Picture;
use super::scale::Scale;
use crate::eval::chart::ink::Ink;
use crate::eval::chart::svg::{self, AXIS, LABEL, PAD};
use crate::eval::chart::text;
use captions::Counts;
use sheet::{HEADING, Sheet};

/// The maximum width of lane names, as a fraction of the picture's width.
const LABELS: f64 = 0.24;
/// The width of the summary to the right of a lane.
const SUMMARY_WIDTH: f64 = 118.0;

pub(super) fn draw(facts: &Facts, folded: &Folded<'_>, options: &Options, window: Window) -> Picture {
    let width = f64::from(options.width);
    let counts = Counts::of(facts, folded, window);
    let left = PAD + names(facts, folded).min(width * LABELS).ceil() + 12.0;
    let scale = Scale { window, left, right: width - PAD - SUMMARY_WIDTH };
    let mut sheet = Sheet::new(scale, width);
    let title = captions::title(facts);
    let incomplete = if facts.left_out > 0 { " · not complete: see below" } else { "" };
    let shown = processes::shown(facts);
    head::draw(&mut sheet, &title, &(counts.line(window) + incomplete), shown.legend_extras(window));
    let top = sheet.y;
    sheet.y += 22.0;
    shown.draw(&mut sheet);
    incidents::draw(&mut sheet, &facts.incidents);
    members::draw(&mut sheet, facts);
    members::overrides(&mut sheet, facts);
    paths::draw(&mut sheet, facts, folded);
    let bottom = sheet.y + 4.0;
    sheet.y = bottom + 24.0;
    head::notes(&mut sheet, &captions::notes(facts, &counts));
    let height = (sheet.y + PAD - 6.0).ceil();

    let description = captions::description(&counts, folded, window);
    let body = axis(&scale, top, bottom) + &sheet.body;
    let svg = svg::document(&title, &description, (width, height), &sheet::unknown_pattern(), &body);
    let from_ms = window.from;
    let to_ms = window.to;
    let when = captions::when(window);
    let first_trouble = folded.first_trouble.map(crate::replay::journal::utc);
    let example = folded.first_trouble.and_then(|_| example::example(facts, folded));
    let Counts { lanes, folded, crowded_out, decisions, refused, transfers, failed } = counts;
    let left_out = facts.left_out;
    #[rustfmt::skip]
    let picture = Picture {
        svg, from_ms, to_ms, when, lanes, folded, crowded_out, decisions, refused, transfers, failed, left_out,
        first_trouble, example,
    };
    picture
}

/// The width of the longest name of a lane.
fn names(facts: &Facts, folded: &Folded<'_>) -> f64 {
    let shown = folded.groups.values().flat_map(|group| &group.shown).map(|shown| shown.lane.name.clone());
    let others = facts.incarnations.iter().map(|incarnation| incarnation.node.to_string());
    let overrides = facts.overrides.keys().map(|(_, target)| target.to_string());
    let names = shown.chain(others).chain(overrides).chain(folded.groups.values().flat_map(paths::names));
    names.map(|name| LABEL.width(&name)).fold(130.0, f64::max)
}

/// Renders the time axis above and below the lanes, and the gridlines between the two.
fn axis(scale: &Scale, top: f64, bottom: f64) -> String {
    let mut out = String::new();
    let above = top + 12.0;
    let below = bottom + 16.0;
    let mut line = String::new();
    let mut labels = String::new();
    for tick in scale.ticks() {
        let _ = write!(line, "M{} {}V{bottom}", tick.x, top + 18.0);
        for y in [above, below] {
            let _ = writeln!(labels, r#"<text x="{}" y="{y}">{}</text>"#, tick.x, text::escape(&tick.text));
        }
    }
    let _ = writeln!(out, r#"<path d="{line}" fill="none" {}/>"#, Ink::Grid.stroke());
    let left = scale.left;
    let right = scale.right;
    let _ = writeln!(
        out,
        r#"<path d="M{left} {y}H{right}M{left} {bottom}H{right}" fill="none" {}/>"#,
        Ink::Axis.stroke(),
        y = top + 18.0
    );
    let _ = writeln!(out, "<g font-size=\"{}\" text-anchor=\"middle\" {}>\n{labels}</g>", AXIS.size, AXIS.ink.fill());
    let _ = writeln!(out, r#"<text x="{PAD}" y="{above}" font-size="{}" {}>UTC</text>"#, AXIS.size, HEADING.ink.fill());
    out
}
