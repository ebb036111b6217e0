//! Checks compare only engines with the same weights, and stop when they crash engines.

use super::*;

fn with_root(root: &str) -> EngineStatus {
    EngineStatus { models: vec![Model { root: Some(root.to_owned()), ..model("m") }], ..pooled() }
}

/// Two engines that have passed, and two new ones with other weights under the same name.
fn rollout() -> Lab {
    let mut lab = Lab::healthy(Gateway::direct(["w0", "w1"].map(|engine| (engine, with_root("old")))));
    ["w2", "w3"].into_iter().for_each(|engine| lab.gateway().poll(engine, with_root("new")));
    lab
}

#[test]
fn new_weights_that_never_pass_are_only_reported() {
    let mut lab = rollout();
    let report = lab.spoil(|it| it >= "w2").run(600_000).report();
    assert_eq!(report.findings, []);
    assert!(report.models[0].warning.as_ref().unwrap().starts_with(r#"no engine with "new" has copied"#));
    assert_eq!(lab.spoil(|it| it == "w3").run(300_000).findings(), ["w3 gives wrong output"]);
}

#[test]
fn weights_are_told_apart_by_their_path_if_the_root_is_only_the_name() {
    let from = |path: &str| EngineStatus { weights: Some(path.to_owned()), ..with_root("m") };
    let mut lab = Lab::healthy(Gateway::direct(["w0", "w1"].map(|engine| (engine, from("old")))));
    lab.gateway().poll("w2", from("new"));
    assert_eq!(lab.spoil(|it| it == "w2").run(120_000).report().findings, []);
}

#[test]
fn a_model_that_does_not_continue_a_bare_list_is_checked_as_a_chat() {
    let mut lab = Lab { needs_chat: &["w2", "w3"], ..rollout() };
    let report = lab.run(5_000).report();
    assert!(report.results.iter().all(|it| it.grade == Some(Grade::Right)), "{report:?}");
    assert_eq!((&report.models[0].warning, report.models[0].passed), (&None, report.models[0].prompts));
    assert_eq!(lab.spoil(|it| it == "w3").run(40_000).findings(), ["w3 gives wrong output"]);
}

/// Runs checks for an hour and a half, and returns the minute of each crash. A check for which `is_fatal` returns true
/// crashes its engine, and the engine restarts at once.
fn crashes(gateway: &mut Gateway, is_fatal: impl Fn(&Check) -> bool) -> Vec<u64> {
    let mut minutes = Vec::new();
    let mut is_idle = false;
    while gateway.now.ms_since(NOW) < 90 * 60_000 {
        let now = gateway.after(if is_idle { 20_000 } else { 1_000 }).now;
        let due = gateway.fleet().checker().due_checks(now, &[]);
        is_idle = due.is_empty();
        for check in due {
            let has_broken = is_fatal(&check);
            let result = check.result(if has_broken { Grade::Failed } else { Grade::Right }, None, 0);
            gateway.send(Input::Checked { result: Box::new(CheckResult { has_broken, ..result }), is_own: true });
            if has_broken {
                minutes.push(now.ms_since(NOW) / 60_000);
                gateway.change(check.legs.target.engine.name.as_str(), |status| status.incarnation.start += 1);
            }
        }
    }
    minutes
}

#[test]
fn a_prompt_that_crashes_two_engines_pauses_for_a_growing_time() {
    type IsFatal = fn(&Check) -> bool;
    let cases: [(IsFatal, &[u64], Option<&str>); 4] = [
        (|check| !check.is_chat, &[0, 0], None),
        (|check| check.kind == PromptKind::Long, &[0, 0, 10, 50], Some("long")),
        (|_| true, &[0, 0, 0, 0, 40], Some("short")),
        (|check| check.legs.target.engine.name.as_str() == "w7", &[0, 0, 10, 50], Some("short")),
    ];
    for (is_fatal, expected, paused) in cases {
        let mut gateway = pool_of(8);
        (0..8).for_each(|number| gateway.change(&format!("w{number}"), |status| status.incarnation.start = 1));
        assert_eq!(crashes(&mut gateway, is_fatal), expected);
        let warning = paused.map(|kind| format!("its engines crashed during {kind} prompts, so those are paused"));
        assert_eq!(gateway.fleet().checker().model_results()[0].warning, warning);
    }
}

#[test]
fn results_and_verdicts_of_another_engine_with_the_same_name_are_ignored() {
    type Change = fn(&mut EngineStatus);
    let cases: [(Change, bool); 4] = [
        (|_| {}, true),
        (|status| status.url += "0", false),
        (|status| status.site = 1, false),
        (|status| status.incarnation.start = 1, false),
    ];
    for (change, is_same) in cases {
        let mut other = pool_of(2);
        other.change("w1", change);
        let mut lab = Lab::healthy(pool_of(2));
        let mut joined = other.clone();
        lab.gateway().send(Input::CheckNow { engine: None, is_quick: true });
        other.at(10_000);
        for _ in 0..20 {
            let now = lab.gateway().after(STEP_MS).now;
            for check in lab.gateway().fleet().checker().due_checks(now, &[]) {
                let is_wrong = spell(&check.legs) == "w1";
                let control = lab.gateway().fleet().checker().control_for((check.legs.ids(), check.kind), 0);
                let control = if is_wrong { control.as_ref().map(|legs| (legs, Grade::Right)) } else { None };
                let result = Box::new(check.result(if is_wrong { Grade::Wrong } else { Grade::Right }, control, 0));
                lab.gateway().send(Input::Checked { result: result.clone(), is_own: true });
                other.after(1).send(Input::Checked { result, is_own: false });
            }
        }
        let verdicts = lab.gateway().fleet().checker().shared_verdicts();
        joined.send(peer_input(json!({"check_ticket": 0, "verdicts": verdicts})));
        let expected = ["up", if is_same { "wrong" } else { "up" }];
        assert_eq!([other.conditions(), joined.conditions()], [expected; 2]);
    }
}
