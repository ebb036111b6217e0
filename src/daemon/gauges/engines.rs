//! Exports the gauges of engines and ranks. Also emits a log line and an event when routing starts or stops avoiding a
//! rank that is up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seam_engines::State;
use seam_findings::Kind;
use seam_router::{CacheView, EngineView, RankView, WaitReason};
use seam_types::model::NodeName;

use crate::actors::handles::Cores;
use crate::console::{Drained, History};
use crate::engine::HostedEngines;
use crate::parts::Parts;

/// The slow and ejected ranks of the last update, with their condition.
type Avoided = BTreeMap<(NodeName, u32), &'static str>;

/// What the last update found.
#[derive(Default)]
pub(super) struct Previous {
    avoided: Avoided,
    checks: super::checks::Logged,
    pub(super) pairs: super::pairs::Previous,
    forgotten: [u64; 6],
    waits: [u64; WaitReason::ALL.len()],
}

/// Updates the engine gauges and the drain timers. `interval` is the time between two calls.
pub(super) fn update(parts: &Parts, node: &NodeName, drained: &Drained, interval: Duration, previous: &mut Previous) {
    let cores = &parts.cores;
    let hosted = parts.hosted.get().map(Arc::as_ref);
    let (engines, unreported) = cores.router.read(|fleet, now| (fleet.views(now), fleet.unreported_hosts()));
    set_engine_up(cores, hosted, &engines, drained);
    set_engine_faults(cores, node, hosted, &engines, drained);
    parts.drain_timers.update(cores, hosted, &engines);
    if parts.gateway.get().is_none() {
        return;
    }
    for state in State::ALL {
        let count = engines.iter().filter(|engine| engine.state == state).count();
        let count = count + if state == State::Unknown { unreported } else { 0 };
        cores.metrics.set("seam_gateway_engines", &[state.as_str()], count as f64);
    }
    let condition_of = |engine: &EngineView, rank: &RankView| match rank.condition() {
        fault if fault != "up" && drained.contains(&engine.name) => "drained",
        condition => condition,
    };
    for condition in RankView::CONDITIONS.into_iter().chain(["drained"]) {
        let ranks = engines.iter().flat_map(|engine| engine.ranks.iter().map(move |rank| (engine, rank)));
        let ranks = ranks.filter(|(engine, rank)| condition_of(engine, rank) == condition);
        cores.metrics.set("seam_gateway_endpoints", &[condition], ranks.count() as f64);
    }
    update_models(parts, interval);
    super::checks::update(parts, drained, &mut previous.checks);
    super::pairs::update(parts, node, &mut previous.pairs);
    let (forgotten, waits) =
        cores.router.read(|fleet, _| (fleet.forgotten(), WaitReason::ALL.map(|(reason, _)| fleet.waits(reason))));
    for (((reason, label), total), before) in WaitReason::ALL.into_iter().zip(waits).zip(&mut previous.waits) {
        let count = total - std::mem::replace(before, total);
        cores.metrics.gateway_waited(label, count);
        if reason == WaitReason::Cache {
            cores.metrics.gateway_deferred(count);
        }
    }
    let queues = [
        "gateway_sessions",
        "gateway_conversations",
        "gateway_fingerprints",
        "gateway_models",
        "gateway_checks",
        "gateway_transfers",
    ];
    for ((queue, count), before) in
        queues.into_iter().zip(forgotten).zip(std::mem::replace(&mut previous.forgotten, forgotten))
    {
        if count > before {
            cores.metrics.dropped_many(queue, count - before);
        }
    }
    report_changes(&parts.console.history, &engines, &mut previous.avoided);
}

fn update_models(parts: &Parts, interval: Duration) {
    let cores = &parts.cores;
    let (waiting, demand) = cores.router.read(|fleet, _| {
        let demand =
            fleet.demand.gauges().map(|(model, role, engines)| (vec![model.to_owned(), role.to_string()], engines));
        (fleet.waiting_by_model(), Vec::from_iter(demand))
    });
    for (model, count) in waiting.iter().filter(|(_, count)| **count > 0) {
        parts
            .gateway_log
            .count_traffic(&cores.metrics, Some(model), |counts| counts.queued = counts.queued.max(*count));
    }
    let waiting = waiting.into_iter().map(|(model, count)| (vec![model], count as f64));
    cores.metrics.replace("seam_gateway_model_waiting", waiting);
    cores.metrics.replace("seam_gateway_demand", demand);
    let availability = cores.router.read(|fleet, _| fleet.model_availability()).into_iter();
    cores
        .metrics
        .replace("seam_gateway_model_up", availability.map(|(model, is_up)| (vec![model], u8::from(is_up).into())));
    let caches = cores.router.read(|fleet, _| fleet.cache_views());
    let set = |name, value: fn(&CacheView) -> Option<f64>| {
        cores.metrics.replace(name, caches.iter().filter_map(|it| Some((vec![it.model.clone()], value(it)?))));
    };
    set("seam_gateway_cache_lifetime_seconds", |it| it.lifetime_s);
    set("seam_gateway_cache_recomputed_ratio", |it| Some(it.recomputed_share));
    set("seam_gateway_cache_waiting", |it| Some(it.waiting as f64));
    let mut served = cores.metrics.counted_models();
    cores.router.read(|fleet, _| served.retain(|model| fleet.engines.is_served(model)));
    cores.metrics.expire_models(interval, |model| served.contains(model));
}

