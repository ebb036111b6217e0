//! Fleets under a steady load, with several ranks, racks and handshakes.

use std::collections::BTreeSet;
use std::time::Duration;

use seam_types::model::PathState;

use super::cluster::{Cluster, HEALTHY, Network};
use super::*;

const P0_TO_D0_FAILS: Network = |from, to, _| if (from, to) == ("p0", "d0") { None } else { Some(USUAL_MS) };

fn slow_if(is_slow: bool) -> Option<u64> {
    Some(if is_slow { SLOW_MS } else { USUAL_MS })
}

#[test]
fn one_rank_is_named_with_its_nic_and_its_siblings_go_on_serving() {
    let (mut cluster, network): (_, Network) = (Cluster::warm(&["p0", "d0"], 4), |_, to, _| slow_if(to == "d0 rank 2"));
    cluster.lab.gateway.change("d0", |status| status.rank_nics = (0..4).map(|it| format!("mlx5_{it}")).collect());
    assert_eq!(cluster.run(6, network), ["", "KV transfers to d0 rank 2 are slow"]);
    assert!(cluster.finding().contains("check that rank's NIC (mlx5_2)"), "{}", cluster.finding());
    cluster.run(20, network);
    assert_eq!([0, 1, 2, 3].map(|rank| cluster.count(true, &format!("d0 rank {rank}")) > 0), [true, true, false, true]);
    assert_eq!(cluster.run(10, HEALTHY), ["KV transfers to d0 rank 2 are slow", ""]);
}

#[test]
fn a_jittery_host_keeps_its_finding_and_its_batch_until_it_is_repaired() {
    let network: Network = |_, to, count| Some(USUAL_MS + if to == "d0" && count % 5 == 0 { 1_500 } else { 0 });
    let mut cluster = Cluster::warm(&["p0", "p1", "d0", "d1", "d2"], 1);
    cluster.run(60, network);
    assert_eq!(cluster.run(60, network), ["KV transfers to d0 are stalling"]);
    assert!(cluster.finding().contains("one in 5 stalls for about 1."), "{}", cluster.finding());
    assert_eq!((cluster.count(true, "d0"), cluster.count(false, "d0") > 10), (0, true));
    let fleet = cluster.lab.gateway.fleet();
    let path = fleet.path_findings()[0].example;
    let is_free = |class: Class| fleet.paths.is_gray_at_no_cost(path, class.default_limits().into());
    assert_eq!([BATCH, Class::FIRST].map(is_free), [true, false]);
    let health = fleet.pair_views()[0].health;
    assert_eq!((health.state, health.p99_latency_ms), (PathState::DegradedRestricted, 1_500.0));
    let degraded = fleet.engine_scores().into_iter().filter(|(.., gfs)| *gfs > 0.1);
    assert_eq!(Vec::from_iter(degraded), [(name("d0"), name("d0"), health.gfs)]);
    assert_eq!(cluster.run(60, HEALTHY), ["KV transfers to d0 are stalling", ""]);
}

#[test]
fn a_slow_link_between_racks_is_one_finding() {
    fn rack(engine: &str) -> &'static str {
        if engine.ends_with(['0', '2']) { "a" } else { "b" }
    }
    for (has_racks, expected) in [(true, "between racks a and b"), (false, "between many engines")] {
        let mut cluster = Cluster::warm(&["p0", "p1", "p2", "d0", "d1", "d2", "d3"], 1);
        if has_racks {
            for engine in &cluster.lab.gateway.engine_names() {
                cluster.lab.gateway.change(engine, |status| status.rack = Some(rack(engine).to_owned()));
            }
        }
        cluster.run(40, |from, to, _| slow_if(rack(from) != rack(to)));
        assert_eq!(cluster.lab.findings(), [format!("KV transfers {expected} are slow")]);
        assert_eq!(cluster.run(30, HEALTHY).last().unwrap(), "");
    }
}

