//! Streams that have begun: whether they move, in which order, and where they continue.

use super::*;

/// The progress of a short stream. Its continuation takes 20 ms, and is short enough to be served aggregated.
const PROGRESS: Progress = Progress { tokens: 200, output_tokens: 100, remaining_tokens: None, silent_ms: 0 };
/// The progress of a long stream. Its continuation uses one endpoint's whole share of the move budget.
const LONG_PROGRESS: Progress = Progress { tokens: 5_000, ..PROGRESS };
const NO_ENGINE: Verdict = Verdict::Refuse("no other engine is up that could continue it");

impl Gateway {
    /// Begins an aggregated request of a class with this urgency, and reports the first byte of its response.
    fn open_stream(&mut self, urgency: u8) -> u64 {
        let (request, _) = self.begin_as(&short(), Class { urgency, leaves: 0.0, ..Class::FIRST }, None);
        self.send(Input::FirstByte(request));
        request
    }

    fn review(&mut self, request: u64, progress: Progress) -> Verdict {
        match self.send(Input::Review(request, progress)).pop() {
            Some(Output::Reviewed(reviewed, verdict)) if reviewed == request => verdict,
            output => panic!("{output:?} is no verdict on request {request}"),
        }
    }

    /// The cause of the move, if a review grants one.
    fn granted_cause(&mut self, request: u64, progress: Progress) -> Option<MoveCause> {
        match self.review(request, progress) {
            Verdict::Move(granted) => Some(granted.cause),
            Verdict::Stay | Verdict::Wait | Verdict::Refuse(_) => None,
        }
    }

    fn is_granted(&mut self, request: u64, progress: Progress) -> bool {
        self.granted_cause(request, progress).is_some()
    }

    fn break_stream(&mut self, request: u64, cause: Cause) -> &mut Self {
        self.send(Input::Broken(request, cause));
        self
    }

    /// Begins the continuation of a stream, and describes its first step if the router accepts it.
    fn continue_stream(&mut self, origin: u64, demand: RequestProfile) -> Option<(u64, String)> {
        let request = self.steps.len() as u64;
        self.send(Input::Continue { request, name: format!("g.{request}"), demand, origin });
        self.steps.get(&request).map(|(_, step)| (request, describe(step)))
    }

    /// Performs a whole move of a stream to the aggregated engine `to`, and returns its continuation.
    #[track_caller]
    fn move_stream(&mut self, origin: u64, to: &str) -> u64 {
        let verdict = self.review(origin, PROGRESS);
        assert!(matches!(verdict, Verdict::Move(_)), "{verdict:?}");
        let (request, step) = self.continue_stream(origin, short()).unwrap();
        assert_eq!(step, format!("aggregated {to}"));
        self.send(Input::FirstByte(request));
        self.end(origin);
        request
    }

    fn report_token_time(&mut self, engine: &str, ms: f64) {
        self.change_speed(engine, |status| status.load.token_time_ms = Some(ms));
    }

    fn drain_now(&mut self, engine: &str) {
        self.change(engine, |status| status.draining = true);
        self.send(Input::Evacuate(name(engine)));
    }

    /// Ends all requests, and checks that they leave nothing behind.
    #[track_caller]
    fn assert_idle_after_all_end(mut self) {
        for request in 0..self.steps.len() as u64 {
            self.send(Input::End(request));
        }
        assert!(self.fleet().is_idle());
    }
}

/// Streams with these urgencies on the engine w0, and a second engine, w1.
fn streams<const N: usize>(resume: ResumeMode, urgencies: [u8; N], w1: EngineStatus) -> (Gateway, [u64; N]) {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]).with_rules(Rules { resume, ..Rules::default() });
    let requests = urgencies.map(|urgency| gateway.open_stream(urgency));
    gateway.poll("w1", w1);
    (gateway, requests)
}

/// One stream on w0, beside an idle w1.
fn one_stream(resume: ResumeMode) -> (Gateway, u64) {
    let (gateway, [request]) = streams(resume, [100], unlimited(worker()));
    (gateway, request)
}

