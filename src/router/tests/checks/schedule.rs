//! When checks are made, and what they cost.

use seam_types::sweep::sweep;

use super::*;

fn tokens(lab: &Lab, engine: &str) -> u64 {
    let own = lab.prompts.iter().filter(|(_, subject, _)| subject.starts_with(engine));
    own.map(|(.., kind)| kind.max_tokens()).sum()
}

#[test]
fn engines_that_join_are_checked_in_every_way_and_then_left_idle() {
    let mut lab = Lab::new(Gateway::direct(two_pairs()), wrong_if(|_| false));
    lab.run(10_000);
    assert_eq!(["p0", "p1", "d0", "d1"].map(|it| lab.count(it)), [3; 4], "a short, a cached and a long prompt");
    assert_eq!(["p0>d0", "p0>d1", "p1>d0", "p1>d1"].map(|it| lab.count(it)), [1; 4]);
    lab.prompts.clear();
    assert_eq!(lab.run(sweep(600_000, 3_600_000)).prompts, []);

    lab.gateway().change("d0", |status| status.state = State::Asleep);
    lab.run(1_000).gateway().change("d0", |status| status.state = State::Up);
    assert_eq!(["d0", "p0>d0", "p1>d0", "d1", "p0>d1"].map(|it| lab.run(2_000).count(it)), [3, 1, 1, 0, 0]);
}

#[test]
fn checks_take_less_than_half_a_percent_of_a_busy_engine() {
    let mut lab = Lab::healthy(Gateway::direct(two_pairs()));
    lab.spoil(|_| false).run(3_600_000);
    // An engine that has not been timed is assumed to compute 10,000 tokens a second.
    assert!(tokens(&lab, "p0") < 3_600 * 10_000 / 200, "{}", tokens(&lab, "p0"));
    for subject in ["p0", "d1", "p0>d0", "p0>d1", "p1>d0", "p1>d1"] {
        let count = |kind| lab.prompts.iter().filter(|it| (&*it.1, it.2) == (subject, kind)).count();
        assert!((100..=120).contains(&count(PromptKind::Short)), "{subject}: {}", count(PromptKind::Short));
        assert!(count(PromptKind::Long) >= 8, "{subject}: {}", count(PromptKind::Long));
    }
}

#[test]
fn the_gateways_of_a_mesh_share_the_checks_and_the_verdict() {
    let prompts = |count: u64| {
        let gateway = |seed| {
            let mut gateway = Gateway { router: Router::new(seed), ..Gateway::empty() };
            two_pairs().into_iter().for_each(|(engine, status)| gateway.poll(engine, status));
            for other in (0..count).filter(|other| *other != seed) {
                let update = serde_json::from_value(json!({"check_ticket": other})).unwrap();
                gateway.send(Input::Peer(name(&format!("gateway-{other}")), update));
            }
            gateway
        };
        let mut lab = Lab { gateways: (0..count).map(gateway).collect(), ..Lab::new(gateway(0), wrong_if(|_| false)) };
        lab.spoil(|_| false).run(sweep(120_000, 600_000)).spoil(|it| it == "p0>d1").run(45_000);
        assert_eq!(lab.findings(), ["KV transfers from p0 to d1 give wrong output"]);
        lab.prompts.len()
    };
    assert_eq!(prompts(4), prompts(1));
}

#[test]
fn a_gateway_checks_the_engines_that_the_first_one_does_not_know() {
    let mut gateway = pool_of(2);
    gateway.send(Input::Peer(name("first"), serde_json::from_value(json!({"check_ticket": 0})).unwrap()));
    assert_eq!(Lab::new(gateway, wrong_if(|it| it == "w0")).run(8_000).findings(), ["w0 gives wrong output"]);
}