#[test]
fn a_slow_fabric_does_not_hide_a_pair_whose_requests_fail() {
    let mut lab = Lab::warm(Rules::default());
    lab.runs_tests = false;
    lab.set(">", SLOW_MS);
    for (prefill, decode) in lab.pairs().iter().cycle().take(18) {
        lab.transfer_over((prefill, decode));
    }
    for _ in 0..3 {
        // The decode engine serves its other partner well, so only the pair is at fault.
        for _ in 0..8 {
            lab.transfer_over(("p1", "d0"));
        }
        let request = lab.begin_over(("p0", "d0"), BATCH, true);
        lab.gateway.next(request, failed(Cause::ServerError));
        lab.proceed(request);
        lab.gateway.send(Input::FirstByte(request));
        lab.gateway.send(Input::End(request));
    }
    let all = lab.gateway.fleet().diagnoses();
    let lines = Vec::from_iter(all.iter().map(|it| it.line.as_str()));
    assert_eq!(lines, ["split requests from p0 to d0 fail", "KV transfers between many engines are slow"]);
}

#[test]
fn many_slow_pairs_do_not_hide_one_that_fails() {
    let mut cluster = Cluster::warm(&["p0", "p1", "p2", "d0", "d1", "d2", "d3"], 1);
    cluster.run(120, |from, to, _| match (from, to) {
        ("p2", "d2") => None,
        pair => slow_if(pair == ("p0", "d0") || pair == ("p1", "d1")),
    });
    let findings = cluster.lab.gateway.fleet().path_findings();
    assert_eq!(BTreeSet::from_iter(findings.iter().map(|it| it.fault.is_lost)), [false, true].into(), "{findings:?}");
}

#[test]
fn handshakes_are_no_fault_and_strict_requests_prefer_connected_ranks() {
    let mut cluster = Cluster { handshake_ms: 3_000, ..Cluster::new(&["p0", "d0", "d1"], 3) };
    assert_eq!(cluster.run(30, HEALTHY), [""]);
    for state in [State::Dead, State::Up] {
        cluster.lab.gateway.change("d1", |status| status.state = state);
    }
    cluster.connected_at.retain(|(_, to), _| to.starts_with("d0"));
    assert_eq!(cluster.run(30, HEALTHY), [""]);
    assert!(cluster.served.iter().all(|(is_strict, _, ms)| !is_strict || *ms == USUAL_MS), "{:?}", cluster.served);
    assert_eq!(cluster.connected_at.len(), 3 * 6);
}

#[test]
fn tokens_that_did_not_move_give_no_baseline() {
    let mut cluster = Cluster { cached_tokens: TOKENS - 128, ..Cluster::new(&["p0", "d0"], 1) };
    cluster.run(10, |_, _, _| Some(400));
    cluster.cached_tokens = 0;
    assert_eq!(cluster.run(20, |_, _, _| Some(400)), [""]);
}

#[test]
fn a_baseline_that_all_transfers_contradict_is_dropped() {
    let findings = Cluster::warm(&["p0", "d0"], 1).run(330, |_, _, _| Some(450));
    assert_eq!(findings, ["", "KV transfers from p0 to d0 are slow", ""]);
}

#[test]
fn one_slow_worker_of_a_full_engine_is_found() {
    let mut cluster = Cluster { workers: 8, ..Cluster::new(&["p0", "d0", "d1"], 1) };
    cluster.run(10, HEALTHY);
    for engine in ["d0", "d1"] {
        cluster.lab.gateway.change(engine, |status| status.ranks[0].queued = Some(1));
    }
    let findings = cluster.run(30, |_, to, _| Some(if to == "d0" { 1_500 } else { USUAL_MS }));
    assert_eq!(findings, ["", "KV transfers from p0 to d0 are slow"]);
}

#[test]
fn a_test_passes_only_if_the_engine_has_counted_its_read() {
    let network: Network = |_, to, _| if to == "d0" { None } else { Some(USUAL_MS) };
    let mut cluster = Cluster::warm(&["p0", "d0", "d1"], 1);
    cluster.run(10, network);
    cluster.counts_failures = false;
    assert_eq!(cluster.run(60, network), ["KV transfers from p0 to d0 are failing"]);
    assert_eq!(cluster.run(15, HEALTHY).last().unwrap(), "");
}

#[test]
fn a_repeated_report_makes_no_later_transfer_a_failure() {
    for poll_ms in [1_500, 3_000] {
        let mut cluster = Cluster { poll_ms, ..Cluster::warm(&["p0", "p1", "d0", "d1"], 1) };
        let findings = cluster.run(30, P0_TO_D0_FAILS);
        let expected = "KV transfers from p0 to d0 are failing";
        assert_eq!(findings, ["", expected], "{poll_ms}");
        assert_eq!(cluster.run(30, HEALTHY), [expected, ""], "{poll_ms}");
    }
}

