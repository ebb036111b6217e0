//! Tests of how engine reports affect delivered leases, and of silence detection.

use super::*;

fn word(active_sessions: u32, adopted: Option<&[&Lease]>, as_of_ms: u64) -> EngineWord {
    let adopted = adopted.map(|leases| leases.iter().map(|lease| lease.id.clone()).collect());
    EngineWord { active_sessions, adopted, as_of_ms: Some(as_of_ms), ..EngineWord::default() }
}

/// Adds the engine's start time to a report.
fn of_life(started_ms: u64, word: EngineWord) -> EngineWord {
    EngineWord { started_ms: Some(started_ms), ..word }
}

fn delivered(desk: &mut Desk) -> Lease {
    let lease = desk.grant(1);
    desk.deliver(&lease).unwrap();
    desk.pass(10);
    lease
}

#[test]
fn idle_report_frees_a_lease_not_adopted_in_time() {
    for adopted in [Some(&[][..]), None] {
        let mut desk = Desk::new(settings());
        let lease = delivered(&mut desk);
        let idle = |desk: &Desk| of_life(5, word(0, adopted, desk.now.wall_ms));
        assert!(desk.engine(idle(&desk)));
        desk.pass(lease.ttl_ms - 1);
        assert!(desk.engine(idle(&desk)), "which gives it no more time");
        desk.pass(1);
        desk.tick();
        assert_eq!(desk.stage(&lease), Some(Stage::Delivered), "it may stand still, and have it");
        assert!(desk.engine(idle(&desk)));
        assert_eq!(desk.stage(&lease), None);
        assert_eq!(desk.ledger.quote().kv_bytes_free, 8 * PAGE_BYTES);
    }
}

#[test]
fn lease_adopted_after_an_idle_report_or_possibly_queued_is_kept() {
    let mut desk = Desk::new(settings());
    let (first, next) = (delivered(&mut desk), delivered(&mut desk));
    desk.engine(of_life(5, word(0, Some(&[]), desk.now.wall_ms)));
    desk.pass(10);
    desk.engine(word(1, Some(&[&first]), desk.now.wall_ms));
    desk.pass(100_000);
    desk.release(&first);
    desk.engine(word(0, Some(&[]), desk.now.wall_ms));
    assert_eq!(desk.stage(&next), Some(Stage::Delivered), "its time begins once nothing is before it");
    desk.pass(10);
    desk.engine(word(1, Some(&[&next]), desk.now.wall_ms));
    desk.pass(100_000);
    desk.engine(word(0, Some(&[]), desk.now.wall_ms));
    assert_eq!(desk.stage(&next), Some(Stage::Delivered));
}

/// Engines written for 0.1 do not send `started`, and keep their leases until they release them.
#[test]
fn engine_that_omits_start_or_reading_time_keeps_its_leases() {
    let idle = |as_of_ms| EngineWord { as_of_ms, ..word(0, Some(&[]), 0) };
    for says_when_it_read in [false, true] {
        let mut desk = Desk::new(settings());
        let lease = delivered(&mut desk);
        for _ in 0..3 {
            let now_ms = desk.now.wall_ms;
            desk.engine(if says_when_it_read { idle(Some(now_ms)) } else { of_life(5, idle(None)) });
            desk.pass(100_000);
        }
        assert_eq!(desk.stage(&lease), Some(Stage::Delivered));
    }
}

#[test]
fn engine_restart_frees_earlier_deliveries_unless_it_names_them() {
    let mut desk = Desk::new(settings());
    desk.engine(of_life(5, word(0, Some(&[]), desk.now.wall_ms)));
    let (lost, taken) = (delivered(&mut desk), delivered(&mut desk));
    desk.engine(of_life(5, word(2, Some(&[&lost, &taken]), desk.now.wall_ms)));
    desk.pass(1);
    desk.engine(word(2, Some(&[&lost, &taken]), desk.now.wall_ms));
    assert_eq!(desk.ledger.held().count(), 2, "a word that does not say it is of the same life");
    desk.pass(1);
    desk.engine(of_life(4, word(1, Some(&[&taken]), desk.now.wall_ms)));
    assert_eq!((desk.stage(&lost), desk.stage(&taken)), (None, Some(Stage::Delivered)));
}

#[test]
fn clock_step_neither_blocks_reports_nor_counts_sessions_twice() {
    for step_ms in [-900_000_i64, 3_600_000] {
        let mut desk = Desk::new(settings());
        desk.engine(word(0, None, desk.now.wall_ms));
        let lease = delivered(&mut desk);
        desk.now.wall_ms = desk.now.wall_ms.checked_add_signed(step_ms).unwrap();
        desk.pass(1_000);
        assert!(desk.engine(word(1, None, desk.now.wall_ms - 150)), "{step_ms}");
        assert_eq!(desk.ledger.quote().active_sessions, 1, "{step_ms}: the lease is in the engine's number");
        assert!(!desk.engine(word(2, None, desk.now.wall_ms - 200)), "{step_ms}: an older reading is none");
        assert!(desk.release(&lease));
    }
}

