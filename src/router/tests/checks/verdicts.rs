//! What is found wrong, and what is not.

use seam_types::sweep::sweep;

use super::*;

const NOTHING: [&str; 0] = [];

#[test]
fn a_wrong_engine_is_found_and_returns_when_it_passes() {
    let mut lab = Lab::healthy(pool_of(2));
    assert_eq!(lab.spoil(|it| it == "w1").run(35_000).findings(), ["w1 gives wrong output"]);
    assert_eq!(lab.gateway().conditions(), ["up", "wrong"]);
    let before = lab.count("w1");
    assert_eq!(lab.run(600_000).count("w1") - before, 11, "it is checked again with backoff");
    assert_eq!(lab.spoil(|_| false).run(62_000).findings(), NOTHING);
    let [past] = &lab.report().findings[..] else { panic!() };
    assert!(past.ended_ms.is_some());
}

#[test]
fn an_engine_that_starts_wrong_is_found_without_traffic() {
    for seed in 0..50 {
        let mut lab = Lab::new(pool_of(2), noisy(seed, 0.08, |it| it == "w0"));
        assert!(lab.run(5_000).findings().concat().starts_with("w0 gives wrong output"), "seed {seed}");
    }
}

#[test]
fn a_model_that_fails_one_prompt_in_five_gets_no_verdict() {
    let mut lab = Lab::new(pool_of(16), noisy(1, 0.2, |_| false));
    lab.has_traffic = true;
    while lab.prompts.len() < sweep(1_000, 10_000) {
        lab.step();
    }
    assert_eq!(lab.report().findings, []);
    let ModelResults { passed, prompts, .. } = lab.report().models[0];
    assert!((0.72..0.88).contains(&(f64::from(passed) / f64::from(prompts))), "{passed} of {prompts}");
}

#[test]
fn twelve_failures_do_not_convict_and_thirteen_do() {
    for (failures, is_found) in [(12, false), (13, true)] {
        let mut lab = Lab::healthy(pool_of(2));
        let mut left = failures;
        lab.spoil(|_| false).oracle = Box::new(move |subject, _| {
            left -= i32::from(subject == "w0");
            if subject == "w0" && left >= 0 { Grade::Wrong } else { Grade::Right }
        });
        assert_eq!(lab.run(60_000).report().findings.len(), usize::from(is_found));
    }
}

#[test]
fn timeouts_and_errors_are_not_wrong_output() {
    for grade in [Grade::Timeout, Grade::Failed, Grade::Rejected] {
        let mut lab = Lab::healthy(pool_of(2));
        lab.spoil(|_| false).oracle = Box::new(move |subject, _| if subject == "w0" { grade } else { Grade::Right });
        assert_eq!(lab.run(600_000).report().findings, []);
        assert!(lab.count("w0") <= 24, "{grade}: {}", lab.count("w0"));
    }
}

#[test]
fn failures_from_before_a_pause_or_a_weight_update_do_not_count() {
    let pause = |gateway: &mut Gateway| {
        gateway.change("w0", |status| (status.state, status.is_paused) = (State::Asleep, true));
        gateway.change("w0", |status| (status.state, status.is_paused) = (State::Up, false));
    };
    let flush = |gateway: &mut Gateway| {
        let id = gateway.fleet().engines.id_of(&name("w0")).unwrap();
        gateway.send(Input::CacheFlushed(id));
    };
    for interrupt in [pause, flush] {
        let mut lab = Lab::healthy(pool_of(2));
        lab.spoil(|it| it == "w0").run(20_000);
        // The prompts of a case run in parallel, so two steps can be enough for a verdict.
        for _ in 0..90 {
            interrupt(lab.run(STEP_MS).gateway());
        }
        assert!(lab.count("w0") > 26, "{}", lab.count("w0"));
        assert_eq!(lab.findings(), NOTHING);
        assert_eq!(lab.run(3_000).findings(), ["w0 gives wrong output"]);
    }
}

#[test]
fn a_fault_of_long_or_cached_prompts_alone_is_found() {
    for (wrong_kind, expected) in [(PromptKind::Long, "long"), (PromptKind::Cached, "cached")] {
        let oracle =
            move |subject: &str, kind| if (subject, kind) == ("w1", wrong_kind) { Grade::Wrong } else { Grade::Right };
        let mut lab = Lab::new(pool_of(2), Box::new(oracle));
        assert_eq!(lab.run(10_000).findings(), [format!("w1 gives wrong output for {expected} prompts")]);
    }
}

#[test]
fn a_model_that_cannot_copy_long_prompts_is_still_checked_with_short_ones() {
    let oracle =
        |subject: &str, kind| if subject == "w1" || kind == PromptKind::Long { Grade::Wrong } else { Grade::Right };
    assert_eq!(Lab::new(pool_of(3), Box::new(oracle)).run(10_000).findings(), ["w1 gives wrong output"]);
}

