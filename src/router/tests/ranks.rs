//! Data-parallel ranks: each has its own load, KV cache, prefix index and health.

use seam_engines::connector::Rank;

use super::*;

fn two_ranks() -> Gateway {
    Gateway::direct([("w0", ranked(worker(), 0..2))])
}

fn responses() -> RequestProfile {
    demand(Route::Responses, &json!({"model": "m", "input": "a".repeat(4_000)}))
}

#[test]
fn requests_go_to_the_least_loaded_rank_until_all_are_full() {
    let mut gateway = two_ranks();
    gateway.change("w0", |status| status.ranks[0].load.running = 4);
    assert_eq!([(); 4].map(|()| gateway.start(&short())), ["aggregated w0 rank 1"; 4]);
    assert_eq!(gateway.route(&short()), "wait");
    gateway.change("w0", |status| status.ranks[0].load.running = 3);
    assert_eq!(gateway.route(&short()), "aggregated w0 rank 0");
}

#[test]
fn the_next_turn_of_a_conversation_returns_to_its_rank() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..4))]);
    let first_turns = ['a', 'b', 'c', 'd'].map(|letter| (letter, gateway.route(&long(letter))));
    for (rank, (letter, step)) in first_turns.into_iter().enumerate().rev() {
        assert_eq!(step, format!("aggregated w0 rank {rank}"));
        assert_eq!(gateway.route(&prompt(&(letter.to_string().repeat(4_000) + &"more ".repeat(200)))), step);
    }
}

#[test]
fn a_popular_prefix_does_not_crowd_one_rank() {
    let mut status = worker();
    status.load.max_sessions = 0;
    let mut gateway = Gateway::direct([("w0", ranked(status, 0..2))]);
    let popular = prompt(&"a".repeat(40_000));
    let steps = [(); 12].map(|()| gateway.stream(&popular, 0).1);
    assert_eq!(steps[..11], ["aggregated w0 rank 0"; 11], "they have waited 20 + 40 + … + 200 ms, for a prefix of 1 s");
    assert_eq!(steps[11], "aggregated w0 rank 1");
}

#[test]
fn each_leg_names_its_rank() {
    let mut gateway = Gateway::with_agents([("p0", ranked(prefill(), 0..2)), ("d0", ranked(decode(), 0..2))]);
    for (letter, prefill_rank, decode_rank) in [('a', 0, 0), ('b', 1, 1), ('a', 0, 0)] {
        let request = gateway.begin(&long(letter), &format!("prefill p0 rank {prefill_rank}"));
        let expected = format!("decode d0 rank {decode_rank} from p0 rank {prefill_rank}");
        assert_eq!(gateway.next(request, prefilled_for("d0")), expected);
    }
    assert_eq!(gateway.requests(), [0, 0, 2, 1]);
}

#[test]
fn an_unhealthy_rank_is_avoided_while_its_siblings_serve() {
    for state in [State::Stuck, State::Asleep, State::Dead] {
        let mut gateway = two_ranks();
        let requests = ["aggregated w0 rank 0", "aggregated w0 rank 1"].map(|step| gateway.begin(&short(), step));
        gateway.change("w0", |status| status.ranks[0].state = state);
        assert_eq!(gateway.conditions(), ["down", "up"]);
        let loss = |request| gateway.fleet().engines.loss(NOW, gateway.target(request).endpoint, true, (NOW, false));
        assert_eq!(requests.map(|request| loss(request).is_some()), [true, false]);
        assert_eq!([(); 3].map(|()| gateway.start(&short())), ["aggregated w0 rank 1"; 3]);
        assert_eq!(gateway.route(&short()), "wait");
        gateway.change("w0", |status| status.ranks[0].state = State::Up);
        assert_eq!(gateway.route(&short()), "aggregated w0 rank 0");
    }
}

#[test]
fn a_slow_rank_is_used_only_when_its_siblings_are_full() {
    let mut gateway = two_ranks();
    assert_eq!(gateway.route(&long('a')), "aggregated w0 rank 0");
    gateway.change_speed("w0", |status| {
        (status.ranks[0].load.token_time_ms, status.ranks[1].load.token_time_ms) = (Some(35.0), Some(10.0));
    });
    assert_eq!(gateway.conditions(), ["slow", "up"]);
    assert_eq!([(); 4].map(|()| gateway.start(&long('a'))), ["aggregated w0 rank 1"; 4]);
    assert_eq!(gateway.route(&short()), "aggregated w0 rank 0");
    gateway.change_speed("w0", |status| status.ranks[0].load.token_time_ms = Some(12.0));
    assert_eq!(gateway.conditions(), ["up", "up"]);
}

