//! Experiment: placement by class as the healthy pool fills.

use std::collections::BTreeMap;

use seam_types::model::Outcome;
use serde::Serialize;

use super::stats::Share;
use super::trials::Trials;
use crate::eval::episode::{BadEpisode, Routed};

/// The healthy pool, whose occupancy the experiment raises step by step.
const HEALTHY: &str = "pool-healthy-tight";
/// The degraded pool, which always has spare capacity.
const DEGRADED: &str = "pool-degraded-roomy";
/// The class that is expected to avoid the healthy pool.
const TOLERANT: &str = "batch";

/// The experiment's results, one point per occupancy.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Tradeoff {
    /// One point per occupancy of the healthy pool, from the emptiest to the fullest.
    pub points: Vec<TradeoffPoint>,
}

/// The results of 18 trials of three requests each.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TradeoffPoint {
    /// Sessions in use on the healthy pool, of 8.
    pub healthy_active_sessions: u32,
    /// The share of batch requests on the degraded pool, in percent.
    pub batch_on_degraded_rate_pct: f64,
    /// The share of non-batch requests that were placed on the healthy pool, in percent.
    pub strict_on_healthy_rate_pct: f64,
    /// The share of all requests that did not go to the healthiest admissible pool, in percent.
    pub reroute_rate_pct: f64,
}

pub(super) fn run(trials: &Trials) -> Result<Tradeoff, BadEpisode> {
    let played = trials.run_seam("capacity_tradeoff")?;
    let mut by_fill = BTreeMap::<u32, Vec<&Routed>>::new();
    for routed in played.iter().flat_map(|played| &played.routes) {
        let healthy = routed.candidates.iter().find(|candidate| candidate.target.pool.as_str() == HEALTHY);
        if let Some(healthy) = healthy {
            by_fill.entry(healthy.capacity.active_sessions).or_default().push(routed);
        }
    }
    let points = by_fill.into_iter().map(|(fill, routes)| point(fill, &routes)).collect();
    Ok(Tradeoff { points })
}

fn point(healthy_active_sessions: u32, routes: &[&Routed]) -> TradeoffPoint {
    let on = |routed: &Routed, pool: &str| routed.on().is_some_and(|one| one.target.pool.as_str() == pool);
    let of =
        |tolerant: bool| routes.iter().filter(move |routed| (routed.workload.name.as_str() == TOLERANT) == tolerant);
    TradeoffPoint {
        healthy_active_sessions,
        batch_on_degraded_rate_pct: Share::of(of(true).map(|routed| on(routed, DEGRADED))).pct(),
        strict_on_healthy_rate_pct: Share::of(of(false).map(|routed| on(routed, HEALTHY))).pct(),
        reroute_rate_pct: Share::of(
            routes.iter().map(|routed| routed.decision.choice.outcome == Outcome::ReroutedToAlternate),
        )
        .pct(),
    }
}
