//! Engines and agents that come and go, and the models that follow from them.

use seam_engines::{Incarnation, Secret};

use super::*;
use crate::lifecycle::Trouble;

fn model_ids(gateway: &Gateway) -> Vec<String> {
    all_models(gateway).into_iter().map(|model| model.id).collect()
}

#[test]
fn engines_are_listed_in_the_order_of_their_first_report() {
    let mut gateway = mesh();
    gateway.poll("a", worker());
    gateway.poll("e", worker());
    gateway.change("p0", |status| status.load.running = 1);
    gateway.send(Input::EngineRemoved(name("a")));
    assert_eq!(gateway.engine_names(), ["p0", "p1", "d0", "d1", "e"]);
}

#[test]
fn decode_hosts_are_excluded_in_sorted_order_until_they_report() {
    let mut gateway = mesh();
    gateway.send(Input::DecodeHosts(["e", "d1", "d0", "a"].map(name).into()));
    gateway.change("d1", |status| status.state = State::Dead);
    assert_eq!(gateway.excluded_hosts(), ["a", "d1", "e"].map(name));
    gateway.report("a", decode());
    assert_eq!(gateway.excluded_hosts(), ["d1", "e"].map(name));
}

#[test]
fn a_model_is_not_unknown_while_engines_may_still_report() {
    let mut gateway = mesh();
    let other = RequestProfile { model: Some("x".into()), ..short() };
    gateway.poll("loading", EngineStatus::default());
    assert_eq!(gateway.at(9_999).route(&other), "503 no_engine");
    assert_eq!(gateway.at(10_000).route(&other), "503 model_unavailable");
    gateway.poll("loading", worker());
    assert_eq!(gateway.route(&other), "404 model_not_found");
}

#[test]
fn models_are_listed_once_and_stay_while_their_engines_are_down() {
    let mut gateway = mesh();
    assert_eq!((model_ids(&gateway).len(), gateway.router.is_ready()), (1, true));
    for (engine, _) in two_pairs() {
        gateway.change(engine, |status| status.state = State::Dead);
    }
    assert_eq!((model_ids(&gateway).len(), gateway.router.is_ready()), (1, false));
}

#[test]
fn base_models_precede_adapters_and_survive_a_restart() {
    let mut gateway = mesh();
    let adapter = Model { parent: Some("m".to_owned()), ..model("adapter") };
    gateway.change("p0", |status| status.models.insert(0, adapter));
    assert_eq!(model_ids(&gateway), ["m", "adapter"]);
    gateway.change("p0", |status| (status.state, status.models) = (State::Dead, Vec::new()));
    assert_eq!(model_ids(&gateway), ["m", "adapter"]);
}

#[test]
fn models_are_public_unless_every_engine_has_a_key() {
    let mut gateway = mesh();
    for mut update in gateway.reports.clone().into_values() {
        assert!(gateway.fleet().engines.are_models_public());
        update.credentials.key = Some(Secret("k".to_owned()));
        gateway.send(Input::Status(Box::new(update)));
    }
    assert!(!gateway.fleet().engines.are_models_public());
}

#[test]
fn the_models_of_a_host_that_is_gone_stay_known_for_three_days() {
    let mut gateway = mesh();
    let rare = RequestProfile { model: Some("rare".into()), ..short() };
    gateway.change("d0", |status| (status.state, status.models) = (State::Dead, vec![model("rare")]));
    gateway.send(Input::AgentGone(name("d0")));
    assert_eq!(model_ids(&gateway), ["m"]);
    assert_eq!(gateway.at(599_750).route(&rare), "503 no_engine");
    assert_eq!(gateway.at(600_000).route(&rare), "503 model_unavailable");
    assert_eq!(gateway.after(72 * 3_600_000).route(&rare), "404 model_not_found");
}

#[test]
fn a_restarted_engine_has_nothing_cached() {
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", worker())]);
    assert_eq!([(); 2].map(|()| gateway.route(&long('a'))), ["aggregated w0"; 2]);
    gateway.change("w0", |status| status.state = State::Dead);
    gateway.change("w0", |status| status.state = State::Up);
    assert_eq!(gateway.route(&long('a')), "aggregated w1");
}

#[test]
fn a_removed_engine_finishes_its_requests_and_gets_no_new_ones() {
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", worker())]);
    let request = gateway.begin(&long('a'), "aggregated w0");
    let endpoint = gateway.target(request).endpoint;
    gateway.send(Input::EngineRemoved(name("w0")));
    assert_eq!(gateway.engine_names(), ["w1"]);
    assert_eq!(gateway.at(1_000).route(&long('a')), "aggregated w1");
    assert_eq!(
        (gateway.fleet().engines.loss(gateway.now, endpoint, true, (NOW, false)), gateway.fleet().is_idle()),
        (None, false)
    );
    gateway.end(request);
    assert!(gateway.fleet().is_idle());

    gateway.at(2_000).poll("w0", worker());
    let request = gateway.begin(&short(), "aggregated w0");
    assert_ne!(gateway.target(request).endpoint, endpoint, "the old entry was dropped");
}

