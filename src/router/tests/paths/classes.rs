//! Tests where each class is routed while a path is suspect or gray.

use super::*;

/// The first steps of requests that arrive at once.
fn burst(lab: &Lab, classes: impl IntoIterator<Item = Class>) -> Vec<String> {
    let mut lab = Lab { prompts: lab.prompts, ..Lab::new(lab.gateway.clone()) };
    let begin = |class| {
        let demand = lab.new_prompt();
        lab.gateway.begin_as(&demand, class, None).1
    };
    classes.into_iter().map(begin).collect()
}

#[test]
fn both_engines_of_a_gray_pair_go_on_serving_with_others() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    let steps = Vec::from_iter((0..12).map(|_| lab.serve(Class::FIRST)));
    let has = |step: &str| steps.iter().any(|it| it == step);
    assert!(!has("decode d0 from p0") && has("decode d0 from p1"), "{steps:?}");
    assert!(has("decode d1 from p0") || has("decode d2 from p0"), "{steps:?}");
}

#[test]
fn a_prefill_engine_with_only_gray_paths_gets_batch_when_the_other_is_busy() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>", SLOW_MS);
    lab.runs_tests = false;
    lab.run(3_000);
    assert_eq!(burst(&lab, [BATCH]), ["prefill p1"], "the gray path would only make it slow");
    assert_eq!(burst(&lab, [Class::FIRST, BATCH, BATCH]), ["prefill p1", "prefill p0", "wait"]);
}

#[test]
fn strict_requests_go_unsplit_only_while_a_path_is_gray_and_only_if_they_may() {
    let unsplit = |lab: &Lab| burst(lab, [Class::FIRST; 4]).iter().filter(|it| it.starts_with("aggregated d")).count();
    let never = Rules { local: false, ..by_cost() };
    let with_threshold = Rules::default();
    for (rules, expected) in [(by_cost(), 3), (never, 0), (with_threshold, 0)] {
        let mut lab = Lab::warm(rules);
        assert_eq!(unsplit(&lab), 0);
        lab.set("p0>", SLOW_MS);
        lab.begin_over(("p0", "d0"), BATCH, true);
        lab.run(400);
        assert_eq!((lab.is_all_clear(), unsplit(&lab)), (false, 0), "it is only in doubt");
        lab.run(4_000);
        // A test in flight would make one of the three decode engines costlier.
        lab.runs_tests = false;
        lab.run(2_000);
        assert_eq!(unsplit(&lab), expected);
    }
}

#[test]
fn a_strict_request_is_split_over_a_path_that_is_only_suspect_beside_a_gray_sender() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>", SLOW_MS);
    lab.runs_tests = false;
    lab.run(3_000);
    lab.set("p1>", SLOW_MS / 2);
    lab.transfer_over(("p1", "d0"));
    lab.run(1_000);
    assert_eq!(lab.findings().len(), 1, "only p0 is gray");
    assert_eq!(burst(&lab, [Class::FIRST]), ["prefill p1"]);
}

#[test]
fn one_gray_pair_among_good_ones_leaves_every_request_split() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    assert!(burst(&lab, [Class::FIRST; 20]).iter().all(|step| step.starts_with("prefill")));
}

#[test]
fn batch_takes_a_gray_path_only_if_the_good_ones_are_nearly_full() {
    for (running, expected) in [(1, false), (6, true)] {
        let mut lab = Lab::warm(by_cost());
        lab.break_pairs(">d0", SLOW_MS);
        for engine in ["d1", "d2"] {
            lab.gateway.change(engine, |it| (it.ranks[0].load.max_sessions, it.ranks[0].load.running) = (8, running));
        }
        assert!(!lab.serve(Class::FIRST).contains("d0"));
        assert_eq!(lab.serve(BATCH).contains("d0"), expected, "{running} of 8");
    }
}

#[test]
fn a_strict_request_leaves_a_prefill_engine_that_comes_into_doubt_while_it_computes() {
    for (class, expected) in [(Class::FIRST, "prefill p1"), (BATCH, "decode ")] {
        let mut lab = Lab::warm(by_cost());
        lab.set("p0>", SLOW_MS);
        lab.begin_over(("p0", "d0"), BATCH, true);
        let demand = lab.new_prompt();
        let (request, _) = lab.only(("p0", "d0"), |lab| lab.gateway.begin_as(&demand, class, None));
        lab.run(PREFILL_MS);
        assert!(lab.gateway.next(request, prefilled()).starts_with(expected));
        let why = lab.gateway.end(request).attempts[0].failed.clone();
        let expected = "not sent to d1: its KV path is suspect: 2048 tokens took over";
        assert_eq!(why.as_deref().is_some_and(|it| it.starts_with(expected)), class == Class::FIRST, "{why:?}");
    }
}

#[test]
fn a_strict_request_that_has_only_a_gray_path_left_is_computed_behind_it_although_batch_queues() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs(">d0", SLOW_MS);
    let strict = lab.new_prompt();
    let batch = lab.new_prompt();
    let request = lab.gateway.begin_as(&strict, Class::FIRST, None).0;
    for (engine, running) in [("d0", 1), ("d1", 4), ("d2", 4)] {
        lab.gateway.change(engine, |it| (it.ranks[0].load.max_sessions, it.ranks[0].load.running) = (4, running));
    }
    let (_, step) = lab.gateway.begin_as(&batch, Class { leaves: 0.5, ..BATCH }, None);
    assert!(step.starts_with("wait"), "{step}");
    let step = lab.gateway.next(request, prefilled());
    assert!(step.starts_with("aggregated d0"), "{step}");
}

#[test]
fn explain_names_the_avoided_path_with_its_figures() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>", SLOW_MS);
    let demand = lab.new_prompt();
    let request = lab.gateway.begin(&demand, "prefill p1");
    let why = lab.gateway.end(request).attempts[0].prefill_why.clone();
    assert!(
        why.contains("; avoided p0 (its KV path is gray: 2048 tokens took 1000 ms, against 100 ms before)"),
        "{why}"
    );
}

#[test]
fn a_gray_pair_is_not_the_cheapest_offer_and_an_agent_is_overruled_if_its_choice_has_turned_gray() {
    let mut lab = Lab::warm(by_cost());
    let mut early = Vec::new();
    for is_gray in [false, true] {
        if is_gray {
            lab.break_pairs("p0>d0", SLOW_MS);
        }
        let mut gateway = lab.gateway.clone();
        five_engines().into_iter().for_each(|(engine, status)| gateway.report(engine, status));
        gateway.change("p1", |status| status.draining = true);
        let request = gateway.begin(&long('a'), "prefill p0");
        let offered = gateway.query(request).unwrap().cheapest == Some(name("d0"));
        early.push((offered, gateway.next(request, prefilled_for("d0")) == "decode d0 from p0"));
    }
    assert_eq!(early, [(true, true), (false, false)]);
}

#[test]
fn a_gray_pair_is_better_than_a_nic_that_is_down() {
    let mut lab = Lab::new(Gateway::direct([("p0", prefill()), ("d0", decode()), ("d1", decode())]));
    lab.warm_up();
    lab.break_pairs("p0>d1", SLOW_MS);
    let fault = seam_engines::NicFault { text: "mlx5_3 is down".to_owned(), is_down: true, ranks: vec![0] };
    lab.gateway.change("d0", |status| status.nic_faults = vec![fault]);
    assert_eq!(lab.serve(Class::FIRST), "decode d1 from p0");
}