#[test]
fn delivery_is_listed_until_it_is_adopted() {
    let mut desk = Desk::new(settings());
    let waiting = |desk: &Desk| desk.ledger.landed().map(|(lease, ..)| lease.number).collect::<Vec<_>>();
    let (later, first) = (desk.grant(1), desk.grant(1));
    desk.deliver(&first).unwrap();
    desk.pass(1);
    desk.deliver(&later).unwrap();
    assert!(!desk.ledger.engine_tells_its_lives());
    desk.engine(of_life(5, word(0, Some(&[]), desk.now.wall_ms)));
    assert!(desk.ledger.engine_tells_its_lives());
    assert_eq!(waiting(&desk), [first.id.number, later.id.number]);
    let (_, arrived, landed) = desk.ledger.landed().next().unwrap();
    assert_eq!((arrived.source, landed), (name("p0"), Landed { bytes: 1, hash: [0; 32] }));
    desk.engine(word(1, Some(&[&first]), desk.now.wall_ms));
    assert_eq!(waiting(&desk), [later.id.number]);
    desk.release(&later);
    assert_eq!(waiting(&desk), [0; 0]);
}

/// A gap is silence for an engine that reported twice a second, but not for one that reports on change.
#[test]
fn periodic_engine_that_stops_reporting_is_silent() {
    let speaks = |desk: &mut Desk, sessions: &[u32]| {
        for &sessions in sessions {
            desk.pass(500);
            desk.engine(word(sessions, None, desk.now.wall_ms));
        }
    };
    let mut desk = Desk::new(settings());
    speaks(&mut desk, &[0, 0, 0, 0]);
    assert_eq!(desk.ledger.deadline(), Some(desk.now.mono.plus_ms(10_000)));
    desk.pass(9_999);
    desk.tick();
    assert!(!desk.ledger.engine_is_silent());
    desk.pass(1);
    let out = desk.tick();
    assert!(desk.ledger.engine_is_silent() && out.iter().any(|o| matches!(o, Output::Load(_))), "the mesh hears of it");
    desk.pass(5_000);
    assert_eq!(desk.ledger.engine_silent_ms(desk.now), Some(15_000));
    speaks(&mut desk, &[0]);
    assert!(!desk.ledger.engine_is_silent());

    let mut desk = Desk::new(settings());
    speaks(&mut desk, &[0, 1, 2, 1, 1, 0, 0, 1, 1, 0, 0]);
    // One session follows the other.
    for _ in 0..5 {
        let lease = delivered(&mut desk);
        desk.engine(word(1, Some(&[&lease]), desk.now.wall_ms));
        desk.release(&lease);
    }
    desk.pass(1_000_000);
    desk.tick();
    assert!(!desk.ledger.engine_is_silent());
}

#[test]
fn regular_interval_detects_silence_only_while_sessions_run() {
    for (last, is_missed) in [(3, true), (0, false)] {
        let mut desk = Desk::new(settings());
        for (sessions, pause_ms) in (1..12).chain([last]).zip([480, 520].into_iter().cycle()) {
            desk.pass(pause_ms);
            desk.engine(word(sessions, None, desk.now.wall_ms));
        }
        desk.pass(10_000);
        desk.tick();
        assert_eq!(desk.ledger.engine_is_silent(), is_missed);
    }
}

#[test]
fn lease_that_ran_but_was_never_adopted_is_freed_when_the_engine_is_idle() {
    for (ran, has_named, left) in [(2, false, 0), (1, false, 2), (2, true, 2)] {
        let mut desk = Desk::new(settings());
        let both = [&delivered(&mut desk), &delivered(&mut desk)];
        desk.engine(EngineWord { as_of_ms: None, ..word(ran, has_named.then_some(&both), 0) });
        desk.pass(1_000);
        desk.engine(word(0, Some(&[]), desk.now.wall_ms));
        assert_eq!(desk.ledger.held().count(), left, "{ran} ran, named: {has_named}");
    }
}

#[test]
fn delivery_during_an_engine_restart_belongs_to_the_new_incarnation() {
    let mut desk = Desk::new(settings());
    desk.engine(of_life(5, word(0, Some(&[]), desk.now.wall_ms)));
    desk.pass(10);
    let lease = delivered(&mut desk);
    desk.engine(of_life(6, word(0, Some(&[]), desk.now.wall_ms)));
    assert_eq!(desk.ledger.landed().count(), 1);
    desk.engine(of_life(6, word(1, Some(&[&lease]), desk.now.wall_ms)));
    assert!(!desk.engine(of_life(5, EngineWord::default())));
    assert_eq!(desk.stage(&lease), Some(Stage::Delivered));
    desk.pass(10_000);
    assert!(desk.engine(of_life(5, EngineWord::default())), "it is the only one that speaks");
}

#[test]
fn delivery_after_a_reading_is_not_included_in_it() {
    let mut desk = Desk::new(settings());
    let reading = word(1, None, desk.now.wall_ms);
    let lease = delivered(&mut desk);
    desk.engine(reading);
    desk.engine(word(0, Some(&[]), desk.now.wall_ms));
    assert_eq!(desk.stage(&lease), Some(Stage::Delivered));
}
