//! What a verdict does to requests, and when it does nothing.

use std::collections::BTreeSet;

use seam_types::sweep::sweep;

use super::*;

/// Routes a dozen requests with this `demand` on a copy of the gateway, and returns the last step of each.
fn steps(lab: &mut Lab, demand: &RequestProfile) -> BTreeSet<String> {
    let mut gateway = lab.gateway().clone();
    let mut serve = || {
        let (request, step) = gateway.begin_as(demand, Class::FIRST, None);
        let step = if step.starts_with("prefill") { gateway.next(request, prefilled()) } else { step };
        gateway.end(request);
        step
    };
    (0..12).map(|_| serve()).collect()
}

fn round_robin(gateway: Gateway) -> Gateway {
    let policy = Policy::RoundRobin;
    gateway.with_rules(Rules { policy, prefill_policy: policy, decode_policy: policy, ..Rules::default() })
}

#[test]
fn a_wrong_engine_is_no_last_resort_and_loses_its_prefixes_and_sessions() {
    let mut lab = Lab::healthy(pool_of(2));
    let session = RequestProfile { session: Some(7), ..long('a') };
    assert_eq!(lab.gateway().serve(&session, 10), "aggregated w0");
    lab.spoil(|it| it == "w0").run(35_000);
    assert_eq!(Vec::from_iter(steps(&mut lab, &session)), ["aggregated w1"]);

    let mut alone = lab.gateway().clone();
    alone.change("w1", |status| status.state = State::Dead);
    let request = alone.begin(&short(), "503 no_engine");
    assert!(alone.message(request).contains("(dead, wrong output)"), "{}", alone.message(request));

    let gateway = lab.spoil(|_| false).run(65_000).gateway();
    let request = gateway.begin_as(&session, Class::FIRST, None).0;
    let why = &gateway.end(request).attempts[0].decode_why;
    assert!(why.contains(" 0 of 1000 cached") && !why.contains("session"), "{why}");
}

#[test]
fn requests_in_flight_are_retried_and_streams_are_not_continued() {
    let mut lab = Lab::healthy(pool_of(2));
    let (stream, _) = lab.gateway().stream(&long('a'), 10);
    let waiting = lab.gateway().begin(&long('a'), "aggregated w0");
    lab.spoil(|it| it == "w0");
    while lab.findings().is_empty() {
        lab.step();
    }
    let gateway = lab.gateway();
    let remedy = gateway.router.remedy(Some(waiting), &gateway.target(waiting), (gateway.now, false));
    assert_eq!(remedy, Some(Remedy::Discard("the output check found that w0 gives wrong output".to_owned())));
    assert_eq!(gateway.next(waiting, failed(Cause::WrongOutput)), "aggregated w1");
    assert!(gateway.end(waiting).attempts[1].decode_why.contains("avoided w0 (wrong output)"));
    gateway.send(Input::Broken(stream, Cause::Disconnected));
    let progress = Progress { tokens: 1_010, output_tokens: 10, remaining_tokens: None, silent_ms: 0 };
    let verdict = Verdict::Refuse(Verdict::WRONG_OUTPUT);
    assert_eq!(gateway.send(Input::Review(stream, progress)), [Output::Reviewed(stream, verdict)]);
}

#[test]
fn only_the_wrong_transfers_are_avoided() {
    let mut lab = Lab::healthy(round_robin(Gateway::direct(two_pairs())));
    lab.spoil(|it| it == "p0>d0").run(45_000);
    let pairs = steps(&mut lab, &long('a'));
    assert!(pairs.contains("decode d1 from p0") && pairs.contains("decode d0 from p1"), "{pairs:?}");
    assert!(!pairs.contains("decode d0 from p0"));

    lab.spoil(|it| it.ends_with(">d0")).run(45_000);
    assert_eq!(Vec::from_iter(steps(&mut lab, &long('a'))), ["decode d1 from p0", "decode d1 from p1"]);
    assert!(steps(&mut lab, &short()).contains("aggregated d0"));
}

