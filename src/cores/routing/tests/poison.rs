//! Requests that crash the engines that get them.

use super::*;

fn kill(gateway: &mut Gateway, engine: &str) {
    gateway.change(engine, |status| status.state = State::Dead);
}

#[test]
fn a_request_that_crashes_two_engines_is_refused_for_a_while() {
    let mut gateway = pool_of_three();
    let request = gateway.begin(&long('a'), "aggregated w0");
    assert_eq!(
        [(); 2].map(|()| gateway.next(request, failed(Cause::Disconnected))),
        ["aggregated w1", "502 engines_failed"]
    );
    gateway.end(request);
    assert_eq!(gateway.at(299_000).route(&long('a')), "422 request_crashes_engines");
    assert!(gateway.route(&long('b')).starts_with("aggregated"));
    assert!(gateway.at(300_000).route(&long('a')).starts_with("aggregated"));
}

#[test]
fn the_clients_own_retries_count_also_when_the_crash_comes_mid_stream() {
    let mut gateway = pool_of_three();
    for (engine, cause) in [("w0", Cause::Disconnected), ("w1", Cause::ServerError)] {
        let (request, step) = gateway.stream(&long('a'), 10);
        assert_eq!(step, format!("aggregated {engine}"));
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
fn a_request_that_crashes_both_of_its_engines_gets_no_second_pair() {
    for (dead, expected) in [(&["p0"][..], "concurrent p1 and d1"), (&["p0", "d0"], "502 engines_failed")] {
        let mut gateway = Gateway::direct(two_pairs().map(|(engine, status)| (engine, sglang(status))));
        let request = gateway.begin(&long('a'), "concurrent p0 and d0");
        assert_eq!(gateway.next(request, prefill_failed(Cause::Disconnected)), "wait");
        dead.iter().for_each(|engine| kill(&mut gateway, engine));
        assert_eq!(gateway.after(750).next(request, StepResult::Waited), expected);
    }
}

#[test]
fn a_request_that_hangs_two_engines_is_refused_but_not_one_that_they_abort() {
    for (hangs, expected) in [(true, "502 engines_failed"), (false, "aggregated w2")] {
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
fn a_request_that_runs_far_beyond_the_point_of_its_first_crash_gets_a_third_engine() {
    for (seconds, waiting, expected) in
        [(15, 0, "aggregated w2"), (9, 0, "502 engines_failed"), (60, 1, "502 engines_failed")]
    {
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

#[test]
fn a_request_that_meets_two_restarts_goes_back_to_the_first_engine_and_to_no_third() {
    let mut status = EngineStatus { is_pooled: true, ..worker() };
    status.load.is_read = true;
    let mut gateway = Gateway::direct(["w0", "w1", "w2"].map(|it| (it, status.clone())))
        .with_rules(Rules { retries: 9, ..Rules::default() });
    let request = gateway.begin(&long('a'), "aggregated w0");
    for (crashed, next) in [("w0", "aggregated w1"), ("w1", "aggregated w0"), ("w0", "502 engines_failed")] {
        assert_eq!(gateway.next(request, failed(Cause::Disconnected)), next);
        kill(gateway.after(500), crashed);
        gateway.after(5_000).change(crashed, |status| status.state = State::Up);
    }
}

#[test]
fn a_request_that_waits_to_go_back_to_the_first_engine_takes_none_that_joins_meanwhile() {
    let mut status = EngineStatus { is_pooled: true, ..worker() };
    status.load.is_read = true;
    let mut gateway = Gateway::direct(["w0", "w1", "w2"].map(|it| (it, status.clone())));
    let request = gateway.begin(&long('a'), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "aggregated w1");
    kill(gateway.after(500), "w0");
    gateway.after(5_000).change("w0", |status| (status.state, status.load.running) = (State::Up, 4));
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "wait");
    gateway.poll("w3", status);
    assert_eq!(gateway.hand_off(), NOBODY);
    gateway.change("w0", |status| status.load.running = 0);
    assert_eq!(gateway.hand_off(), [request]);
    assert_eq!(describe(gateway.step(request)), "aggregated w0");
}
