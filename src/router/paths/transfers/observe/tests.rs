//! Tests how the same transfer is judged under different engine reports.

use std::time::Duration;

use seam_cores::lateness::{Limit, Margin, Size};
use seam_engines::Fetches;
use seam_types::core::Mono;

use super::{Reading, observe};
use crate::engines::EngineId;
use crate::paths::observation::TransferId;
use crate::paths::part::{End, Path};
use crate::paths::transfers::transfer::{Ending, EngineReport, Owner, Reported, Signal, Transfer, TransferState};

const USUAL_MS: u64 = 100;
const SLOW_MS: u64 = 1_500;

/// A transfer of 2,048 tokens that has taken this long. Its limit is 300 ms.
fn transfer(signal: Signal, ending: Ending, took_ms: u64) -> Transfer {
    let end = |id| End { engine: EngineId(id), rank: Some(0), has_siblings: false, rack: None };
    let path = Path { model: 0, from: end(1), to: end(2) };
    Transfer {
        id: TransferId { gateway: 0, number: 1 },
        owner: Owner::Request(1),
        path,
        prefill: path.from.endpoint(),
        decode: path.to.endpoint(),
        prefill_choice: 1,
        decode_choice: 2,
        signal,
        since: Mono(0),
        state: TransferState::Ended(Mono(0).plus_ms(took_ms), ending),
        reported: Reported::Nothing,
        engine_report: EngineReport::default(),
        size: Size { tokens: 2_048, beside_tokens: 0 },
        new_tokens: 2_048,
        is_prompt_cached: false,
        limit: Limit::of(Some(USUAL_MS), None, None, Margin::default()),
        timely_ms: 3 * USUAL_MS,
        moved_ms: Some(USUAL_MS),
        steps_ms: 0,
        handshake: None,
        slot: None,
        paused_ms: 0,
        engine_pause_ms: 0,
        check_wait_ms: 0,
        engine_ms: 0,
        response_ms: None,
    }
}

/// An engine report with these numbers of quick reads, slow reads and failures, for a group that includes other paths.
fn group(quick: u64, slow: u64, failed: u64) -> EngineReport {
    let slow_reads = Fetches::SLOW_MS.map(|ms| if ms < SLOW_MS { slow } else { 0 });
    let counted = Fetches { reads: quick + slow, slow_reads, failed, ..Fetches::default() };
    EngineReport { counted, has_company: true, has_all_reads: true, ..EngineReport::default() }
}

fn confirmed_after(reading: Reading) -> Option<Duration> {
    match reading {
        Reading::Late(late) if late.is_confirmed => Some(late.took),
        _ => None,
    }
}

#[test]
fn a_failure_counter_clears_all_or_confirms_all_or_says_nothing() {
    let timely = transfer(Signal::FirstToken, Ending::Arrived, USUAL_MS);
    assert_eq!(observe(&timely, &group(16, 0, 0)), Reading::Timely { ms: USUAL_MS });
    assert_eq!(observe(&timely, &group(0, 0, 3)), Reading::Failed);
    for reads in [1, 7, 8, 100] {
        assert_eq!(observe(&timely, &group(reads, 0, 1)), Reading::Excused, "{reads} reads");
    }
}

#[test]
fn an_error_is_a_failure_of_the_path_only_if_the_counter_has_risen() {
    let broken = transfer(Signal::FirstToken, Ending::Failed, 10);
    assert_eq!(observe(&broken, &group(5, 0, 1)), Reading::Failed);
    assert_eq!(observe(&broken, &group(5, 0, 0)), Reading::Unknown);
    assert_eq!(observe(&transfer(Signal::FirstToken, Ending::Cancelled, 10), &group(0, 0, 1)), Reading::Unknown);
}

#[test]
fn a_kv_cache_that_may_have_expired_in_a_queue_has_not_failed() {
    assert_eq!(observe(&transfer(Signal::EngineTimes, Ending::Arrived, 31_000), &group(0, 0, 1)), Reading::Excused);
    assert_eq!(observe(&transfer(Signal::EngineTimes, Ending::Arrived, 1_000), &group(0, 0, 1)), Reading::Failed);
}

#[test]
fn a_slow_read_confirms_a_late_first_token_and_makes_no_timely_one_late() {
    let late = transfer(Signal::FirstToken, Ending::Arrived, SLOW_MS);
    assert_eq!(confirmed_after(observe(&late, &group(7, 1, 0))), Some(Duration::from_millis(SLOW_MS)));
    assert_eq!(observe(&late, &group(8, 0, 0)), Reading::Excused);
    let timely = transfer(Signal::FirstToken, Ending::Arrived, USUAL_MS);
    assert_eq!(observe(&timely, &group(7, 1, 0)), Reading::Timely { ms: USUAL_MS });
}

#[test]
fn slow_reads_alone_confirm_only_a_group_of_slow_reads_or_of_one_path() {
    let queued = transfer(Signal::EngineTimes, Ending::Arrived, 3_000);
    let second = Some(Duration::from_secs(1));
    assert_eq!(confirmed_after(observe(&queued, &group(0, 4, 0))), second);
    assert_eq!(confirmed_after(observe(&queued, &EngineReport { has_company: false, ..group(7, 1, 0) })), second);
    assert_eq!(observe(&queued, &group(7, 1, 0)), Reading::Unresolved);
    assert_eq!(observe(&queued, &group(8, 0, 0)), Reading::Timely { ms: 200 });
}