/// Like `one_stream`, where w0 takes 50 ms per token and w1 takes 10.
fn slow_stream(resume: ResumeMode) -> (Gateway, u64) {
    let (mut gateway, request) = one_stream(resume);
    gateway.report_token_time("w1", 10.0);
    gateway.report_token_time("w0", 50.0);
    (gateway, request)
}

/// Streams with these urgencies that have all broken on w0.
fn broken_streams<const N: usize>(urgencies: [u8; N], w1: EngineStatus) -> (Gateway, [u64; N]) {
    let (mut gateway, requests) = streams(ResumeMode::All, urgencies, w1);
    for request in requests {
        gateway.break_stream(request, Cause::Disconnected);
    }
    (gateway, requests)
}

fn with_running(running: u32, mut status: EngineStatus) -> EngineStatus {
    status.load.running = running;
    status
}

#[test]
fn a_broken_stream_continues_elsewhere_even_if_its_engine_is_the_least_loaded() {
    let (mut gateway, [request]) = broken_streams([100], with_running(3, worker()));
    let granted = Move { cause: MoveCause::Failure, why: String::new(), delay_ms: 20, needs_warm_up: false };
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Move(granted));
    assert_eq!(gateway.route(&short()), "aggregated w0");
    gateway.move_stream(request, "w1");
    assert_eq!(gateway.requests()[0], 0);
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_long_continuation_gets_a_prefill_leg_and_another_decode_engine() {
    let mut gateway = mesh();
    let origin = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(origin, prefilled_for("d0")), "decode d0 from p0");
    gateway.send(Input::FirstByte(origin));
    assert!(gateway.break_stream(origin, Cause::Disconnected).is_granted(origin, PROGRESS));
    let (request, step) = gateway.continue_stream(origin, long('a')).unwrap();
    assert_eq!(step, "prefill p0");
    assert_eq!(gateway.query(request).unwrap().exclude, [name("d0")]);
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d1 from p0");
    gateway.assert_idle_after_all_end();
}

#[test]
fn the_cache_of_the_engine_that_a_stream_leaves_does_not_save_its_prefill_leg() {
    let engines = two_pairs().map(|(engine, status)| (engine, unlimited(status)));
    let mut gateway = Gateway::direct(engines).with_rules(Rules { splits_by_cost: true, ..Rules::default() });
    let origin = gateway.begin(&runs(&[('a', 10_000)]), "prefill p0");
    assert_eq!(gateway.after(1_000).next(origin, prefilled()), "decode d0 from p0");
    gateway.send(Input::FirstByte(origin));
    assert!(gateway.break_stream(origin, Cause::Lost).is_granted(origin, PROGRESS));
    let (request, step) = gateway.continue_stream(origin, runs(&[('a', 10_100)])).unwrap();
    assert_eq!(step, "prefill p0");
    assert_eq!(gateway.next(request, prefilled()), "decode d1 from p0");
}

#[test]
fn a_stream_continues_only_on_the_same_kind_of_engine_with_the_same_model() {
    let other_model = EngineStatus { models: vec![model("other"), model("m")], ..worker() };
    for unlike in [sglang(worker()), other_model] {
        let (mut gateway, [request]) = broken_streams([100], unlike);
        assert_eq!(gateway.after(5_000).review(request, PROGRESS), NO_ENGINE);
        gateway.poll("w2", with_running(3, worker()));
        gateway.move_stream(request, "w2");
        gateway.assert_idle_after_all_end();
    }
}

#[test]
fn a_broken_stream_continues_on_an_engine_that_is_only_late_with_its_status() {
    let (mut gateway, [request]) = broken_streams([100], worker());
    gateway.change("w1", be_late);
    gateway.move_stream(request, "w1");
    gateway.assert_idle_after_all_end();
}

#[test]
fn another_rank_continues_an_aborted_stream_but_not_one_whose_connection_broke() {
    let mut gateway = Gateway::direct([("w0", ranked(worker(), 0..2))]);
    let request = gateway.open_stream(100);
    assert_eq!(gateway.clone().break_stream(request, Cause::Disconnected).review(request, PROGRESS), Verdict::Wait);
    gateway.break_stream(request, Cause::Lost).move_stream(request, "w0 rank 1");
    gateway.assert_idle_after_all_end();
}

