//! Engines that do not respond to requests, or only to status polls.

use super::*;

fn with_metrics() -> Gateway {
    let mut status = unlimited(worker());
    status.load.is_read = true;
    Gateway::direct([("w0", ranked(status.clone(), 0..1)), ("w1", ranked(status, 0..1))])
}

/// w0 leaves a request unanswered, and w1 answers a later one in `peer_ms`.
fn unanswered(demand: &RequestProfile, peer_ms: u64) -> (Gateway, u64) {
    let mut gateway = with_metrics();
    let request = gateway.begin(demand, "aggregated w0");
    assert_eq!(gateway.serve(&short(), peer_ms), "aggregated w1");
    (gateway, request)
}

#[test]
fn an_endpoint_that_answers_nothing_gets_no_requests_until_it_answers_a_check() {
    let (mut gateway, request) = unanswered(&short(), 100);
    assert_eq!(gateway.at(1_750).conditions(), ["up", "up"]);
    assert_eq!(gateway.at(2_250).conditions(), ["ejected", "up"]);
    gateway.send(Input::Cancel(request));
    assert_eq!([(); 3].map(|()| gateway.serve(&short(), 100)), ["aggregated w1"; 3]);
    gateway.send(Input::Configure(Rules { output_check: CheckMode::Off, ..Rules::default() }, Box::default()));
    for (ms, grade, condition) in [(20_000, Grade::Timeout, "ejected"), (40_000, Grade::Wrong, "up")] {
        let now = gateway.at(ms).now;
        let [check] = &gateway.fleet().checker().due_checks(now, &[])[..] else { panic!("one is due") };
        let result = check.result(grade, None, 0);
        gateway.send(Input::Checked { result: Box::new(result), is_own: true });
        assert_eq!(gateway.after(15_000).conditions()[0], condition);
    }
}

#[test]
fn long_prompts_slow_peers_and_running_generation_do_not_count_as_silence() {
    assert_eq!(unanswered(&runs(&[('a', 50_000)]), 100).0.at(15_000).conditions(), ["up", "up"]);
    assert_eq!(unanswered(&short(), 5_000).0.at(19_000).conditions(), ["up", "up"]);
    let (mut gateway, _) = unanswered(&short(), 100);
    gateway.change("w0", |status| status.ranks[0].is_generating = true);
    assert_eq!(gateway.at(20_000).conditions(), ["up", "up"]);
}

#[test]
fn clients_that_give_up_count_even_if_the_engine_generates_tokens() {
    let mut gateway = with_metrics();
    gateway.change("w0", |status| status.ranks[0].is_generating = true);
    for _ in 0..4 {
        let request = gateway.begin(&short(), "aggregated w0");
        gateway.serve(&short(), 100);
        gateway.after(1_000).send(Input::Cancel(request));
    }
    assert_eq!(gateway.conditions(), ["ejected", "up"]);
}

#[test]
fn the_only_engine_is_never_silent() {
    let (mut gateway, _) = unanswered(&short(), 100);
    assert_eq!(gateway.at(3_000).conditions()[0], "ejected");
    gateway.change("w1", |status| status.state = State::Dead);
    assert_eq!(gateway.after(250).route(&short()), "aggregated w0");
}

#[test]
fn a_late_engine_keeps_its_streams_and_its_cache_and_is_the_last_resort() {
    let mut gateway = Gateway::direct([("w0", EngineStatus { stuck_after_ms: Some(600_000), ..worker() })]);
    let (stream, _) = gateway.stream(&long('a'), 10);
    let endpoint = gateway.target(stream).endpoint;
    gateway.change("w0", be_late);
    assert_eq!([599_999, 600_000].map(|ms| gateway.fleet().engines.death(endpoint, true, ms).is_some()), [false, true]);
    let request = gateway.after(7_000).begin(&long('a'), "aggregated w0");
    assert!(gateway.target(request).uncached_tokens < 100);
}

#[test]
fn an_engine_that_stops_gracefully_finishes_its_requests() {
    let mut gateway = with_metrics();
    let request = gateway.begin(&short(), "aggregated w0");
    let endpoint = gateway.target(request).endpoint;
    gateway.change("w0", |status| {
        (status.state, status.is_finishing, status.ranks[0].load.running) = (State::Dead, true, 1);
    });
    assert_eq!(gateway.at(100_000).route(&short()), "aggregated w1");
    assert_eq!(gateway.fleet().engines.loss(gateway.now, endpoint, true, (NOW, false)), None);
}
