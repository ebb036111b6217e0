//! Samples the agent's state once a second and publishes it as gauges, off the request path.

mod checks;
mod counters;
mod engines;
mod mesh;
mod pairs;
mod rails;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use seam_cores::ledger::Stage;
use seam_findings::unknown::known_kv_bytes;
use seam_types::model::{NodeName, PathId, PathState};
use seam_types::stats::median;

use crate::actors::handles::Cores;
use crate::console::Drained;
use crate::parts::Parts;
use counters::Totals;

/// The sampling interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of intervals between histogram compactions.
const UPKEEP_INTERVALS: u32 = 5;

/// Sets the gauges until it is dropped.
pub(crate) async fn run(parts: Arc<Parts>, node: NodeName) {
    let cores = &parts.cores;
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut totals = Totals::default();
    let mut exported = rails::Exported::default();
    let mut refused_paths = 0;
    let mut previous = engines::Previous::default();
    let mut over_limit = BTreeSet::new();
    for round in 0..u32::MAX {
        interval.tick().await;
        let drained = Drained::read(cores, &parts.console.orders);
        cores.metrics.set_drained(drained.names());
        engines::update(&parts, &node, &drained, INTERVAL, &mut previous);
        paths_and_pools(cores, &node, &drained, &previous.pairs.states, &mut refused_paths, &mut over_limit).await;
        leases(cores).await;
        mesh::update(cores, &mut totals).await;
        mesh::update_members(cores, &node, &drained).await;
        if let Some(gateway) = parts.gateway.get() {
            for (phase, requests) in gateway.requests_by_phase() {
                cores.metrics.set("seam_gateway_requests", &[phase.as_str()], requests as f64);
            }
        }
        if let Some(rails) = parts.traffic.rails.get() {
            rails::update(&cores.metrics, rails, &mut exported);
        }
        cores.metrics.set("seam_node_late_ratio", &[], parts.traffic.lateness.take_ratio());
        if round % UPKEEP_INTERVALS == 0 {
            cores.metrics.run_upkeep();
        }
    }
}

/// One path as the gauges need it.
struct PathGauges {
    path: PathId,
    pool: String,
    state: PathState,
    gfs: f64,
    /// Whether a transfer has failed on the path. The path then stays excluded until a canary (a large test probe)
    /// succeeds, regardless of the pool's exclusion limit.
    on_trial: bool,
}

async fn paths_and_pools(
    cores: &Cores,
    node: &NodeName,
    drained: &Drained,
    pair_states: &[PathState],
    refused_paths: &mut u64,
    over_limit: &mut BTreeSet<String>,
) {
    let Some(policy) = cores.policy.get() else { return };
    let own = node.clone();
    let excused = drained.clone();
    let read = policy.read(move |core, now| {
        let lines: Vec<PathGauges> = core
            .view()
            .paths(now)
            .map(|path| PathGauges {
                pool: path.target.pool.as_str().to_owned(),
                state: path.health.state,
                gfs: path.health.gfs,
                on_trial: path.health.failed_bytes > 0,
                path: path.spec.id,
            })
            .collect();
        let loads: Vec<(NodeName, u32, Option<u64>)> = core
            .view()
            .loads(now)
            .map(|(node, load, _)| {
                // Count a draining host's unknown capacity as 0. Otherwise one dead engine would hide the KV gauge of
                // its whole pool.
                let kv_bytes = known_kv_bytes(load.kv_bytes_free).or(load.draining.then_some(0));
                (node.clone(), load.max_sessions.saturating_sub(load.active_sessions), kv_bytes)
            })
            .collect();
        let mut held: BTreeMap<NodeName, u32> = BTreeMap::new();
        for (path, leases) in core.paths_in_use() {
            *held.entry(path.destination.clone()).or_default() += leases;
        }
        let limits = (core.view().refused_paths(), core.max_excluded_fraction());
        (lines, loads, held, core.view().scores_from(&own, |sender| !excused.contains(sender)), limits)
    });
    let Ok(Some((mut lines, loads, held, observers, (refused, share)))) = read.await else { return };
    if refused > *refused_paths {
        cores.metrics.dropped_many("paths", refused - std::mem::replace(refused_paths, refused));
    }
    for &state in PathState::ALL {
        let paths = lines.iter().map(|line| &line.state).chain(pair_states).filter(|own| **own == state).count();
        cores.metrics.set("seam_paths", &[state.as_str()], paths as f64);
    }
    excluded(cores, &lines, share, over_limit);
    // Leave out the paths to drained hosts, so that maintenance on a host does not worsen the scores of its partners.
    // If this host is drained itself, it gets no score.
    lines.retain(|line| !drained.contains(&line.path.destination));
    let scores = [("source", weighted_mean(&lines, &held)), ("destination", median(observers))];
    let scores = scores.into_iter().filter_map(|(perspective, gfs)| Some((vec![perspective.to_owned()], gfs?)));
    cores.metrics.replace("seam_node_gfs", if drained.contains(node) { Vec::new() } else { scores.collect() });
    headroom(cores, &loads);
}

