//! Engines with long steps, and links that have always been slow.

use seam_engines::Pauses;

use super::*;

impl Lab {
    fn notes(&self) -> Vec<String> {
        let all = self.gateway.fleet().diagnoses();
        all.into_iter().map(|it| it.line).filter(|line| line.contains("d0") || line.contains("p0")).collect()
    }

    fn report_pauses(&mut self, engine: &str) {
        self.gateway.change(engine, |status| status.ranks[0].pauses = Some(Pauses { ms: 400, percent: 25 }));
        self.run(500);
    }

    fn transfer_over_all(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.pairs().iter().for_each(|(prefill, decode)| self.transfer_over((prefill, decode)));
        }
        self.run(1_000);
    }
}

#[test]
fn a_transfer_that_has_waited_for_long_steps_does_not_count_against_its_path() {
    let mut lab = Lab::warm(by_cost());
    lab.runs_tests = false;
    lab.set(">d0", SLOW_MS);
    for prefill in ["p0", "p1"].repeat(4) {
        lab.transfer_over((prefill, "d0"));
        *lab.long_step_ms.entry("d0".to_owned()).or_default() += SLOW_MS;
        lab.run(1_500);
        assert!(lab.is_all_clear());
    }
}

#[test]
fn an_engine_that_keeps_pausing_is_named_and_avoided_and_makes_no_sender_suspect() {
    let mut lab = Lab::warm(by_cost());
    lab.report_pauses("d0");
    // The transfer meets two pauses in a row.
    lab.set(">d0", USUAL_MS + 2 * 400);
    lab.begin_over(("p0", "d0"), BATCH, true);
    for _ in 0..80 {
        lab.run(STEP_MS);
        assert!(lab.is_all_clear());
    }
    assert_eq!(lab.notes(), ["d0 keeps pausing"]);
    assert!((0..8).all(|_| !lab.serve(Class::FIRST).contains("d0")));
}

#[test]
fn a_stall_that_is_longer_than_the_pauses_is_still_found() {
    let mut lab = Lab::warm(by_cost());
    lab.report_pauses("d0");
    lab.break_pairs(">d0", 2 * SLOW_MS);
    lab.run(10_000);
    assert_eq!(lab.findings(), ["KV transfers to d0 are slow"]);
}

#[test]
fn a_transfer_that_hangs_is_found_on_a_rank_whose_steps_are_all_long() {
    let mut lab = Lab::warm(by_cost());
    lab.set(">d0", HANGS);
    let request = lab.begin_over(("p0", "d0"), BATCH, true);
    for _ in 0..30 {
        *lab.long_step_ms.entry("d0".to_owned()).or_default() += 60_000;
        lab.run(500);
    }
    let transfer = lab.gateway.fleet().paths.transfer_of(request).unwrap();
    assert!(transfer.hangs(lab.gateway.now) && transfer.late().unwrap().is_confirmed);
}

#[test]
fn a_handover_may_take_two_steps_of_an_engine_that_speculates() {
    let mut lab = Lab::warm(by_cost());
    lab.gateway.change("d0", |status| {
        status.ranks[0].load.token_time_ms = Some(25.0);
        status.ranks[0].tokens_per_step = Some(8.0);
    });
    lab.set(">d0", USUAL_MS + 400);
    lab.transfer_over(("p0", "d0"));
    lab.run(1_000);
    assert!(lab.is_all_clear());
}

#[test]
fn a_link_that_has_always_been_slow_is_named_while_it_breaks_the_limits_of_a_class_in_use() {
    for (part, scope) in [(">d0", "to d0"), ("p0>", "from p0"), ("p0>d0", "from p0 to d0")] {
        let mut lab = Lab::new(Gateway::direct(five_engines()).with_rules(by_cost()));
        lab.set(part, 250);
        lab.transfer_over_all(9);
        assert_eq!(lab.notes(), [""; 0]);
        lab.use_strict_class();
        assert_eq!(lab.notes(), [format!("KV transfers {scope} are slow")]);

        lab.set(part, USUAL_MS);
        lab.run(25_000);
        assert_eq!(lab.notes(), [""; 0], "tests have shown the repair");
    }
}

#[test]
fn slow_handovers_with_quick_reads_name_no_link() {
    let mut lab = Lab::new(Gateway::direct(five_engines()).with_rules(by_cost()));
    lab.use_strict_class();
    for _ in 0..9 {
        for (prefill, decode) in lab.pairs() {
            lab.engine_delay_ms = if decode == "d0" { 150 } else { 0 };
            lab.transfer_over((&prefill, &decode));
        }
    }
    assert_eq!(lab.notes(), [""; 0]);
}

#[test]
fn a_quick_transfer_of_any_pair_keeps_its_host_from_being_named() {
    for (middle_ms, expected) in [(250, vec!["KV transfers to d0 are slow"]), (USUAL_MS, Vec::new())] {
        let mut lab = Lab::new(Gateway::direct(five_engines()).with_rules(by_cost()));
        lab.runs_tests = false;
        for pair in [("p0", "d1"), ("p1", "d2")].repeat(12) {
            lab.transfer_over(pair);
        }
        for (prefill, ms, count) in [("p0", 250, 3), ("p1", middle_ms, 1), ("p1", 250, 3), ("p0", 250, 1)] {
            lab.set(">d0", ms);
            for _ in 0..count {
                lab.transfer_over((prefill, "d0"));
            }
            // The engine reports the range of its recent reads, which must not include those of the last phase.
            lab.run(6_000);
        }
        lab.use_strict_class();
        assert_eq!(lab.notes(), expected, "{middle_ms} ms");
    }
}
