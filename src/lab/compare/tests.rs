//! Checks the simulator against queueing theory, and the invariants of every run.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use seam_config::plan::{FaultName, Fleet};
use seam_io::trace::TraceRequest;
use seam_sim::{Notice, Settings};
use seam_types::sweep::sweep;

use super::cells::{BASELINES, CaseRuns};
use super::engine::Engine;
use super::*;

fn small() -> Plan {
    let text = "fleet = {prefill = 4, decode = 4}\ntime = {before = '20s', fault = '40s', after = '0s'}";
    Plan::from_toml(text, "small").unwrap()
}

fn case<'a>(plan: &'a Plan, trace: &'a Trace, fault: FaultName, load: u32) -> Case<'a> {
    Case { plan, trace, model: plan.models[0].parse().unwrap(), link_gbps: 100.0, fault, load }
}

fn exponential() -> impl FnMut(f64) -> f64 {
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    move |mean| -mean * libm::log(1.0 - rng.random::<f64>())
}

/// Builds a trace with Poisson arrivals. `tokens` maps an exponential variate with mean 1 to a request's numbers of
/// input and output tokens.
fn poisson(tokens: impl Fn(f64) -> (f64, f64)) -> Trace {
    let mut draw = exponential();
    let mut arrival_ms = 0.0;
    let request = |_| {
        arrival_ms += draw(1.0);
        let (input, output) = tokens(draw(1.0));
        TraceRequest { arrival_ms, input_tokens: input as u64 + 1, output_tokens: output as u64, prefix_hashes: None }
    };
    Trace::from_requests("poisson".to_owned(), &(0..150_000).map(request).collect::<Vec<_>>())
}

#[track_caller]
fn agrees(values: impl Iterator<Item = f64>, expected: f64) {
    let found = stats::Mean::of(values.map(Some)).unwrap().value;
    assert!((found / expected - 1.0).abs() < 0.02, "{found}, expected {expected}");
}

fn of_all(run: &Run<'_>, measure: Measure) -> f64 {
    run.tally().last().unwrap()[&measure]
}

#[test]
fn prefill_queueing_matches_erlang_c() {
    let mut plan = small();
    let trace = poisson(|drawn| (1_000.0 * drawn, 1.0));
    plan.fleet.prefill = 2;
    plan.fleet.least_prompt_ms = 0.0;
    plan.time.fault = Duration::from_secs(14_000);
    let script = Script::new(case(&plan, &trace, FaultName::None, 50), 1).unwrap();
    // In an M/M/2 queue, the mean time in the system is the service time divided by 1 − ρ².
    agrees(script.requests.iter().map(|request| request.ready_ms - request.arrival_ms), 100.0 / 0.75);
}

#[test]
fn session_queueing_matches_erlang_c() {
    let mut plan = small();
    let trace = poisson(|drawn| (0.0, 1_000.0 * drawn));
    plan.fleet =
        Fleet { decode: 2, max_sessions: 1, least_prompt_ms: 0.0, step_ms: 0.3, session_ms: 0.0, ..plan.fleet };
    plan.time.fault = Duration::from_secs(14_000);
    let script = Script::new(case(&plan, &trace, FaultName::None, 50), 1).unwrap();
    let run = simulate(&script, Contender::LeastLoaded).unwrap();
    let all = script.requests.iter().zip(&run.outcomes);
    agrees(all.map(|(request, outcome)| outcome.last_token_ms.unwrap() - request.arrival_ms), 300.0 / 0.75);
}

#[test]
fn transfers_on_a_slow_nic_match_processor_sharing() {
    let mut world = World::driven(Settings::new(1, 4, 1), false).unwrap();
    world.narrow_card(4, 0, 0.2);
    let mut draw = exponential();
    let mut began_ns = BTreeMap::new();
    let mut times_ms = Vec::new();
    for number in 0..50_000 {
        let next_ns = world.now_ns() + draw(25e6) as u64;
        while let Some(Notice::Written(write, landed)) = world.notice_by(next_ns) {
            assert!(landed);
            times_ms.push((world.now_ns() - began_ns[&write]) as f64 / 1e6);
        }
        // 25 MB take 10 ms at 20 Gb/s.
        began_ns.insert(world.write(&world.path(number % 4, 4).unwrap(), 25_000_000, 1_000).unwrap(), next_ns);
    }
    // In an M/G/1 queue with processor sharing, the mean time is the service time divided by 1 − ρ. Serving transfers
    // one after another would give 13.3 ms.
    agrees(times_ms.into_iter(), 10.0 / 0.6);
}

