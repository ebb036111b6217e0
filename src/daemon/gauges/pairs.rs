//! Exports the gauges and counters of the gateway's KV paths. Also emits a log line and an event when a path turns gray
//! or recovers.

use seam_findings::Kind;
use seam_router::PathFinding;
use seam_types::model::{NodeName, PathState};

use crate::parts::Parts;

/// What the last update found.
#[derive(Default)]
pub(super) struct Previous {
    findings: Vec<PathFinding>,
    hedges: u64,
    /// The state of each engine pair that has no agents, and so is not counted among any agent's paths.
    pub(super) states: Vec<PathState>,
}

pub(super) fn update(parts: &Parts, node: &NodeName, previous: &mut Previous) {
    let cores = &parts.cores;
    let history = &parts.console.history;
    let (views, findings, hedges) =
        cores.router.read(|fleet, _| (fleet.pair_views(), fleet.path_findings(), fleet.paths.hedge_count()));
    cores.metrics.gateway_hedged(hedges - std::mem::replace(&mut previous.hedges, hedges));
    // Export only the pairs without agents. The other pairs are exported by the prefill host's agent.
    let without_agents = Vec::from_iter(views.into_iter().filter(|view| view.hosts.is_none()));
    previous.states = without_agents.iter().map(|view| view.health.state).collect();
    cores.metrics.pairs(without_agents);

    let scores = cores.router.read(|fleet, _| fleet.engine_scores()).into_iter();
    let series = scores.map(|(engine, host, gfs)| (vec![engine.to_string(), host.to_string()], gfs));
    cores.metrics.replace("seam_gateway_engine_gfs", series);

    let resolutions = cores.router.read(|fleet, _| fleet.resolutions());
    let usual = resolutions.iter().map(|(model, it)| (vec![model.clone()], it.usual_ms as f64 / 1e3));
    cores.metrics.replace("seam_gateway_usual_handover_seconds", usual);
    let least = resolutions.iter().map(|(model, it)| (vec![model.clone()], it.least_stall_ms as f64 / 1e3));
    cores.metrics.replace("seam_gateway_least_visible_stall_seconds", least);

    let record = |finding: &PathFinding, text: String| {
        history.record_shared(finding.prefill.as_ref().or(finding.decode.as_ref()).unwrap_or(node), Kind::Other, text);
    };
    for new in &findings {
        let old = previous.findings.iter().find(|old| old.is_same_fault(new));
        if !new.is_harmless() && old.is_none_or(|old| old.is_harmless()) {
            tracing::warn!("{}", new.fault);
        } else if old.is_none() {
            tracing::info!("{}", new.fault);
        }
        if old.is_none() {
            record(new, new.fault.line());
        }
    }
    // An old finding is resolved only if no new finding covers any of the same pairs. An exact match is not required,
    // because a finding about one pair may have become a finding about a whole host, or the reverse.
    let overlaps = |old: &PathFinding, new: &PathFinding| {
        let covers = |one: &Option<_>, other: &Option<_>| one.is_none() || other.is_none() || one == other;
        covers(&old.prefill, &new.prefill) && covers(&old.decode, &new.decode)
    };
    for old in previous.findings.iter().filter(|old| !findings.iter().any(|new| overlaps(old, new))) {
        let text = format!("resolved: {}", old.fault.line());
        tracing::info!("{text}");
        record(old, text);
    }
    previous.findings = findings;
}
