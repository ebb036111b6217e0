//! Prompts that yield to more urgent requests: their turns, their slices, and the streams that they spare.

use super::*;

const TTFT: Targets = Targets { ttft_us: Some(450_000), tpot_us: None };
const CHAT: Class = Class { urgency: 70, targets: TTFT, ..Class::FIRST };
const PACED_CHAT: Class = Class { targets: Targets { tpot_us: Some(40_000), ..TTFT }, ..CHAT };
const PLAIN_CHAT: Class = Class { targets: Targets::NONE, ..CHAT };
const BATCH: Class = Class { urgency: 20, ..Class::FIRST };
/// The end of a first slice. It takes a fifth of the target, at 40 µs a token.
const FIRST_SLICE: &str = "2174";

fn polled(mut status: EngineStatus) -> EngineStatus {
    status.load.is_read = true;
    status.load.token_time_ms = Some(10.0);
    unlimited(status)
}

/// A gateway that has measured 40 µs a token with a request of this class.
fn measured<const N: usize>(engines: [(&str, EngineStatus); N], class: Class) -> Gateway {
    let mut gateway = Gateway::direct(engines.map(|(engine, status)| (engine, polled(status))));
    gateway.send(Input::Configure(Rules { splits_by_cost: true, ..Rules::default() }, Box::default()));
    for letter in ['y', 'z'] {
        let (request, _) = gateway.ask(class, letter, 1_000);
        gateway.after(40).answer(request);
        gateway.end(request);
        gateway.after(250);
    }
    gateway
}

fn one_worker(class: Class) -> Gateway {
    measured([("w0", worker())], class)
}

impl Gateway {
    fn ask(&mut self, class: Class, letter: char, tokens: usize) -> (u64, String) {
        self.ask_for(class, &runs(&[(letter, tokens)]))
    }

    fn ask_for(&mut self, class: Class, demand: &RequestProfile) -> (u64, String) {
        self.terms = class;
        let (request, _) = self.begin_as(demand, class, None);
        self.hand_off();
        (request, self.now_at(request))
    }

    fn now_at(&self, request: u64) -> String {
        describe(self.step(request))
    }

    /// Lets the request's response begin.
    fn answer(&mut self, request: u64) {
        match self.step(request) {
            Step::Prefill { .. } => _ = self.next(request, prefilled()),
            Step::Concurrent { .. } => _ = self.send(Input::PrefillDone(request)),
            _ => {}
        }
        self.send(Input::FirstByte(request));
        self.hand_off();
    }

    /// Ends a slice after `ms`, and returns the next step.
    fn sliced(&mut self, request: u64, ms: u64, prompt_tokens: u64, cached_tokens: Option<u64>) -> String {
        self.after(ms).next(request, StepResult::Sliced(Ok(SliceReport { prompt_tokens, cached_tokens })));
        self.hand_off();
        self.now_at(request)
    }

    /// Advances to the end of the request's wait, and returns how long that was.
    fn sit_out(&mut self, request: u64) -> u64 {
        let Step::Wait(until) = *self.step(request) else { panic!("{:?} is no wait", self.step(request)) };
        let ms = until.ms_since(self.now);
        self.now = until;
        self.next(request, StepResult::Waited);
        self.hand_off();
        ms
    }
}

#[test]
fn a_long_prompt_goes_whole_unless_an_earlier_request_is_expected() {
    assert_eq!(one_worker(BATCH).ask(BATCH, 'a', 4_000).1, "aggregated w0");
    let mut gateway = one_worker(CHAT);
    assert_eq!(gateway.clone().ask(BATCH, 'a', 4_000).1, format!("slice w0 to {FIRST_SLICE}"));
    assert_eq!(gateway.clone().ask(CHAT, 'a', 4_000).1, "aggregated w0");
    assert_eq!(gateway.clone().ask(CHAT, 'a', 20_000).1, format!("slice w0 to {FIRST_SLICE}"));
    assert_eq!(gateway.after(600_000).ask(BATCH, 'a', 4_000).1, "aggregated w0");
}

