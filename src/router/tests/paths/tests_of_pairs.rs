//! Test transfers: when they run, how large they are, and how they restore a pair.

use super::*;

/// Serves strict requests for this long.
fn keep_busy(lab: &mut Lab, ms: u64) {
    let until = lab.gateway.now.plus_ms(ms);
    while lab.gateway.now < until {
        lab.serve(Class::FIRST);
    }
}

#[test]
fn a_gray_pair_returns_by_its_tests_and_not_by_time() {
    for part in ["p0>d0", "p0>", ">d0"] {
        let mut lab = Lab::warm(by_cost());
        lab.break_pairs(part, SLOW_MS);
        let before = lab.tests.len();
        keep_busy(&mut lab, 120_000);
        assert_eq!(lab.findings().len(), 1, "{part}");
        assert!(lab.tests.len() - before <= 40, "{part}: {:?}", lab.tested());
        lab.set(part, USUAL_MS);
        lab.run(10_000);
        assert!(lab.is_all_clear(), "{part}");
    }
}

#[test]
fn a_pair_that_keeps_relapsing_is_treated_as_jittery() {
    let mut lab = Lab::warm(Rules::default());
    lab.runs_tests = false;
    let mut gray = Vec::new();
    for ms in [SLOW_MS, SLOW_MS, SLOW_MS, USUAL_MS, USUAL_MS, USUAL_MS].repeat(6) {
        lab.set("p0>d0", ms);
        lab.transfer_over(("p0", "d0"));
        gray.push(lab.findings().len());
    }
    assert_eq!(gray[12..], [1; 24]);
}

#[test]
fn tests_stop_on_an_idle_fleet_and_the_pair_stays_gray() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    lab.run(30_000);
    let before = lab.tests.len();
    lab.run(120_000);
    assert_eq!((lab.tests.len(), lab.findings().len()), (before, 1));
}

#[test]
fn a_test_has_a_cap_and_shrinks_while_it_still_shows_the_fault() {
    let mut lab = Lab::warm(by_cost());
    lab.only(("p0", "d0"), |lab| {
        let request = lab.gateway.begin(&runs(&[('a', 100_000)]), "prefill p0");
        lab.set("p0>d0", HANGS);
        lab.proceed(request);
        lab.set("p0>d0", 2 * SLOW_MS);
        lab.run(30_000);
    });
    let sizes = Vec::from_iter(lab.tests.iter().map(|(_, tokens)| *tokens));
    assert_eq!(sizes[..4], [8_192, 3_072, 2_048, 2_048]);
}

#[test]
fn a_decode_engine_without_free_memory_is_not_tested() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    lab.gateway.change("d0", |status| status.ranks[0].load.kv_tokens_free = TOKENS);
    let before = lab.tests.len();
    keep_busy(&mut lab, 20_000);
    assert_eq!(lab.tests.len(), before);
}

#[test]
fn batch_handovers_judge_and_restore_a_pair_where_tests_cannot_run() {
    let mut lab = Lab::warm(Rules::default());
    lab.runs_tests = false;
    lab.set("p0>d0", SLOW_MS);
    (0..12).for_each(|_| lab.transfer_over(("p0", "d0")));
    lab.set("p0>d0", USUAL_MS);
    lab.run(600_000);
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are slow"]);
    (0..3).for_each(|_| lab.transfer_over(("p0", "d0")));
    lab.run(500);
    assert!(lab.is_all_clear());
}

#[test]
fn expired_kv_has_the_pairs_tested_whose_last_transfer_did_not_arrive() {
    let mut lab = Lab::warm(by_cost());
    let request = lab.begin_over(("p0", "d1"), Class::FIRST, true);
    lab.fetches.clear();
    lab.gateway.send(Input::Cancel(request));
    lab.gateway.change("p0", |status| status.transfer_failures.as_mut().unwrap().expired = 1);
    lab.run(15_000);
    assert_eq!((lab.tested(), lab.is_all_clear()), (vec!["p0>d1"], true));
}

#[test]
fn short_prompts_restore_a_pair_if_no_other_evidence_comes() {
    let mut lab = Lab::warm(Rules::default());
    lab.break_pairs("p0>d0", SLOW_MS);
    lab.runs_tests = false;
    let findings = [5_000, 60_000].map(|ms| {
        lab.run(ms);
        for letter in 'a'..='z' {
            lab.only(("p0", "d0"), |lab| {
                let (request, _) = lab.gateway.begin_as(&runs(&[(letter, 400)]), BATCH, None);
                lab.gateway.next(request, prefilled());
                [Input::FirstByte, Input::End].map(|it| lab.gateway.send(it(request)))
            });
        }
        lab.run(500);
        lab.findings().len()
    });
    assert_eq!(findings, [1, 0]);
}