/// Sets `seam_engine_up` for the hosted engines, and for the direct engines that are not drained.
fn set_engine_up(cores: &Cores, hosted: Option<&HostedEngines>, engines: &[EngineView], drained: &Drained) {
    let report = hosted.map(HostedEngines::report);
    let hosted = report.iter().flat_map(|report| report.engines()).map(|it| (&it.status.kind, it.status.state));
    let direct = engines.iter().filter(|it| it.agent.is_none() && !drained.contains(&it.name));
    let direct = direct.map(|engine| (&engine.kind, state_of_direct(engine)));
    let mut kinds = BTreeMap::<&str, bool>::new();
    for (kind, state) in hosted.chain(direct).filter(|(_, state)| *state != State::Unknown) {
        *kinds.entry(if kind.is_empty() { "unknown" } else { kind }).or_insert(true) &= state == State::Up;
    }
    cores.metrics.clear("seam_engine_up");
    for (kind, is_up) in kinds {
        cores.metrics.set("seam_engine_up", &[kind], u8::from(is_up).into());
    }
}

/// The state to export for a direct engine. An engine that passes its health check but answers no prompts is stuck,
/// even if it reports no running requests.
fn state_of_direct(engine: &EngineView) -> State {
    if engine.ranks.iter().all(|rank| rank.failing) { State::Stuck } else { engine.state }
}

/// Sets `seam_engine_fault`. Only the member that watches an engine reports it as down.
fn set_engine_faults(
    cores: &Cores,
    node: &NodeName,
    hosted: Option<&HostedEngines>,
    engines: &[EngineView],
    drained: &Drained,
) {
    let series = |name: &NodeName, fault: &str, is_drained: bool| {
        (vec![name.to_string(), if is_drained { "drained" } else { fault }.to_owned()], 1.0)
    };
    let report = hosted.map(HostedEngines::report);
    let hosted = report.iter().flat_map(|report| report.engines()).filter(|it| it.status.state.is_down()).map(|it| {
        let name = it.name.as_ref().unwrap_or(node);
        series(name, "down", drained.contains(node) || drained.contains(name))
    });
    let routed = engines.iter().filter_map(|it| Some(series(&it.name, fault_of(it)?, drained.contains(&it.name))));
    cores.metrics.replace("seam_engine_fault", hosted.chain(routed));
}

/// The engine's worst fault that the router knows of. Wrong output is left out, because it has a gauge of its own.
fn fault_of(engine: &EngineView) -> Option<&'static str> {
    let has_rank = |is_so: fn(&RankView) -> bool| engine.state == State::Up && engine.ranks.iter().any(is_so);
    if engine.agent.is_none() && state_of_direct(engine).is_down() {
        Some("down")
    } else if has_rank(|rank| rank.state.is_down() || !rank.wrong && (rank.ejected || rank.failing)) {
        Some("failing")
    } else if has_rank(|rank| rank.condition() == "slow") {
        Some("slow")
    } else {
        None
    }
}

fn report_changes(history: &History, engines: &[EngineView], avoided: &mut Avoided) {
    let before = std::mem::take(avoided);
    for (engine, view) in engines.iter().flat_map(|engine| engine.ranks.iter().map(|rank| (&engine.name, rank))) {
        let rank = view.rank;
        let condition = view.condition();
        let previous = before.get(&(engine.clone(), rank));
        if view.wrong {
            continue;
        }
        if view.state == State::Up && (view.ejected || view.slow.is_some()) {
            avoided.insert((engine.clone(), rank), condition);
            if previous != Some(&condition) {
                tracing::warn!(
                    %engine, rank, token_time_ms = view.token_time_ms,
                    "endpoint is {condition}"
                );
                history.record_shared(engine, Kind::Other, format!("{engine}: rank {rank} is {condition}"));
            }
        } else if view.state == State::Up && previous.is_some() {
            tracing::info!(%engine, rank, "endpoint gets requests again");
            history.record_shared(engine, Kind::Other, format!("{engine}: rank {rank} has recovered"));
        }
    }
}
