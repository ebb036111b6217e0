//! Draws processes: their incarnations, their freezes, and the holes in their journals.
//!
//! A process's start is drawn only if the journal contains it. It is missing if the incarnation's oldest segments were
//! deleted.

use std::collections::BTreeMap;

use seam_types::model::NodeName;

use super::sheet::{Mark, Shape, Sheet};
use crate::eval::chart::ink::{self, Ink};
use crate::timeline::facts::{End, Facts, Incarnation, Window};
use crate::timeline::time::{clock, length};

/// If there are more processes than this, only those with notable events are drawn.
const ALL_UP_TO: usize = 8;
/// The maximum number of processes drawn.
const MAX_PROCESSES: usize = 60;
const HEIGHT: f64 = 22.0;
/// The minimum width of a freeze or a hole.
const MIN_WIDTH: f64 = 2.0;
/// The minimum drawn width of a hole at the end of a journal. Such a hole is drawn wider than other holes, because
/// nothing else marks where that journal ends.
const END: f64 = 6.0;

/// The processes that are drawn, and how many are not.
pub(super) struct Shown<'a> {
    nodes: BTreeMap<&'a NodeName, Vec<&'a Incarnation>>,
    more: usize,
}

pub(super) fn shown(facts: &Facts) -> Shown<'_> {
    let mut nodes: BTreeMap<&NodeName, Vec<&Incarnation>> = BTreeMap::new();
    for incarnation in &facts.incarnations {
        nodes.entry(&incarnation.node).or_default().push(incarnation);
    }
    nodes.values_mut().for_each(|incarnations| incarnations.sort_by_key(|incarnation| incarnation.generation));
    let all = nodes.len();
    if all > ALL_UP_TO {
        nodes.retain(|_, incarnations| is_remarkable(incarnations));
    }
    let nodes: BTreeMap<_, _> = nodes.into_iter().take(MAX_PROCESSES).collect();
    Shown { more: all - nodes.len(), nodes }
}

impl Shown<'_> {
    pub(super) fn draw(&self, sheet: &mut Sheet) {
        let more = match self.more {
            0 => String::new(),
            1 => "1 more ran throughout".to_owned(),
            more => format!("{more} more are not drawn"),
        };
        sheet.heading("Processes", &more);
        self.nodes.iter().for_each(|(node, incarnations)| process(sheet, node, incarnations));
    }

    /// The optional legend entries that this window needs.
    pub(super) fn legend_extras(&self, window: Window) -> LegendExtras {
        let incarnations = || self.nodes.values().flatten().filter(|incarnation| is_within(incarnation, window));
        let meets = |from: u64, to: u64| from <= window.to && to >= window.from;
        LegendExtras {
            frozen: incarnations().any(|incarnation| frozen(incarnation).any(|(from, to)| meets(from, to))),
            hole: incarnations().any(|incarnation| holes(incarnation).any(|(from, to, ..)| meets(from, to))),
            late: incarnations().any(|incarnation| incarnation.begins_late && window.from <= incarnation.opened),
        }
    }
}

/// Records which of the rare kinds of element a picture contains. The legend lists such an element only if it is drawn.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LegendExtras {
    /// A process was frozen.
    pub(super) frozen: bool,
    /// Part of a journal is missing.
    pub(super) hole: bool,
    /// A journal begins later than its process.
    pub(super) late: bool,
}

fn is_within(incarnation: &Incarnation, window: Window) -> bool {
    incarnation.opened <= window.to && incarnation.last >= window.from
}

/// The periods in which the process was frozen.
fn frozen(incarnation: &Incarnation) -> impl Iterator<Item = (u64, u64)> {
    incarnation.frozen.iter().copied().chain(incarnation.frozen_since.map(|since| (since, incarnation.last)))
}

/// The holes in a journal, as (from, to, description, minimum width).
fn holes(incarnation: &Incarnation) -> impl Iterator<Item = (u64, u64, String, f64)> {
    let gaps = incarnation.gaps.iter().map(|(from, to, what)| (*from, *to, what.clone(), MIN_WIDTH));
    let end = incarnation.interrupted.map(|(since, causes)| {
        let label = format!("{}, and nothing after this can be read", causes.describe());
        (since, incarnation.last.max(since), label, END)
    });
    gaps.chain(end)
}

/// Whether there was a restart, a panic, a freeze, a rejoin or a hole in the journal.
fn is_remarkable(incarnations: &[&Incarnation]) -> bool {
    let is_notable = |incarnation: &&Incarnation| {
        matches!(incarnation.end, End::Panicked(_))
            || !incarnation.gaps.is_empty()
            || !incarnation.frozen.is_empty()
            || incarnation.frozen_since.is_some()
            || incarnation.interrupted.is_some()
            || !incarnation.renewed.is_empty()
    };
    incarnations.len() > 1 || incarnations.iter().any(is_notable)
}