#[test]
fn without_a_target_the_usual_first_token_is_the_measure() {
    let gateway = one_worker(PLAIN_CHAT);
    assert_eq!(gateway.clone().ask(BATCH, 'a', 4_000).1, "slice w0 to 1985");
    assert_eq!(gateway.clone().ask(PLAIN_CHAT, 'a', 4_000).1, "aggregated w0");
    assert_eq!(gateway.clone().ask(PLAIN_CHAT, 'a', 8_000).1, "slice w0 to 1985");
}

#[test]
fn slices_shrink_as_attention_grows_and_the_own_leg_computes_the_rest() {
    let mut gateway = measured([("p0", prefill()), ("p1", prefill()), ("d0", decode())], CHAT);
    let (request, mut step) = gateway.ask(BATCH, 'a', 30_000);
    let mut ends = vec![0];
    while let Step::Slice(slice) = gateway.step(request).clone() {
        assert_eq!(slice.target.to_string(), "p0");
        step = gateway.sliced(request, 90, 30_000, ends.last().copied());
        ends.push(slice.end - 1);
    }
    let sizes = Vec::from_iter(ends.windows(2).map(|pair| pair[1] - pair[0]));
    assert!(sizes.is_sorted_by(|one, next| one > next) && sizes.last() > Some(&1_100), "{sizes:?}");
    assert_eq!(step, "prefill p0");
    gateway.answer(request);
    let trace = gateway.end(request);
    let whole_ms = trace.congestion.compute_ms.unwrap();
    assert!((1_500.0..2_000.0).contains(&whole_ms), "the prompt's time includes its slices: {whole_ms}");
    let why = &trace.attempts[0].prefill_why;
    assert!(why.contains("0 of 30000 cached; ") && why.contains(&format!("in {} slices", sizes.len())), "{why}");
    assert!(gateway.fleet().is_idle());
}

#[test]
fn a_chat_gets_in_at_once_and_the_next_slice_waits_until_just_before_it_is_done() {
    let mut gateway = one_worker(CHAT);
    let (batch, _) = gateway.ask(BATCH, 'a', 9_000);
    assert_eq!(gateway.ask(CHAT, 'b', 3_000).1, "aggregated w0");
    assert_eq!(gateway.sliced(batch, 90, 9_000, Some(0)), "wait");
    assert_eq!(gateway.sit_out(batch), 126 - 18);
    assert!(gateway.now_at(batch).starts_with("slice w0"));
}

#[test]
fn long_prompts_spread_over_the_endpoints_and_short_ones_pass_them() {
    let mut gateway = measured([("w0", worker()), ("w1", worker())], CHAT);
    let (_, one) = gateway.ask(BATCH, 'a', 20_000);
    let (_, other) = gateway.ask(BATCH, 'b', 20_000);
    assert_eq!([one, other], ["w0", "w1"].map(|it| format!("slice {it} to {FIRST_SLICE}")));
    let (long, _) = gateway.ask(BATCH, 'c', 20_000);
    let (short, step) = gateway.ask(BATCH, 'd', 2_000);
    assert_eq!(step, "wait");
    gateway.sit_out(short);
    assert_eq!([gateway.now_at(short), gateway.now_at(long)], ["aggregated w0", "wait"]);
}

#[test]
fn a_prompt_waits_for_the_slices_of_its_prefix_and_does_not_compute_them_again() {
    let mut gateway = measured([("w0", worker()), ("w1", worker())], CHAT);
    let (first, _) = gateway.ask_for(BATCH, &runs(&[('a', 4_000), ('b', 100)]));
    let (second, step) = gateway.ask_for(BATCH, &runs(&[('a', 4_000), ('c', 100)]));
    assert_eq!(step, "wait");
    assert_eq!(gateway.sliced(first, 90, 4_100, Some(0)), "aggregated w0");
    gateway.after(90).answer(first);
    assert_eq!(gateway.now_at(second), "aggregated w0");
}