#[test]
fn the_other_engines_are_asked_first_for_the_text_of_a_streams_tokens() {
    let (mut gateway, [request]) = broken_streams([100], worker());
    gateway.poll("w2", sglang(worker()));
    gateway.poll("w3", EngineStatus { state: State::Dead, ..worker() });
    let engines: Vec<String> = gateway.router.tokenizers(request).iter().map(|it| it.name.to_string()).collect();
    assert_eq!(engines, ["w1", "w0"]);
}

#[test]
fn a_stream_that_has_seen_three_engines_fail_is_not_moved_again() {
    for cause in [Cause::Disconnected, Cause::ServerError] {
        let mut gateway = pool_of_three();
        let first = gateway.open_stream(100);
        let second = gateway.break_stream(first, cause).move_stream(first, "w1");
        gateway.after(10).poll("w3", unlimited(worker()));
        assert!(gateway.break_stream(second, cause).is_granted(second, PROGRESS));
        let (third, step) = gateway.continue_stream(second, short()).unwrap();
        assert_eq!(step == "wait", cause == Cause::Disconnected, "a suspect waits for its trial");
        if step == "wait" {
            gateway.after(750).next(third, StepResult::Waited);
        }
        gateway.send(Input::FirstByte(third));
        let verdict = gateway.break_stream(third, cause).review(third, PROGRESS);
        assert_eq!(verdict, Verdict::Refuse("three engines have failed while they served it"));
        assert_eq!(gateway.continue_stream(third, short()), None);
        gateway.assert_idle_after_all_end();
    }
}

/// Fails a stream that has moved once on two more engines. Returns whether it may move after that.
fn survives_two_more_failures(gateway: &mut Gateway, second: u64) -> bool {
    assert!(gateway.break_stream(second, Cause::ServerError).is_granted(second, PROGRESS));
    let (third, _) = gateway.continue_stream(second, short()).unwrap();
    gateway.send(Input::FirstByte(third));
    gateway.end(second);
    gateway.break_stream(third, Cause::ServerError).is_granted(third, PROGRESS)
}

#[test]
fn an_engine_that_was_left_as_dead_has_not_failed_if_the_same_process_returns() {
    let set_process = |gateway: &mut Gateway, state, start| {
        gateway.change("w0", |status| (status.state, status.incarnation.start) = (state, start));
    };
    for (left_as, state, start, is_resumed) in [
        (State::Dead, State::Up, 1, true),
        (State::Dead, State::Up, 2, false),
        (State::Dead, State::Dead, 1, false),
        (State::Stuck, State::Up, 1, false),
    ] {
        let mut gateway = pool_of_three();
        set_process(&mut gateway, State::Up, 1);
        let first = gateway.open_stream(100);
        set_process(&mut gateway, left_as, 1);
        assert_eq!(gateway.granted_cause(first, Progress { silent_ms: 1_000, ..PROGRESS }), Some(MoveCause::Failure));
        let (second, _) = gateway.continue_stream(first, short()).unwrap();
        gateway.send(Input::FirstByte(second));
        gateway.end(first);
        set_process(&mut gateway, state, start);
        assert_eq!(
            survives_two_more_failures(&mut gateway, second),
            is_resumed,
            "{left_as:?}, then {state:?} as {start}"
        );
    }
}

#[test]
fn a_step_that_outlasts_a_poll_does_not_turn_a_false_alarm_into_a_failure() {
    for (quiet_ms, is_resumed) in [(500, true), (3_000, false)] {
        let mut gateway = pool_of_three();
        gateway.change("w0", |status| status.incarnation.start = 1);
        let first = gateway.open_stream(100);
        gateway.change("w0", |status| status.state = State::Dead);
        assert!(gateway.is_granted(first, Progress { silent_ms: 1_000, ..PROGRESS }));
        let (second, _) = gateway.continue_stream(first, short()).unwrap();
        gateway.send(Input::FirstByte(second));
        gateway.end(first);
        gateway.change("w0", |status| {
            status.state = State::Up;
            let load = Load { is_read: true, running: 1, ..status.load.clone() };
            status.ranks = vec![RankStatus { state: State::Up, load, is_generating: false, ..RankStatus::default() }];
        });
        assert_eq!(
            survives_two_more_failures(gateway.after(quiet_ms), second),
            is_resumed,
            "after {quiet_ms} ms without a token"
        );
    }
}