fn process(sheet: &mut Sheet, node: &NodeName, incarnations: &[&Incarnation]) {
    let summary = match incarnations {
        [incarnation] => match (&incarnation.end, incarnation.interrupted) {
            (End::Open, Some((_, causes))) => causes.short().to_owned(),
            (End::Open, None) => String::new(),
            (End::Closed, _) => "closed in order".to_owned(),
            (End::Panicked(_), _) => "panicked".to_owned(),
        },
        incarnations => format!("{} incarnations", incarnations.len()),
    };
    sheet.begin("process", HEIGHT, &format!("process {node}"));
    let middle = sheet.y + 11.0;
    sheet.names(middle + 4.0, node.as_str(), &summary);
    let window = sheet.scale.window;
    let within = |at: u64| (window.from..=window.to).contains(&at);
    let mut marks = Vec::new();
    for incarnation in incarnations {
        if !is_within(incarnation, window) {
            continue;
        }
        let ends = match (&incarnation.end, incarnation.interrupted) {
            (End::Open, Some((_, causes))) => causes.describe(),
            (End::Open, None) => "the journal ends here with no shutdown: killed or still running".to_owned(),
            (End::Closed, _) => "closed in order".to_owned(),
            (End::Panicked(part), _) => format!("the {part} core panicked"),
        };
        let ran = length(incarnation.last.saturating_sub(incarnation.opened));
        let begins = if incarnation.begins_late { "earlier segments are absent; " } else { "" };
        let title = format!(
            "{node}, life {}: {} to {} ({ran}); {begins}{ends}",
            incarnation.generation,
            clock(incarnation.opened),
            clock(incarnation.last)
        );
        let across = (sheet.scale.x(incarnation.opened), sheet.scale.x(incarnation.last));
        sheet.rect(across, (middle - 3.0, 6.0), &Ink::Axis.fill(), &title);
        over(sheet, incarnation, middle);
        if within(incarnation.opened) {
            let (shape, what) = if incarnation.begins_late {
                (Shape::From, "is recorded from here on")
            } else {
                (Shape::Up, "started")
            };
            let label = format!("{node} {what}, life {}", incarnation.generation);
            marks.push(Mark { at: incarnation.opened, shape, label });
        }
        for at in incarnation.renewed.iter().filter(|at| within(**at)) {
            let label = format!("{node} rejoined after other nodes had declared it down");
            marks.push(Mark { at: *at, shape: Shape::Up, label });
        }
        match incarnation.end {
            _ if !within(incarnation.last) => {}
            End::Closed => {
                marks.push(Mark { at: incarnation.last, shape: Shape::Square, label: format!("{node} {ends}") })
            }
            End::Panicked(_) => {
                marks.push(Mark { at: incarnation.last, shape: Shape::Cross, label: format!("{node}: {ends}") })
            }
            // The hole is already drawn, with its own title.
            End::Open if incarnation.interrupted.is_some() => {}
            // No mark is needed if the journal ends where the picture does.
            End::Open if across.1 + 8.0 < sheet.scale.right => {
                let label = format!("{node}: {ends}");
                marks.push(Mark { at: incarnation.last, shape: Shape::Down, label });
            }
            End::Open => {}
        }
    }
    sheet.marks(middle, marks);
    sheet.end();
    sheet.y += HEIGHT;
}

/// Draws an incarnation's freezes and holes over its bar.
fn over(sheet: &mut Sheet, incarnation: &Incarnation, middle: f64) {
    for (from, to) in frozen(incarnation) {
        let Some(across) = across(sheet, from, to, MIN_WIDTH) else { continue };
        let long = length(to.saturating_sub(from));
        let title = format!(
            "{} frozen from {} for {long}: its own timers ran late, so its path measurements were ignored",
            incarnation.node,
            clock(from)
        );
        draw_frozen(sheet, across, middle, &title);
    }
    for (from, to, what, min_width) in holes(incarnation) {
        let Some(across) = across(sheet, from, to, min_width) else { continue };
        let title = format!("{}: {what}, {} to {}", incarnation.node, clock(from), clock(to));
        draw_hole(sheet, across, middle, &title);
    }
}

/// Draws a period in which a process was frozen.
pub(super) fn draw_frozen(sheet: &mut Sheet, across: (f64, f64), middle: f64, title: &str) {
    sheet.rect(across, (middle - 5.0, 10.0), &Ink::Series(4).fill(), title);
    if let Some(hatch) = ink::hatch(3) {
        sheet.rect(across, (middle - 5.0, 10.0), &format!(r#"fill="{hatch}" pointer-events="none""#), "");
    }
}

/// Draws a hole in a journal.
pub(super) fn draw_hole(sheet: &mut Sheet, across: (f64, f64), middle: f64, title: &str) {
    sheet.rect(across, (middle - 6.0, 12.0), &Ink::Background.fill(), "");
    let paint = format!(r#"fill="url(#seam-unknown)" stroke-width="1" {}"#, Ink::Series(5).stroke());
    sheet.rect(across, (middle - 6.0, 12.0), &paint, title);
}

/// The x range of a period, at least `min_width` pixels wide; `None` outside the window.
fn across(sheet: &Sheet, from: u64, to: u64, min_width: f64) -> Option<(f64, f64)> {
    let window = sheet.scale.window;
    if from > window.to || to < window.from {
        return None;
    }
    let left = sheet.scale.x(from);
    let right = sheet.scale.x(to);
    let left = left.min(sheet.scale.right - min_width);
    Some((left, right.max(left + min_width)))
}
