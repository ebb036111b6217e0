//! Which pairs and hosts turn gray, and which do not.

use seam_types::model::PathState;
use serde_json::json;

use super::*;

#[test]
fn the_faulty_pair_or_host_is_named_within_five_seconds() {
    for (part, ms, expected) in [
        ("p0>d0", SLOW_MS, "KV transfers from p0 to d0 are slow"),
        ("p0>", SLOW_MS, "KV transfers from p0 are slow"),
        (">d1", SLOW_MS, "KV transfers to d1 are slow"),
        ("p1>d2", HANGS, "KV transfers from p1 to d2 are hanging"),
    ] {
        let mut lab = Lab::warm(by_cost());
        lab.break_pairs(part, ms);
        assert_eq!(lab.findings(), [expected]);
    }
}

#[test]
fn a_finding_has_its_figures_and_the_score_agrees_with_the_state() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    assert_eq!(
        lab.gateway.fleet().path_findings()[0].fault.to_string(),
        "KV transfers from p0 to d0 are slow (2048 tokens took 1000 ms, against 100 ms before): check the network \
         between them"
    );
    lab.use_strict_class();
    let health = Vec::from_iter(lab.gateway.fleet().pair_views().iter().map(|it| (it.health.state, it.health.gfs)));
    assert_eq!([health[0], health[5]], [(PathState::DegradedRestricted, 0.48), (PathState::Healthy, 0.0)]);
}

#[test]
fn a_pair_is_suspect_from_its_first_late_transfer_until_its_state_is_degraded() {
    let is_suspect = |lab: &Lab| lab.gateway.fleet().pair_views()[0].is_suspect;
    let mut lab = Lab::warm(by_cost());
    assert!(!is_suspect(&lab));
    lab.runs_tests = false;
    lab.set("p0>d0", SLOW_MS);
    lab.transfer_over(("p0", "d0"));
    assert!(is_suspect(&lab));

    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    assert!(is_suspect(&lab));
    lab.use_strict_class();
    assert!(!is_suspect(&lab));
}

#[test]
fn one_slow_handover_costs_a_few_tests_and_is_forgotten() {
    let mut lab = Lab::warm(by_cost());
    lab.set("p0>d0", SLOW_MS);
    lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.set("p0>d0", USUAL_MS);
    lab.run(10_000);
    assert_eq!((&lab.tested()[..3], lab.findings().len()), (&["p0>d1", "p1>d0", "p0>d0"][..], 0));
    lab.run(55_000);
    assert!(lab.tests.len() <= 6 && lab.is_all_clear(), "{:?}", lab.tested());
}

#[test]
fn a_delay_inside_the_decode_engine_does_not_count_against_the_path() {
    let mut lab = Lab::warm(by_cost());
    lab.engine_delay_ms = SLOW_MS;
    for _ in 0..20 {
        lab.transfer_over(("p0", "d0"));
        assert_eq!(lab.findings(), [""; 0]);
    }
}

#[test]
fn a_decode_engine_that_stalls_with_a_transfer_in_flight_gets_no_gray_path() {
    let mut lab = Lab::warm(by_cost());
    lab.set(">d0", 5_000);
    lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.poll();
    lab.stalled = Some("d0");
    lab.run(4_000);
    assert_eq!(lab.findings(), [""; 0]);
}

#[test]
fn a_leg_that_waits_in_a_full_engine_is_not_overdue() {
    let mut lab = Lab::warm(by_cost());
    lab.gateway.change("d0", |status| (status.ranks[0].queued, status.ranks[0].load.running) = (Some(3), 8));
    lab.engine_delay_ms = 20_000;
    let request = lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.run(25_000);
    assert_eq!((lab.gateway.fleet().handover_due(request), lab.tests.len(), lab.is_all_clear()), (None, 0, true));
}

