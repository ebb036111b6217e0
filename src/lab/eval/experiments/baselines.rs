//! Experiment: Seam against baseline policies, over 90 trials of one request each.

use seam_sim::baselines::Policy;
use seam_types::model::PathState;
use serde::ser::{Serialize, SerializeMap, Serializer};

use super::stats::{Share, mean, rounded};
use super::trials::Trials;
use crate::eval::episode::{BadEpisode, Played, Routed};

/// The number of seeds for a random policy. Such a policy runs all trials once per seed, and the results are pooled.
const SEEDS: u64 = 20;
/// The policies compared. Those that need prefix blocks are left out, because the episodes have none.
const POLICIES: [Policy; 9] = [
    Policy::Seam,
    Policy::LowestLatency,
    Policy::BinaryHealthOnly,
    Policy::CapacityOnly,
    Policy::RoundRobin,
    Policy::P2cEwma,
    Policy::P2cSlowdownLease,
    Policy::Prequal,
    Policy::RailMonitor,
];

/// Each policy's results, serialised as a map keyed by its published name.
#[derive(Clone, Debug, PartialEq)]
pub struct Baselines {
    /// Seam first, then the published baselines, then the others.
    pub standings: Vec<(Policy, Standing)>,
}

/// One policy's results.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Standing {
    /// The number of seeds that all trials were run with; 1 for a deterministic policy.
    pub seeds: u64,
    /// Requests, over all seeds.
    pub trials: usize,
    /// Requests that were placed.
    pub admissions: usize,
    /// Requests that were not placed.
    pub rejections: usize,
    /// Requests placed on a path that is not HEALTHY.
    pub admitted_despite_degradation: usize,
    /// The percentage of strict requests placed on a HEALTHY path.
    pub strict_workload_success_rate_pct: f64,
    /// The percentage of tolerant requests placed on a DEGRADED_USABLE path.
    pub tolerant_degraded_utilization_rate_pct: f64,
    /// The percentage of `headroom_trials` in which the request was kept off the HEALTHY pools.
    pub healthy_headroom_preservation_rate_pct: f64,
    /// Mean propagation risk score (PRS) of the chosen candidates.
    pub mean_prs: f64,
    /// Mean failure amplification estimate (FAE) of the chosen candidates.
    pub mean_fae: f64,
    /// Mean p99 latency of the path that a strict request was placed on, in milliseconds.
    pub strict_mean_p99_ms: f64,
    /// Mean p99 latency of the path that a tolerant request was placed on, in milliseconds.
    pub tolerant_mean_p99_ms: f64,
    /// Strict requests.
    pub strict_trials: u32,
    /// Tolerant requests.
    pub tolerant_trials: u32,
    /// The number of tolerant requests that arrived while a HEALTHY pool was past its soft limit and a degraded pool
    /// was admissible.
    pub headroom_trials: u32,
}

impl Baselines {
    /// The results of `policy`.
    #[must_use]
    pub fn of(&self, policy: Policy) -> Option<&Standing> {
        self.standings.iter().find(|(name, _)| *name == policy).map(|(_, standing)| standing)
    }
}

impl Serialize for Baselines {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.standings.len()))?;
        for (policy, standing) in &self.standings {
            let name = if *policy == Policy::Seam { "orchestrator" } else { policy.as_str() };
            map.serialize_entry(name, standing)?;
        }
        map.end()
    }
}

pub(super) fn run(trials: &Trials) -> Result<Baselines, BadEpisode> {
    let stand = |policy: Policy| {
        let seeds = if policy.draws() { SEEDS } else { 1 };
        let mut played = Vec::new();
        for seed in 0..seeds {
            played.extend(trials.run_policy("baseline_comparison", policy, seed)?);
        }
        Ok((policy, Standing { seeds, ..standing(&played) }))
    };
    Ok(Baselines { standings: POLICIES.into_iter().map(stand).collect::<Result<_, _>>()? })
}

fn standing(played: &[Played]) -> Standing {
    let mut strict = Share::default();
    let mut tolerant = Share::default();
    let mut headroom = Share::default();
    let routes = || played.iter().flat_map(|played| &played.routes);
    for routed in routes() {
        let on = |state: PathState| routed.on().is_some_and(|one| one.health.state == state);
        if routed.workload.is_strict() {
            strict.count(on(PathState::Healthy));
        } else {
            tolerant.count(on(PathState::DegradedUsable));
            if could_preserve_headroom(routed) {
                headroom.count(!on(PathState::Healthy));
            }
        }
    }
    let mean_p99_ms = |is_strict: bool| {
        let selected = routes().filter(|routed| routed.workload.is_strict() == is_strict);
        rounded(mean(selected.filter_map(Routed::on).map(|one| one.health.p99_latency_ms)), 1)
    };
    let chosen = || routes().filter_map(|routed| routed.decision.assessments.get(routed.chosen?));
    let admissions = routes().filter(|routed| routed.chosen.is_some()).count();
    Standing {
        seeds: 1,
        trials: routes().count(),
        admissions,
        rejections: routes().count() - admissions,
        admitted_despite_degradation: routes()
            .filter(|routed| routed.on().is_some_and(|one| one.health.state != PathState::Healthy))
            .count(),
        strict_workload_success_rate_pct: strict.pct(),
        tolerant_degraded_utilization_rate_pct: tolerant.pct(),
        healthy_headroom_preservation_rate_pct: headroom.pct(),
        mean_prs: rounded(mean(chosen().map(|found| found.prs)), 3),
        mean_fae: rounded(mean(chosen().map(|found| found.fae)), 3),
        strict_mean_p99_ms: mean_p99_ms(true),
        tolerant_mean_p99_ms: mean_p99_ms(false),
        strict_trials: strict.total,
        tolerant_trials: tolerant.total,
        headroom_trials: headroom.total,
    }
}

/// Whether a HEALTHY pool is past its soft limit while a degraded one is admissible for the request.
fn could_preserve_headroom(routed: &Routed) -> bool {
    let mut both = routed.candidates.iter().zip(&routed.decision.assessments);
    let crowded = both.clone().any(|(one, found)| one.health.state == PathState::Healthy && found.load.soft_saturated);
    crowded && both.any(|(one, found)| one.health.state != PathState::Healthy && found.verdict.admits())
}
