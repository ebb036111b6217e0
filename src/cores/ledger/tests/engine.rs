//! Tests of how engine reports affect delivered leases, and of silence detection.

use super::*;

fn report(active_sessions: u32, adopted: Option<&[&Lease]>, as_of_ms: u64) -> EngineWord {
    let adopted = adopted.map(|leases| leases.iter().map(|lease| lease.id.clone()).collect());
    EngineWord { active_sessions, adopted, as_of_ms: Some(as_of_ms), ..EngineWord::default() }
}

/// Adds the engine's start time to a report.
fn with_start_time(started_ms: u64, report: EngineWord) -> EngineWord {
    EngineWord { started_ms: Some(started_ms), ..report }
}

fn delivered(harness: &mut Harness) -> Lease {
    let lease = harness.grant(1);
    harness.deliver(&lease).unwrap();
    harness.advance_ms(10);
    lease
}

#[test]
fn idle_report_frees_a_lease_not_adopted_in_time() {
    for adopted in [Some(&[][..]), None] {
        let mut harness = Harness::new(settings());
        let lease = delivered(&mut harness);
        let idle = |harness: &Harness| with_start_time(5, report(0, adopted, harness.now.wall_ms));
        assert!(harness.engine(idle(&harness)));
        harness.advance_ms(lease.ttl_ms - 1);
        assert!(harness.engine(idle(&harness)), "a second idle report does not extend the time");
        harness.advance_ms(1);
        harness.tick();
        assert_eq!(harness.stage(&lease), Some(Stage::Delivered), "a stalled engine may still use the lease");
        assert!(harness.engine(idle(&harness)));
        assert_eq!(harness.stage(&lease), None);
        assert_eq!(harness.ledger.quote().kv_bytes_free, 8 * PAGE_BYTES);
    }
}

#[test]
fn lease_adopted_after_an_idle_report_or_possibly_queued_is_kept() {
    let mut harness = Harness::new(settings());
    let first = delivered(&mut harness);
    let next = delivered(&mut harness);
    harness.engine(with_start_time(5, report(0, Some(&[]), harness.now.wall_ms)));
    harness.advance_ms(10);
    harness.engine(report(1, Some(&[&first]), harness.now.wall_ms));
    harness.advance_ms(100_000);
    harness.release(&first);
    harness.engine(report(0, Some(&[]), harness.now.wall_ms));
    assert_eq!(harness.stage(&next), Some(Stage::Delivered), "its TTL starts only when the engine is idle");
    harness.advance_ms(10);
    harness.engine(report(1, Some(&[&next]), harness.now.wall_ms));
    harness.advance_ms(100_000);
    harness.engine(report(0, Some(&[]), harness.now.wall_ms));
    assert_eq!(harness.stage(&next), Some(Stage::Delivered));
}

/// An engine need not send `started`. It then keeps its leases until it releases them.
#[test]
fn engine_that_omits_start_or_reading_time_keeps_its_leases() {
    let idle = |as_of_ms| EngineWord { as_of_ms, ..report(0, Some(&[]), 0) };
    for has_reading_time in [false, true] {
        let mut harness = Harness::new(settings());
        let lease = delivered(&mut harness);
        for _ in 0..3 {
            let now_ms = harness.now.wall_ms;
            harness.engine(if has_reading_time { idle(Some(now_ms)) } else { with_start_time(5, idle(None)) });
            harness.advance_ms(100_000);
        }
        assert_eq!(harness.stage(&lease), Some(Stage::Delivered));
    }
}

#[test]
fn engine_restart_frees_earlier_deliveries_unless_it_names_them() {
    let mut harness = Harness::new(settings());
    harness.engine(with_start_time(5, report(0, Some(&[]), harness.now.wall_ms)));
    let lost = delivered(&mut harness);
    let taken = delivered(&mut harness);
    harness.engine(with_start_time(5, report(2, Some(&[&lost, &taken]), harness.now.wall_ms)));
    harness.advance_ms(1);
    harness.engine(report(2, Some(&[&lost, &taken]), harness.now.wall_ms));
    assert_eq!(harness.ledger.held().count(), 2, "a report without a start time is not a restart");
    harness.advance_ms(1);
    harness.engine(with_start_time(4, report(1, Some(&[&taken]), harness.now.wall_ms)));
    assert_eq!((harness.stage(&lost), harness.stage(&taken)), (None, Some(Stage::Delivered)));
}

#[test]
fn clock_step_neither_blocks_reports_nor_counts_sessions_twice() {
    for step_ms in [-900_000_i64, 3_600_000] {
        let mut harness = Harness::new(settings());
        harness.engine(report(0, None, harness.now.wall_ms));
        let lease = delivered(&mut harness);
        harness.now.wall_ms = harness.now.wall_ms.checked_add_signed(step_ms).unwrap();
        harness.advance_ms(1_000);
        assert!(harness.engine(report(1, None, harness.now.wall_ms - 150)), "{step_ms}");
        assert_eq!(harness.ledger.quote().active_sessions, 1, "{step_ms}: the engine's count includes the lease");
        assert!(!harness.engine(report(2, None, harness.now.wall_ms - 200)), "{step_ms}: an older report is ignored");
        assert!(harness.release(&lease));
    }
}