#[test]
fn repeated_server_errors_eject_only_their_rank() {
    let mut gateway = two_ranks();
    for _ in 0..3 {
        let request = gateway.begin(&short(), "aggregated w0 rank 0");
        assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated w0 rank 1");
        gateway.send(Input::FirstByte(request));
        gateway.end(request);
    }
    assert_eq!(gateway.conditions(), ["ejected", "up"]);
    assert_eq!(gateway.route(&short()), "aggregated w0 rank 1");
    let trial = gateway.at(1_000).begin(&short(), "aggregated w0 rank 0");
    gateway.send(Input::FirstByte(trial));
    assert_eq!(gateway.conditions(), ["up", "up"]);
}

#[test]
fn only_connection_failures_concern_all_ranks_of_an_engine() {
    for (cause, next, conditions) in [
        (Cause::Lost, "aggregated w0 rank 1", ["ejected", "up"]),
        (Cause::Overloaded, "aggregated w0 rank 1", ["up", "up"]),
        (Cause::Connect, "503 no_engine", ["ejected", "ejected"]),
        (Cause::Disconnected, "wait", ["ejected", "ejected"]),
    ] {
        let mut gateway = two_ranks();
        let request = gateway.begin(&short(), "aggregated w0 rank 0");
        assert_eq!(gateway.next(request, failed(cause)), next, "{cause:?}");
        assert_eq!(gateway.conditions(), conditions, "{cause:?}");
    }
}

#[test]
fn a_retry_prefers_another_engine_to_a_sibling_rank() {
    let mut gateway = two_ranks();
    gateway.poll("w1", worker());
    gateway.change("w1", |status| status.load.running = 3);
    let request = gateway.begin(&short(), "aggregated w0 rank 0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated w1");
}

#[test]
fn a_route_that_ignores_the_rank_header_names_no_rank_and_builds_no_affinity() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..2)), ("w1", ranked(worker(), 0..2))]);
    for expected in ["aggregated w0", "aggregated w0", "aggregated w1", "aggregated w1"] {
        let request = gateway.begin(&responses(), expected);
        assert_eq!(gateway.target(request).rank, None);
        assert!(gateway.end(request).attempts[0].decode_why.starts_with("the engine picks the rank"));
    }
    assert!((0..2).all(|rank| gateway.fleet().engines.prefixes(&name("w0"), rank).is_empty()));
}

#[test]
fn a_rank_unaware_route_has_affinity_to_engines_with_one_rank() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..1)), ("w1", ranked(worker(), 1..2))]);
    assert_eq!([(); 3].map(|()| gateway.route(&responses())), ["aggregated w0"; 3]);
}

#[test]
fn a_rank_unaware_route_avoids_engines_with_a_down_rank_and_retries_elsewhere() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..2)), ("w1", ranked(worker(), 0..2))]);
    gateway.change("w0", |status| status.ranks[1].state = State::Stuck);
    let request = gateway.begin(&responses(), "aggregated w1");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "wait");
    assert_eq!(gateway.after(750).next(request, StepResult::Waited), "aggregated w1");
}

#[test]
fn mooncake_splits_only_on_routes_that_select_the_prefill_rank() {
    let mooncake = |mut status: EngineStatus| {
        status.pairing.connector = Connector::Mooncake;
        status
    };
    let mut gateway = Gateway::direct([("p0", ranked(mooncake(prefill()), 0..2)), ("d0", mooncake(decode()))]);
    assert_eq!(gateway.route(&long('a')), "concurrent p0 rank 0 and d0");
    assert_eq!(gateway.route(&responses()), "aggregated d0");
}

#[test]
fn requests_select_a_rank_by_its_local_index_and_operators_see_its_global_id() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 4..6))]);
    gateway.start(&short());
    let request = gateway.begin(&short(), "aggregated w0 rank 5");
    assert_eq!(gateway.target(request).rank, Some(Rank { index: 1, id: 5, count: 2 }));
    assert!(gateway.end(request).attempts[0].decode_why.starts_with("rank 5, "));
    assert_eq!(Vec::from_iter(gateway.views()[0].ranks.iter().map(|rank| rank.rank)), [4, 5]);
}

#[test]
fn an_engine_that_reports_no_ranks_is_one_endpoint_without_a_rank() {
    let mut gateway = mesh();
    let request = gateway.begin(&short(), "aggregated d0");
    assert_eq!(gateway.target(request).rank, None);
}

#[test]
fn requests_in_flight_survive_a_restart_with_another_rank_count() {
    for count in [1, 2, 6] {
        let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..4))]);
        let requests = ['a', 'b', 'c', 'd'].map(|letter| gateway.begin_as(&long(letter), Class::FIRST, None).0);
        gateway.poll("w0", ranked(worker(), 0..count));
        assert!(gateway.fleet().engines.prefixes(&name("w0"), 0).is_empty(), "the new process has nothing cached");
        assert!(gateway.next(requests[3], failed(Cause::Lost)).starts_with("aggregated w0"));
        let rank = gateway.target(requests[3]).rank.unwrap();
        assert!(rank.count == count && rank.index < count, "{rank:?}");
        requests.into_iter().for_each(|request| _ = gateway.end(request));
        assert_eq!((gateway.requests(), gateway.fleet().is_idle()), (vec![0; count as usize], true));
    }
}

