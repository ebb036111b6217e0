//! The report with which `seamctl replay` of journals begins.

use seam_findings::attainment::advice;
use seam_lab::replay::journal::{History, utc};
use seam_lab::replay::routing::{ClassTotal, Incident, IncidentKind, PostMortem, RoutingLogs};
use seam_lab::timeline::{Options, Timeline};

use super::{Replay, usage};
use crate::exit::Failure;
use crate::paint::one_line;
use crate::table::{or_dash, span, unwrapped};
use crate::targets::{met, percent};

/// The maximum number of outages and missed targets that are printed, and the same for other events.
const MAX_LINES: usize = 100;

/// The report on the range of time that was asked for.
pub(super) fn read(replay: &Replay, history: &History, logs: &RoutingLogs) -> Result<PostMortem, Failure> {
    if let Some((from, to)) = replay.from.zip(replay.to)
        && from >= to
    {
        return Err(usage(format!("--to: found {}, allowed a time after --from, which is {}", utc(to), utc(from))));
    }
    let report = within(replay.from, replay.to, history, logs)?;
    if report.covered_ms.is_none()
        && let Some((first, last)) = within(None, None, history, logs)?.covered_ms
    {
        let message = format!("the logs have nothing in that range; they cover {} to {}", utc(first), utc(last));
        return Err(usage(message));
    }
    Ok(report)
}

fn within(
    from_ms: Option<u64>,
    to_ms: Option<u64>,
    history: &History,
    logs: &RoutingLogs,
) -> Result<PostMortem, Failure> {
    let mut report = PostMortem::of(logs, &(from_ms.unwrap_or(0)..=to_ms.unwrap_or(u64::MAX)));
    let mut of_agents = Timeline::new(Options { from_ms, to_ms, ..Options::default() }).map_err(Failure::usage)?;
    // The notes below the report say what is missing or damaged.
    let _ = crate::timeline::journals::feed(history, &mut of_agents);
    of_agents.add_to(&mut report);
    Ok(report)
}

pub(super) fn text(report: &PostMortem, has_gateways: bool) -> String {
    let Some((from_ms, to_ms)) = report.covered_ms else { return String::new() };
    let mut text = format!("What happened from {} to {}:\n", second(from_ms), second(to_ms));
    let mut events = 0;
    let mut periods = 0;
    for incident in &report.incidents {
        let count = if incident.kind == IncidentKind::Event { &mut events } else { &mut periods };
        *count += 1;
        if *count <= MAX_LINES {
            text += &format!("  {}  {}\n", second(incident.from_ms), line(incident));
        }
    }
    let omitted = events.saturating_sub(MAX_LINES) + periods.saturating_sub(MAX_LINES);
    if omitted > 0 {
        text += &format!("  and {omitted} more; narrow the range with --from and --to, or use --json\n");
    }
    if !has_gateways {
        text += "  Only a gateway's journal records the engines' outages and the classes' attainment.\n";
    } else if periods == 0 {
        text += "  No engine had an outage.\n";
    }
    if !report.classes.is_empty() {
        let rows = report.classes.iter().map(|(name, class)| row(name.as_str(), class));
        text += "\n";
        text += &unwrapped(["class", "requests", "failed", "should meet", "met", "commonest miss"], rows);
    }
    for (name, class) in &report.classes {
        if let Some((cause, _)) = class.judged.commonest_cause()
            && let Some((_, id)) = &class.slowest_miss
        {
            text += &format!("The slowest miss of {name} was the request {}. ", one_line(id));
            text += &format!("For fewer misses, {}.\n", advice(cause));
        }
    }
    text
}

fn line(incident: &Incident) -> String {
    let text = one_line(&incident.text);
    let took = span(incident.to_ms.saturating_sub(incident.from_ms));
    match incident.kind {
        IncidentKind::Event => text,
        IncidentKind::Misses => format!("for {took}, {text}"),
        _ if incident.is_ongoing => format!("{text} for {took}, until the end of the log"),
        IncidentKind::Outage | IncidentKind::GrayPaths | IncidentKind::Absence => format!("{text} for {took}"),
    }
}

fn row(name: &str, class: &ClassTotal) -> [String; 6] {
    [
        name.to_owned(),
        class.requests.to_string(),
        class.failed.to_string(),
        class.target_share.map_or_else(|| "no target".to_owned(), percent),
        or_dash(class.target_share.map(|share| met(&class.judged, share))),
        or_dash(class.judged.commonest_cause().map(|(cause, _)| cause.words())),
    ]
}

/// A time in a form that `--from` and `--to` accept.
fn second(ms: u64) -> String {
    utc(ms - ms % 1_000).replace(".000Z", "Z")
}
