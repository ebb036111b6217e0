//! The notes below a table of paths. They give details of the engines' KV transfers that the table has no columns for.

use std::collections::{BTreeMap, BTreeSet};

use seam_findings::PathDetail;
use seam_findings::pairs::{EnginePair, Pairs};
use seam_router::Resolution;
use seam_tools::client::Client;
use seam_types::diagnosis::names;
use seam_types::model::PathId;

use super::REQUEST_TIMEOUT;
use crate::paint::printable;
use crate::table::{count, numbers};

/// Maximum faults to describe, the worst first.
const MAX_FAULTS: usize = 10;
/// Maximum pairs whose times are listed.
const MAX_TIMED: usize = 20;

/// What the gateways report about the pairs of their engines.
pub(crate) struct EnginePairs {
    /// The reported pairs; `None` if the agent has not responded.
    pairs: Option<Pairs>,
    names: BTreeMap<PathId, String>,
}

impl EnginePairs {
    pub(crate) async fn fetch(client: &Client) -> Self {
        let pairs = match tokio::time::timeout(REQUEST_TIMEOUT, client.get::<Pairs>("/v1/mesh/pairs")).await {
            Ok(Ok(pairs)) => Some(pairs),
            _ => None,
        };
        let names = pairs.iter().flat_map(|it| &it.pairs).map(|it| (it.path(), it.name())).collect();
        Self { pairs, names }
    }

    /// The display name of a path. For a pair of engines, the name ends with their connector.
    pub(crate) fn name(&self, path: &PathId) -> String {
        self.names.get(path).cloned().unwrap_or_else(|| path.to_string())
    }

    /// Two engines with agents have a path, and so do their hosts. This keeps the one in the worse state.
    pub(crate) fn remove_twins(&self, paths: &mut Vec<PathDetail>) {
        let mut of_hosts = BTreeMap::<_, Vec<&PathDetail>>::new();
        for detail in paths.iter().filter(|it| !self.names.contains_key(&it.path)) {
            of_hosts.entry((detail.path.source.clone(), detail.path.destination.clone())).or_default().push(detail);
        }
        let mut twins = BTreeSet::new();
        for pair in self.pairs.iter().flat_map(|it| &it.pairs) {
            let Some(rails) = pair.hosts.as_ref().and_then(|hosts| of_hosts.get(hosts)) else { continue };
            let state = pair.health().map(|health| health.state);
            if pair.is_covered_by_agents()
                || rails.iter().any(|it| Some(it.health.state) >= state && it.health.state.is_degraded())
            {
                twins.insert(pair.path());
            } else if let [only] = rails[..] {
                twins.insert(only.path.clone());
            }
        }
        paths.retain(|it| !twins.contains(&it.path));
    }

    pub(crate) fn notes(&self) -> String {
        match &self.pairs {
            Some(pairs) => printable(&(text(pairs) + &times(&pairs.pairs))),
            None => "The agent did not report on KV transfers.\n".to_owned(),
        }
    }
}

/// A table of the slowest pairs' transfer times; empty if there are none.
fn times(pairs: &[EnginePair]) -> String {
    let mut timed = Vec::from_iter(pairs.iter().filter_map(|it| Some((it, it.transfers?))));
    if timed.is_empty() {
        return String::new();
    }
    timed.sort_by(|(_, one), (_, other)| other.p99_ms.total_cmp(&one.p99_ms));
    let rows = timed.iter().take(MAX_TIMED).map(|(pair, times)| {
        let [p50, p99] = [times.p50_ms, times.p99_ms].map(|ms| format!("{ms:.0} ms"));
        [format!("{} to {}", pair.prefill, pair.decode), times.count.to_string(), p50, p99]
    });
    let which = if timed.len() > MAX_TIMED { "the slowest KV transfers" } else { "KV transfers" };
    format!("\n{}\n", numbers([&format!("{which}, last 5 minutes"), "requests", "p50", "p99"], rows))
}

fn text(Pairs { pairs, omitted, not_asked, resolutions }: &Pairs) -> String {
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
    for (model, Resolution { usual_ms, least_stall_ms }) in resolutions {
        text += &format!(
            "A handover of {model} usually takes {usual_ms} ms, and a stall of over {least_stall_ms} ms is noticed.\n"
        );
    }
    if *omitted > 0 {
        text += &format!("Not listed: {} of engines.\n", count(*omitted, "more pair"));
    }
    if pairs.iter().any(|it| it.health().is_some()) {
        text += "In the row of a path between engines, p99 is the delay that the path adds to a KV transfer.\n";
    }
    text
}

/// Describes the fault that these pairs share, if they have one.
fn fault_line(pairs: &[EnginePair]) -> Option<String> {
    let fault = pairs.first()?.fault.as_ref()?;
    let state = if fault.health.state.is_degraded() { "Gray" } else { "Suspect" };
    let classes = names(&fault.inadmissible_for);
    let limits = if classes.is_empty() { classes } else { format!(", over the limits of {classes}") };
    Some(format!("{state}: {} ({}){limits}.\n", names(pairs.iter().map(EnginePair::name)), fault.evidence))
}
