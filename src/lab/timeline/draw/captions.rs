//! The timeline's title, summary, notes and accessible description.

use std::fmt::Write as _;

use crate::replay::journal::utc;
use crate::timeline::facts::{Ended, Facts, Lane, MAX_CHANGES, MAX_EVENTS, Window};
use crate::timeline::fold::{Folded, Group, Shown};
use crate::timeline::time::{clock, length};

/// The maximum number of nodes named in the title.
const NODES: usize = 8;
/// The maximum number of paths that the picture's description lists.
const DESCRIBED: usize = 12;
/// The maximum number of states that the description lists for each path.
const STATES: usize = 12;

/// Counts of the picture's content.
pub(super) struct Counts {
    pub(super) lanes: u64,
    pub(super) folded: u64,
    pub(super) crowded_out: u64,
    pub(super) decisions: u64,
    pub(super) refused: u64,
    pub(super) transfers: u64,
    pub(super) failed: u64,
}

impl Counts {
    pub(super) fn of(facts: &Facts, folded: &Folded<'_>, window: Window) -> Self {
        let groups = || folded.groups.values();
        let of_group = |group: &Group<'_>| group.shown.len() + group.healthy.len() + group.crowded_out.len();
        let lanes = || groups().flat_map(lanes_of);
        let refused =
            folded.groups.keys().filter_map(|node| facts.refused.get(*node)).map(Vec::len).sum::<usize>() as u64;
        let within = lanes().flat_map(|lane| &lane.transfers);
        let within = within.filter(|transfer| transfer.from <= window.to && transfer.to >= window.from);
        let within: Vec<_> = within.collect();
        let failed = within.iter().filter(|transfer| matches!(transfer.end, Ended::Failed(_))).count() as u64;
        let (shown, crowded_out) = groups().fold((0, 0), |(shown, out), group| {
            (shown + group.shown.len() as u64, out + group.crowded_out.len() as u64)
        });
        let all: u64 = groups().map(|group| of_group(group) as u64).sum();
        Self {
            lanes: shown,
            folded: all - shown - crowded_out,
            crowded_out,
            decisions: refused + lanes().map(|lane| lane.decisions.len() as u64).sum::<u64>(),
            refused,
            transfers: within.len() as u64,
            failed,
        }
    }

    /// The line below the title.
    pub(super) fn line(&self, window: Window) -> String {
        let Self { lanes, folded, crowded_out, decisions, refused, transfers, failed } = self;
        format!(
            "{} ({}) · {} of {} with trouble · {}, {refused} refused · {}, {failed} failed",
            when(window),
            length(window.to - window.from),
            lanes + crowded_out,
            plural(lanes + crowded_out + folded, "path"),
            plural(*decisions, "decision"),
            plural(*transfers, "transfer"),
        )
    }
}

fn lanes_of<'a>(group: &'a Group<'a>) -> impl Iterator<Item = &'a Lane> {
    let shown = group.shown.iter().map(|shown| shown.lane);
    shown.chain(group.healthy.iter().copied()).chain(group.crowded_out.iter().copied())
}

/// Formats a count with its noun, pluralised.
pub(super) fn plural(count: u64, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

pub(super) fn when(window: Window) -> String {
    format!("{} to {}", utc(window.from), utc(window.to))
}

pub(super) fn title(facts: &Facts) -> String {
    let mut nodes: Vec<&str> = facts.incarnations.iter().map(|incarnation| incarnation.node.as_str()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let more = nodes.len().saturating_sub(NODES);
    nodes.truncate(NODES);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("Timeline of {}{more}", nodes.join(", "))
}

/// Notes on data that the picture omits.
pub(super) fn notes(facts: &Facts, counts: &Counts) -> Vec<String> {
    let mut notes = Vec::new();
    if facts.left_out > 0 {
        notes.push(format!(
            "Not complete: {} omitted at the limit of {MAX_EVENTS} decisions and transfers or {MAX_CHANGES} state \
             changes; draw a shorter time range to see them.",
            plural(facts.left_out, "event")
        ));
    }
    if facts.unknown_leases > 0 {
        let text = plural(facts.unknown_leases, "transfer event");
        notes.push(format!("{text} not drawn: the decision that granted the lease is not in the journals."));
    }
    if counts.crowded_out > 0 {
        let paths = plural(counts.crowded_out, "path");
        notes.push(format!("{paths} with trouble got no lane; filter the paths by name to see them."));
    }
    notes.extend(facts.notes.iter().cloned());
    notes
}

/// A description of the picture, for screen readers.
pub(super) fn description(counts: &Counts, folded: &Folded<'_>, window: Window) -> String {
    let mut text = counts.line(window) + ".";
    let mut shown: Vec<&Shown<'_>> = folded.groups.values().flat_map(|group| &group.shown).collect();
    shown.sort_by(|one, other| (one.trouble, &one.lane.path).cmp(&(other.trouble, &other.lane.path)));
    for shown in shown.iter().take(DESCRIBED) {
        // Writing to a string cannot fail.
        let _ = write!(text, " {}:", shown.lane.name);
        for (number, span) in shown.spans.iter().take(STATES).enumerate() {
            let state = span.state.map_or("not known", |state| state.as_str());
            let comma = if number > 0 { "," } else { "" };
            let _ = write!(text, "{comma} {state} from {}", clock(span.from));
        }
        text.push_str(if shown.spans.len() > STATES { ", and so on." } else { "." });
    }
    if let Some(more) = shown.len().checked_sub(DESCRIBED).filter(|more| *more > 0) {
        let _ = write!(text, " {} more with trouble.", plural(more as u64, "path"));
    }
    text
}