#[test]
fn a_stream_avoids_an_engine_that_has_broken_another_until_that_engine_is_polled() {
    let mut gateway = pool_of_three();
    let [on_w0, on_w1, _] = [(); 3].map(|()| gateway.open_stream(100));
    gateway.after(10).break_stream(on_w1, Cause::Disconnected).end(on_w1);
    gateway.break_stream(on_w0, Cause::Disconnected);
    gateway.clone().move_stream(on_w0, "w2");
    gateway.after(10).repeat_reports(0);
    gateway.move_stream(on_w0, "w1");
}

#[test]
fn aborts_count_as_moves_but_not_as_engine_failures() {
    let (mut gateway, mut request) = one_stream(ResumeMode::All);
    for (count, to) in ["w1", "w0"].into_iter().cycle().take(8).enumerate() {
        let cause = if count == 3 { Cause::Disconnected } else { Cause::Lost };
        request = gateway.break_stream(request, cause).move_stream(request, to);
    }
    let verdict = gateway.break_stream(request, Cause::Lost).review(request, PROGRESS);
    assert_eq!(verdict, Verdict::Refuse("it has been moved too often"));
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_stream_that_one_engine_cannot_continue_does_not_return_to_its_origin() {
    let (mut gateway, [first]) = broken_streams([100], worker());
    gateway.poll("w2", with_running(3, worker()));
    let second = gateway.move_stream(first, "w1");
    let third = gateway.break_stream(second, Cause::Unsupported).move_stream(second, "w2");
    assert_eq!(gateway.break_stream(third, Cause::Unsupported).review(third, PROGRESS), NO_ENGINE);
    gateway.assert_idle_after_all_end();
}

#[test]
fn the_budget_limits_moves_by_the_prefill_time_of_the_other_endpoints() {
    let (mut gateway, requests) = broken_streams([100; 6], unlimited(worker()));
    let progress = Progress { tokens: 2_000, ..PROGRESS };
    let granted = |gateway: &mut Gateway| requests.map(|request| gateway.is_granted(request, progress));
    assert_eq!(granted(&mut gateway), [true, true, true, false, false, false], "200 ms each, of 500");
    assert_eq!(gateway.review(requests[3], progress), Verdict::Wait);
    assert_eq!(gateway.continue_stream(requests[3], short()), None);
    gateway.poll("w2", unlimited(worker()));
    assert_eq!(granted(&mut gateway), [true, true, true, true, true, false]);
    gateway.assert_idle_after_all_end();
}

#[test]
fn the_budget_limits_moves_by_the_free_sessions_but_always_grants_one() {
    for (running, expected) in [(2, [true, true, false]), (4, [true, false, false])] {
        let (mut gateway, requests) = broken_streams([100; 3], with_running(running, worker()));
        assert_eq!(requests.map(|request| gateway.is_granted(request, PROGRESS)), expected);
        gateway.assert_idle_after_all_end();
    }
}

#[test]
fn the_budget_serves_broken_streams_first_and_then_the_most_critical_class() {
    let (mut gateway, requests) = streams(ResumeMode::All, [20, 20, 100, 20, 90], unlimited(worker()));
    let [first, flowing, critical_flowing, broken, critical_broken] = requests;
    gateway.drain_now("w0");
    gateway.break_stream(broken, Cause::Lost).break_stream(critical_broken, Cause::Lost);
    let mut waiting = requests.to_vec();
    for next in [first, critical_broken, broken, critical_flowing, flowing] {
        for request in waiting.clone() {
            assert_eq!(gateway.is_granted(request, LONG_PROGRESS), request == next, "{request} in the turn of {next}");
        }
        gateway.end(next);
        waiting.retain(|request| *request != next);
    }
    assert!(gateway.fleet().is_idle());
}

#[test]
fn a_move_frees_its_claim_when_it_ends_or_is_abandoned() {
    let (mut gateway, [first, second]) = streams(ResumeMode::All, [100; 2], unlimited(worker()));
    gateway.drain_now("w0");
    assert!(gateway.is_granted(first, LONG_PROGRESS));
    assert_eq!(gateway.review(second, LONG_PROGRESS), Verdict::Wait);
    for input in [Input::End(first), Input::Cancel(first), Input::AbandonMove(first)] {
        let mut gateway = gateway.clone();
        gateway.send(input.clone());
        assert!(gateway.is_granted(second, LONG_PROGRESS), "{input:?}");
        gateway.assert_idle_after_all_end();
    }
}

#[test]
fn the_claim_of_a_move_that_takes_too_long_expires() {
    let (mut gateway, [first, second]) = broken_streams([100; 2], unlimited(worker()));
    assert!(gateway.is_granted(first, LONG_PROGRESS));
    assert_eq!(gateway.at(29_000).review(second, LONG_PROGRESS), Verdict::Wait);
    assert!(gateway.at(30_000).is_granted(second, LONG_PROGRESS));
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_waiting_stream_that_stops_asking_loses_its_turn() {
    let (mut gateway, requests) = broken_streams([100, 100, 20], unlimited(worker()));
    assert_eq!(requests.map(|request| gateway.is_granted(request, LONG_PROGRESS)), [true, false, false]);
    gateway.end(requests[0]);
    assert_eq!(gateway.at(1_000).review(requests[2], LONG_PROGRESS), Verdict::Wait);
    assert!(gateway.at(1_500).is_granted(requests[2], LONG_PROGRESS));
    gateway.assert_idle_after_all_end();
}

#[test]
fn the_pause_after_an_abandoned_move_doubles_but_does_not_delay_a_broken_stream() {
    let (mut gateway, request) = slow_stream(ResumeMode::All);
    assert!(gateway.is_granted(request, PROGRESS));
    for pause_ms in [1_000, 2_000, 4_000] {
        gateway.send(Input::AbandonMove(request));
        assert_eq!(gateway.continue_stream(request, short()), None);
        assert!(gateway.clone().break_stream(request, Cause::Lost).is_granted(request, PROGRESS));
        assert_eq!(gateway.after(pause_ms - 1).review(request, PROGRESS), Verdict::Stay);
        assert!(gateway.after(1).is_granted(request, PROGRESS), "after {pause_ms} ms");
    }
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_stream_on_a_healthy_endpoint_stays() {
    let (mut gateway, request) = one_stream(ResumeMode::All);
    assert!(!gateway.router.needs_review(request, 60_000));
    assert_eq!(gateway.review(request, Progress { silent_ms: 60_000, ..PROGRESS }), Verdict::Stay);
    assert_eq!(gateway.continue_stream(request, short()), None);
}

#[test]
fn a_slow_stream_moves_only_if_the_gain_clearly_exceeds_the_cost() {
    let (mut gateway, request) = slow_stream(ResumeMode::All);
    let why = "w0 takes 50 ms per token, against 10 elsewhere; expected gain 10240 ms, cost 20 ms".to_owned();
    let granted = Move { cause: MoveCause::Slow, why, delay_ms: 20, needs_warm_up: false };
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Move(granted));
    for (progress, is_granted) in [
        (Progress { remaining_tokens: Some(1), ..PROGRESS }, false),
        (Progress { remaining_tokens: Some(2), ..PROGRESS }, true),
        (Progress { tokens: 50_000, ..PROGRESS }, true),
        (Progress { tokens: 60_000, ..PROGRESS }, false),
        (Progress { tokens: 60_000, output_tokens: 1_000, ..PROGRESS }, true),
    ] {
        assert_eq!(gateway.is_granted(request, progress), is_granted, "{progress:?}");
    }
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_flowing_stream_with_a_long_prompt_first_warms_the_cache() {
    let (mut gateway, request) = slow_stream(ResumeMode::All);
    let progress = Progress { tokens: 20_000, ..PROGRESS };
    let needs_warm_up = |verdict: Verdict| match verdict {
        Verdict::Move(granted) => granted.needs_warm_up,
        verdict => panic!("{verdict:?} is no move"),
    };
    assert!(needs_warm_up(gateway.review(request, progress)));
    assert!(!needs_warm_up(gateway.break_stream(request, Cause::Lost).review(request, progress)));
}

#[test]
fn a_slow_stream_moves_only_to_a_healthy_endpoint_with_capacity() {
    let (mut gateway, request) = one_stream(ResumeMode::All);
    gateway.poll("w2", with_running(4, worker()));
    gateway.poll("w3", with_running(4, worker()));
    for (engine, ms) in [("w2", 10.0), ("w3", 10.0), ("w1", 40.0), ("w0", 90.0)] {
        gateway.report_token_time(engine, ms);
    }
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay, "w1 is slow too, and the others are full");
    gateway.change("w3", |status| status.load.running = 3);
    gateway.move_stream(request, "w3");
    gateway.assert_idle_after_all_end();
}

#[test]
fn a_stream_moves_for_speed_at_most_twice() {
    let (mut gateway, mut request) = slow_stream(ResumeMode::All);
    for (from, to) in [("w0", "w1"), ("w1", "w0")] {
        request = gateway.move_stream(request, to);
        gateway.report_token_time(from, 10.0);
        gateway.report_token_time(to, 50.0);
    }
    assert!(gateway.router.needs_review(request, 0));
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay);
    gateway.break_stream(request, Cause::Disconnected).move_stream(request, "w1");
    gateway.assert_idle_after_all_end();
}

#[test]
fn each_mode_moves_a_flowing_stream_for_its_own_reasons() {
    // The causes with "off", "failures" and "all".
    let causes = |silent_ms: u64, trouble: fn(&mut Gateway)| {
        [ResumeMode::Off, ResumeMode::Failures, ResumeMode::All].map(|resume| {
            let (mut gateway, request) = one_stream(resume);
            trouble(&mut gateway);
            gateway.granted_cause(request, Progress { silent_ms, ..PROGRESS })
        })
    };
    let [failure, slow, drain] = [MoveCause::Failure, MoveCause::Slow, MoveCause::Drain].map(Some);
    let dies: fn(&mut Gateway) = |gateway| gateway.change("w0", |status| status.state = State::Dead);
    assert_eq!(causes(999, dies), [None; 3]);
    assert_eq!(causes(1_000, dies), [None, failure, failure]);
    let stalls: fn(&mut Gateway) = |gateway| {
        let mut status = unlimited(worker());
        status.load.is_read = true;
        gateway.poll("w0", ranked(status, 0..1));
        gateway.after(2_500);
    };
    assert_eq!(causes(4_999, stalls), [None; 3]);
    assert_eq!(causes(5_000, stalls), [None, None, failure]);
    let slows: fn(&mut Gateway) = |gateway| {
        gateway.report_token_time("w1", 10.0);
        gateway.report_token_time("w0", 50.0);
    };
    assert_eq!(causes(0, slows), [None, None, slow]);
    assert_eq!(causes(0, |gateway| gateway.drain_now("w0")), [None, drain, drain]);
    assert_eq!(causes(0, |gateway| gateway.change("w0", |status| status.is_finishing = true)), [None, None, drain]);
}

#[test]
fn a_plain_drain_moves_only_long_streams_and_an_evacuation_moves_all() {
    let (mut gateway, request) = one_stream(ResumeMode::All);
    let ending = Progress { remaining_tokens: Some(100), ..PROGRESS };
    gateway.change("w0", |status| status.draining = true);
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay, "no token time is known");
    gateway.report_token_time("w0", 50.0);
    assert_eq!(gateway.review(request, ending), Verdict::Stay);
    let granted = |why: &str| {
        Verdict::Move(Move { cause: MoveCause::Drain, why: why.to_owned(), delay_ms: 20, needs_warm_up: false })
    };
    assert_eq!(gateway.review(request, PROGRESS), granted("w0 is drained, and would need about 13 s more"));
    gateway.send(Input::Evacuate(name("w0")));
    assert_eq!(gateway.review(request, ending), granted("w0 is drained with --now"));
    gateway.assert_idle_after_all_end();
}

