use super::*;

const LIMITS: Limits = Limits { stuck_after_ms: 30_000, bytes_per_token: 100, max_sessions: 8 };

fn at(seconds: u64) -> Now {
    Now { mono: Mono(seconds * 1_000_000_000), wall_ms: 1_000_000 + seconds * 1_000 }
}

fn healthy(metrics: EngineMetrics) -> Poll {
    Poll { health: Health::Well, ranks: vec![(0, metrics)], models: None }
}

fn broken() -> Poll {
    Poll { health: Health::Broken("refused".to_owned()), ranks: Vec::new(), models: None }
}

#[test]
fn one_failed_health_check_means_dead_and_one_success_up() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    assert_eq!(tracker.status().state, State::Unknown);
    assert_eq!(
        tracker.update(at(1), LIMITS, healthy(EngineMetrics { running: 2, ..EngineMetrics::default() })).state,
        State::Up
    );
    let status = tracker.update(at(2), LIMITS, broken());
    assert_eq!((status.state, status.since_ms, status.load.running), (State::Dead, 1_002_000, 0));
    assert_eq!(tracker.update(at(3), LIMITS, broken()).since_ms, 1_002_000, "since it died");
    assert_eq!(tracker.update(at(4), LIMITS, healthy(EngineMetrics::default())).state, State::Up);
}

#[test]
fn only_repeated_timeouts_mean_dead() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let late = || Poll { health: Health::Late("no answer".to_owned()), ranks: Vec::new(), models: None };
    assert_eq!(tracker.update(at(0), LIMITS, late()).state, State::Unknown, "its agent has just started");
    tracker.update(at(1), LIMITS, healthy(EngineMetrics { running: 7, ..EngineMetrics::default() }));
    for second in 2..4 {
        let status = tracker.update(at(second), LIMITS, late());
        assert_eq!((status.state, status.load.running), (State::Up, 7));
    }
    assert_eq!(tracker.update(at(4), LIMITS, late()).state, State::Dead);
}

#[test]
fn requests_without_progress_mean_stuck() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let running = |running, work| healthy(EngineMetrics { running, work, ..EngineMetrics::default() });
    tracker.update(at(0), LIMITS, running(1, 5.0));
    assert_eq!(tracker.update(at(29), LIMITS, running(1, 5.0)).state, State::Up);
    let status = tracker.update(at(30), LIMITS, running(1, 5.0));
    assert_eq!((status.state, status.detail.as_str()), (State::Stuck, "no progress on 1 requests for 30 s"));
    assert_eq!(tracker.update(at(31), LIMITS, running(1, 6.0)).state, State::Up, "it works again");
    tracker.update(at(32), LIMITS, running(0, 6.0));
    assert_eq!(tracker.update(at(99), LIMITS, running(0, 6.0)).state, State::Up, "nothing to do");
    assert_eq!(tracker.update(at(100), LIMITS, running(1, 6.0)).state, State::Up, "it has just begun");
    let waiting = || healthy(EngineMetrics { waiting: 1, work: 6.0, ..EngineMetrics::default() });
    tracker.update(at(101), LIMITS, running(0, 6.0));
    tracker.update(at(102), LIMITS, waiting());
    assert_eq!(tracker.update(at(190), LIMITS, waiting()).state, State::Up, "its KV may still arrive");
    assert_eq!(tracker.update(at(192), LIMITS, waiting()).state, State::Stuck);
}

