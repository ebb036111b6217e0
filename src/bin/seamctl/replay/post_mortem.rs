//! The report with which `seamctl replay` of a gateway's journal begins.

use seam_lab::replay::journal::utc;
use seam_lab::replay::routing::{ClassTotal, Incident, IncidentKind, PostMortem};

use crate::paint::one_line;
use crate::table::{or_dash, span, unwrapped};
use crate::targets::{met, percent};

/// The maximum number of outages and missed targets that are printed, and the same for other events.
const MAX_LINES: usize = 100;

pub(super) fn text(report: &PostMortem) -> String {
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
    if periods == 0 {
        text += "  No engine had an outage.\n";
    }
    if !report.classes.is_empty() {
        let rows = report.classes.iter().map(|(name, class)| row(name.as_str(), class));
        text += "\n";
        text += &unwrapped(["class", "requests", "failed", "should meet", "met", "commonest miss"], rows);
    }
    text
}

fn line(incident: &Incident) -> String {
    let text = one_line(&incident.text);
    let took = span(incident.to_ms.saturating_sub(incident.from_ms));
    match incident.kind {
        IncidentKind::Outage if incident.is_ongoing => format!("{text} for {took}, until the end of the log"),
        IncidentKind::Outage => format!("{text} for {took}"),
        IncidentKind::Misses => format!("for {took}, {text}"),
        IncidentKind::Event => text,
    }
}

fn row(name: &str, class: &ClassTotal) -> [String; 6] {
    [
        name.to_owned(),
        class.requests.to_string(),
        class.failed.to_string(),
        class.target_share.map_or_else(|| "no target".to_owned(), percent),
        or_dash(class.target_share.map(|_| met(&class.judged))),
        or_dash(class.judged.commonest_cause().map(|(cause, _)| cause.words())),
    ]
}

/// A time in a form that `--from` and `--to` accept.
fn second(ms: u64) -> String {
    utc(ms - ms % 1_000).replace(".000Z", "Z")
}
