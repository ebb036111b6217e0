//! Exports the gauge of wrong output. Also emits a log line and an event when the output check finds wrong output, or
//! cannot check a model.

use std::collections::BTreeSet;

use seam_findings::Kind;
use seam_router::Finding;

use crate::console::Drained;
use crate::parts::Parts;

/// What has been logged.
#[derive(Default)]
pub(super) struct Logged {
    findings: Vec<Finding>,
    unchecked_models: BTreeSet<String>,
    warnings: BTreeSet<(String, String)>,
}

/// Updates the gauge, and reports changes. Logs and events are stored, so they leave out the text that the engine
/// returned.
pub(super) fn update(parts: &Parts, drained: &Drained, logged: &mut Logged) {
    let cores = &parts.cores;
    let history = &parts.console.history;
    let (findings, models) =
        cores.router.read(|fleet, _| (fleet.checker().findings().to_vec(), fleet.checker().model_results()));
    let action_of = |finding: &Finding| match finding.not_excluded {
        _ if drained.covers(finding) => "drained",
        None => "excluded",
        Some(_) => "reported",
    };
    for action in ["excluded", "reported", "drained"] {
        let count = findings.iter().filter(|finding| action_of(finding) == action).count();
        cores.metrics.set("seam_gateway_wrong_output", &[action], count as f64);
    }
    let is_same = |one: &Finding, other: &Finding| {
        one.is_like(other) && (&one.ranks, one.not_excluded) == (&other.ranks, other.not_excluded)
    };
    for new in findings.iter().filter(|new| !logged.findings.iter().any(|old| is_same(old, new))) {
        tracing::error!("{new}; `seamctl check` shows the evidence");
        history.record_shared(&new.engine, Kind::Engine, new.headline());
    }
    for old in logged.findings.iter().filter(|old| !findings.iter().any(|new| new.is_like(old))) {
        let text = format!("resolved: {}", old.headline());
        tracing::info!("{text}");
        history.record_shared(&old.engine, Kind::Engine, text);
    }
    logged.findings = findings;
    logged.unchecked_models.retain(|model| models.iter().any(|known| known.model == *model));
    let warnings = BTreeSet::from_iter(models.iter().filter_map(|it| Some((it.model.clone(), it.warning.clone()?))));
    for (model, warning) in warnings.difference(&logged.warnings) {
        tracing::warn!(model, "this model is not fully checked: {warning}");
    }
    logged.warnings = warnings;
    for model in models {
        if let Some(why) = model.cannot_be_checked
            && logged.unchecked_models.insert(model.model.clone())
        {
            tracing::warn!(model = model.model, "the output of this model cannot be checked: {why}");
        }
    }
}