#[test]
fn a_retry_prefers_one_sibling_to_a_slow_engine_but_not_two() {
    let timed = |ms| EngineStatus { load: Load { token_time_ms: Some(ms), ..worker().load }, ..worker() };
    let mut gateway = Gateway::direct([("a", ranked(timed(10.0), 0..4)), ("slow", timed(100.0))]);
    let request = gateway.after(250).begin(&short(), "aggregated a rank 0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated a rank 1");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated slow");
}

#[test]
fn a_finished_turn_that_the_last_poll_counted_does_not_drive_the_next_one_away() {
    let mut gateway = Gateway::direct([("a", ranked(worker(), 0..2))]);
    let turn = prompt(&"x".repeat(600));
    let request = gateway.begin(&turn, "aggregated a rank 0");
    gateway.change("a", |status| status.ranks[0].load.running = 1);
    gateway.end(request);
    assert_eq!(gateway.route(&turn), "aggregated a rank 0");
}

#[test]
fn responses_and_messages_select_a_rank_from_the_version_that_obeys() {
    for (kind, version, route, is_selected) in [
        ("vllm", "0.32.0", Route::Responses, false),
        ("vllm", "0.36.0", Route::Responses, true),
        ("sglang", "0.5.23", Route::Messages, false),
        ("sglang", "1.0.1", Route::Messages, true),
        ("sglang", "1.0.1", Route::Responses, true),
    ] {
        let mut status = ranked(EngineStatus { kind: kind.to_owned(), is_pooled: true, ..worker() }, 0..2);
        status.pairing.facts.insert("version".to_owned(), version.to_owned());
        let mut gateway = Gateway::direct([("w0", status)]);
        let (request, _) = gateway.begin_as(&RequestProfile { route, ..long('a') }, Class::FIRST, None);
        assert_eq!(gateway.target(request).rank.is_some(), is_selected, "{kind} {version} {route:?}");
    }
}

#[test]
fn a_long_prompt_keeps_requests_off_all_ranks_that_step_together() {
    for (steps_together, expected) in [(false, "aggregated w0 rank 1"), (true, "aggregated w1 rank 0")] {
        let status = EngineStatus { steps_together, ..ranked(unlimited(worker()), 0..2) };
        let mut gateway = Gateway::direct([("w0", status.clone()), ("w1", status)]);
        gateway.begin(&runs(&[('a', 100_000)]), "aggregated w0 rank 0");
        assert_eq!(gateway.start(&short()), expected);
    }
}

#[test]
fn text_that_is_hard_to_predict_does_not_make_a_rank_slow() {
    for (own_ms, condition) in [(24.0, "up"), (96.0, "slow")] {
        let status = |ms, tokens_per_step| {
            let mut status = ranked(unlimited(worker()), 0..1);
            (status.ranks[0].load.token_time_ms, status.ranks[0].tokens_per_step) = (Some(ms), tokens_per_step);
            status
        };
        let easy = status(6.0, Some(4.0));
        let mut gateway = Gateway::direct([("w0", status(own_ms, None)), ("w1", easy.clone()), ("w2", easy)]);
        assert_eq!(gateway.after(250).conditions(), [condition, "up", "up"]);
    }
}

#[test]
fn only_the_next_step_counts_once_prefill_ranks_are_seen_to_step_together() {
    for (step_together, expected) in [(true, "prefill p0 rank 0"), (false, "prefill p0 rank 1")] {
        let mut gateway = Gateway::direct([("p0", ranked(unlimited(prefill()), 0..2)), ("d0", unlimited(decode()))]);
        let mut letters = 'A'..='z';
        let mut begin = |gateway: &mut Gateway, tokens| {
            gateway
                .after(300)
                .begin_as(&runs(&[(letters.find(char::is_ascii_alphabetic).unwrap(), tokens)]), Class::FIRST, None)
                .0
        };
        let finish = |gateway: &mut Gateway, request| {
            gateway.next(request, prefilled());
            gateway.end(request);
        };
        for _ in 0..8 {
            let [first, second] = [2_000, 500].map(|tokens| begin(&mut gateway, tokens));
            finish(gateway.after(200), second);
            finish(gateway.after(if step_together { 0 } else { 200 }), first);
        }
        let [_on_rank_0, on_rank_1] = [8_000, 500].map(|tokens| begin(&mut gateway, tokens));
        finish(gateway.after(100), on_rank_1);
        gateway.change("p0", |status| status.ranks[0].state = State::Asleep);
        gateway.begin(&long('1'), "prefill p0 rank 1");
        gateway.change("p0", |status| status.ranks[0].state = State::Up);
        assert_eq!(gateway.start(&long('2')), expected);
    }
}