#[test]
fn caches_that_a_wrong_transfer_may_have_filled_are_abandoned_until_the_engine_restarts() {
    let epochs =
        |lab: &mut Lab| Vec::from_iter(lab.gateway().fleet().engines.iter().map(|it| it.contact.cache_epoch > 0));
    let mut lab = Lab::healthy(Gateway::direct(two_pairs()));
    let names = lab.gateway().engine_names();
    let only = |spoilt: &[&str]| Vec::from_iter(names.iter().map(|name| spoilt.contains(&name.as_str())));
    lab.spoil(|it| it == "p0>d0").run(45_000);
    assert_eq!(epochs(&mut lab), only(&["d0"]));
    lab.spoil(|it| it.starts_with("p0>")).run(45_000);
    assert_eq!(epochs(&mut lab), only(&["d0", "d1"]));
    lab.gateway().change("d1", |status| status.state = State::Dead);
    lab.gateway().change("d1", |status| status.state = State::Up);
    assert_eq!(epochs(&mut lab), only(&["d0"]));
}

fn cache_epochs(gateway: &Gateway) -> Vec<u32> {
    Vec::from_iter(gateway.fleet().engines.iter().map(|it| it.contact.cache_epoch))
}

#[test]
fn a_gateway_that_starts_after_a_verdict_has_ended_learns_the_cache_epoch() {
    let mut lab = Lab::healthy(pool_of(2));
    lab.spoil(|it| it == "w0").run(35_000).spoil(|_| false).run(65_000);
    let fleet = lab.gateway().fleet();
    let from_peer = Input::Peer(name("g1"), fleet.peer_update(&mut None).0);
    for input in [from_peer, Input::StoredNotes(fleet.engines.notes())] {
        let mut polled_first = pool_of(2);
        polled_first.send(input.clone());
        assert_eq!(cache_epochs(&polled_first), [1, 0]);

        let mut told_first = Gateway::empty();
        told_first.send(input.clone());
        assert!(told_first.fleet().engines.notes().is_empty(), "the note of an unknown engine is not passed on");
        told_first.poll("w0", pooled());
        assert_eq!(cache_epochs(&told_first), [1]);

        let mut with_new_process = Gateway::empty();
        with_new_process.send(input);
        let mut restarted = pooled();
        restarted.incarnation.start += 1;
        with_new_process.poll("w0", restarted);
        assert_eq!(cache_epochs(&with_new_process), [0]);
        assert!(with_new_process.fleet().engines.notes().is_empty());
    }
}

#[test]
fn the_only_pair_is_replaced_by_aggregated_requests_if_those_are_allowed() {
    let pair = || Gateway::direct([("p0", prefill()), ("d0", decode())]);
    let mut lab = Lab::healthy(pair());
    assert_eq!(
        lab.spoil(|it| it.contains('>')).run(45_000).findings(),
        ["KV transfers from p0 to d0 give wrong output"]
    );
    assert_eq!(Vec::from_iter(steps(&mut lab, &long('a'))), ["aggregated d0"]);

    let mut lab = Lab::healthy(pair().with_rules(always_split()));
    assert!(lab.spoil(|it| it.contains('>')).run(45_000).findings()[0].ends_with("give wrong output"));
    assert_eq!(lab.gateway().route(&long('a')), "503 no_way");
}

#[test]
fn every_endpoint_with_a_confirmed_verdict_is_excluded() {
    let mut lab = Lab::healthy(round_robin(pool_of(5)));
    assert_eq!(lab.spoil(|it| it != "w2").run(45_000).findings().len(), 4);
    assert_eq!(Vec::from_iter(steps(&mut lab, &short())), ["aggregated w2"]);
    lab.gateway().change("w2", |status| status.state = State::Dead);
    assert_eq!(Vec::from_iter(steps(lab.run(120_000), &short())), ["503 no_engine"]);
}

#[test]
fn an_engine_that_picks_the_rank_itself_gets_no_request_while_one_rank_is_wrong() {
    let mut lab = Lab::healthy(Gateway::direct([("w0", ranked(pooled(), 0..2))]));
    assert_eq!(lab.spoil(|it| it == "w0/1").run(45_000).findings().len(), 1);
    assert_eq!(Vec::from_iter(steps(&mut lab, &short())), ["aggregated w0 rank 0"]);
    let unranked = demand(Route::Responses, &json!({"model": "m", "input": "a"}));
    assert_eq!(lab.gateway().route(&unranked), "503 no_engine");
}