#[test]
fn a_failed_slice_costs_no_retry_and_a_client_that_leaves_holds_nothing() {
    let mut gateway = one_worker(CHAT).with_rules(Rules { retries: 0, ..Rules::default() });
    let (request, _) = gateway.ask(BATCH, 'a', 9_000);
    assert_eq!(gateway.next(request, StepResult::Sliced(Err(Cause::Unsupported.because("404")))), "aggregated w0");
    assert_eq!(gateway.target(request).uncached_tokens, 9_000);
    gateway.end(request);
    let (request, _) = gateway.ask(BATCH, 'b', 9_000);
    gateway.send(Input::Cancel(request));
    assert!(gateway.fleet().is_idle());
    assert_eq!(gateway.ask(BATCH, 'b', 9_000).1, format!("slice w0 to {FIRST_SLICE}"));
}

#[test]
fn an_endpoint_that_loses_slices_gets_none_for_fifty_times_the_waste() {
    let mut gateway = one_worker(CHAT);
    let (request, _) = gateway.ask(BATCH, 'a', 9_000);
    gateway.sliced(request, 90, 9_000, Some(0));
    assert_eq!(gateway.sliced(request, 180, 9_000, Some(0)), "aggregated w0");
    gateway.end(request);
    assert_eq!(gateway.after(4_300).clone().ask(BATCH, 'b', 9_000).1, "aggregated w0");
    assert_eq!(gateway.after(100).ask(BATCH, 'b', 9_000).1, format!("slice w0 to {FIRST_SLICE}"));
}

#[test]
fn a_request_that_does_not_find_its_slices_stops_them_too() {
    let mut gateway = one_worker(CHAT);
    let (request, _) = gateway.ask(BATCH, 'a', 4_000);
    assert_eq!(gateway.sliced(request, 90, 4_000, Some(0)), "aggregated w0");
    gateway.after(90).answer(request);
    for (found, next) in [(2_173, format!("slice w0 to {FIRST_SLICE}")), (16, "aggregated w0".to_owned())] {
        let mut gateway = gateway.clone();
        gateway.send(Input::SlicesFound(request, found));
        gateway.end(request);
        assert_eq!(gateway.ask(BATCH, 'b', 9_000).1, next);
    }
}

#[test]
fn without_counts_of_cache_hits_the_time_of_slices_shows_that_they_are_lost() {
    for (is_kept, most_slices) in [(true, 18..25), (false, 5..9)] {
        let mut gateway = one_worker(CHAT);
        let (request, _) = gateway.ask(BATCH, 'a', 30_000);
        let mut count = 0;
        while let Step::Slice(slice) = gateway.step(request).clone() {
            gateway.sliced(request, if is_kept { 90 } else { slice.end / 25 }, 30_000, None);
            count += 1;
        }
        assert!(most_slices.contains(&count), "{count} slices");
    }
}

#[test]
fn a_long_prompt_that_cannot_be_sliced_leaves_an_endpoint_free() {
    let engines = || [("p0", prefill()), ("p1", prefill()), ("d0", decode())].map(|(it, status)| (it, sglang(status)));
    let mut gateway = measured(engines(), CHAT);
    let (first, step) = gateway.ask(BATCH, 'a', 30_000);
    assert_eq!(step, "concurrent p0 and d0");
    let (second, step) = gateway.ask(BATCH, 'b', 30_000);
    assert_eq!(step, "wait");
    assert_eq!(gateway.clone().ask(CHAT, 'c', 1_000).1, "concurrent p1 and d0");
    gateway.after(1_200).answer(first);
    assert!(gateway.now_at(second).starts_with("concurrent"));

    // Without a target, an endpoint is kept idle only until the prompt is due.
    let mut gateway = measured(engines(), PLAIN_CHAT);
    gateway.ask(BATCH, 'a', 90_000);
    let (second, _) = gateway.ask(BATCH, 'b', 10_000);
    let began = gateway.now;
    while gateway.now_at(second) == "wait" {
        gateway.sit_out(second);
    }
    assert_eq!(gateway.now.ms_since(began) / 100, 9, "twice the prompt's 460 ms");
    assert_eq!(gateway.now_at(second), "concurrent p1 and d0");
}