/// This node's Gray Failure Score as a source, which is the mean score of its paths. Each path is weighted by the
/// sessions that this node holds on the path's destination. If it holds none, all paths have the same weight.
fn weighted_mean(lines: &[PathGauges], held: &BTreeMap<NodeName, u32>) -> Option<f64> {
    let sessions = |line: &PathGauges| f64::from(held.get(&line.path.destination).copied().unwrap_or(0));
    let total: f64 = lines.iter().map(sessions).sum();
    if lines.is_empty() {
        None
    } else if total > 0.0 {
        Some(lines.iter().map(|line| line.gfs * sessions(line)).sum::<f64>() / total)
    } else {
        Some(lines.iter().map(|line| line.gfs).sum::<f64>() / lines.len() as f64)
    }
}

/// Exports each pool's excluded fraction. Logs once when a pool exceeds the limit `share`, and once when it recovers.
fn excluded(cores: &Cores, lines: &[PathGauges], share: f64, over_limit: &mut BTreeSet<String>) {
    let mut pools: BTreeMap<&str, (u32, u32, u32)> = BTreeMap::new();
    for line in lines {
        let (excluded, tried, all) = pools.entry(&line.pool).or_default();
        *all += 1;
        *excluded += u32::from(!line.state.carries());
        *tried += u32::from(!line.state.carries() && line.on_trial);
    }
    cores.metrics.clear("seam_excluded_fraction");
    over_limit.retain(|pool| {
        let stays =
            pools.get(pool.as_str()).is_some_and(|(excluded, tried, all)| is_over_limit(excluded - tried, *all, share));
        if !stays {
            tracing::info!(pool, "pool exclusion is back within max_excluded_fraction");
        }
        stays
    });
    for (pool, (excluded, tried, all)) in pools {
        cores.metrics.set("seam_excluded_fraction", &[pool], f64::from(excluded) / f64::from(all));
        if is_over_limit(excluded - tried, all, share) && over_limit.insert(pool.to_owned()) {
            tracing::warn!(
                pool,
                excluded,
                all,
                share,
                "bad paths exceed max_excluded_fraction; ranking them instead of rejecting them"
            );
        }
    }
}

/// Whether more than `share` of a pool's paths are excluded. A single excluded path is always within the limit.
fn is_over_limit(excluded: u32, all: u32, share: f64) -> bool {
    excluded > 1 && f64::from(excluded) > f64::from(all) * share
}

/// Exports each pool's free sessions and KV bytes. The KV gauge is omitted if any host's KV capacity is unknown.
fn headroom(cores: &Cores, loads: &[(NodeName, u32, Option<u64>)]) {
    let mut pools: BTreeMap<String, (u64, Option<u64>)> = BTreeMap::new();
    for (node, sessions, kv_bytes) in loads {
        if let Some(pool) = cores.pool_of(node) {
            let sum = pools.entry(pool.as_str().to_owned()).or_insert((0, Some(0)));
            *sum = (sum.0 + u64::from(*sessions), sum.1.zip(*kv_bytes).map(|(sum, bytes)| sum.saturating_add(bytes)));
        }
    }
    cores.metrics.clear("seam_headroom_sessions");
    cores.metrics.clear("seam_headroom_kv_bytes");
    for (pool, (sessions, kv_bytes)) in pools {
        cores.metrics.set("seam_headroom_sessions", &[&pool], sessions as f64);
        if let Some(kv_bytes) = kv_bytes {
            cores.metrics.set("seam_headroom_kv_bytes", &[&pool], kv_bytes as f64);
        }
    }
}

async fn leases(cores: &Cores) {
    let mut states: BTreeMap<&'static str, u32> =
        ["granted", "delivered", "fenced", "held"].into_iter().map(|state| (state, 0)).collect();
    if let Some(ledger) = cores.ledger.get()
        && let Ok(Some((stages, recovering, silent_ms))) = ledger
            .read(|core, now| {
                let stages: Vec<Stage> = core.held().map(|held| held.stage).collect();
                (stages, core.is_recovering(), core.engine_silent_ms(now))
            })
            .await
    {
        cores.metrics.set("seam_engine_silent_seconds", &[], silent_ms.unwrap_or(0) as f64 / 1_000.0);
        cores.metrics.set("seam_recovering", &[], f64::from(u8::from(recovering)));
        for stage in stages {
            *states.entry(stage.as_str()).or_default() += 1;
        }
    }
    if let Some(policy) = cores.policy.get()
        && let Ok(Some(held)) = policy.read(|core, _| core.leases_held()).await
    {
        states.insert("held", u32::try_from(held).unwrap_or(u32::MAX));
    }
    for (state, leases) in states {
        cores.metrics.set("seam_leases", &[state], f64::from(leases));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(to: &str, gfs: f64) -> PathGauges {
        PathGauges {
            path: format!("p0>{to}/r0/quic").parse().unwrap(),
            pool: "pool".to_owned(),
            state: PathState::Healthy,
            gfs,
            on_trial: false,
        }
    }

    #[test]
    fn a_source_score_is_weighted_by_sessions() {
        let lines = [line("d0", 0.4), line("d1", 0.0)];
        assert_eq!(weighted_mean(&[], &BTreeMap::new()), None);
        assert_eq!(weighted_mean(&lines, &BTreeMap::new()), Some(0.2));
        let held = BTreeMap::from([("d0".parse().unwrap(), 3), ("d1".parse().unwrap(), 1)]);
        assert!((weighted_mean(&lines, &held).unwrap() - 0.3).abs() < 1e-12);
    }
}