#[test]
fn a_model_that_fails_everywhere_is_reported_and_served() {
    for count in [1, 3] {
        let mut lab = Lab::healthy(round_robin(pool_of(count)));
        let findings = lab.spoil(|_| true).run(45_000).findings();
        assert_eq!(findings, ["every endpoint of the model m gives wrong output (too_many)"]);
        assert_eq!(steps(&mut lab, &short()).len(), count);
        lab.prompts.clear();
        assert!(lab.run(300_000).prompts.len() <= 22 * count, "{}", lab.prompts.len());
        let expected = if count == 1 { vec![] } else { vec!["w1 gives wrong output"] };
        assert_eq!(lab.spoil(|it| it == "w1").run(45_000).findings(), expected);
    }
}

#[test]
fn some_wrong_output_is_only_reported() {
    let observing = pool_of(2).with_rules(Rules { output_check: CheckMode::Observe, ..Rules::default() });
    let mut balanced = pool_of(2);
    balanced.change("w0", |status| status.is_balancer = true);
    for (gateway, share, why) in
        [(observing, 0.0, "observing"), (balanced, 0.0, "balancer"), (pool_of(2), 0.3, "weak_model")]
    {
        let mut lab = Lab::new(gateway, noisy(1, share, |_| false));
        lab.has_traffic = true;
        // A weak model takes many checks to recognise.
        lab.run(if share > 0.0 { 1_800_000 } else { sweep(60_000, 1_800_000) }).oracle =
            noisy(2, share, |it| it == "w0");
        assert_eq!(lab.run(45_000).findings(), [format!("w0 gives wrong output ({why})")]);
        assert!(steps(&mut lab, &short()).contains("aggregated w0"));
    }
}

#[test]
fn a_new_engine_waits_for_its_first_check_unless_it_is_alone() {
    let mut lab = Lab::healthy(round_robin(pool_of(1)));
    lab.gateway().poll("w1", pooled());
    assert_eq!(Vec::from_iter(steps(&mut lab, &short())), ["aggregated w0"]);

    let mut alone = lab.gateway().clone();
    alone.change("w0", |status| status.state = State::Dead);
    assert_eq!(alone.route(&short()), "aggregated w1");

    let mut unanswered = lab.gateway().clone();
    assert_eq!([(); 2].map(|()| unanswered.after(2_000).route(&short())), ["aggregated w0", "aggregated w1"]);

    assert_eq!(steps(lab.run(2 * STEP_MS), &short()).len(), 2);
}

#[test]
fn a_request_waits_for_the_last_right_endpoint() {
    let mut lab = Lab::healthy(Gateway::direct(["w0", "w1", "w2"].map(|engine| (engine, worker()))));
    assert_eq!(lab.spoil(|it| it != "w2").run(45_000).findings().len(), 2);
    let gateway = lab.gateway();
    let [.., overflow] = ["aggregated w2", "aggregated w2", "aggregated w2", "aggregated w2", "wait"]
        .map(|step| gateway.begin(&short(), step));
    assert_eq!(gateway.after(600_000).next(overflow, StepResult::Waited), "wait");
}

#[test]
fn a_new_gateway_inherits_a_verdict_unless_it_knows_better() {
    let mut lab = Lab::healthy(pool_of(2));
    let (update, _) = lab.spoil(|it| it == "w0").run(45_000).gateway().fleet().peer_update(&mut None);
    let mut early = Gateway::empty();
    early.send(peer_input(json!(update)));
    ["w0", "w1"].into_iter().for_each(|engine| early.poll(engine, pooled()));
    assert_eq!(early.route(&short()), "aggregated w1", "the verdict came before the engines");

    let mut has_another_engine = pool_of(2);
    has_another_engine.change("w0", |status| status.incarnation.start = 7);
    let has_seen_it_pass = Lab::healthy(pool_of(2)).gateways.remove(0);
    for (mut gateway, expected) in
        [(pool_of(2), "aggregated w1"), (has_another_engine, "aggregated w0"), (has_seen_it_pass, "aggregated w0")]
    {
        gateway.send(peer_input(json!(update)));
        assert_eq!(gateway.route(&short()), expected);
    }
}
