//! Assigns paths to lanes. Each path that had trouble gets its own lane, ordered by when the trouble began. A node's
//! healthy paths are folded into one shared lane.

use std::collections::BTreeMap;

use seam_types::model::{NodeName, PathState};

use super::error::TimelineError;
use super::facts::{Ended, Facts, Lane, Window};
use super::options::Options;
use super::spans::{Span, spans};
use crate::replay::routing::IncidentKind;

/// The maximum number of paths that get their own lane.
pub const MAX_LANES: usize = 400;
/// The maximum number of paths listed in the error when the filter matches none.
const NAMED: usize = 5;

/// All paths, by observer.
pub(super) struct Folded<'a> {
    pub(super) groups: BTreeMap<&'a NodeName, Group<'a>>,
    /// The earliest time at which any path had trouble.
    pub(super) first_trouble: Option<u64>,
}

/// The paths that one node observes.
#[derive(Default)]
pub(super) struct Group<'a> {
    /// Paths with a lane of their own.
    pub(super) shown: Vec<Shown<'a>>,
    /// Paths that were healthy whenever their state was known.
    pub(super) healthy: Vec<&'a Lane>,
    /// Paths with trouble that got no lane because of [`MAX_LANES`].
    pub(super) crowded_out: Vec<&'a Lane>,
}

/// One path with its states.
pub(super) struct Shown<'a> {
    pub(super) lane: &'a Lane,
    pub(super) spans: Vec<Span>,
    /// When something first went wrong.
    pub(super) trouble: u64,
}

pub(super) fn fold<'a>(facts: &'a Facts, options: &Options, window: Window) -> Result<Folded<'a>, TimelineError> {
    let wanted = |lane: &&Lane| {
        options.paths.as_ref().is_none_or(|part| lane.name.contains(part) || lane.path.to_string().contains(part))
    };
    if let Some(part) = &options.paths
        && !facts.lanes.iter().any(|lane| wanted(&lane))
    {
        return Err(TimelineError::NoPath {
            found: part.chars().take(80).collect(),
            there: describe_paths(&facts.lanes),
        });
    }
    let mut groups: BTreeMap<&NodeName, Group<'_>> = BTreeMap::new();
    for node in facts.refused.keys() {
        groups.entry(node).or_default();
    }
    let mut outages = BTreeMap::new();
    for outage in facts.incidents.iter().filter(|it| it.kind == IncidentKind::Outage) {
        outages.entry(outage.subject.as_str()).or_insert(outage.from_ms.max(window.from));
    }
    let mut bad = Vec::new();
    for lane in facts.lanes.iter().filter(wanted) {
        let end = facts.incarnations.get(lane.incarnation).map_or(window.to, |incarnation| incarnation.last);
        let spans = spans(lane, end, window);
        let known = spans.iter().any(|span| span.state.is_some());
        let outage = [&lane.path.source, &lane.path.destination].map(|end| outages.get(end.as_str()).copied());
        match outage.into_iter().flatten().chain(trouble(lane, &spans, window)).min() {
            Some(trouble) => bad.push(Shown { lane, spans, trouble }),
            None if known || !lane.decisions.is_empty() => {
                groups.entry(&lane.observer).or_default().healthy.push(lane);
            }
            None => {}
        }
    }
    bad.sort_by(|one, other| (one.trouble, &one.lane.path).cmp(&(other.trouble, &other.lane.path)));
    let first_trouble = bad.first().map(|shown| shown.trouble);
    for (index, shown) in bad.into_iter().enumerate() {
        let group = groups.entry(&shown.lane.observer).or_default();
        if index < MAX_LANES { group.shown.push(shown) } else { group.crowded_out.push(shown.lane) }
    }
    groups.values_mut().for_each(|group| group.healthy.sort_by_key(|lane| &lane.path));
    Ok(Folded { groups, first_trouble })
}

/// When something first went wrong with a path: it was not healthy, it ceased to exist, or a transfer
/// failed on it.
fn trouble(lane: &Lane, spans: &[Span], window: Window) -> Option<u64> {
    let bad = |span: &&Span| span.state.is_some_and(|state| state != PathState::Healthy);
    let state = spans.iter().find(bad).map(|span| span.from);
    let within = |at: &u64| (window.from..=window.to).contains(at);
    let gone = lane.gone.iter().copied().find(within);
    let failed = lane.transfers.iter().filter(|transfer| matches!(transfer.end, Ended::Failed(_)));
    let failed = failed.map(|transfer| transfer.to).filter(within).min();
    [state, gone, failed].into_iter().flatten().min()
}

/// Lists the first few path names, for the error message.
fn describe_paths(lanes: &[Lane]) -> String {
    let mut names: Vec<String> = lanes.iter().map(|lane| lane.name.clone()).collect();
    names.sort();
    names.dedup();
    let more = names.len().saturating_sub(NAMED);
    names.truncate(NAMED);
    match (names.is_empty(), more) {
        (true, _) => "the journals have no paths".to_owned(),
        (false, 0) => format!("the journals have {}", names.join(", ")),
        (false, more) => format!("the journals have {} and {more} more", names.join(", ")),
    }
}