#[test]
fn delivery_is_listed_until_it_is_adopted() {
    let mut harness = Harness::new(settings());
    let waiting = |harness: &Harness| harness.ledger.landed().map(|(lease, ..)| lease.number).collect::<Vec<_>>();
    let later = harness.grant(1);
    let first = harness.grant(1);
    harness.deliver(&first).unwrap();
    harness.advance_ms(1);
    harness.deliver(&later).unwrap();
    assert!(!harness.ledger.engine_tells_its_lives());
    harness.engine(with_start_time(5, report(0, Some(&[]), harness.now.wall_ms)));
    assert!(harness.ledger.engine_tells_its_lives());
    assert_eq!(waiting(&harness), [first.id.number, later.id.number]);
    let (_, arrived, landed) = harness.ledger.landed().next().unwrap();
    assert_eq!((arrived.source, landed), (name("p0"), Landed { bytes: 1, hash: None }));
    harness.engine(report(1, Some(&[&first]), harness.now.wall_ms));
    assert_eq!(waiting(&harness), [later.id.number]);
    harness.release(&later);
    assert_eq!(waiting(&harness), [0; 0]);
}

/// A gap is silence for an engine that reported twice a second, but not for one that reports on change.
#[test]
fn periodic_engine_that_stops_reporting_is_silent() {
    let send_reports = |harness: &mut Harness, sessions: &[u32]| {
        for &sessions in sessions {
            harness.advance_ms(500);
            harness.engine(report(sessions, None, harness.now.wall_ms));
        }
    };
    let mut harness = Harness::new(settings());
    send_reports(&mut harness, &[0, 0, 0, 0]);
    assert_eq!(harness.ledger.deadline(), Some(harness.now.mono.plus_ms(10_000)));
    harness.advance_ms(9_999);
    harness.tick();
    assert!(!harness.ledger.engine_is_silent());
    harness.advance_ms(1);
    let out = harness.tick();
    assert!(
        harness.ledger.engine_is_silent() && out.iter().any(|o| matches!(o, Output::Load(_))),
        "the silence is published to the mesh"
    );
    harness.advance_ms(5_000);
    assert_eq!(harness.ledger.engine_silent_ms(harness.now), Some(15_000));
    send_reports(&mut harness, &[0]);
    assert!(!harness.ledger.engine_is_silent());

    let mut harness = Harness::new(settings());
    send_reports(&mut harness, &[0, 1, 2, 1, 1, 0, 0, 1, 1, 0, 0]);
    // Sessions run back to back.
    for _ in 0..5 {
        let lease = delivered(&mut harness);
        harness.engine(report(1, Some(&[&lease]), harness.now.wall_ms));
        harness.release(&lease);
    }
    harness.advance_ms(1_000_000);
    harness.tick();
    assert!(!harness.ledger.engine_is_silent());
}

#[test]
fn regular_interval_detects_silence_only_while_sessions_run() {
    for (last, is_missed) in [(3, true), (0, false)] {
        let mut harness = Harness::new(settings());
        for (sessions, pause_ms) in (1..12).chain([last]).zip([480, 520].into_iter().cycle()) {
            harness.advance_ms(pause_ms);
            harness.engine(report(sessions, None, harness.now.wall_ms));
        }
        harness.advance_ms(10_000);
        harness.tick();
        assert_eq!(harness.ledger.engine_is_silent(), is_missed);
    }
}

#[test]
fn lease_that_ran_but_was_never_adopted_is_freed_when_the_engine_is_idle() {
    for (ran, has_named, left) in [(2, false, 0), (1, false, 2), (2, true, 2)] {
        let mut harness = Harness::new(settings());
        let both = [&delivered(&mut harness), &delivered(&mut harness)];
        harness.engine(EngineWord { as_of_ms: None, ..report(ran, has_named.then_some(&both), 0) });
        harness.advance_ms(1_000);
        harness.engine(report(0, Some(&[]), harness.now.wall_ms));
        assert_eq!(harness.ledger.held().count(), left, "{ran} ran, named: {has_named}");
    }
}

#[test]
fn delivery_during_an_engine_restart_belongs_to_the_new_incarnation() {
    let mut harness = Harness::new(settings());
    harness.engine(with_start_time(5, report(0, Some(&[]), harness.now.wall_ms)));
    harness.advance_ms(10);
    let lease = delivered(&mut harness);
    harness.engine(with_start_time(6, report(0, Some(&[]), harness.now.wall_ms)));
    assert_eq!(harness.ledger.landed().count(), 1);
    harness.engine(with_start_time(6, report(1, Some(&[&lease]), harness.now.wall_ms)));
    assert!(!harness.engine(with_start_time(5, EngineWord::default())));
    assert_eq!(harness.stage(&lease), Some(Stage::Delivered));
    harness.advance_ms(10_000);
    assert!(harness.engine(with_start_time(5, EngineWord::default())), "accepted once the other incarnation is silent");
}

#[test]
fn delivery_after_a_reading_is_not_included_in_it() {
    let mut harness = Harness::new(settings());
    let reading = report(1, None, harness.now.wall_ms);
    let lease = delivered(&mut harness);
    harness.engine(reading);
    harness.engine(report(0, Some(&[]), harness.now.wall_ms));
    assert_eq!(harness.stage(&lease), Some(Stage::Delivered));
}