#[test]
fn an_engine_that_is_added_back_still_counts_its_requests() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    let request = gateway.begin(&short(), "aggregated w0");
    gateway.send(Input::EngineRemoved(name("w0")));
    gateway.at(1_000).poll("w0", worker());
    assert_eq!(gateway.requests(), [1]);
    gateway.end(request);
    assert_eq!(gateway.requests(), [0]);
}

#[test]
fn a_split_request_survives_the_removal_of_both_its_engines() {
    let mut gateway = Gateway::direct(two_pairs());
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.send(Input::EngineRemoved(name("p0")));
    assert_eq!(gateway.at(1_000).next(request, prefilled()), "decode d0 from p0");
    gateway.send(Input::EngineRemoved(name("d0")));
    assert_eq!(gateway.at(2_000).next(request, failed(Cause::Connect)), "prefill p1");
    assert_eq!(gateway.next(request, prefilled()), "decode d1 from p1");
    gateway.end(request);
    assert!(gateway.fleet().is_idle());
}

/// The agent of the host `h` watches the decode engines `h-a` and `h-b`.
fn shared_host() -> Gateway {
    let mut gateway = Gateway::with_agents([("p0", prefill()), ("d0", decode())]);
    for engine in ["h-a", "h-b"] {
        gateway.send(status_input(Some("h"), engine, engine, decode()));
    }
    gateway
}

#[test]
fn the_router_chooses_among_the_engines_of_the_host_that_an_agent_chose() {
    let mut gateway = shared_host();
    for expected in ["decode h-a from p0", "decode h-b from p0", "decode h-a from p0"] {
        let request = gateway.begin(&long('a'), "prefill p0");
        assert_eq!(gateway.next(request, prefilled_for("h")), expected);
        assert_eq!(gateway.target(request).engine.agent, Some(name("h")));
    }
}

#[test]
fn a_host_is_excluded_only_when_none_of_its_engines_is_suitable() {
    let mut gateway = shared_host();
    gateway.change("h-a", |status| status.state = State::Dead);
    assert_eq!(gateway.excluded_hosts(), []);
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled_for("h")), "decode h-b from p0");
    gateway.change("h-b", |status| status.models = vec![model("other")]);
    assert_eq!(gateway.excluded_hosts(), [name("h")]);
}

#[test]
fn a_draining_host_gets_only_requests_that_hold_a_lease_there() {
    let mut gateway = shared_host();
    let request = gateway.begin(&long('a'), "prefill p0");
    for engine in ["h-a", "h-b"] {
        gateway.change(engine, |status| status.draining = true);
    }
    assert_eq!(gateway.next(request, prefilled_for("h")), "decode h-a from p0");
    assert_eq!([(); 3].map(|()| gateway.route(&short())), ["aggregated d0"; 3]);
}

#[test]
fn all_engines_of_an_agent_become_orphans_when_it_is_gone() {
    let mut gateway = shared_host();
    gateway.send(Input::AgentGone(name("h")));
    let states: Vec<State> = gateway.views().iter().map(|view| view.state).collect();
    assert_eq!(states, [State::Up, State::Up, State::Unknown, State::Unknown]);
}

#[test]
fn the_key_survives_the_restart_of_an_agent() {
    let mut gateway = mesh();
    let mut update = gateway.reports[&name("d0")].clone();
    update.credentials.key = Some(Secret("k".to_owned()));
    gateway.send(Input::Status(Box::new(update)));
    gateway.report("d0", EngineStatus::default());
    assert!(gateway.fleet().engines.contact(&name("d0")).unwrap().credentials.key.is_some());
}

#[test]
fn engines_on_different_hosts_may_have_the_same_name() {
    let mut gateway = Gateway::empty();
    for host in ["a", "b", "a", "b"] {
        gateway.send(status_input(Some(host), "dec", host, decode()));
    }
    gateway.send(Input::AgentGone(name("a")));
    gateway.send(status_input(Some("b"), "dec", "b", decode()));
    let found: Vec<_> = gateway.views().into_iter().map(|view| format!("{} {}", view.name, view.url)).collect();
    assert_eq!(found, ["dec http://a:8000", "b-dec http://b:8000"]);
}