#[test]
fn the_smallest_thing_is_blamed() {
    type IsWrong = fn(&str) -> bool;
    let of_ranks: [(IsWrong, &str); 2] =
        [(|it| it == "w0/2", "w0 rank 2 gives wrong output"), (|it| it.starts_with("w0"), "w0 gives wrong output")];
    for (is_wrong, expected) in of_ranks {
        let mut lab = Lab::healthy(Gateway::direct(["w0", "w1"].map(|engine| (engine, ranked(pooled(), 0..4)))));
        assert_eq!(lab.spoil(is_wrong).run(40_000).findings(), [expected]);
    }
    let of_pairs: [(IsWrong, &str); 5] = [
        (|it| it == "p1>d0", "KV transfers from p1 to d0 give wrong output"),
        (|it| it.starts_with("p1>"), "KV transfers from p1 give wrong output"),
        (|it| it.ends_with(">d0"), "KV transfers to d0 give wrong output"),
        (|it| it.contains("d1"), "d1 gives wrong output"),
        (|it| it.contains("p0"), "p0 gives wrong output"),
    ];
    for (is_wrong, expected) in of_pairs {
        let mut lab = Lab::healthy(Gateway::direct(two_pairs()));
        assert_eq!(lab.spoil(is_wrong).run(45_000).findings(), [expected]);
        assert_eq!(lab.run(sweep(40_000, 300_000)).findings(), [expected]);
        let before = lab.report().findings.len();
        assert_eq!(lab.spoil(|_| false).run(70_000).findings(), NOTHING);
        assert_eq!(lab.report().findings.len(), before, "the recovery makes no new findings");
    }
}

#[test]
fn engines_that_serve_only_in_pairs_are_blamed_by_their_partners() {
    let fleet = |ranks| Gateway::direct(two_pairs().map(|(name, status)| (name, ranked(sglang(status), 0..ranks))));
    let one_pair =
        || Gateway::direct([("p0", prefill()), ("d0", decode())].map(|(name, it)| (name, ranked(sglang(it), 0..4))));
    type IsWrong = fn(&str) -> bool;
    let cases: [(Gateway, IsWrong, &str); 5] = [
        (fleet(1), |it| it.contains("d1"), "d1 gives wrong output"),
        (fleet(1), |it| it == "p0>d1", "KV transfers from p0 to d1 give wrong output"),
        (fleet(4), |it| it.starts_with("p1/3>"), "p1 rank 3 gives wrong output"),
        (fleet(4), |it| it.starts_with("p0") && it.contains("d1"), "KV transfers from p0 to d1 give wrong output"),
        (one_pair(), |it| it.ends_with("d0/2"), "d0 rank 2 gives wrong output"),
    ];
    for (gateway, is_wrong, expected) in cases {
        let mut lab = Lab::healthy(gateway);
        assert_eq!(lab.spoil(is_wrong).run(60_000).findings(), [expected]);
        assert_eq!(lab.run(sweep(40_000, 300_000)).findings(), [expected]);
        assert!(lab.prompts.iter().all(|(_, subject, _)| subject.contains('>')));
        assert!(!lab.report().is_pending);
    }
}

#[test]
fn a_wrong_rank_never_gets_its_whole_pair_excluded() {
    let mut lab = Lab::healthy(Gateway::direct(two_pairs().map(|(name, it)| (name, ranked(sglang(it), 0..4)))));
    lab.spoil(|it| it.ends_with("d0/3")).run(60_000);
    assert_eq!(Vec::from_iter(lab.report().findings.iter().map(Finding::headline)), ["d0 rank 3 gives wrong output"]);
}

#[test]
fn a_rollout_of_a_build_that_cannot_copy_is_reported() {
    let mut lab = Lab::healthy(pool_of(1));
    lab.gateway().send(Input::EngineRemoved(name("w0")));
    lab.run(60_000).spoil(|_| true).gateway().poll("w1", pooled());
    assert_eq!(lab.run(10_000).findings(), ["every endpoint of the model m gives wrong output (too_many)"]);
}

#[test]
fn two_wrong_pairs_of_one_engine_do_not_condemn_its_third() {
    let mut gateway = Gateway::direct(two_pairs());
    gateway.poll("d2", decode());
    let mut lab = Lab::healthy(gateway);
    let mut findings = lab.spoil(|it| it == "p0>d0" || it == "p0>d1").run(120_000).findings();
    findings.sort();
    assert_eq!(findings, ["d0", "d1"].map(|to| format!("KV transfers from p0 to {to} give wrong output")));
}

#[test]
fn two_wrong_decode_engines_never_get_their_prefill_engine_blamed() {
    let mut gateway = Gateway::direct(["d0", "d1", "d2", "d3"].map(|it| (it, sglang(decode()))));
    gateway.poll("p0", sglang(prefill()));
    let mut lab = Lab::healthy(gateway);
    lab.spoil(|it| it.ends_with("d0") || it.ends_with("d1")).run(120_000);
    let mut findings = Vec::from_iter(lab.report().findings.iter().map(Finding::headline));
    findings.sort();
    assert_eq!(findings, ["d0", "d1"].map(|to| format!("KV transfers from p0 to {to} give wrong output")));
}

#[test]
fn the_only_sender_is_blamed_although_one_of_its_partners_is_down() {
    let mut lab =
        Lab::healthy(Gateway::direct([("p0", prefill()), ("d0", decode()), ("d1", decode()), ("d2", decode())]));
    lab.gateway().change("d2", |status| status.state = State::Dead);
    assert_eq!(lab.spoil(|it| it.contains('>')).run(45_000).findings(), ["KV transfers from p0 give wrong output"]);
}