#[test]
fn the_tests_of_a_repaired_pair_do_not_wait_for_a_poll_each() {
    let mut cluster = Cluster { poll_ms: 3_000, ..Cluster::warm(&["p0", "p1", "d0", "d1"], 1) };
    cluster.run(18, P0_TO_D0_FAILS);
    assert_eq!(cluster.run(12, HEALTHY), ["KV transfers from p0 to d0 are failing", ""]);
}

#[test]
fn one_failure_counts_once_among_repeated_tests() {
    let mut cluster = Cluster { poll_ms: 3_000, ..Cluster::new(&["p0", "p1", "d0", "d1"], 1) };
    cluster.run(21, HEALTHY);
    cluster.run(18, P0_TO_D0_FAILS);
    assert_eq!(cluster.run(6, HEALTHY), ["KV transfers from p0 to d0 are failing"]);
    let since = cluster.lab.gateway.now.minus_ms(3_000);
    let failures = |cluster: &Cluster| cluster.lab.gateway.fleet().paths.late_count_after(since);
    let before = failures(&cluster);
    cluster.totals.get_mut("d0").unwrap().failed += 1;
    cluster.run(3, HEALTHY);
    assert!(failures(&cluster) <= before + 1);
    cluster.run(24, HEALTHY);
    assert_eq!(cluster.finding(), "");
}

#[test]
fn a_gateway_that_is_short_of_cpu_time_says_so_and_blames_no_path() {
    let mut cluster = Cluster::warm(&["p0", "p1", "d0", "d1"], 1);
    for _ in 0..20 {
        // The engines share the gateway's CPUs, so the transfer times that they measure are long too.
        cluster.network = |_, _, _| Some(SLOW_MS);
        cluster.send(Class::FIRST);
        cluster.lab.gateway.after(SLOW_MS);
        cluster.advance();
        cluster.lab.gateway.send(Input::Paused(Duration::from_millis(SLOW_MS)));
        assert_eq!((cluster.run(1, HEALTHY), cluster.lab.is_all_clear()), (vec![String::new()], true));
    }
    let line = |cluster: &Cluster| cluster.lab.gateway.fleet().path_notices(&name("g")).pop().map(|it| it.line());
    assert_eq!(line(&cluster).unwrap(), "the gateway g is short of CPU time");
    cluster.run(10, HEALTHY);
    assert_eq!(line(&cluster), None);
}

/// Sends one short prompt over a pair, with a timely transfer.
fn send_short_prompt(lab: &mut Lab, pair: (&str, &str)) {
    lab.only(pair, |lab| {
        lab.prompts += 1;
        let (request, _) = lab.gateway.begin_as(&prompt(&format!("{:08}", lab.prompts).repeat(300)), BATCH, None);
        lab.gateway.next(request, prefilled());
        [Input::FirstByte, Input::End].map(|it| lab.gateway.send(it(request)))
    });
}

#[test]
fn a_short_transfer_does_not_hide_a_gray_fabric() {
    let mut lab = Lab::warm(Rules::default());
    lab.runs_tests = false;
    lab.set(">", SLOW_MS);
    for (prefill, decode) in lab.pairs().iter().cycle().take(18) {
        lab.transfer_over((prefill, decode));
    }
    send_short_prompt(&mut lab, ("p0", "d0"));
    lab.run(1_000);
    assert_eq!(lab.findings(), ["KV transfers between many engines are slow"]);
    lab.use_strict_class();
    assert!(lab.gateway.fleet().pair_views().iter().all(|it| it.health.state.is_degraded()));
}

#[test]
fn short_transfers_do_not_keep_a_wrong_baseline() {
    let mut lab = Lab::new(Gateway::direct([("p0", metered(prefill())), ("d0", metered(decode()))]));
    lab.warm_up();
    lab.set(">", 450);
    let mut findings = Vec::new();
    for _ in 0..40 {
        (0..10).for_each(|_| lab.transfer_over(("p0", "d0")));
        send_short_prompt(&mut lab, ("p0", "d0"));
        findings.push(lab.findings().len());
    }
    findings.dedup();
    assert_eq!(findings, [1, 0]);
}

