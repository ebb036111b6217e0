//! Tests that a delay is compared with the delays on healthy paths, and raises an alert only if it exceeds the limits
//! of a class in use.

use seam_cores::policy::limits::Limits;

use super::cluster::{Cluster, HEALTHY, Network};
use super::*;

const ENGINES: [&str; 5] = ["p0", "p1", "d0", "d1", "d2"];

#[test]
fn a_quiet_fleet_names_a_host_that_stalls_briefly_and_only_batch_stays() {
    let stalls: Network = |_, to, count| Some(USUAL_MS + if to == "d0" && count % 4 == 0 { 100 } else { 0 });
    let mut cluster = Cluster::warm(&ENGINES, 1);
    cluster.run(20, HEALTHY);
    cluster.run(60, stalls);
    assert_eq!(cluster.run(60, stalls), ["KV transfers to d0 are stalling"]);
    assert_eq!((cluster.count(true, "d0"), cluster.count(false, "d0") > 10), (0, true));
}

#[test]
fn stalls_are_found_although_a_healthy_handover_is_faster_than_two_engine_steps() {
    let stalls: Network = |_, to, count| Some(USUAL_MS + if to == "d0" && count % 3 == 0 { 600 } else { 0 });
    let mut cluster = Cluster::new(&["p0", "d0", "d1"], 1);
    for engine in ["d0", "d1"] {
        cluster.lab.gateway.change(engine, |status| status.ranks[0].load.token_time_ms = Some(0.7 * USUAL_MS as f64));
    }
    cluster.run(60, stalls);
    assert_eq!(cluster.run(10, stalls), ["KV transfers from p0 to d0 are stalling"]);
}

#[test]
fn the_same_stalls_on_every_path_are_noise() {
    let noise: Network = |_, _, count| Some(USUAL_MS + if count % 4 == 0 { 100 } else { 0 });
    let mut cluster = Cluster::new(&ENGINES, 1);
    assert_eq!(cluster.run(120, noise), [""]);
}

#[test]
fn a_class_whose_limit_is_within_the_noise_gets_one_note() {
    let cluster = &mut Cluster::warm(&ENGINES, 1);
    cluster.run(20, HEALTHY);
    let fleet = cluster.lab.gateway.fleet();
    assert_eq!(Vec::from_iter(fleet.resolutions().into_values().map(|it| it.usual_ms)), [USUAL_MS]);
    let unused = Limits { transfer_sla_ms: 1.0, ..Limits::LOOSEST };
    let classes = [("voice", Class::FIRST.default_limits()), ("batch", BATCH.default_limits()), ("unused", unused)];
    let note = fleet.unseen_limits(&classes.map(|(name, limits)| (name.parse().unwrap(), limits))).unwrap();
    assert_eq!(note.line(), "the limits of voice are finer than the gateway can measure");
}

#[test]
fn a_slow_host_alerts_only_once_a_class_in_use_cannot_tolerate_it() {
    let alerts = |lab: &Lab| {
        let fleet = lab.gateway.fleet();
        let has_alert = fleet.path_findings()[0].fault.alert.is_some();
        (has_alert, fleet.pair_views().iter().any(|it| it.health.state.is_degraded()))
    };
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs(">d0", SLOW_MS);
    assert_eq!(alerts(&lab), (false, false));
    lab.use_strict_class();
    assert_eq!(alerts(&lab), (true, true));
}

#[test]
fn a_burst_that_shares_a_healthy_link_is_not_late() {
    for count in [4, 40, 200] {
        let mut lab = Lab::warm(Rules { local: false, ..by_cost() });
        // The link serves all transfers at once, so each takes as long as all would in turn.
        lab.set("p0>d0", count * USUAL_MS);
        lab.only(("p0", "d0"), |lab| {
            let mut requests = Vec::new();
            for _ in 0..count {
                let demand = lab.new_prompt();
                requests.push(lab.gateway.begin_as(&demand, Class::FIRST, None).0);
            }
            while let Some(at) = requests.iter().position(|it| matches!(lab.gateway.step(*it), Step::Prefill { .. })) {
                let request = requests.remove(at);
                lab.gateway.next(request, prefilled());
                lab.proceed(request);
                for woken in lab.gateway.hand_off() {
                    lab.gateway.next(woken, StepResult::Waited);
                }
            }
        });
        assert_eq!(lab.fetches.len() as u64, count);
        lab.run(count * USUAL_MS - STEP_MS);
        assert!(lab.gateway.fleet().paths.is_all_clear(), "{count}");
    }
}
