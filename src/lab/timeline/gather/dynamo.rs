//! Collects the handovers of Dynamo's request trace, and the states of their paths.

use std::collections::BTreeMap;

use seam_io::trace::TraceError;
use seam_io::trace::dynamo::{DynamoTrace, WorkerNames};
use seam_journal::Header;
use seam_router::recorded::Rank;
use seam_types::core::{Mono, Now};
use seam_types::model::{BackendKind, NodeName, PathId, RailName};

use crate::replay::dynamo::{Handover, Judged, Report, replay_into};
use crate::timeline::Timeline;
use crate::timeline::facts::{Ended, Facts, Transfer};

/// The name under which the frontends appear as the observer of all paths.
const OBSERVER: &str = "dynamo";

/// Adds a trace to an empty timeline.
///
/// # Errors
/// A file cannot be read, or has a line that is not a Dynamo trace event.
pub fn feed_timeline(timeline: &mut Timeline, trace: &DynamoTrace, names: &WorkerNames) -> Result<Report, TraceError> {
    let facts = &mut timeline.facts;
    let mut lanes = BTreeMap::new();
    let report = replay_into(trace, names, None, &mut |judged| {
        let key = (judged.route.from, judged.route.to);
        let lane = lanes.get(&key).copied().or_else(|| new_lane(facts, &judged));
        if let Some(lane) = lane {
            lanes.insert(key, lane);
            add_handover(facts, lane, &judged);
        }
    })?;
    let findings = report.findings.iter().map(|it| format!("{} ({}).", it.line, it.evidence));
    facts.notes.extend(findings.chain(report.notes.iter().cloned()));
    Ok(report)
}

/// Creates the lane for a handover's path, and returns its index. Returns `None` if the timeline's size limit has been
/// reached.
fn new_lane(facts: &mut Facts, Judged { request, route, paths, .. }: &Judged<'_>) -> Option<usize> {
    let observer = NodeName::new(OBSERVER).ok()?;
    if facts.current.is_none() {
        facts.start_segment(&Header {
            node: observer.clone(),
            generation: 0,
            // Use a segment number above 0, so that no process start is drawn. The frontends were already running
            // before the trace's first handover.
            segment: 1,
            build: String::new(),
            config_hash: String::new(),
            opened: Now { mono: Mono(0), wall_ms: request.began_ms as u64 },
            says: Vec::new(),
        });
    }
    let node = |rank: Rank| NodeName::new(&format!("worker-{}", rank.worker)).ok();
    let rail = RailName::between_ranks(Some(route.from.rank.into()), Some(route.to.rank.into()));
    let path = PathId { source: node(route.from)?, destination: node(route.to)?, rail, backend: BackendKind::Nixl };
    let lane = facts.lane(&observer, &path, 0)?;
    facts.lanes.get_mut(lane)?.name = format!("{}>{}", paths.rank_name(route.from), paths.rank_name(route.to));
    Some(lane)
}

fn add_handover(facts: &mut Facts, lane: usize, Judged { request, state, .. }: &Judged<'_>) {
    let from = request.began_ms as u64;
    let (to, end) = match request.handover {
        Handover::Took(ms) => ((request.began_ms + ms) as u64, Ended::Delivered),
        Handover::Lost | Handover::NotTimed => (request.ended_ms as u64, Ended::Failed("no token came".to_owned())),
    };
    facts.cover(from);
    facts.cover(to);
    if let Some(incarnation) = facts.incarnations.first_mut() {
        incarnation.last = incarnation.last.max(to);
    }
    facts.change(lane, 0, from, Some(*state));
    if facts.is_requested(from)
        && facts.reserve_event()
        && let Some(lane) = facts.lanes.get_mut(lane)
    {
        lane.transfers.push(Transfer { from, to, end });
    }
}