#[test]
fn an_evacuation_may_shortly_precede_its_drain_and_does_not_outlast_it() {
    let (mut gateway, request) = one_stream(ResumeMode::All);
    gateway.send(Input::Evacuate(name("w0")));
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay);
    gateway.at(4_000).change("w0", |status| status.draining = true);
    assert!(gateway.at(60_000).is_granted(request, PROGRESS));
    gateway.change("w0", |status| status.draining = false);
    gateway.after(250).change("w0", |status| status.draining = true);
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay);
}

#[test]
fn only_the_continuation_of_a_broken_stream_queues_for_capacity() {
    let (mut gateway, [flowing, broken]) = streams(ResumeMode::All, [100; 2], worker());
    gateway.drain_now("w0");
    assert!(gateway.is_granted(flowing, PROGRESS));
    gateway.change("w1", |status| status.load.running = 4);
    let (rejected, step) = gateway.continue_stream(flowing, short()).unwrap();
    assert_eq!(step, "503 engines_full");
    gateway.end(rejected);
    assert_eq!(gateway.review(flowing, PROGRESS), Verdict::Stay);

    assert!(gateway.break_stream(broken, Cause::Lost).is_granted(broken, PROGRESS));
    let (queued, step) = gateway.continue_stream(broken, short()).unwrap();
    assert_eq!(step, "wait");
    gateway.clone().assert_idle_after_all_end();
    gateway.change("w1", |status| status.load.running = 3);
    assert_eq!(gateway.next(queued, StepResult::Waited), "aggregated w1");
    gateway.assert_idle_after_all_end();
}