#[test]
fn a_late_chat_yields_to_those_that_can_be_in_time_but_not_for_ever() {
    let mut gateway = one_worker(CHAT);
    let mut inside = std::collections::VecDeque::from(['a', 'b'].map(|letter| gateway.ask(CHAT, letter, 4_000).0));
    let (late, step) = gateway.ask(CHAT, 'c', 4_000);
    assert_eq!(step, "wait");
    // Chats of 40 ms keep the endpoint busy.
    let began = gateway.now;
    gateway.after(160).answer(inside.pop_front().unwrap());
    gateway.after(40);
    for number in 0.. {
        let (chat, step) = gateway.ask_for(CHAT, &prompt(&format!("{number:04}").repeat(1_000)));
        assert_eq!(step, "aggregated w0");
        inside.push_back(chat);
        gateway.after(40);
        if number >= 2 {
            gateway.answer(inside.pop_front().unwrap());
        }
        if gateway.now_at(late) != "wait" {
            break;
        }
    }
    assert_eq!(gateway.now.ms_since(began) / 1_000, 9);
}

#[test]
fn a_less_urgent_class_gets_a_tenth_of_an_endpoint_that_chats_keep_busy() {
    let mut gateway = one_worker(PLAIN_CHAT);
    (0..100).for_each(|number| _ = gateway.ask_for(PLAIN_CHAT, &prompt(&format!("{number:04}").repeat(1_000))));
    gateway.change("w0", |status| status.load.running = 100);
    let batch = Vec::from_iter(('a'..='j').map(|letter| gateway.ask(BATCH, letter, 2_000).0));
    for _ in 0..300 {
        gateway.after(10).hand_off();
    }
    // Each takes 80 ms of the 3 s.
    assert_eq!(batch.iter().filter(|request| gateway.now_at(**request) != "wait").count(), 4);
}

#[test]
fn yielding_never_makes_a_request_time_out() {
    for wait_ms in [0, 100] {
        let mut gateway = one_worker(CHAT).with_rules(Rules { wait_ms, ..Rules::default() });
        gateway.ask(CHAT, 'a', 9_000);
        let (request, step) = gateway.ask(BATCH, 'b', 2_000);
        if step == "wait" {
            assert_eq!(gateway.sit_out(request), 90);
        }
        assert_eq!(gateway.now_at(request), "aggregated w0");
    }
}

#[test]
fn a_prompt_stops_yielding_before_its_time_to_live_runs_out() {
    let mut gateway = one_worker(CHAT);
    gateway.ask(CHAT, 'a', 9_000);
    let (request, _) = gateway.ask(Class { ttl_ms: Some(100), ..BATCH }, 'b', 2_000);
    assert_eq!(gateway.sit_out(request), 90);
    assert_eq!(gateway.now_at(request), "aggregated w0");
}

#[test]
fn an_endpoint_that_leaves_a_slice_unanswered_gets_none_for_a_minute() {
    let mut gateway = one_worker(CHAT);
    let (request, _) = gateway.ask(BATCH, 'a', 9_000);
    gateway.next(request, StepResult::Sliced(Err(Cause::Lost.because("no response"))));
    gateway.end(request);
    assert_eq!(gateway.after(59_000).clone().ask(BATCH, 'b', 9_000).1, "aggregated w0");
    assert!(gateway.after(1_000).ask(BATCH, 'b', 9_000).1.starts_with("slice"));
}

#[test]
fn a_backlog_of_long_prompts_is_begun_two_at_a_time() {
    let mut gateway = one_worker(CHAT);
    let backlog = Vec::from_iter(('a'..='f').map(|letter| gateway.ask(BATCH, letter, 20_000).0));
    // No slice ends, so only the prompts that have not begun can take the turns.
    for _ in 0..100 {
        gateway.after(10).hand_off();
    }
    assert_eq!(backlog.iter().filter(|request| gateway.now_at(**request) != "wait").count(), 2);
}