#[test]
fn a_leg_whose_slot_another_gateway_has_taken_is_not_overdue() {
    let is_overdue = |max_sessions: u32| {
        let mut lab = Lab::warm(by_cost());
        lab.gateway.change("d0", |status| status.ranks[0].load.max_sessions = max_sessions);
        lab.engine_delay_ms = 20_000;
        lab.begin_over(("p0", "d0"), BATCH, true);
        let update = serde_json::from_value(json!({"work": {"d0": {"answering": 1}}})).unwrap();
        lab.gateway.send(Input::Peer(name("g1"), update));
        lab.run(SLOW_MS);
        lab.gateway.fleet().paths.has_evidence()
    };
    assert!(is_overdue(2), "the engine has a slot for each gateway, so the leg must be waiting for its transfer");
    assert!(!is_overdue(1));
}

#[test]
fn a_leg_that_takes_the_last_session_may_wait_for_an_output_check_but_no_longer() {
    let is_late = |max_sessions: u32, delay_ms: u64| {
        let mut lab = Lab::warm(by_cost());
        lab.gateway.change("d0", |status| {
            status.ranks[0].load.max_sessions = max_sessions;
            status.ranks[0].load.token_time_ms = Some(100.0);
        });
        lab.set(">d0", USUAL_MS + delay_ms);
        lab.transfer_over(("p0", "d0"));
        lab.run(1_000);
        lab.gateway.fleet().paths.has_evidence()
    };
    assert!(!is_late(1, 800));
    assert!(is_late(2, 800), "a check would have left a session for the leg");
    assert!(is_late(1, 2_000));
}

#[test]
fn a_fetch_that_fails_quickly_and_is_recomputed_is_a_failure_of_its_pair() {
    let mut lab = Lab::warm(by_cost());
    lab.failing.push(names(("p1", "d0")));
    // The failure counter does not identify the sender, so either request may have caused the increase.
    lab.transfer_over(("p0", "d0"));
    lab.transfer_over(("p1", "d0"));
    lab.run(8_000);
    assert_eq!(lab.findings(), ["KV transfers from p1 to d0 are failing"], "{:?}", lab.tests);
    lab.run(10_000);
    assert_eq!(lab.findings(), ["KV transfers from p1 to d0 are failing"], "its tests are quick too, and do not pass");
}

#[test]
fn a_pair_that_is_slow_from_the_start_is_judged_against_its_peers_and_against_computing() {
    for (part, ms, expected) in [
        ("p0>d0", 600, Some("against 100 ms on other pairs")),
        (">", 2_000, Some("ms to compute them")),
        ("p0>d0", 250, None),
    ] {
        let mut lab = Lab::new(Gateway::direct(five_engines()));
        lab.set(part, ms);
        (0..4).for_each(|_| [("p1", "d1"), ("p0", "d0")].into_iter().for_each(|pair| lab.transfer_over(pair)));
        lab.run(10_000);
        let found = lab.gateway.fleet().path_findings().first().map(|it| it.fault.to_string());
        assert_eq!(
            found.as_ref().map(|it| it.contains(expected.unwrap())),
            expected.map(|_| true),
            "{part} {ms}: {found:?} {:?}",
            lab.tested()
        );
    }
}

#[test]
fn a_farther_pair_costs_more() {
    let mut lab = Lab::new(Gateway::direct(five_engines()).with_rules(by_cost()));
    lab.set(">d0", 250);
    lab.runs_tests = false;
    lab.warm_up();
    (0..3).for_each(|_| ["p0", "p1"].into_iter().for_each(|prefill| lab.transfer_over((prefill, "d0"))));
    assert!((0..8).all(|_| !lab.serve(Class::FIRST).contains("d0")));
}

#[test]
fn the_handshake_of_a_new_pair_is_no_fault() {
    let mut lab = Lab::new(Gateway::direct(five_engines()));
    (0..5).for_each(|_| lab.transfer_over(("p1", "d1")));
    lab.set("p0>d0", 6_000);
    lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.run(5_900);
    assert_eq!(lab.findings(), [""; 0]);
    // The engine's own times begin after the handshake.
    lab.set("p0>d0", USUAL_MS);
    lab.fetches.iter_mut().for_each(|fetch| fetch.ms = USUAL_MS);
    lab.run(2_000);
    assert!(lab.is_all_clear());
}

