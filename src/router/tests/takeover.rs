//! An agent takes over an engine that the gateway watches, and gives it back.
//!
//! The gateway calls the engine `w0`. Its agent runs on `gpu0`, and calls it that too.

use super::*;

fn agent_reports(gateway: &mut Gateway, status: EngineStatus) {
    gateway.send(status_input(Some("gpu0"), "gpu0", "w0", status));
}

fn agent_goes(gateway: &mut Gateway) {
    gateway.send(Input::AgentGone(name("gpu0")));
}

#[test]
fn requests_in_flight_and_cached_prefixes_survive_both_changes_of_watcher() {
    let status = ranked(worker(), 0..2);
    let mut gateway = Gateway::direct([("w0", status.clone())]);
    assert_eq!(gateway.route(&short()), "aggregated w0 rank 0");
    let first = gateway.begin(&long('a'), "aggregated w0 rank 1");
    gateway.send(Input::FirstByte(first));

    agent_reports(&mut gateway, status.clone());
    assert_eq!((gateway.engine_names(), gateway.requests()), (vec!["gpu0".to_owned()], vec![0, 1]));
    assert_eq!(gateway.fleet().agent_of_direct(&name("w0")), Some(&name("gpu0")));
    let second = gateway.begin(&long('a'), "aggregated gpu0 rank 1");
    assert_eq!(gateway.target(second).engine.agent, Some(name("gpu0")));
    gateway.end(first);

    agent_goes(&mut gateway);
    assert_eq!(gateway.fleet().agent_of_direct(&name("w0")), None);
    let third = gateway.begin(&long('a'), "aggregated w0 rank 1");
    assert_eq!(gateway.target(third).engine.agent, None);
    gateway.poll("w0", status);
    assert_eq!((gateway.engine_names(), gateway.requests()), (vec!["w0".to_owned()], vec![0, 2]));
    gateway.end(second);
    gateway.end(third);
    assert!(gateway.fleet().is_idle());
}

#[test]
fn an_engine_that_its_agent_reported_first_is_not_added_again() {
    let mut gateway = Gateway::empty();
    agent_reports(&mut gateway, worker());
    gateway.begin(&short(), "aggregated gpu0");
    gateway.poll("w0", worker());
    assert_eq!((gateway.engine_names(), gateway.requests()), (vec!["gpu0".to_owned()], vec![1]));
    agent_goes(&mut gateway);
    assert_eq!((gateway.conditions(), gateway.requests()), (vec!["up"], vec![1]));
    assert_eq!([(); 4].map(|()| gateway.start(&short())), ["aggregated w0", "aggregated w0", "aggregated w0", "wait"]);
}

#[test]
fn the_gateway_keeps_watching_an_engine_whose_agent_lacks_the_key() {
    for is_agent_first in [false, true] {
        let mut gateway = Gateway::empty();
        let hidden = || EngineStatus { models: Vec::new(), hides_models: true, ..worker() };
        if is_agent_first {
            agent_reports(&mut gateway, hidden());
        }
        for _ in 0..2 {
            gateway.poll("w0", EngineStatus { has_key: true, ..worker() });
            agent_reports(&mut gateway, hidden());
        }
        assert_eq!(gateway.route(&short()), "aggregated w0");
        agent_reports(&mut gateway, worker());
        assert_eq!(gateway.route(&short()), "aggregated gpu0");
    }
}

#[test]
fn the_facts_from_the_gateways_configuration_outlast_a_takeover() {
    let facts = |pairs: &[(&str, &str)]| pairs.iter().map(|(name, it)| (name.to_string(), it.to_string())).collect();
    let configured_facts = facts(&[("revision", "v2"), ("zone", "a"), ("version", ""), ("tier", "x")]);
    let mut gateway = Gateway::direct([("w0", EngineStatus { configured_facts, ..worker() })]);
    let mut reported = worker();
    reported.pairing.facts = facts(&[("revision", "main"), ("version", "1"), ("tier", "y")]);
    agent_reports(&mut gateway, reported);
    let request = gateway.begin(&short(), "aggregated gpu0");
    let expected = facts(&[("revision", "v2"), ("zone", "a"), ("tier", "y")]);
    assert_eq!(gateway.target(request).engine.pairing.facts, expected);
}

#[test]
fn the_gateways_session_limit_outlasts_a_takeover_unless_the_agent_has_its_own() {
    for (has_default_limit, expected) in [(true, 2), (false, 8)] {
        let mut gateway = Gateway::direct([("w0", EngineStatus { configured_sessions: Some(2), ..worker() })]);
        agent_reports(&mut gateway, ranked(EngineStatus { has_default_limit, ..worker() }, 0..2));
        let steps = [(); 9].map(|()| gateway.start(&short()));
        assert_eq!(steps.iter().filter(|step| *step != "wait").count(), expected, "{steps:?}");
    }
}

#[test]
fn the_gateways_own_polls_are_ignored_while_an_agent_watches() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    agent_reports(&mut gateway, worker());
    gateway.change("w0", |status| status.state = State::Dead);
    assert_eq!(gateway.conditions(), ["up"]);
    agent_goes(&mut gateway);
    gateway.change("w0", |status| status.state = State::Dead);
    assert_eq!(gateway.conditions(), ["down"]);
}

#[test]
fn an_agent_takes_over_only_after_its_first_poll() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    agent_reports(&mut gateway, EngineStatus::default());
    assert_eq!(gateway.engine_names(), ["w0"]);
    assert_eq!(gateway.route(&short()), "aggregated w0");
}

#[test]
fn an_engine_stays_until_both_its_watchers_are_gone() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    agent_reports(&mut gateway, worker());
    gateway.send(Input::EngineRemoved(name("w0")));
    assert_eq!(gateway.at(1_000).route(&short()), "aggregated gpu0");
}

#[test]
fn a_takeover_during_the_prefill_does_not_disturb_the_request() {
    let mut gateway = Gateway::direct([("w0", prefill()), ("d0", decode())]);
    let request = gateway.begin(&long('a'), "prefill w0");
    agent_reports(&mut gateway, prefill());
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from w0");
    gateway.end(request);
    assert!(gateway.fleet().is_idle());
}

#[test]
fn an_agent_is_not_asked_about_decode_engines_that_only_the_gateway_knows() {
    let mut gateway = Gateway::with_agents([("p0", prefill())]);
    gateway.poll("w0", decode());
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.query(request), None);
    agent_reports(&mut gateway, decode());
    let request = gateway.begin(&long('a'), "prefill p0");
    assert!(gateway.query(request).is_some());
    agent_goes(&mut gateway);
    assert_eq!(gateway.next(request, prefilled_for("gpu0")), "decode w0 from p0");
}

#[test]
fn two_entries_become_one_when_an_address_resolves() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    gateway.send(status_input(Some("gpu0"), "gpu0", "192.0.2.1", worker()));
    assert_eq!(gateway.engine_names(), ["w0", "gpu0"]);
    for engine in ["gpu0", "w0"] {
        let mut update = gateway.reports[&name(engine)].clone();
        update.address.ips = vec!["192.0.2.1".parse().unwrap()];
        gateway.send(Input::Status(Box::new(update)));
    }
    assert_eq!(gateway.engine_names(), ["gpu0"]);
    agent_goes(&mut gateway);
    assert_eq!(gateway.engine_names(), ["w0"]);
}