#[test]
fn a_prompt_that_has_begun_does_not_wait_behind_one_that_waits_for_it() {
    let mut gateway = one_worker(CHAT);
    let (first, _) = gateway.ask(BATCH, 'a', 30_000);
    let (second, _) = gateway.ask(BATCH, 'b', 30_000);
    gateway.sit_out(second);
    assert!(gateway.now_at(second).starts_with("slice"));
    // This prompt is shorter, and so it is due before both.
    assert_eq!(gateway.ask(BATCH, 'c', 9_000).1, "wait");
    gateway.sliced(first, 90, 30_000, Some(0));
    gateway.sliced(second, 90, 30_000, Some(0));
    assert!([first, second].iter().any(|request| gateway.now_at(*request).starts_with("slice")));
}

#[test]
fn a_class_that_another_keeps_off_the_endpoints_for_long_prompts_gets_its_share() {
    let engines = [("p0", prefill()), ("p1", prefill()), ("d0", decode())].map(|(it, status)| (it, sglang(status)));
    let mut gateway = measured(engines, CHAT);
    gateway.ask(Class { urgency: 50, ..BATCH }, 'a', 120_000);
    let (request, _) = gateway.ask(BATCH, 'b', 8_000);
    let began = gateway.now;
    while gateway.now_at(request) == "wait" {
        gateway.sit_out(request);
    }
    // The prompt takes about 350 ms.
    assert_eq!(gateway.now.ms_since(began) / 1_000, 3);
}

#[test]
fn a_long_prompt_gets_slots_although_short_ones_of_its_class_always_wait_for_them() {
    let mut gateway = one_worker(PLAIN_CHAT);
    gateway.change("w0", |status| status.load.max_sessions = 2);
    let (mut inside, _) = gateway.ask(PLAIN_CHAT, 'a', 1_000);
    let (long, step) = gateway.ask(PLAIN_CHAT, 'b', 20_000);
    assert_eq!(step, "wait");
    let short = Vec::from_iter(('c'..='z').map(|letter| gateway.ask(PLAIN_CHAT, letter, 100).0));
    gateway.after(40).answer(short[0]);
    for next in &short[1..3] {
        if gateway.now_at(long) == "wait" {
            gateway.after(40).answer(inside);
            gateway.end(inside);
            gateway.hand_off();
            inside = *next;
        }
    }
    assert!(gateway.now_at(long).starts_with("slice"));
}

#[test]
fn slices_leave_running_streams_the_time_that_their_target_needs() {
    let mut gateway = one_worker(PACED_CHAT);
    let (stream, _) = gateway.ask(PACED_CHAT, 'a', 300);
    gateway.after(20).answer(stream);
    let (batch, _) = gateway.ask(BATCH, 'b', 9_000);
    assert_eq!(gateway.sliced(batch, 90, 9_000, Some(0)), "wait");
    // A step of 10 ms may take 85 % of 40 ms, so prompts get 71 % of the time, and a slice of 90 ms needs 127.
    assert_eq!(gateway.clone().sit_out(batch), 127 - 90 - 18);
    gateway.end(stream);
    gateway.after(250).hand_off();
    assert!(gateway.now_at(batch).starts_with("slice"));
}

#[test]
fn batch_avoids_a_decode_engine_whose_strict_streams_are_too_slow_and_waits_if_all_are() {
    let mut gateway = measured([("p0", prefill()), ("d0", decode()), ("d1", decode())], PACED_CHAT);
    for letter in ['a', 'b'] {
        let (stream, _) = gateway.ask(PACED_CHAT, letter, 1_000);
        gateway.after(40).answer(stream);
    }
    gateway.change("d0", |status| status.load.token_time_ms = Some(35.0));
    gateway.change("d1", |status| status.load.token_time_ms = Some(33.0));
    for letter in ['c', 'd', 'e'] {
        let (request, _) = gateway.ask(BATCH, letter, 1_000);
        assert_eq!(gateway.after(40).next(request, prefilled()), "decode d1 from p0");
    }
    gateway.change("d1", |status| status.load.token_time_ms = Some(35.0));
    assert_eq!(gateway.ask(BATCH, 'f', 1_000).1, "wait");
    assert_eq!(gateway.ask(PACED_CHAT, 'g', 1_000).1, "prefill p0");
}

