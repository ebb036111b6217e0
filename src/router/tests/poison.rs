//! Requests that crash the engines that get them.

use super::*;

fn kill(gateway: &mut Gateway, engine: &str) {
    gateway.change(engine, |status| status.state = State::Dead);
}

fn pool_of_five() -> Gateway {
    Gateway::direct(
        ["w0", "w1", "w2", "w3", "w4"].map(|it| (it, EngineStatus { is_pooled: true, ..unlimited(worker()) })),
    )
}

/// Lets `ms` pass, and wakes each of these requests once, as its timer would. Returns those that have started.
fn wake(gateway: &mut Gateway, ms: u64, requests: &[u64]) -> Vec<u64> {
    gateway.after(ms);
    let mut started = Vec::new();
    for &request in requests {
        if describe(gateway.step(request)) == "wait" && gateway.next(request, StepResult::Waited) != "wait" {
            started.push(request);
        }
    }
    started
}

/// Kills the engine of the first request, which fails all of them.
fn crash(gateway: &mut Gateway, requests: &[u64]) {
    let engine = gateway.target(requests[0]).to_string();
    for &request in requests {
        assert_eq!(gateway.target(request).to_string(), engine);
    }
    for &request in requests {
        gateway.next(request, failed(Cause::Disconnected));
    }
    kill(gateway, &engine);
}

/// Three requests that have been on two engines when those crashed. The last was as young in both crashes.
fn three_suspects() -> (Gateway, [u64; 3]) {
    let status = EngineStatus { is_pooled: true, ..unlimited(worker()) };
    let mut gateway = Gateway::direct([("w0", status.clone())]);
    let requests = ['a', 'b', 'c'].map(|letter| gateway.after(1_000).begin(&long(letter), "aggregated w0"));
    for next in ["w1", "w2"] {
        gateway.after(1_000).poll(next, status.clone());
        crash(&mut gateway, &requests);
    }
    (gateway, requests)
}

#[test]
fn a_request_is_refused_for_a_while_after_it_has_crashed_an_engine_on_trial() {
    let mut gateway = pool_of_five();
    let request = gateway.begin(&long('a'), "aggregated w0");
    assert_eq!([(); 2].map(|()| gateway.next(request, failed(Cause::Disconnected))), ["aggregated w1", "wait"]);
    assert_eq!(wake(&mut gateway, 750, &[request]), [request]);
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "502 engines_failed");
    gateway.end(request);
    assert_eq!(gateway.at(300_000).route(&long('a')), "422 request_crashes_engines");
    assert!(gateway.route(&long('b')).starts_with("aggregated"));
    assert!(gateway.at(301_000).route(&long('a')).starts_with("aggregated"));
}

#[test]
fn the_likeliest_suspect_runs_first_and_only_it_is_refused() {
    let (mut gateway, requests @ [a, b, c]) = three_suspects();
    assert_eq!(wake(&mut gateway, 750, &requests), [c]);
    gateway.poll("w3", EngineStatus { is_pooled: true, ..unlimited(worker()) });
    crash(&mut gateway, &[c]);
    assert_eq!(describe(gateway.step(c)), "502 engines_failed");
    gateway.end(c);
    for next in [b, a] {
        assert_eq!(wake(&mut gateway, 750, &[a, b]), [next]);
        gateway.send(Input::FirstByte(next));
        gateway.end(next);
    }
    let again = ['a', 'b', 'c'].map(|letter| gateway.route(&long(letter)));
    assert_eq!(again, ["aggregated w3", "aggregated w3", "422 request_crashes_engines"]);
}

#[test]
fn a_suspect_starts_when_the_last_has_passed_its_point_and_a_crash_in_company_proves_nothing() {
    let (mut gateway, requests @ [a, b, c]) = three_suspects();
    assert_eq!(wake(&mut gateway, 750, &requests), [c]);
    assert_eq!(wake(&mut gateway, 2_000, &requests), NOBODY);
    assert_eq!(wake(&mut gateway, 250, &requests), [b]);
    assert_eq!(wake(&mut gateway, 2_250, &requests), [a]);
    gateway.poll("w3", EngineStatus { is_pooled: true, ..unlimited(worker()) });
    crash(&mut gateway, &requests);
    assert_eq!(requests.map(|request| describe(gateway.step(request))), ["502 engines_failed"; 3]);
    gateway.end(a);
    assert_eq!(gateway.start(&long('a')), "wait", "it goes on trial again, and is not refused");
}

#[test]
fn suspects_wait_for_each_other_for_fifteen_seconds_unless_the_engines_have_longer_queues() {
    let status = EngineStatus { is_pooled: true, ..unlimited(worker()) };
    let mut gateway = Gateway::direct([("w0", status.clone())]);
    let requests = ['a', 'b', 'c'].map(|letter| gateway.begin(&long(letter), "aggregated w0"));
    for next in ["w1", "w2"] {
        gateway.after(60_000).poll(next, status.clone());
        crash(&mut gateway, &requests);
    }
    let mut busy = gateway.clone();
    assert_eq!([750, 14_249, 751].map(|ms| wake(&mut gateway, ms, &requests).len()), [1, 0, 2]);

    // They wait longer for a restart than join a queue of a minute.
    busy.begin(&prompt(&"z".repeat(2_400_000)), "aggregated w2");
    assert_eq!([750, 20_000].map(|ms| wake(&mut busy, ms, &requests).len()), [1, 0]);
    busy.poll("w3", status);
    assert_eq!(wake(&mut busy, 250, &requests).len(), 2);
}