#[test]
fn the_token_time_is_recent_and_expires() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let tokens =
        |token_seconds, token_count| healthy(EngineMetrics { token_seconds, token_count, ..EngineMetrics::default() });
    assert_eq!(tracker.update(at(0), LIMITS, tokens(10.0, 100.0)).load.token_time_ms, None);
    assert_eq!(tracker.update(at(1), LIMITS, tokens(10.5, 110.0)).load.token_time_ms, Some(50.0));
    for second in 2..=10 {
        tracker.update(at(second), LIMITS, tokens(10.5, 110.0));
    }
    assert_eq!(tracker.update(at(30), LIMITS, tokens(10.5, 110.0)).load.token_time_ms, Some(50.0), "kept while idle");
    assert_eq!(tracker.update(at(31), LIMITS, tokens(10.5, 110.0)).load.token_time_ms, None, "expired");
    tracker.update(at(41), LIMITS, tokens(10.8, 120.0));
    assert_eq!(tracker.update(at(42), LIMITS, tokens(0.1, 1.0)).load.token_time_ms, None, "another process");
}

#[test]
fn earlier_tokens_do_not_hide_a_slowdown() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut metrics = EngineMetrics::default();
    for (second, tokens) in (0..).zip([100.0; 8].into_iter().chain([4.0; 2])) {
        metrics.token_seconds += 1.0;
        metrics.token_count += tokens;
        tracker.update(at(second), LIMITS, healthy(metrics));
    }
    assert_eq!(tracker.status().load.token_time_ms, Some(250.0));
}

/// Polls an engine with ten running requests, once a second. Each entry of `polls` holds the steps taken and the prompt
/// tokens begun since the previous poll. Returns the token time after each poll.
fn token_times(polls: &[(f64, f64)]) -> Vec<Option<f64>> {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut metrics = EngineMetrics { running: 10, ..EngineMetrics::default() };
    let poll = |(second, (steps, prompt_tokens)): (u64, &(f64, f64))| {
        metrics.token_seconds += 10.0;
        metrics.token_count += steps * 10.0;
        metrics.computed_tokens += prompt_tokens;
        tracker.update(at(second), LIMITS, healthy(metrics)).load.token_time_ms
    };
    (0..).zip(polls).map(poll).collect()
}

#[test]
fn steps_that_compute_prompts_do_not_change_the_token_time() {
    let decoding = (50.0, 0.0);
    let computing = (5.0, 10_000.0);
    let busy = token_times(&[decoding, decoding, decoding, computing, computing, computing, computing]);
    assert_eq!(busy[2..], [Some(20.0); 5]);
    let mixed = token_times(&[decoding, decoding, decoding, (25.0, 2_500.0), (50.0, 9_000.0), (50.0, 9_000.0)]);
    assert_eq!(mixed[2..], [Some(20.0); 4], "whether prompts cost this engine more or less than usual");
    let late = token_times(&[decoding, decoding, decoding, (50.0, 25_000.0), (5.0, 0.0), (5.0, 0.0)]);
    assert_eq!(late[2..], [Some(20.0); 4], "a long prompt began just before a poll");
    let drift = token_times(&[decoding, decoding, decoding, (16.0, 2_048.0), (16.0, 2_048.0)]);
    assert_eq!(drift[4], Some(20.83), "prompts cost this engine much, and its steps have grown a little");
    let slow = token_times(&[decoding, decoding, decoding, (5.0, 0.0), (5.0, 0.0)]);
    assert_eq!(slow[4], Some(200.0), "the same steps without prompts");
}

#[test]
fn one_poll_after_a_long_interval_shows_a_whole_slowdown_beside_prompts() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut metrics = EngineMetrics { running: 10, ..EngineMetrics::default() };
    // Without prompts, the last steps would take 80 ms each. Their 64 prompt tokens per step add a quarter to that.
    for (second, steps, prompt_tokens) in [(0, 200.0, 0.0), (4, 200.0, 0.0), (8, 200.0, 0.0), (12, 40.0, 2_560.0)] {
        metrics.token_seconds += 40.0;
        metrics.token_count += steps * 10.0;
        metrics.computed_tokens += prompt_tokens;
        tracker.update(at(second), LIMITS, healthy(metrics));
    }
    assert_eq!(tracker.status().load.token_time_ms, Some(80.0));
}

