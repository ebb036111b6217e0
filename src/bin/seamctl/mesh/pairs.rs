//! The notes below a table of paths, with what its columns cannot say about the engines' KV transfers.

use seam::client::Client;
use seam::console::names;
use seam::unstable::pairs::{EnginePair, Pairs};

use super::REQUEST_TIMEOUT;
use crate::paint::printable;
use crate::table::count;

/// Maximum faults to describe, the worst first.
const MAX_FAULTS: usize = 10;

pub(crate) async fn notes(client: &Client) -> String {
    match tokio::time::timeout(REQUEST_TIMEOUT, client.get("/v1/mesh/pairs")).await {
        Ok(Ok(pairs)) => printable(&text(&pairs)),
        // Agents up to Seam 0.6 have no such route.
        Ok(Err(error)) if error.status() == Some(404) => String::new(),
        _ => "The agent did not report on KV transfers.\n".to_owned(),
    }
}

fn text(Pairs { pairs, omitted, not_asked }: &Pairs) -> String {
    let mut text = String::new();
    let mut faults = pairs.chunk_by(|one, other| one.fault == other.fault).filter_map(fault_line);
    text.extend(faults.by_ref().take(MAX_FAULTS));
    if faults.next().is_some() {
        text += "For further faults, run seamctl status --all.\n";
    }
    let which = |test: fn(&&EnginePair) -> bool| {
        let whole = pairs.iter().filter(|it| it.prefill_rank.or(it.decode_rank).is_none());
        names(whole.filter(test).map(|it| format!("{}>{}", it.prefill, it.decode)))
    };
    for (label, list) in [
        ("Taken out", which(|it| it.taken_out.is_some())),
        ("KV transfers not measured", which(|it| it.health().is_none())),
        ("No report on KV transfers from", names(not_asked)),
    ] {
        if !list.is_empty() {
            text += &format!("{label}: {list}.\n");
        }
    }
    if *omitted > 0 {
        text += &format!("Not listed: {} of engines.\n", count(*omitted, "more pair"));
    }
    if pairs.iter().any(|it| it.health().is_some()) {
        text += "Between engines, p99 is the delay that the path adds to a KV transfer.\n";
    }
    text
}

/// Describes the fault that these pairs share, if they have one.
fn fault_line(pairs: &[EnginePair]) -> Option<String> {
    let fault = pairs.first()?.fault.as_ref()?;
    let state = if fault.health.state.is_degraded() { "Gray" } else { "Suspect" };
    let classes = names(&fault.inadmissible_for);
    let limits = if classes.is_empty() { classes } else { format!(", over the limits of {classes}") };
    Some(format!("{state}: {} ({}){limits}.\n", names(pairs.iter().map(EnginePair::path)), fault.evidence))
}
