//! The scenarios' output files: decision traces, summaries, and placement counts over many seeds.

use std::collections::BTreeMap;
use std::ops::Range;

use seam_types::model::{PathState, PoolName, Profile, WorkloadName};
use serde::Serialize;

use super::{Ask, Scenario, ScenarioName, Summary, published, run};
use crate::eval::artifacts::PROFILES;

/// The seeds over which path states and placements are counted.
pub const TALLY_SEEDS: Range<u64> = 0..200;

/// One scenario's results over many seeds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Tally {
    /// The scenario.
    pub scenario: ScenarioName,
    /// The profile used.
    pub profile: Profile,
    /// The number of seeds.
    pub seeds: u64,
    /// The counts of path states for each pool.
    pub pools: Vec<PoolTally>,
    /// The counts of placements for each request.
    pub routes: Vec<RouteTally>,
}

/// The states of a pool's path when the requests arrived, over all seeds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PoolTally {
    /// The pool.
    pub pool: PoolName,
    /// For each state that occurred, the number of seeds that put the path in that state.
    pub states: BTreeMap<PathState, u64>,
}

/// One request's placements over all seeds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteTally {
    /// The request's class.
    pub workload: WorkloadName,
    /// The number of requests placed on each pool. The key `none` counts the requests that had no admissible pool.
    pub placed: BTreeMap<String, u64>,
    /// The number of placements that matched the published one.
    pub held: u64,
}

/// Runs `scenario` once for every seed, and counts the path states and placements.
#[must_use]
pub fn tally(scenario: &Scenario, profile: Profile, seeds: Range<u64>) -> Tally {
    let names = || scenario.pools.iter().map(|setup| setup.pool.clone());
    let nowhere: BTreeMap<String, u64> =
        names().map(|pool| pool.to_string()).chain(["none".to_owned()]).map(|pool| (pool, 0)).collect();
    let of_route = |ask: &Ask| RouteTally { workload: ask.workload.name.clone(), placed: nowhere.clone(), held: 0 };
    let mut tally = Tally {
        scenario: scenario.name,
        profile,
        seeds: 0,
        pools: names().map(|pool| PoolTally { pool, states: BTreeMap::new() }).collect(),
        routes: scenario.asks.iter().map(of_route).collect(),
    };
    for seed in seeds {
        let summary = run(scenario, profile, seed).summary;
        tally.seeds += 1;
        for (counted, pool) in tally.pools.iter_mut().zip(summary.pools) {
            *counted.states.entry(pool.state).or_default() += 1;
        }
        for (counted, route) in tally.routes.iter_mut().zip(summary.routes) {
            let pool = route.chosen.map_or_else(|| "none".to_owned(), |pool| pool.to_string());
            *counted.placed.entry(pool).or_default() += 1;
            counted.held += u64::from(route.held);
        }
    }
    tally
}

/// The decision records of `scenario` as JSON lines: those of the reference profile, then those of the mesh profile,
/// each in request order.
#[must_use]
pub fn decision_trace(scenario: &Scenario, seed: u64) -> String {
    let records = PROFILES.into_iter().flat_map(|profile| run(scenario, profile, seed).records);
    // Only a map with non-string keys could fail to serialise, and a record has none.
    records.filter_map(|record| serde_json::to_string(&record).ok()).map(|line| line + "\n").collect()
}

/// Renders one indented JSON object: every published scenario's summary under both profiles with `seed`, and its
/// tallies over [`TALLY_SEEDS`].
#[must_use]
pub fn scenarios_json(seed: u64) -> String {
    #[derive(Serialize)]
    struct Artifact {
        seed: u64,
        scenarios: Vec<Summary>,
        tallies: Vec<Tally>,
    }
    let scenarios = published();
    let both = || scenarios.iter().flat_map(|scenario| PROFILES.map(|profile| (scenario, profile)));
    let artifact = Artifact {
        seed,
        scenarios: both().map(|(scenario, profile)| run(scenario, profile, seed).summary).collect(),
        tallies: both().map(|(scenario, profile)| tally(scenario, profile, TALLY_SEEDS)).collect(),
    };
    // All keys are strings, so serialising cannot fail.
    serde_json::to_string_pretty(&artifact).unwrap_or_default() + "\n"
}
