//! An endpoint counts as full only when the engine reports it. Estimates of its memory affect only its ranking.

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.2, ..Class::FIRST };

fn reporting<const N: usize>(engines: [&str; N]) -> Gateway {
    let mut status = EngineStatus { has_default_limit: true, ..worker() };
    status.load.is_read = true;
    status.load.max_sessions = 1_024;
    Gateway::direct(engines.map(|engine| (engine, ranked(status.clone(), 0..1))))
}

impl Gateway {
    fn report_load(&mut self, engine: &str, running: u32, waiting: u32) {
        self.change(engine, |status| {
            let rank = &mut status.ranks[0];
            rank.load.running = running;
            rank.load.waiting = waiting;
            rank.is_generating = true;
        });
    }

    /// Begins requests until one has to wait, and ends that one. Returns the others.
    fn fill(&mut self, class: Class) -> Vec<u64> {
        let mut sent = Vec::new();
        loop {
            let (request, step) = self.begin_as(&short(), class, None);
            if step == "wait" {
                self.end(request);
                return sent;
            }
            sent.push(request);
            assert!(sent.len() < 500, "no request waits");
        }
    }
}

/// One engine that runs four of six requests, and has reported that twice.
fn full() -> Gateway {
    let mut gateway = reporting(["w0"]);
    (0..6).for_each(|_| _ = gateway.begin(&short(), "aggregated w0"));
    gateway.after(500).report_load("w0", 4, 2);
    gateway.after(500).report_load("w0", 4, 2);
    gateway
}

#[test]
fn a_prompt_that_seems_not_to_fit_is_sent() {
    let mut gateway = reporting(["w0"]);
    gateway.change("w0", |status| (status.ranks[0].load.running, status.ranks[0].load.kv_tokens_free) = (5_000, 0));
    (0..12).for_each(|_| _ = gateway.begin(&runs(&[('a', 60_000)]), "aggregated w0"));
}

#[test]
fn each_request_that_ends_makes_way_for_the_head_of_the_queue() {
    let mut gateway = full();
    let [first, second] = [(); 2].map(|()| gateway.begin(&short(), "wait"));
    assert_eq!(gateway.hand_off(), NOBODY);
    gateway.end(0);
    assert_eq!(gateway.hand_off(), [first]);
    gateway.end(1);
    assert_eq!(gateway.hand_off(), [second]);
}

#[test]
fn an_event_wakes_one_waiter_however_long_the_queue_is() {
    let mut gateway = full();
    let waiting = Vec::from_iter((0..1_000).map(|_| gateway.begin(&short(), "wait")));
    gateway.after(250);
    assert_eq!(gateway.router.next_waiter(), Some(waiting[0]));
    assert_eq!(gateway.next(waiting[0], StepResult::Waited), "wait");
    assert_eq!(gateway.router.next_waiter(), None);
}

#[test]
fn an_engine_that_empties_its_queue_gets_more_at_each_poll_but_not_all_at_once() {
    let mut gateway = full();
    (0..1_000).for_each(|_| _ = gateway.begin(&short(), "wait"));
    let released = [(); 3].map(|()| {
        let running = gateway.requests()[0];
        gateway.after(500).report_load("w0", running, 0);
        gateway.hand_off().len()
    });
    assert_eq!(released, [10, 42, 170]);
}

#[test]
fn a_backlog_goes_neither_all_to_a_new_engine_nor_to_one_that_has_stopped_reporting() {
    let mut gateway = full();
    (0..1_000).for_each(|_| _ = gateway.begin(&short(), "wait"));
    assert_eq!(gateway.after(5_000).hand_off().len(), 8);
    let status = reporting(["w1"]).reports[&name("w1")].status.clone();
    gateway.poll("w1", status);
    assert_eq!(gateway.hand_off().len(), 8);
    gateway.after(500).report_load("w1", 8, 0);
    assert_eq!(gateway.hand_off().len(), 34);
}

#[test]
fn a_report_of_waiting_requests_expires() {
    let mut gateway = full();
    let request = gateway.begin(&short(), "wait");
    assert_eq!(gateway.after(4_500).hand_off(), NOBODY);
    assert_eq!(gateway.after(500).hand_off(), [request]);
}

#[test]
fn a_poll_without_metrics_does_not_show_a_full_engine_as_empty() {
    let mut gateway = full();
    (0..1_000).for_each(|_| _ = gateway.begin(&short(), "wait"));
    gateway.after(1_400).change("w0", |status| status.ranks[0].load.is_read = false);
    assert_eq!(gateway.hand_off(), NOBODY);
    assert_eq!(gateway.after(3_600).hand_off().len(), 8, "the last report has expired");
}

#[test]
fn an_endpoint_takes_our_requests_however_many_of_others_wait_there() {
    let mut gateway = reporting(["w0"]);
    gateway.report_load("w0", 8, 900);
    gateway.begin(&short(), "aggregated w0");
}

#[test]
fn waiting_for_remote_kv_is_not_fullness() {
    for (queued, expected) in [(Some(0), "aggregated w0"), (Some(2), "wait")] {
        let mut gateway = full();
        gateway.change("w0", |status| status.ranks[0].queued = queued);
        assert_eq!(gateway.start(&short()), expected);
    }
}

#[test]
fn a_burst_is_spread_although_only_one_engine_is_open() {
    let mut gateway = reporting(["w0", "w1"]);
    (0..12).for_each(|_| _ = gateway.start(&short()));
    (0..2).for_each(|_| gateway.report_load("w0", 4, 2));
    (0..40).for_each(|_| _ = gateway.start(&short()));
    assert_eq!(gateway.requests(), [26, 26]);
}