#[test]
fn the_polls_show_that_the_transfer_of_an_unstreamed_request_hangs() {
    let mut lab = Lab::warm(by_cost());
    lab.engine_delay_ms = 3_000;
    lab.begin_over(("p1", "d1"), Class::FIRST, false);
    lab.run(4_000);
    assert_eq!(lab.tested(), [""; 0], "a long response is no slow transfer");
    lab.engine_delay_ms = 0;
    lab.set("p0>d0", HANGS);
    lab.begin_over(("p0", "d0"), Class::FIRST, false);
    lab.run(4_950);
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are hanging"]);
}

#[test]
fn a_pair_that_hangs_does_not_make_its_decode_engine_silent() {
    let mut lab = Lab::warm(by_cost());
    lab.gateway.change("d0", |status| status.ranks[0].is_generating = false);
    lab.break_pairs("p0>d0", HANGS);
    for _ in 0..30 {
        lab.transfer_over(("p1", "d1"));
        assert_eq!(lab.gateway.conditions(), ["up"; 5]);
    }
}

#[test]
fn the_concurrent_legs_of_sglang_are_timed_and_get_no_copy() {
    let mut lab = Lab::new(Gateway::direct(two_pairs().map(|(engine, status)| (engine, sglang(unlimited(status))))));
    lab.warm_up();
    lab.set("p0>d0", 2_000);
    let request = lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.run(2_000);
    let Step::Concurrent { decode, .. } = lab.gateway.step(request) else { panic!("it has two legs") };
    assert_eq!(lab.gateway.router.remedy(Some(request), decode, (NOW, false)), None);
    lab.run(4_000);
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are slow"], "{:?}", lab.tests);
    assert!((0..8).all(|_| lab.serve(Class::FIRST) != "concurrent p0 and d0"));
}

#[test]
fn an_sglang_pair_that_hangs_turns_gray_although_no_test_has_left_its_prompt_cached() {
    let mut lab = Lab::new(Gateway::direct(two_pairs().map(|(engine, status)| (engine, sglang(unlimited(status))))));
    lab.warm_up();
    lab.set("p0>d0", HANGS);
    lab.begin_over(("p0", "d0"), Class::FIRST, true);
    lab.run(8_000);
    assert!(lab.gateway.fleet().paths.has_gray(), "{:?}", lab.tests);
}

#[test]
fn a_burst_on_a_hanging_sglang_pair_leaves_both_engines_up() {
    let mut lab = Lab::new(Gateway::direct(two_pairs().map(|(engine, status)| (engine, sglang(unlimited(status))))));
    lab.warm_up();
    lab.set("p0>d0", HANGS);
    (0..12).for_each(|_| _ = lab.begin_over(("p0", "d0"), BATCH, true));
    (0..40).for_each(|_| lab.transfer_over(("p1", "d1")));
    assert_eq!(lab.gateway.conditions(), ["up"; 4]);
    // A healthy burst of this size may take many seconds too.
    (0..40).for_each(|_| lab.transfer_over(("p1", "d1")));
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are hanging"], "{:?}", lab.tests);
}

#[test]
fn a_later_good_transfer_does_not_hide_a_late_one() {
    let mut lab = Lab::warm(by_cost());
    let small = prompt("a short prompt");
    let request = lab.only(("p0", "d0"), |lab| lab.gateway.begin_as(&small, BATCH, None).0);
    lab.set("p0>d0", SLOW_MS);
    lab.begin_over(("p0", "d0"), BATCH, true);
    lab.run(STEP_MS);
    lab.only(("p0", "d0"), |lab| {
        lab.gateway.next(request, prefilled());
        [Input::FirstByte, Input::End].map(|it| lab.gateway.send(it(request)))
    });
    lab.run(4_500);
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are slow"]);
}

#[test]
fn engines_that_restart_with_a_larger_model_are_not_judged_by_their_past() {
    let mut lab = Lab::warm(Rules::default());
    for state in [State::Dead, State::Up] {
        for engine in lab.gateway.engine_names() {
            lab.gateway.change(&engine, |status| status.state = state);
        }
    }
    lab.set(">", 7 * USUAL_MS / 2);
    (0..4).for_each(|_| lab.transfer_over(("p0", "d0")));
    lab.run(10_000);
    assert_eq!(lab.findings(), [""; 0]);
}