#[test]
fn a_model_that_cannot_be_checked_is_said_to_be_so_and_left_alone() {
    for (grade, why) in [(Grade::Wrong, "no endpoint has copied"), (Grade::Rejected, "reject the request")] {
        let mut lab = Lab::new(pool_of(2), Box::new(move |_, _| grade));
        lab.has_traffic = true;
        let report = lab.run(sweep(900_000, 3_600_000)).report();
        assert!(report.models[0].cannot_be_checked.as_ref().unwrap().contains(why));
        assert!(report.findings.is_empty() && !report.is_pending);
        assert!(lab.prompts.len() <= 36, "{}", lab.prompts.len());
    }
}

#[test]
fn a_sign_starts_a_check_but_a_client_cannot_cause_many() {
    let mut lab = Lab::healthy(pool_of(1));
    let (request, _) = lab.gateway().stream(&short(), 10);
    lab.gateway().send(Input::Garbled(request));
    assert_eq!(lab.run(2 * STEP_MS).count("w0"), 1);
    for _ in 0..60_000 / STEP_MS {
        lab.gateway().send(Input::Garbled(request));
        lab.step();
    }
    assert!(lab.count("w0") <= 8, "{}", lab.count("w0"));
    assert_eq!(lab.report().findings, []);
}

#[test]
fn an_operator_gets_a_result_also_for_an_idle_or_drained_engine() {
    let mut lab = Lab::healthy(pool_of(2));
    lab.gateway().change("w1", |status| status.draining = true);
    for (is_wrong, expected) in [(true, vec!["w1 gives wrong output"]), (false, vec![])] {
        lab.oracle = wrong_if(move |it| is_wrong && it == "w1");
        lab.run(STEP_MS).gateway().send(Input::CheckNow { engine: Some(name("w1")), is_quick: false });
        assert!(lab.report().is_pending);
        let mut steps = 0;
        while steps < 100 && lab.run(STEP_MS).report().is_pending {
            steps += 1;
        }
        assert!(steps < 20, "{steps}");
        assert_eq!(lab.findings(), expected);
    }
}

#[test]
fn nothing_is_checked_when_the_check_is_off_or_a_plain_server_has_several_models() {
    let off = pool_of(2).with_rules(Rules { output_check: CheckMode::Off, ..Rules::default() });
    let library = EngineStatus { kind: "openai".to_owned(), models: vec![model("a"), model("b")], ..pooled() };
    for gateway in [off, Gateway::direct([("w0", library)])] {
        assert_eq!(Lab::new(gateway, wrong_if(|_| true)).spoil(|_| true).run(100_000).prompts, []);
    }
}

/// Runs for this many seconds, while `engine` generates `rate` tokens a second for another router. The tokens of each
/// check count five times, as if four gateways outside the mesh ran the same checks.
fn watch(lab: &mut Lab, engine: &str, rate: u64, seconds: u64) {
    for _ in 0..seconds {
        let known = lab.prompts.len();
        let checks = lab.run(1_000).prompts[known..].iter().filter(|it| it.1.ends_with(engine)).count() as u64;
        lab.gateway().change(engine, |status| {
            *status.ranks[0].decoded_tokens.get_or_insert(0) += rate + 5 * 8 * checks;
        });
    }
}

#[test]
fn engines_that_serve_another_router_are_checked_until_they_are_idle() {
    let pool = Gateway::direct(["w0", "w1"].map(|it| (it, ranked(pooled(), 0..1))));
    let pairs = Gateway::direct(two_pairs().map(|(engine, status)| (engine, ranked(status, 0..1))));
    for (gateway, busy, wrong) in [(pool, "w0", "w0"), (pairs, "d0", "p1")] {
        let mut lab = Lab::healthy(gateway);
        watch(&mut lab, busy, 20, 120);
        watch(&mut lab, busy, 0, 300);
        lab.prompts.clear();
        watch(&mut lab, busy, 0, 600);
        assert_eq!(lab.prompts, []);

        lab.oracle = wrong_if(move |it| it.contains(wrong));
        watch(&mut lab, busy, 20, 45);
        assert_eq!(lab.findings(), [format!("{wrong} gives wrong output")]);
    }
}
