//! Checks the scenarios against the published placements, with the default seed and with many others.

use super::*;

const PROFILES: [Profile; 2] = [Profile::Reference, Profile::Mesh];

fn scenario(name: ScenarioName) -> Scenario {
    named(name).unwrap()
}

fn route<'a>(summary: &'a Summary, class: &str) -> &'a RouteSummary {
    summary.routes.iter().find(|route| route.workload.as_str() == class).unwrap()
}

#[test]
fn every_scenario_has_all_its_pools_and_requests() {
    let found: Vec<_> = published().iter().map(|one| (one.name, one.pools.len(), one.asks.len())).collect();
    let asks = [1, 1, 1, 1, 3, 3];
    let expected: Vec<_> = ScenarioName::ALL.into_iter().zip(asks).map(|(name, asks)| (name, 2, asks)).collect();
    assert_eq!(found, expected);
    assert!(published().iter().all(|one| *one == scenario(one.name)));
}

#[test]
fn a_scenario_is_named_by_its_letter_in_either_case() {
    for name in ScenarioName::ALL {
        assert_eq!(name.as_str().to_lowercase().parse(), Ok(name));
        assert_eq!(name.to_string().parse(), Ok(name));
    }
    for text in ["", "G", "AB", "ä", "all"] {
        assert!(text.parse::<ScenarioName>().is_err(), "{text}");
    }
}

#[test]
fn the_default_seed_is_the_first_to_show_every_fault_and_places_as_published() {
    let summaries = |seed| {
        let both = |scenario: Scenario| PROFILES.map(|profile| run(&scenario, profile, seed).summary);
        published().into_iter().flat_map(both).collect::<Vec<_>>()
    };
    let shows = |seed| {
        let mut pools = summaries(seed).into_iter().flat_map(|summary| summary.pools);
        pools.all(|pool| {
            let degraded = !matches!(pool.state, PathState::Healthy | PathState::Restored);
            degraded == (pool.pattern != FaultPattern::Clean)
        })
    };
    assert_eq!((0..).find(|seed| shows(*seed)), Some(DEFAULT_SEED));
    for summary in summaries(DEFAULT_SEED) {
        assert!(summary.routes.iter().all(|route| route.held), "{summary:#?}");
    }
}

#[test]
fn strict_work_keeps_the_healthy_path_except_for_one_reference_rule() {
    for name in [ScenarioName::E, ScenarioName::F] {
        for profile in PROFILES {
            for seed in TALLY_SEEDS {
                let summary = run(&scenario(name), profile, seed).summary;
                for route in summary.routes.iter().filter(|route| route.workload.as_str() != "batch" && !route.held) {
                    // This is the one known exception. Below criticality 0.75, the reference profile ranks pools by
                    // their soft limit first, and the healthy pool is past its soft limit. The jittery pool therefore
                    // wins whenever its last ten samples happen to vary so little that it is admissible.
                    let why = (name, profile, route.workload.as_str());
                    assert_eq!(why, (ScenarioName::F, Profile::Reference, "interactive-sync"), "seed {seed}");
                    assert_eq!(route.candidates[0].skipped_reason, Some(Skipped::SoftSaturated), "seed {seed}");
                    assert!(summary.pools[1].jitter_ms <= 3.75, "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn only_the_mesh_profile_always_places_as_published_under_capacity_pressure() {
    let held = |profile| {
        let tally = tally(&scenario(ScenarioName::F), profile, TALLY_SEEDS);
        assert_eq!(tally.seeds, 200);
        assert!(tally.routes.iter().all(|route| route.placed.values().sum::<u64>() == 200), "{tally:?}");
        assert!(tally.pools.iter().all(|pool| pool.states.values().sum::<u64>() == 200), "{tally:?}");
        tally.routes.iter().find(|route| route.workload.as_str() == "interactive-sync").unwrap().held
    };
    assert_eq!(held(Profile::Mesh), 200);
    assert!(held(Profile::Reference) < 200);
}

#[test]
fn samples_are_the_same_for_both_profiles_and_independent_per_pool() {
    for scenario in published() {
        let numbers = |pool: &PoolSummary| [pool.p99_latency_ms, pool.jitter_ms, pool.mean_drop_rate];
        let [reference, mesh] = PROFILES.map(|profile| run(&scenario, profile, 3).summary.pools);
        assert!(reference.iter().map(numbers).eq(mesh.iter().map(numbers)), "{}", scenario.name);
        let mut longer = scenario.clone();
        // Add a full window of samples to the first pool.
        longer.pools[0].samples += 10;
        let changed = run(&longer, Profile::Reference, 3).summary.pools;
        assert_ne!(numbers(&changed[0]), numbers(&reference[0]));
        assert_eq!(changed[1], reference[1]);
    }
    let twins = run(&scenario(ScenarioName::A), Profile::Reference, 3).summary.pools;
    assert_ne!(twins[0].p99_latency_ms, twins[1].p99_latency_ms);
}

#[test]
fn each_request_releases_its_session_before_the_next_one() {
    let result = run(&scenario(ScenarioName::F), Profile::Mesh, DEFAULT_SEED);
    for record in &result.records {
        let active: Vec<u32> = record.candidates.iter().map(|one| one.capacity.active_sessions).collect();
        assert_eq!(active, [7, 2]);
    }
    let with: Vec<_> = result.summary.routes.iter().map(|route| route.active_with_it).collect();
    assert_eq!(with, [Some(3), Some(8), Some(8)]);
}

#[test]
fn a_placement_other_than_the_published_one_is_reported_as_missed() {
    let mut crowded = scenario(ScenarioName::E);
    crowded.pools[1].capacity.active_sessions = 8;
    let summary = run(&crowded, Profile::Mesh, DEFAULT_SEED).summary;
    assert!(route(&summary, "batch").held, "the expected pool is still admissible for batch");
    for class in ["interactive", "release"] {
        let route = route(&summary, class);
        assert_eq!((route.held, route.outcome), (false, Outcome::NoAdmissiblePool));
        assert_eq!((&route.chosen, route.active_with_it), (&None, None));
        assert_eq!(route.candidates[1].code, Reason::RejectedCapacity);
    }
    let mut full = scenario(ScenarioName::E);
    full.pools[0].capacity.active_sessions = 8;
    let summary = run(&full, Profile::Mesh, DEFAULT_SEED).summary;
    let batch = route(&summary, "batch");
    assert_eq!((batch.held, batch.outcome), (false, Outcome::Admitted), "a full pool is not admissible");
}