#[test]
fn an_engine_is_slower_while_it_has_more_sessions() {
    let mut engine = Engine::new(Fleet { step_ms: 30.0, session_ms: 10.0, ..Fleet::default() });
    engine.sessions = vec![(0, 10.0), (1, 30.0)];
    assert_eq!(engine.next_ms(), Some(10.0 * 50.0));
    engine.advance(500.0);
    assert_eq!((engine.take_finished(), engine.next_ms()), (vec![0], Some(500.0 + 20.0 * 40.0)));
}

#[test]
fn rails_carry_the_bytes_of_the_requests_and_no_others() {
    let plan = small();
    let trace = Trace::builtin();
    let script = Script::new(case(&plan, &trace, FaultName::Jitter, 70), 1).unwrap();
    let wanted: u64 = script.requests.iter().map(|request| request.bytes).sum();
    for &policy in Contender::ALL {
        let carried = simulate(&script, policy).unwrap().world.carried_bytes();
        assert!((carried - wanted as f64).abs() < 1.0, "{policy}: {carried} of {wanted}");
    }
}

#[test]
fn no_fault_overcommits_or_leaks_sessions() {
    let plan = small();
    let trace = Trace::builtin();
    for (&fault, seed) in FaultName::ALL.iter().zip(1..).step_by(sweep(5, 1)) {
        let script = Script::new(case(&plan, &trace, fault, 95), seed).unwrap();
        for policy in [Contender::Seam, Contender::RoundRobin, Contender::Prequal, Contender::Oracle] {
            let mut run = simulate(&script, policy).unwrap();
            let sessions: Vec<_> =
                run.outcomes.iter().filter_map(|outcome| Some(outcome.landed_ms?..outcome.last_token_ms?)).collect();
            let peak =
                sessions.iter().map(|one| sessions.iter().filter(|other| other.contains(&one.start)).count()).max();
            assert!((16..=32).contains(&peak.unwrap()), "{fault}, {policy}: {peak:?} at once");
            assert!(run.engines.iter().all(|engine| engine.running() == 0), "{fault}, {policy}");
            if policy == Contender::Seam {
                run.world.run(15_000);
                assert!((4..8).all(|host| run.world.ledger(host).unwrap().quote().active_sessions == 0), "{fault}");
                assert_eq!(of_all(&run, Measure::OverCommits), 0.0, "{fault}");
            }
        }
    }
}

#[test]
fn a_slow_nic_is_detected_blamed_and_avoided_without_false_exclusions() {
    let plan = Plan::default();
    let trace = Trace::builtin();
    let script = Script::new(case(&plan, &trace, FaultName::DecodeNic, 35), 1).unwrap();
    let [seam, blind, oracle] =
        [Contender::Seam, Contender::RoundRobin, Contender::Oracle].map(|policy| simulate(&script, policy).unwrap());
    assert_eq!((of_all(&seam, Measure::DetectedPct), of_all(&seam, Measure::FalseExclusions)), (100.0, 0.0));
    assert!(of_all(&seam, Measure::RightBlamePct) > 80.0);
    assert!(of_all(&seam, Measure::OnFaulty) < of_all(&blind, Measure::OnFaulty) / 2.0);
    assert_eq!(of_all(&oracle, Measure::OnFaulty), 0.0);
}

#[test]
fn the_best_baseline_is_not_scored_on_the_seeds_that_selected_it() {
    let plan = small();
    let trace = Trace::builtin();
    let seed = |shares: [f64; 2]| {
        BASELINES.iter().copied().zip(shares.map(|share| vec![[(Measure::InTimePct, share)].into()])).collect()
    };
    let seeds = vec![seed([99.0, 90.0]), seed([80.0, 91.0])];
    assert_eq!(
        CaseRuns { case: case(&plan, &trace, FaultName::None, 35), seeds }.best(BASELINES, 0),
        [Some(90.0), Some(80.0)]
    );
}

#[test]
fn a_long_pause_in_a_trace_does_not_compress_the_other_requests() {
    let request =
        |arrival_ms| TraceRequest { arrival_ms, input_tokens: 9_000, output_tokens: 300, prefix_hashes: None };
    let requests: Vec<_> =
        (0..200).map(|number| f64::from(number) * 500.0).chain([86_400_000.0]).map(request).collect();
    let plan = Plan::default();
    let trace = Trace::from_requests("night".to_owned(), &requests);
    let script = Script::new(case(&plan, &trace, FaultName::None, 35), 1).unwrap();
    assert_eq!(of_all(&simulate(&script, Contender::LeastLoaded).unwrap(), Measure::InTimePct), 100.0);
    assert_eq!(trace.remarks().last().unwrap(), "long pauses in the trace are shortened (found 1)");
}
