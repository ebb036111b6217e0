//! Evidence that excludes nothing, and is reported all the same.

use super::*;

fn lines(lab: &mut Lab) -> Vec<String> {
    lab.gateway().fleet().diagnoses().into_iter().map(|it| it.line).collect()
}

#[test]
fn a_check_without_output_is_repeated_on_an_idle_engine_until_it_recovers() {
    for (grade, line) in
        [(Grade::Timeout, "w0 hangs"), (Grade::Failed, "w0 fails requests"), (Grade::Rejected, "w0 fails requests")]
    {
        let mut lab = Lab::healthy(pool_of(3));
        lab.oracle = Box::new(move |subject, _| if subject == "w0" { grade } else { Grade::Right });
        lab.gateway().send(Input::CheckNow { engine: None, is_quick: true });
        assert!(lines(lab.run(1_000)).is_empty(), "one failure is no finding");
        assert_eq!(lines(lab.run(10_000)), [line]);
        lab.oracle = wrong_if(|_| false);
        assert!(lines(lab.run(31_000)).is_empty());
    }
}

#[test]
fn an_engine_that_fails_gradually_is_reported_and_does_not_disarm_the_check() {
    let mut lab = Lab::healthy(pool_of(3));
    let mut turn = 0;
    lab.has_traffic = true;
    lab.oracle = Box::new(move |subject, _| {
        turn += u32::from(subject == "w0");
        if subject == "w0" && turn % 5 != 0 { Grade::Wrong } else { Grade::Right }
    });
    assert_eq!(lines(lab.run(300_000)), ["w0 gives wrong output at times"]);
    assert_eq!(lab.spoil(|it| it == "w0").run(45_000).findings(), ["w0 gives wrong output"]);
}

#[test]
fn cache_hits_that_all_engines_garble_are_reported() {
    for engines in [1, 3] {
        let oracle = Box::new(|_: &str, kind| if kind == PromptKind::Cached { Grade::Wrong } else { Grade::Right });
        let lines = lines(Lab::new(pool_of(engines), oracle).run(10_000));
        assert!(matches!(&lines[..], [line] if line.ends_with("passes the check with cached prompts")), "{lines:?}");
    }
}

#[test]
fn a_passed_check_expires() {
    let mut lab = Lab::healthy(pool_of(2));
    assert_eq!(lab.gateway().fleet().coverage().unmeasured.len(), 0);
    let coverage = lab.run(300_000).gateway().fleet().coverage();
    assert_eq!((coverage.unmeasured.len(), coverage.passed_within_ms), (2, None));
}

#[test]
fn refusing_checks_for_overload_is_a_fault_only_on_an_idle_engine() {
    for (running, expected) in [(0, 1), (5, 0)] {
        let mut lab = Lab::healthy(pool_of(1));
        let gateway = lab.gateway();
        gateway.send(Input::CheckNow { engine: None, is_quick: true });
        let now = gateway.after(1_000).now;
        let check = gateway.fleet().checker().due_checks(now, &[]).remove(0);
        gateway.change("w0", |status| status.load.running = running);
        for _ in 0..2 {
            let result = CheckResult { is_overloaded: true, ..check.result(Grade::Failed, None, 0) };
            gateway.after(1_000).send(Input::Checked { result: Box::new(result), is_own: true });
        }
        assert_eq!(lines(&mut lab).len(), expected);
    }
}