#[test]
fn after_a_restart_the_waiting_work_finishes_before_a_prime_suspect_runs() {
    let mut gateway = Gateway::direct([("w0", EngineStatus { is_pooled: true, ..unlimited(worker()) })]);
    let harmless = gateway.begin(&long('a'), "aggregated w0");
    let poison = gateway.after(5_000).begin(&long('b'), "aggregated w0");
    crash(gateway.after(100), &[harmless, poison]);
    gateway.after(20_000).change("w0", |status| status.state = State::Up);
    gateway.hand_off();
    wake(&mut gateway, 0, &[harmless, poison]);
    crash(gateway.after(100), &[harmless, poison]);
    let late = gateway.after(1_000).begin(&long('c'), "wait");
    let requests = [harmless, poison, late];
    assert_eq!(wake(&mut gateway, 20_000, &requests), NOBODY);

    gateway.change("w0", |status| status.state = State::Up);
    gateway.hand_off();
    for ms in [0, 750, 20_000] {
        wake(&mut gateway, ms, &requests);
    }
    assert_eq!(requests.map(|request| describe(gateway.step(request))), ["aggregated w0", "wait", "aggregated w0"]);
    for request in [harmless, late] {
        gateway.send(Input::FirstByte(request));
        gateway.end(request);
    }
    assert_eq!([0, 750].map(|ms| wake(&mut gateway, ms, &[poison]).len()), [0, 1]);
}

#[test]
fn the_clients_own_retries_count_also_when_the_crash_comes_mid_stream() {
    let mut gateway = pool_of_five();
    for (engine, cause) in [("w0", Cause::Disconnected), ("w1", Cause::ServerError), ("w2", Cause::ServerError)] {
        let (request, _) = gateway.begin_as(&long('a'), Class::FIRST, None);
        wake(&mut gateway, 750, &[request]);
        assert_eq!(describe(gateway.step(request)), format!("aggregated {engine}"));
        gateway.send(Input::FirstByte(request));
        gateway.send(Input::Broken(request, cause));
        gateway.end(request);
        kill(gateway.after(500), engine);
    }
    assert_eq!(gateway.route(&long('a')), "422 request_crashes_engines");
}

#[test]
fn errors_from_engines_that_stay_up_do_not_count_as_crashes() {
    let mut gateway = pool_of_three();
    let request = gateway.begin(&long('a'), "aggregated w0");
    (0..2).for_each(|_| _ = gateway.next(request, server_error(1)));
    gateway.end(request);
    ["w0", "w1"].into_iter().for_each(|engine| kill(gateway.after(5_000), engine));
    assert_eq!(gateway.route(&long('a')), "aggregated w2");
}

#[test]
fn identical_requests_in_one_outage_are_retried_and_a_success_clears_them() {
    let mut gateway = pool_of_three();
    let requests = ["aggregated w0", "aggregated w1"].map(|step| gateway.begin(&short(), step));
    for request in requests {
        assert!(gateway.next(request, failed(Cause::Disconnected)).starts_with("aggregated"));
    }
    gateway.send(Input::FirstByte(requests[0]));
    gateway.end(requests[0]);
    let later = gateway.after(10_000).begin_as(&short(), Class::FIRST, None).0;
    assert!(gateway.next(later, failed(Cause::Disconnected)).starts_with("aggregated"));
}

#[test]
fn a_request_that_crashes_both_of_its_engines_is_a_suspect() {
    for (dead, expected) in [(&["p0"][..], "concurrent p1 and d1"), (&["p0", "d0"], "wait")] {
        let mut gateway = Gateway::direct(two_pairs().map(|(engine, status)| (engine, sglang(status))));
        let request = gateway.begin(&long('a'), "concurrent p0 and d0");
        assert_eq!(gateway.next(request, prefill_failed(Cause::Disconnected)), "wait");
        dead.iter().for_each(|engine| kill(&mut gateway, engine));
        assert_eq!(gateway.after(750).next(request, StepResult::Waited), expected);
    }
}

#[test]
fn a_request_that_hangs_two_engines_is_a_suspect_but_not_one_that_they_abort() {
    for (hangs, expected) in [(true, "wait"), (false, "aggregated w2")] {
        let mut gateway = pool_of_three();
        let request = gateway.begin(&long('a'), "aggregated w0");
        let steps = ["w0", "w1"].map(|engine| {
            gateway
                .change(engine, |it| (it.state, it.is_late) = (if hangs { State::Dead } else { State::Asleep }, hangs));
            gateway.next(request, failed(Cause::Lost))
        });
        assert_eq!(steps, ["aggregated w1", expected]);
    }
}

#[test]
fn a_request_that_runs_far_beyond_the_point_of_its_first_crash_is_no_suspect() {
    for (seconds, waiting, expected) in [(15, 0, "aggregated w2"), (9, 0, "wait"), (60, 1, "wait")] {
        let mut status = ranked(EngineStatus { is_pooled: true, ..worker() }, 0..1);
        (status.ranks[0].load.is_read, status.ranks[0].is_generating) = (true, true);
        let mut gateway = Gateway::direct(["w0", "w1", "w2"].map(|it| (it, status.clone())));
        let request = gateway.begin(&long('a'), "aggregated w0");
        assert_eq!(gateway.after(2_000).next(request, failed(Cause::Disconnected)), "aggregated w1");
        kill(&mut gateway, "w0");
        for _ in 0..seconds {
            gateway.after(1_000).change("w1", |status| status.ranks[0].load.waiting = waiting);
        }
        assert_eq!(gateway.next(request, failed(Cause::Disconnected)), expected, "after {seconds} s");
    }
}