#[test]
fn a_removed_engine_is_forgotten_and_a_restarted_one_stays_gray() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    lab.gateway.change("d0", |status| status.state = State::Dead);
    lab.run(500);
    assert_eq!(lab.findings(), [""; 0], "the engine has a finding of its own");
    lab.gateway.change("d0", |status| status.state = State::Up);
    lab.run(500);
    assert_eq!(lab.findings().len(), 1);
    lab.gateway.send(Input::EngineRemoved(name("d0")));
    assert_eq!((lab.findings().len(), lab.gateway.fleet().pair_views().len()), (0, 4));
}

/// Sends `other` the samples after `cursor`, in the wire format that gateways use.
fn share(lab: &Lab, cursor: &mut u64, other: &mut Lab) {
    let mut update = PeerUpdate::default();
    lab.gateway.fleet().share_samples(cursor, &mut update);
    other.gateway.now = lab.gateway.now;
    other.gateway.send(peer_input(serde_json::to_value(update).unwrap()));
}

#[test]
fn gateways_share_a_fault_and_its_end() {
    let mut lab = Lab::warm(by_cost());
    let mut other = Lab::new(Gateway::direct(five_engines()));
    let mut cursor = 0;
    lab.break_pairs("p0>", SLOW_MS);
    share(&lab, &mut cursor, &mut other);
    assert_eq!(other.findings(), ["KV transfers from p0 are slow"]);
    lab.set("p0>", USUAL_MS);
    lab.run(12_000);
    share(&lab, &mut cursor, &mut other);
    assert_eq!(other.findings(), [""; 0]);
}

#[test]
fn a_sample_counts_once_however_often_gateways_reconnect() {
    let mut lab = Lab::warm(by_cost());
    let mut other = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    let samples = |lab: &Lab| lab.gateway.fleet().pair_views()[0].health.sample_count;
    let expected = samples(&lab);
    for _ in 0..3 {
        share(&lab, &mut 0, &mut other);
        share(&other, &mut 0, &mut lab);
        assert_eq!([samples(&lab), samples(&other)], [expected; 2]);
    }
}

#[test]
fn a_slow_gpu_without_a_prefix_cache_is_no_fault_of_the_network() {
    let engines =
        two_pairs().map(|(engine, it)| (engine, EngineStatus { lacks_prefix_cache: true, ..sglang(unlimited(it)) }));
    let mut lab = Lab::new(Gateway::direct(engines));
    lab.warm_up();
    lab.set("p0>", 2_000);
    for decode in ["d0", "d1"].repeat(10) {
        lab.transfer_over(("p0", decode));
        assert_eq!(lab.findings(), [""; 0]);
    }
}

#[test]
fn a_pool_of_aggregated_engines_has_no_records() {
    let mut lab = Lab::new(pool());
    lab.gateway.serve(&long('a'), 60_000);
    lab.run(1_000);
    assert_eq!((lab.gateway.fleet().pair_views(), lab.tests.len()), (vec![], 0));
}

#[test]
fn requests_that_wait_on_a_gray_link_do_not_make_their_decode_engine_silent() {
    for prefills in [&["p0"][..], &["p0", "p1"]] {
        let mut engines = Vec::from_iter(prefills.iter().map(|name| (*name, prefill())));
        engines.extend([("d0", decode()), ("d1", decode())]);
        for (_, status) in &mut engines {
            *status = ranked(sglang(unlimited(status.clone())), 0..1);
            status.ranks[0].load.is_read = true;
        }
        let mut lab = Lab::new(Gateway::direct(engines));
        lab.warm_up();
        lab.set("d0", 100_000);
        for prefill in prefills {
            lab.begin_over((prefill, "d0"), BATCH, true);
        }
        lab.run(20_000);
        assert_eq!(lab.findings().len(), 1);
        for _ in 0..30 {
            lab.transfer_over(("p0", "d1"));
            assert!(lab.gateway.conditions().iter().all(|it| *it == "up"), "{prefills:?}: {:?}", lab.findings());
        }
    }
}