#[test]
fn the_wait_of_a_preempted_request_does_not_raise_the_token_time() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut metrics = EngineMetrics { running: 1, ..EngineMetrics::default() };
    for (second, longest_gap) in [(0, 0.02), (1, 0.02), (2, 30.0)] {
        metrics.token_seconds += 49.0 * 0.02 + longest_gap;
        metrics.token_count += 50.0;
        metrics.token_buckets.add(0.025, 49.0);
        metrics.token_buckets.add(40.0, 50.0);
        tracker.update(at(second), LIMITS, healthy(metrics));
    }
    assert_eq!(tracker.status().load.token_time_ms, Some(25.0), "the mean is 320");
}

#[test]
fn the_token_size_is_measured_from_transfers() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let fetched = |fetched_bytes, fetched_tokens| {
        healthy(EngineMetrics { fetched_bytes, fetched_tokens, ..EngineMetrics::default() })
    };
    assert_eq!(tracker.update(at(0), LIMITS, fetched(9e5, 100.0)).load.bytes_per_token, 100, "too few");
    assert_eq!(tracker.update(at(1), LIMITS, fetched(9e6, 1_000.0)).load.bytes_per_token, 9_000);
    assert_eq!(tracker.update(at(2), LIMITS, fetched(9.1e6, 1_000.0)).load.bytes_per_token, 9_000, "within tolerance");
    assert_eq!(tracker.update(at(3), LIMITS, broken()).load.bytes_per_token, 9_000, "kept");
}

#[test]
fn sleep_is_reported_and_models_keep_their_first_timestamp() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let model = |created| vec![Model { id: "m".to_owned(), created, ..Model::default() }];
    let asleep = EngineMetrics { asleep: true, ..EngineMetrics::default() };
    tracker.update(at(0), LIMITS, Poll { models: Some(model(5)), ..healthy(asleep) });
    let status = tracker.update(at(1), LIMITS, Poll { models: Some(model(6)), ..healthy(asleep) });
    assert_eq!((status.state, status.models[0].created), (State::Asleep, 5));
}

fn ranks(metrics: &[EngineMetrics]) -> Poll {
    Poll { ranks: (4..).zip(metrics.iter().copied()).collect(), ..healthy(EngineMetrics::default()) }
}

#[test]
fn a_stuck_rank_leaves_its_engine_up_until_all_are_stuck() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let running = |work| EngineMetrics { running: 1, work, ..EngineMetrics::default() };
    tracker.update(at(0), LIMITS, ranks(&[running(1.0), running(1.0)]));
    let status = tracker.update(at(30), LIMITS, ranks(&[running(2.0), running(1.0)]));
    assert_eq!((status.state, status.load.running), (State::Up, 2));
    assert_eq!(Vec::from_iter(status.ranks.iter().map(|rank| rank.state)), [State::Up, State::Stuck]);
    assert_eq!(status.detail, "rank 5 is stuck: no progress on 1 requests for 30 s");
    assert_eq!(tracker.update(at(60), LIMITS, ranks(&[running(2.0), running(1.0)])).state, State::Stuck);
}

#[test]
fn the_session_limit_is_divided_among_the_ranks() {
    for (max_sessions, shares) in [(8, [3, 3, 2]), (2, [1, 1, 1]), (0, [0, 0, 0])] {
        let mut tracker = StatusTracker::new(EngineStatus::default());
        let status = tracker.update(at(0), Limits { max_sessions, ..LIMITS }, ranks(&[EngineMetrics::default(); 3]));
        assert_eq!(status.load.max_sessions, max_sessions);
        assert_eq!(Vec::from_iter(status.ranks.iter().map(|rank| rank.load.max_sessions)), shares);
    }
}