#[test]
fn an_engine_that_its_restarted_agent_renames_counts_once() {
    let mut gateway = Gateway::with_agents([("d0", decode())]);
    gateway.send(Input::AgentGone(name("d0")));
    for status in [EngineStatus::default(), decode()] {
        gateway.send(status_input(Some("d0"), "d0-8000", "d0", status));
    }
    assert_eq!(
        (gateway.engine_names(), gateway.fleet().engines.id_of(&name("d0"))),
        (vec!["d0-8000".to_owned()], None)
    );
}

#[test]
fn requests_on_a_removed_engine_end_if_it_hangs() {
    let mut gateway = Gateway::direct([("a", worker())]);
    let request = gateway.begin(&short(), "aggregated a");
    gateway.send(Input::EngineRemoved(name("a")));
    let death = |gateway: &Gateway| gateway.fleet().engines.death(gateway.target(request).endpoint, false, u64::MAX);
    assert!(gateway.fleet().engines.is_finishing(&name("a")) && death(&gateway).is_none());
    gateway.send(Input::StatusOfRemoved(name("a"), Box::new(EngineStatus { state: State::Stuck, ..worker() })));
    assert!(death(&gateway).is_some() && gateway.views().is_empty());
    gateway.end(request);
    assert!(!gateway.at(1_000).fleet().engines.is_finishing(&name("a")));
}

#[test]
fn a_choice_names_the_endpoints_that_it_avoided() {
    let pooled = || EngineStatus { is_pooled: true, ..worker() };
    let mut gateway = Gateway::direct([("a", ranked(pooled(), 0..2)), ("b", pooled())]).with_rules(always_split());
    gateway.change("a", |status| status.ranks[1].state = State::Stuck);
    gateway.change("b", |status| status.state = State::Dead);
    let request = gateway.begin(&long('x'), "aggregated a rank 0");
    let trace = gateway.end(request);
    assert_eq!((trace.mode, trace.not_split), (ServingMode::Whole, None));
    assert!(trace.attempts[0].decode_why.ends_with("; avoided a rank 1 (stuck), b (dead)"), "{trace:?}");
}

#[test]
fn a_gateway_whose_engines_all_drain_is_not_ready() {
    let mut gateway = Gateway::direct([("a", worker())]);
    gateway.change("a", |status| status.draining = true);
    assert!(!gateway.router.is_ready());
    let request = gateway.begin(&short(), "503 no_engine");
    assert!(gateway.message(request).contains("(draining)"));
}

#[test]
fn a_process_that_was_only_not_ready_keeps_its_cache() {
    let known = || EngineStatus { incarnation: Incarnation { start: 7, tokens: 0 }, ..worker() };
    let mut gateway = Gateway::direct([("w0", known()), ("w1", known())]);
    gateway.route(&long('a'));
    gateway.change("w0", |status| status.state = State::Dead);
    gateway.change("w0", |status| status.state = State::Up);
    assert_eq!(gateway.route(&long('a')), "aggregated w0");
}

#[test]
fn a_terminating_pod_is_still_stopping_after_its_next_poll() {
    let mut gateway = Gateway::empty();
    let socket = "10.0.0.1:8000".parse::<std::net::SocketAddr>().unwrap();
    let Input::Status(mut update) = status_input(None, "w0", "10.0.0.1", worker()) else { unreachable!() };
    update.address.ips.push(socket.ip());
    gateway.send(Input::Status(update));
    let (request, _) = gateway.stream(&short(), 10);
    gateway.send(Input::UnreadyPods([socket].into()));
    gateway.send(Input::EngineRemoved(name("w0")));
    gateway.send(Input::StatusOfRemoved(name("w0"), Box::new(worker())));
    assert_eq!(
        gateway.fleet().engines.trouble(gateway.fleet().now, &gateway.target(request), 0),
        Some(Trouble::Stopping)
    );
}

#[test]
fn a_burst_asks_for_a_poll_until_one_has_shown_the_engines_capacity() {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]);
    let needs_poll = |gateway: &Gateway| gateway.fleet().needs_poll(&name("w0"));
    gateway.change("w0", |status| status.load.is_read = true);
    gateway.start(&short());
    assert!(!needs_poll(&gateway));
    (0..7).for_each(|_| _ = gateway.start(&short()));
    assert!(needs_poll(&gateway));
    let mut unread = gateway.clone();
    unread.change("w0", |status| status.load.is_read = false);
    (0..8).for_each(|_| _ = unread.start(&short()));
    assert!(!needs_poll(&unread), "a poll would show nothing");
    gateway.change("w0", |status| status.load.running = 8);
    assert!(!needs_poll(&gateway));
}