#[test]
fn a_transfer_whose_delay_was_a_pause_of_the_gateway_leaves_no_trace() {
    let mut lab = Lab::warm(Rules::default());
    lab.set("p0>d0", SLOW_MS);
    let request = lab.begin_over(("p0", "d0"), BATCH, true);
    let Step::Decode { prefill, decode, .. } = lab.gateway.step(request).clone() else { panic!("it has begun") };
    let has_had_trouble = |lab: &Lab| lab.gateway.fleet().has_had_trouble(prefill.endpoint, decode.endpoint);
    lab.run(600);
    assert!(has_had_trouble(&lab));
    lab.gateway.send(Input::Paused(Duration::from_millis(500)));
    assert!(!has_had_trouble(&lab));
}

#[test]
fn several_hanging_ranks_are_one_steady_finding_and_are_all_avoided() {
    let hangs: Network = |from, _, _| Some(if from == "p0 rank 0" { USUAL_MS } else { 300_000 });
    let mut cluster = Cluster::warm(&["p0", "d0"], 8);
    let first = cluster.run(20, hangs);
    assert!(
        first.iter().skip(1).all(|it| it.starts_with("KV transfers from p0 to d0 are") && !it.contains(';')),
        "{first:?}"
    );
    assert_eq!(cluster.run(100, hangs), ["KV transfers from p0 to d0 are hanging"]);
    assert!(cluster.finding().contains("ranks 1, 2, 3, 4, 5, 6, 7 of p0"), "{}", cluster.finding());
    assert!(cluster.served.iter().all(|(.., ms)| *ms == USUAL_MS), "{:?}", cluster.served);
}

#[test]
fn the_one_good_rank_of_a_decode_engine_is_found_and_used() {
    let hangs: Network = |_, to, _| Some(if to == "d0 rank 5" { USUAL_MS } else { 300_000 });
    let mut cluster = Cluster::warm(&["p0", "d0"], 8);
    cluster.run(15, hangs);
    cluster.run(10, hangs);
    assert!(cluster.finding().contains("ranks 0, 1, 2, 3, 4, 6, 7 of d0"), "{}", cluster.finding());
    assert_eq!(Vec::from_iter(cluster.served.iter().map(|(.., ms)| *ms)), [USUAL_MS; 40]);
}

/// Two prefill engines, and the ranks of one decode deployment, each at a URL of its own. Transfers to d3 hang.
fn hanging_rank_with_own_url() -> Cluster {
    let hangs: Network = |_, to, _| Some(if to == "d3" { 300_000 } else { USUAL_MS });
    let decodes = ["d0", "d1", "d2", "d3", "d4", "d5"];
    let mut cluster = Cluster::new(&[&["p0", "p1"], &decodes[..]].concat(), 1);
    for (id, engine) in (0..).zip(decodes) {
        cluster.lab.gateway.change(engine, |status| status.ranks[0].id = id);
    }
    cluster.run(20, HEALTHY);
    cluster.run(20, hangs);
    assert_eq!(cluster.run(5, hangs), ["KV transfers to d3 are hanging"]);
    cluster
}

#[test]
fn ranks_that_wait_for_a_hanging_sibling_are_no_slow_fabric() {
    let has_long_steps: Network = |_, to, _| Some(if to == "d3" { 300_000 } else { SLOW_MS });
    assert_eq!(hanging_rank_with_own_url().run(5, has_long_steps), ["KV transfers to d3 are hanging"]);
}

#[test]
fn a_slow_rank_is_named_beside_a_hanging_sibling() {
    let is_also_slow: Network = |_, to, _| match to {
        "d3" => Some(300_000),
        "d5" => Some(SLOW_MS),
        _ => Some(USUAL_MS),
    };
    let mut cluster = hanging_rank_with_own_url();
    cluster.run(15, is_also_slow);
    let findings = cluster.lab.findings();
    assert_eq!(findings.len(), 2, "{findings:?}");
    for ending in ["to d3 are hanging", "to d5 are slow"] {
        assert!(findings.iter().any(|it| it.ends_with(ending)), "{findings:?}");
    }
}