/// Builds two engines. w0 is full, and has the prompt `cached` in its cache. w1 has a larger batch, and has room for
/// one more request.
fn one_costly_opening(cached: &RequestProfile) -> Gateway {
    let mut gateway = reporting(["w0", "w1"]);
    gateway.begin(cached, "aggregated w0");
    while gateway.requests().iter().any(|requests| *requests < 6) {
        gateway.start(&short());
    }
    for _ in 0..2 {
        let own = gateway.requests()[0];
        gateway.report_load("w0", own - 2, 2);
        gateway.report_load("w1", 40, 1);
    }
    gateway
}

#[test]
fn a_costly_engine_that_is_open_does_not_let_a_backlog_into_the_full_ones() {
    let mut gateway = one_costly_opening(&short());
    gateway.begin(&short(), "aggregated w1");
    gateway.begin(&short(), "wait");
}

#[test]
fn a_request_joins_a_full_engine_rather_than_a_slow_one_that_is_open() {
    let mut gateway = one_costly_opening(&short());
    for (engine, ms) in [("w0", 10.0), ("w1", 500.0)] {
        gateway.change_speed(engine, |status| status.ranks[0].load.token_time_ms = Some(ms));
    }
    assert_eq!(gateway.conditions(), ["up", "slow"]);
    gateway.begin(&short(), "aggregated w0");
}

#[test]
fn a_request_joins_a_full_engine_for_its_cache_while_another_is_open() {
    let cached = long('a');
    one_costly_opening(&cached).begin(&cached, "aggregated w0");
}

#[test]
fn batch_work_leaves_the_queue_inside_an_engine_to_interactive_work() {
    let mut gateway = reporting(["w0"]);
    let first = gateway.fill(BATCH);
    assert_eq!(first.len(), 8, "no poll has shown what the engine can run");
    gateway.after(500).report_load("w0", 7, 1);
    gateway.after(500).report_load("w0", 7, 1);
    assert_eq!([gateway.fill(BATCH).len(), gateway.fill(Class::FIRST).len()], [0, 1]);
}

#[test]
fn a_slow_engine_works_once_the_wait_on_the_other_is_worse() {
    let mut gateway = reporting(["fast", "weak"]);
    for (engine, ms) in [("fast", 20.0), ("weak", 70.0)] {
        gateway.change_speed(engine, |status| status.ranks[0].load.token_time_ms = Some(ms));
    }
    let demand = RequestProfile { max_output_tokens: Some(100), is_streamed: false, ..short() };
    (0..12).for_each(|_| _ = gateway.begin(&demand, "aggregated fast"));
    for (ms, expected) in [(1_000, "aggregated fast"), (3_000, "aggregated weak")] {
        gateway.at(ms).report_load("fast", 8, 4);
        assert_eq!(gateway.clone().after(250).route(&demand), expected, "after {ms} ms");
    }
}

#[test]
fn a_larger_batch_does_not_make_an_engine_slow() {
    for (running, expected) in [(100, "up"), (4, "slow")] {
        let mut gateway = reporting(["w0", "w1"]);
        for (engine, running, ms) in [("w1", 4, 10.0), ("w0", running, 35.0)] {
            gateway.change_speed(engine, |it| {
                (it.ranks[0].load.running, it.ranks[0].load.token_time_ms) = (running, Some(ms))
            });
        }
        assert_eq!(gateway.conditions(), [expected, "up"]);
    }
}

#[test]
fn a_burst_through_an_agent_sees_the_requests_that_are_being_placed() {
    let mut gateway =
        Gateway::with_agents([("p0", prefill()), ("d0", unlimited(decode())), ("d1", unlimited(decode()))]);
    let cheapest = ('a'..='f').map(|letter| {
        let request = gateway.begin(&long(letter), "prefill p0");
        gateway.offered_costs(request).iter().min_by_key(|(_, ms)| *ms).unwrap().0.to_string()
    });
    assert_eq!(Vec::from_iter(cheapest), ["d0", "d1", "d0", "d1", "d0", "d1"]);
}

#[test]
fn an_engine_that_a_long_prompt_has_held_up_is_polled_early_and_refilled_at_its_former_rate() {
    let mut gateway = reporting(["w0"]);
    (0..30).for_each(|_| _ = gateway.start(&short()));
    gateway.after(500).report_load("w0", 30, 0);
    for demand in [runs(&[('a', 60_000)]), short(), short()] {
        gateway.begin(&demand, "aggregated w0");
    }
    (0..2).for_each(|_| gateway.after(500).report_load("w0", 31, 2));
    (0..200).for_each(|_| _ = gateway.begin(&short(), "wait"));
    assert!(gateway.fleet().needs_poll(&name("w0")));
    gateway.after(500).report_load("w0", 33, 0);
    assert_eq!(gateway.hand_off().len(), 122);
}

#[test]
fn a_burst_is_shared_evenly_once_the_queue_of_the_last_poll_has_ended() {
    for still_running in [0, 2] {
        let mut gateway = reporting(["w0", "w1"]);
        (0..12).for_each(|_| _ = gateway.start(&short()));
        for _ in 0..2 {
            gateway.after(500).report_load("w0", 4, 2);
            gateway.report_load("w1", 6, 0);
        }
        (still_running..12).for_each(|request| _ = gateway.end(request));
        let on_first = (0..36).filter(|_| gateway.start(&short()) == "aggregated w0").count();
        assert!((17..=19).contains(&on_first), "{on_first} of 36, with {still_running} still running");
    }
}