#[test]
fn an_engine_that_is_not_ready_finishes_its_requests_until_they_are_stuck() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let running = |work| healthy(EngineMetrics { running: 1, work, ..EngineMetrics::default() });
    let unready = |work| Poll { health: Health::Broken("503".to_owned()), ..running(work) };
    assert!(!tracker.update(at(0), LIMITS, unready(0.0)).is_finishing, "it is still loading");
    tracker.update(at(1), LIMITS, running(1.0));
    for (second, work, is_finishing) in [(2, 2.0, true), (90, 3.0, true), (119, 3.0, true), (120, 3.0, false)] {
        let status = tracker.update(at(second), LIMITS, unready(work));
        assert_eq!((status.state, status.is_finishing), (State::Dead, is_finishing), "{second}");
    }
}

#[test]
fn the_last_load_does_not_outlast_the_metrics() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    tracker.update(at(0), LIMITS, healthy(EngineMetrics { running: 8, kv_tokens: 100, ..EngineMetrics::default() }));
    let found = [1, 2, 3].map(|second| {
        let rank = &tracker.update(at(second), LIMITS, ranks(&[])).ranks[0];
        (rank.state, rank.load.running, rank.load.kv_tokens_free)
    });
    assert_eq!(found, [(State::Up, 8, 0), (State::Up, 8, 0), (State::Up, 0, 100)]);
}

#[test]
fn metrics_that_a_trial_shows_to_be_stale_are_ignored_until_they_change() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let running = |work| healthy(EngineMetrics { running: 8, work, ..EngineMetrics::default() });
    tracker.update(at(0), LIMITS, running(1.0));
    assert_eq!(tracker.update(at(30), LIMITS, running(1.0)).state, State::Stuck);
    assert_eq!(tracker.begin_trial(), Some(0));
    assert_eq!(tracker.clone().update(at(31), LIMITS, running(1.01)).state, State::Stuck, "the trial is admitted");
    tracker.end_trial(true);
    for (second, work, is_read) in [(31, 1.0, false), (99, 1.0, false), (100, 2.0, true)] {
        let status = tracker.update(at(second), LIMITS, running(work));
        assert_eq!((status.state, status.load.is_read, status.load.running > 0), (State::Up, is_read, is_read));
    }
}

/// Polls two ranks with ten requests each, once a second. After three polls with steps of 20 ms, the second rank begins
/// a long prompt, and from then on the ranks' steps take the times in `step_ms`.
fn beside_a_long_prompt(step_ms: [f64; 2]) -> EngineStatus {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut both = [EngineMetrics { running: 10, ..EngineMetrics::default() }; 2];
    for second in 0..8 {
        both[1].computed_tokens = if second < 3 { 0.0 } else { 120_000.0 };
        for (metrics, step_ms) in both.iter_mut().zip(step_ms) {
            metrics.token_seconds += 10.0;
            metrics.token_count += 10_000.0 / if second < 3 { 20.0 } else { step_ms };
        }
        tracker.update(at(second), LIMITS, ranks(&both));
    }
    tracker.status().clone()
}

#[test]
fn a_siblings_prompt_explains_long_steps_only_if_the_ranks_step_together() {
    for (step_ms, token_ms, steps_together) in
        [([250.0, 250.0], 20.0, true), ([20.0, 250.0], 20.0, false), ([1_000.0, 250.0], 1_000.0, false)]
    {
        let status = beside_a_long_prompt(step_ms);
        let found = (status.ranks[0].load.token_time_ms, status.steps_together);
        assert_eq!(found, (Some(token_ms), steps_together), "{step_ms:?}");
    }
}

#[test]
fn accepted_drafts_shorten_the_token_time_and_are_reported() {
    let mut tracker = StatusTracker::new(EngineStatus::default());
    let mut metrics = EngineMetrics { running: 1, ..EngineMetrics::default() };
    for second in 0..3 {
        metrics.token_seconds += 1.0;
        metrics.token_count += 100.0;
        metrics.accepted_tokens += 60.0;
        tracker.update(at(second), LIMITS, healthy(metrics));
    }
    let rank = &tracker.status().ranks[0];
    assert_eq!((rank.load.token_time_ms, rank.tokens_per_step), (Some(10.0), Some(2.5)));
}