fn with_weights(path: &str) -> EngineStatus {
    EngineStatus { weights: Some(path.to_owned()), ..unlimited(worker()) }
}

#[test]
fn a_stream_moves_only_to_the_checkpoint_that_began_it() {
    let mut gateway = Gateway::direct([("w0", with_weights("/v1"))]);
    let request = gateway.open_stream(70);
    gateway.poll("w1", with_weights("/v2"));
    gateway.drain_now("w0");
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Stay);
    gateway.poll("w2", with_weights("/v1"));
    assert!(gateway.is_granted(request, PROGRESS));
    gateway.poll("w3", with_weights("/v2"));
    let (continuation, step) = gateway.continue_stream(request, short()).unwrap();
    assert_eq!(step, "aggregated w2");
    gateway.poll("w4", with_weights("/v2"));
    assert_eq!(gateway.next(continuation, failed(Cause::Connect)), "503 no_engine");
}

#[test]
fn a_broken_stream_waits_if_the_engines_with_other_weights_restart_too() {
    let mut gateway = Gateway::direct([("w0", with_weights("/v1"))]);
    let request = gateway.open_stream(70);
    gateway.poll("w1", with_weights("/v2"));
    assert_eq!(gateway.break_stream(request, Cause::Disconnected).review(request, PROGRESS), Verdict::Wait);
    for engine in ["w0", "w1"] {
        gateway.change(engine, |status| status.state = State::Dead);
    }
    gateway.after(60_000).poll("w1", with_weights("/v2"));
    assert_eq!(gateway.review(request, PROGRESS), Verdict::Wait);
    gateway.poll("w0", with_weights("/v1"));
    gateway.move_stream(request, "w0");
}

#[test]
fn a_broken_stream_waits_for_its_only_engine_and_needs_the_same_weights_there() {
    for path in ["/v1", "/v2"] {
        let mut gateway = Gateway::direct([("w0", with_weights("/v1"))]);
        let request = gateway.open_stream(70);
        assert_eq!(gateway.break_stream(request, Cause::Disconnected).review(request, PROGRESS), Verdict::Wait);
        gateway.change("w0", |status| status.state = State::Dead);
        assert_eq!(gateway.after(60_000).review(request, PROGRESS), Verdict::Wait);
        gateway.poll("w0", with_weights(path));
        if path == "/v1" {
            gateway.move_stream(request, "w0");
        } else {
            assert_eq!(gateway.review(request, PROGRESS), NO_ENGINE);
        }
    }
}
