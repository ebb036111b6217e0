//! Copies of requests whose handovers are overdue.

use super::*;

fn remedy(lab: &Lab, request: u64) -> Option<Remedy> {
    lab.gateway.router.remedy(Some(request), &lab.gateway.target(request), (lab.gateway.now, false))
}

/// Begins the copy of a request if it needs one, and returns its number.
fn hedge(lab: &mut Lab, origin: u64) -> Option<u64> {
    let Some(Remedy::Hedge(_)) = remedy(lab, origin) else { return None };
    let request = lab.gateway.steps.len() as u64;
    lab.gateway.send(Input::Hedge { request, name: format!("g.{request}"), origin });
    Some(request)
}

fn hang(lab: &mut Lab, class: Class) -> u64 {
    lab.set("p0>d0", HANGS);
    lab.begin_over(("p0", "d0"), class, true)
}

#[test]
fn an_overdue_strict_request_gets_one_copy_that_avoids_its_pair() {
    let mut lab = Lab::warm(by_cost());
    let request = hang(&mut lab, Class::FIRST);
    lab.run(250);
    assert_eq!(remedy(&lab, request), None, "it is not overdue yet");
    lab.run(750);
    assert_eq!(lab.findings(), [""; 0], "the pair is only in doubt");
    let why = "the KV transfer from p0 to d0 took over 1000 ms, against 100 ms".to_owned();
    assert_eq!(remedy(&lab, request), Some(Remedy::Hedge(why)));
    let copy = hedge(&mut lab, request).unwrap();
    let step = lab.proceed(copy);
    assert!(step.starts_with("decode") && step != "decode d0 from p0", "{step}");
    assert_eq!((hedge(&mut lab, request), lab.gateway.fleet().paths.hedge_count()), (None, 1));
}

#[test]
fn batch_and_the_settings_allow_no_copy_until_the_transfer_hangs() {
    let off = Rules { hedge: HedgeMode::Off, ..by_cost() };
    let no_retries = Rules { retries: 0, ..by_cost() };
    for (rules, class, is_copied) in
        [(by_cost(), BATCH, true), (off, Class::FIRST, true), (no_retries, Class::FIRST, false)]
    {
        let mut lab = Lab::warm(rules);
        let request = hang(&mut lab, class);
        lab.run(4_000);
        assert_eq!(remedy(&lab, request), None);
        lab.run(1_000);
        let copy = Remedy::Copy("d0: the KV transfer hangs".to_owned());
        assert_eq!(remedy(&lab, request), if is_copied { Some(copy) } else { None });
    }
}

#[test]
fn a_copy_is_dropped_if_only_a_path_in_doubt_is_left_for_it() {
    let mut lab = Lab::warm(Rules::default());
    lab.runs_tests = false;
    let request = hang(&mut lab, Class::FIRST);
    lab.set("p1>d1", HANGS);
    lab.transfer_over(("p1", "d2"));
    lab.run(1_000);
    lab.gateway.change("p0", |status| status.draining = true);
    let copy = hedge(&mut lab, request).unwrap();
    lab.begin_over(("p1", "d1"), BATCH, true);
    lab.run(1_500);
    let step = lab.only(("p1", "d1"), |lab| lab.gateway.next(copy, prefilled()));
    assert!(matches!(lab.gateway.step(copy), Step::Reject(_)), "{step}");
}

#[test]
fn the_first_transfer_of_a_pair_gets_no_copy_while_that_is_only_in_doubt() {
    let mut lab = Lab::new(Gateway::direct(five_engines()).with_rules(by_cost()));
    (0..5).for_each(|_| lab.transfer_over(("p1", "d1")));
    let request = hang(&mut lab, Class::FIRST);
    lab.run(2_000);
    assert_eq!((lab.is_all_clear(), remedy(&lab, request)), (false, None));
}

#[test]
fn a_copy_never_queues() {
    let mut lab = Lab::warm(by_cost());
    let request = hang(&mut lab, Class::FIRST);
    for engine in ["d0", "d1", "d2"] {
        lab.gateway.change(engine, |it| (it.ranks[0].load.max_sessions, it.ranks[0].load.running) = (1, 1));
    }
    lab.run(3_000);
    assert_eq!(remedy(&lab, request), None);
}

#[test]
fn doubts_that_tests_do_not_confirm_copy_under_one_request_in_a_hundred() {
    let mut lab = Lab::warm(by_cost());
    let mut copies = 0;
    lab.runs_tests = false;
    lab.engine_delay_ms = 2_000;
    for _ in 0..300 {
        let request = lab.begin_over(("p0", "d0"), Class::FIRST, true);
        lab.run(1_200);
        if let Some(copy) = hedge(&mut lab, request) {
            lab.gateway.end(copy);
            copies += 1;
        }
        lab.run(1_000);
    }
    assert!((5..=5 + 300 / 125).contains(&copies), "{copies}");
}

#[test]
fn the_only_pair_is_left_unsplit_once_it_is_gray() {
    let mut lab =
        Lab::new(Gateway::direct([("p0", metered(prefill())), ("d0", metered(decode()))]).with_rules(by_cost()));
    lab.warm_up();
    let request = hang(&mut lab, Class::FIRST);
    lab.run(600);
    assert_eq!((lab.findings().len(), remedy(&lab, request)), (0, None));
    lab.run(3_000);
    let copy = hedge(&mut lab, request).unwrap();
    assert_eq!(describe(lab.gateway.step(copy)), "aggregated d0");
}