#[test]
fn a_decode_engine_computes_a_prompt_if_only_that_meets_the_target() {
    let mut gateway = measured([("p0", prefill()), ("d0", decode())], PACED_CHAT);
    let steps = ['a', 'b', 'c'].map(|letter| gateway.ask(PACED_CHAT, letter, 4_000));
    assert_eq!(steps.clone().map(|(_, step)| step), ["prefill p0", "prefill p0", "aggregated d0"]);
    gateway.after(160).answer(steps[2].0);
    assert_eq!(gateway.traces[&steps[2].0].not_split, Some(NotSplit::Target));
    gateway.change("d0", |status| status.load.token_time_ms = Some(33.0));
    assert_eq!(gateway.ask(PACED_CHAT, 'd', 8_000).1, "wait", "the stream has no slack");
}

#[test]
fn a_clients_own_target_makes_nobody_else_yield() {
    let demanding = Class { client_targets: Targets { ttft_us: Some(1_000), tpot_us: None }, ..BATCH };
    assert_eq!(one_worker(demanding).ask(BATCH, 'a', 4_000).1, "aggregated w0");
}

#[test]
fn a_gateway_minds_the_chats_and_the_slices_of_another() {
    let mut other = one_worker(CHAT);
    let mut gateway = one_worker(BATCH);
    other.ask(BATCH, 'a', 9_000);
    gateway.send(Input::Peer(name("g1"), other.fleet().peer_update(&mut None).0));
    let (request, step) = gateway.ask(BATCH, 'b', 9_000);
    assert_eq!(step, "wait");
    assert_eq!(gateway.sit_out(request), 91 - 18);
    assert!(gateway.now_at(request).starts_with("slice w0"));
}

/// Lets a long prompt wait for a turn, and overfills the queue with a short one of the class `next`. Returns the long
/// prompt's next step.
fn after_shedding(class: Class, next: Class, max_sessions: u32) -> String {
    let mut gateway = one_worker(CHAT);
    gateway.change("w0", |status| status.load.max_sessions = max_sessions);
    gateway.ask(CHAT, 'a', 4_000);
    let (long, step) = gateway.ask(class, 'b', 20_000);
    assert_eq!(step, "wait");
    gateway.send(Input::RequestLimit(2));
    assert_eq!(gateway.ask(next, 'c', 100).1, "aggregated w0");
    gateway.now_at(long)
}

#[test]
fn a_full_queue_lets_a_prompt_start_that_yields_only_within_its_class() {
    assert_eq!(after_shedding(CHAT, CHAT, 10), "aggregated w0");
}

#[test]
fn a_full_queue_rejects_a_prompt_that_yields_to_a_more_urgent_class_or_cannot_start() {
    assert_eq!(after_shedding(BATCH, CHAT, 10), "503 engines_full");
    assert_eq!(after_shedding(CHAT, Class { urgency: 90, ..CHAT }, 10), "503 engines_full");
    assert_eq!(after_shedding(CHAT, CHAT, 2), "503 engines_full");
}

#[test]
fn a_dry_run_chooses_as_the_router_does_but_remembers_no_prompt() {
    let mut live = one_worker(CHAT);
    let mut dry = Gateway { router: live.router.for_dry_run(), ..live.clone() };
    let known = live.fleet().engines.prefixes(&name("w0"), 0);
    assert_eq!(dry.ask(CHAT, 'a', 4_000), live.ask(CHAT, 'a', 4_000));
    assert_eq!(dry.fleet().engines.prefixes(&name("w0"), 0), known);
    assert!(live.fleet().engines.prefixes(&name("w0"), 0).len() > known.len());
}