#[test]
fn the_long_read_of_a_large_transfer_does_not_count_against_a_small_one() {
    let unstreamed = transfer(Signal::Polls, Ending::Arrived, 3_000);
    let report = EngineReport { has_company: false, longest_limit_ms: 2 * SLOW_MS, ..group(1, 1, 0) };
    assert_eq!(observe(&unstreamed, &report), Reading::Unknown);
}

#[test]
fn a_brief_delay_is_confirmed_only_by_the_engine_or_by_a_test() {
    let limit = Limit::of(Some(USUAL_MS), None, None, Margin::measured(0.25, 0));
    let brief = Transfer { limit, timely_ms: limit.ms, ..transfer(Signal::FirstToken, Ending::Arrived, 180) };
    let timed = |own_ms| EngineReport { own_ms, ..EngineReport::default() };
    assert!(matches!(observe(&brief, &timed(None)), Reading::Late(late) if !late.is_confirmed));
    assert_eq!(observe(&brief, &timed(Some(40))), Reading::Excused);
    let beside = |peers_read_ms| EngineReport { peers_read_ms, ..group(8, 0, 0) };
    assert!(confirmed_after(observe(&brief, &beside(50))).is_some());
    assert!(matches!(observe(&brief, &beside(200)), Reading::Late(late) if !late.is_confirmed));
    assert!(confirmed_after(observe(&brief, &timed(Some(85)))).is_some());
    assert!(confirmed_after(observe(&Transfer { owner: Owner::Test(1), ..brief }, &timed(None))).is_some());
}

#[test]
fn a_sibling_that_computes_lost_prompts_again_may_explain_a_brief_delay_but_not_a_long_one() {
    let limit = Limit::of(Some(USUAL_MS), None, None, Margin::measured(0.25, 0));
    let test = |took_ms| Transfer {
        owner: Owner::Test(1),
        limit,
        timely_ms: limit.ms,
        ..transfer(Signal::FirstToken, Ending::Arrived, took_ms)
    };
    let beside = |report| EngineReport { is_beside_recomputation: true, ..report };
    assert!(confirmed_after(observe(&test(180), &group(8, 0, 0))).is_some());
    assert!(matches!(observe(&test(180), &beside(group(8, 0, 0))), Reading::Late(late) if !late.is_confirmed));
    assert!(confirmed_after(observe(&test(SLOW_MS), &beside(group(7, 1, 0)))).is_some());
}

#[test]
fn the_engines_own_time_decides_what_the_group_cannot() {
    let timed = |ms| EngineReport { own_ms: Some(ms), ..group(7, 1, 0) };
    let unstreamed = transfer(Signal::Polls, Ending::Arrived, 3_000);
    assert_eq!(observe(&unstreamed, &timed(USUAL_MS)), Reading::Timely { ms: USUAL_MS });
    assert_eq!(confirmed_after(observe(&unstreamed, &timed(SLOW_MS))), Some(Duration::from_millis(SLOW_MS)));
    assert_eq!(observe(&transfer(Signal::FirstToken, Ending::Arrived, SLOW_MS), &timed(USUAL_MS)), Reading::Excused);
}

#[test]
fn the_own_time_of_a_leg_that_may_have_queued_can_only_clear_it() {
    let queued = transfer(Signal::EngineTimes, Ending::Arrived, 3_000);
    assert_eq!(observe(&queued, &EngineReport { own_ms: Some(2_900), ..group(7, 1, 0) }), Reading::Unknown);
    assert_eq!(observe(&queued, &EngineReport { own_ms: Some(90), ..group(7, 1, 0) }), Reading::Timely { ms: 90 });
}

#[test]
fn sglangs_own_time_tells_a_slow_gpu_from_a_slow_path() {
    let late = transfer(Signal::PrefillEnd, Ending::Arrived, SLOW_MS);
    let timed = |own_ms| EngineReport { own_ms, ..EngineReport::default() };
    assert!(matches!(observe(&late, &timed(None)), Reading::Late(late) if !late.is_confirmed));
    assert_eq!(observe(&late, &timed(Some(30))), Reading::Excused);
    assert!(confirmed_after(observe(&late, &timed(Some(1_300)))).is_some());
}

#[test]
fn the_engines_own_time_for_an_unstreamed_request_gets_the_measured_margin() {
    let limit = Limit::of(Some(USUAL_MS), None, None, Margin::measured(0.1, 0));
    let unstreamed = Transfer { limit, ..transfer(Signal::Polls, Ending::Arrived, 3_000) };
    let took = |own_ms| observe(&unstreamed, &EngineReport { own_ms: Some(own_ms), ..EngineReport::default() });
    assert_eq!(took(USUAL_MS), Reading::Timely { ms: USUAL_MS });
    assert_eq!(confirmed_after(took(2 * USUAL_MS)), Some(Duration::from_millis(2 * USUAL_MS)));
}
