//! Engines whose agent is gone: how they are verified, and how their state is cleaned up.

use seam_engines::{Incarnation, Secret};

use super::*;

pub(super) const PROCESS: Incarnation = Incarnation { start: 7, tokens: 0 };

fn known(status: EngineStatus) -> EngineStatus {
    EngineStatus { incarnation: PROCESS, ..status }
}

fn shown(incarnation: Incarnation, models: &[&str]) -> Proof {
    Proof::Shown { incarnation, models: models.iter().map(|id| (*id).to_owned()).collect(), poll: None }
}

impl Gateway {
    fn check(&mut self, engine: &str, proof: Proof) -> &mut Self {
        let id = self.fleet().engines.id_of(&name(engine)).unwrap();
        self.send(Input::Proof(id, proof));
        self
    }

    fn prove(&mut self, engine: &str) -> &mut Self {
        self.check(engine, shown(PROCESS, &["m"]))
    }
}

/// A gateway whose only engine, d0, has lost its agent through the input `how`.
fn orphaned(how: fn(NodeName) -> Input) -> Gateway {
    let mut gateway = Gateway::with_agents([("d0", known(decode()))]);
    gateway.send(how(name("d0")));
    gateway
}

#[test]
fn a_report_or_a_check_confirms_the_process_for_a_second_and_a_half() {
    let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
    let unconfirmed = |gateway: &Gateway, engine| gateway.fleet().unconfirmed_process(gateway.now, &name(engine));
    let id = gateway.fleet().engines.id_of(&name("d0")).unwrap();
    assert_eq!(unconfirmed(gateway.at(1_500), "d0"), None);
    assert_eq!(unconfirmed(gateway.at(1_501), "d0"), Some((id, PROCESS)));
    assert_eq!(unconfirmed(&gateway, "d1"), None, "nothing identifies its process");
    gateway.send(Input::ProcessFound(id, PROCESS));
    assert_eq!(unconfirmed(gateway.at(3_001), "d0"), None);
    assert_eq!(unconfirmed(gateway.at(3_002), "d0"), Some((id, PROCESS)));
    gateway.report("d0", known(decode()));
    assert_eq!(unconfirmed(&gateway, "d0"), None);
}

#[test]
fn a_replaced_process_gets_no_requests_until_an_agent_reports_it() {
    let mut gateway = Gateway::with_agents([("d0", known(decode()))]);
    let id = gateway.fleet().engines.id_of(&name("d0")).unwrap();
    gateway.send(Input::ProcessFound(id, Incarnation { start: 8, tokens: 0 }));
    assert_eq!(gateway.route(&short()), "503 no_engine");
    let mut orphaned = gateway.clone();
    orphaned.send(Input::AgentGone(name("d0")));
    assert_eq!(orphaned.prove("d0").route(&short()), "503 no_engine");
    gateway.report("d0", known(decode()));
    assert_eq!(gateway.route(&short()), "aggregated d0");
}

#[test]
fn a_request_waits_for_the_proof_of_the_only_engine() {
    for how in [Input::AgentGone, Input::AgentLeft] {
        let mut gateway = orphaned(how);
        let request = gateway.begin(&short(), "wait");
        assert!(!gateway.router.is_ready() && gateway.fleet().engines.any_engine().is_none());
        assert_eq!(gateway.prove("d0").next(request, StepResult::Waited), "aggregated d0");
        assert_eq!((gateway.router.is_ready(), gateway.conditions()), (true, vec!["up"]));
    }
}

#[test]
fn a_proof_lasts_for_three_seconds_or_until_a_check_fails() {
    let mut gateway = orphaned(Input::AgentGone);
    assert_eq!(gateway.prove("d0").at(2_750).route(&short()), "aggregated d0");
    assert_eq!(gateway.at(3_000).route(&short()), "wait");
    assert_eq!(gateway.prove("d0").route(&short()), "aggregated d0");
    assert_eq!(gateway.check("d0", Proof::Missing).route(&short()), "wait");
    assert_eq!(gateway.at(13_000).route(&short()), "503 no_engine");
    assert_eq!(gateway.at(32_750).clone().prove("d0").route(&short()), "aggregated d0");
    assert_eq!(gateway.at(33_000).prove("d0").route(&short()), "503 no_engine", "it is too late");
}

#[test]
fn another_process_gets_nothing_even_if_no_engine_is_left() {
    for (proof, why) in [
        (shown(Incarnation { start: 8, tokens: 0 }, &["m"]), "another process"),
        (shown(Incarnation::default(), &["m"]), "another process"),
        (Proof::Refuted("it refuses".to_owned()), "it refuses"),
    ] {
        let mut gateway = orphaned(Input::AgentGone);
        gateway.prove("d0").check("d0", proof).prove("d0");
        let request = gateway.begin(&short(), "503 no_engine");
        assert!(gateway.message(request).contains("(agent lost)"));
        assert!(gateway.views()[0].detail.contains(why), "{:?}", gateway.views());
        assert_eq!(
            (gateway.fleet().engines.any_engine(), gateway.fleet().engines_to_check(&name("g")).count()),
            (None, 0)
        );
    }
}

#[test]
fn an_engine_without_a_known_process_serves_again_only_with_its_agent() {
    let mut gateway = Gateway::with_agents([("d0", decode())]);
    gateway.send(Input::AgentLeft(name("d0")));
    let request = gateway.check("d0", shown(Incarnation::default(), &["m"])).begin(&short(), "wait");
    gateway.at(5_000).report("d0", decode());
    assert_eq!(gateway.next(request, StepResult::Waited), "aggregated d0");
}

#[test]
fn a_proven_orphan_is_the_last_resort_until_it_fails() {
    let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
    gateway.change("d0", |status| status.load.running = 4);
    gateway.send(Input::AgentGone(name("d0")));
    gateway.prove("d0");
    assert_eq!([(); 4].map(|()| gateway.start(&short())), ["aggregated d1"; 4]);
    let request = gateway.begin(&short(), "aggregated d0");
    assert_eq!(gateway.target(request).engine.agent, None);
    gateway.next(request, failed(Cause::Connect));
    assert_eq!(gateway.at(20_000).prove("d0").route(&short()), "wait");
    gateway.report("d0", decode());
    assert_eq!(gateway.route(&short()), "aggregated d0");
}

#[test]
fn a_lease_does_not_send_a_request_to_an_unproven_engine() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.send(Input::AgentGone(name("d0")));
    assert_eq!(gateway.next(request, prefilled_for("d0")), "decode d1 from p0");
}

#[test]
fn a_watcher_that_has_not_polled_yet_proves_nothing() {
    let mut gateway = Gateway::with_agents([("d0", known(decode()))]);
    let mut update = gateway.reports[&name("d0")].clone();
    update.credentials.key = Some(Secret("k".to_owned()));
    gateway.send(Input::Status(Box::new(update)));
    gateway.send(Input::AgentGone(name("d0")));
    gateway.report("d0", EngineStatus::default());
    assert_eq!(gateway.route(&short()), "wait");
    gateway.prove("d0").send(status_input(None, "heir", "d0", EngineStatus::default()));
    assert_eq!(gateway.route(&short()), "503 no_engine");
    assert_eq!(gateway.fleet().engines.contact(&name("heir")).unwrap().credentials.key, None);
}

#[test]
fn cached_prefixes_survive_the_restart_of_an_agent_but_not_that_of_its_engine() {
    for (start, expected) in [(PROCESS.start, "aggregated d0"), (PROCESS.start + 1, "aggregated d1")] {
        let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
        assert_eq!(gateway.route(&long('a')), "aggregated d0");
        gateway.send(Input::AgentLeft(name("d0")));
        gateway.report("d0", EngineStatus::default());
        gateway.report("d0", EngineStatus { incarnation: Incarnation { start, tokens: 0 }, ..decode() });
        assert_eq!(gateway.route(&long('a')), expected);
    }
}

#[test]
fn a_dead_orphan_is_listed_for_ten_minutes_unless_its_agent_left_cleanly() {
    let refused = || Proof::Refuted("it refuses".to_owned());
    let mut gateway = orphaned(Input::AgentLeft);
    assert_eq!(gateway.views(), []);
    let request = gateway.check("d0", refused()).begin(&short(), "503 model_unavailable");
    assert!(!gateway.message(request).contains("d0"));

    let mut gateway = orphaned(Input::AgentGone);
    assert_eq!(gateway.check("d0", refused()).at(599_750).engine_names(), ["d0"]);
    let mut late_farewell = gateway.clone();
    late_farewell.send(Input::AgentLeft(name("d0")));
    assert_eq!((gateway.at(600_000).views(), late_farewell.views()), (vec![], vec![]));
}

/// In each round, a pod with a random name serves a request and is also used by another gateway. The pod then goes
/// away, in a randomly chosen way.
#[test]
fn a_thousand_replacements_leave_nothing_behind() {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let mut gateway = Gateway::with_agents([("p0", prefill())]);
    let mut sizes = Vec::new();
    for round in 1..=1_000 {
        let pod = format!("pod-{:08x}", rng.random::<u32>());
        let peer = name(&format!("pod-gateway-{round}"));
        let ending = rng.random_range(0..5);
        if ending == 0 {
            gateway.poll(&pod, decode());
        } else {
            gateway.send(Input::DecodeHosts([name(&pod)].into()));
            gateway.report(&pod, known(decode()));
        }
        let request = gateway.begin(&long('a'), "prefill p0");
        let result = if ending == 0 { prefilled() } else { prefilled_for(&pod) };
        assert_eq!(gateway.next(request, result), format!("decode {pod} from p0"));
        let update = json!({"work": {"p0": {"tokens": 9}, &pod: {"answering": 1}}, "backlogs": {"m": {"requests": 1}}});
        gateway.send(Input::Peer(peer.clone(), serde_json::from_value(update).unwrap()));
        gateway.send(Input::FirstByte(request));
        if ending == 1 {
            gateway.change(&pod, |status| status.state = State::Dead);
        }
        gateway.send(match ending {
            0 => Input::EngineRemoved(name(&pod)),
            1..=3 => Input::AgentLeft(name(&pod)),
            _ => Input::AgentGone(name(&pod)),
        });
        if ending == 2 {
            gateway.check(&pod, Proof::Refuted("it refuses".to_owned()));
        }
        gateway.send(Input::DecodeHosts([].into()));
        gateway.send(Input::Peer(peer, PeerUpdate::default()));
        gateway.end(request);
        assert_eq!(gateway.after(5_000).engine_names().contains(&pod), ending == 4, "round {round}");
        if round % 500 == 0 {
            // Leave the recent prompts out of the check. They are kept for other gateways, and have a size limit of
            // their own.
            let state = format!("{:?}", gateway.after(30_000).after(600_000).fleet());
            let recent = format!("{:?}", gateway.fleet().placement.recent_prompts);
            let state = state.replace(&recent, "");
            assert!(!state.contains("pod-"), "{state}");
            sizes.push(state.matches("EngineId").count());
        }
    }
    assert_eq!((gateway.engine_names(), sizes[0]), (vec!["p0".to_owned()], sizes[1]));
    assert!(gateway.fleet().is_idle());
}

fn polled(change: impl FnOnce(&mut EngineStatus)) -> Proof {
    let mut poll = unlimited(decode());
    change(&mut poll);
    Proof::Shown { incarnation: PROCESS, models: vec!["m".to_owned()], poll: Some(Box::new(poll)) }
}

#[test]
fn a_polled_orphan_competes_by_its_load_within_the_limit_of_its_agent() {
    let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
    gateway.change("d1", |status| status.load.running = 2);
    gateway.send(Input::AgentGone(name("d0")));
    assert_eq!(gateway.check("d0", polled(|_| ())).route(&short()), "aggregated d0");
    assert_eq!(gateway.check("d0", polled(|poll| poll.load.running = 3)).route(&short()), "aggregated d1");
    gateway.change("d1", |status| status.load.running = 4);
    assert_eq!(gateway.check("d0", polled(|poll| poll.load.running = 4)).route(&short()), "wait");
}

#[test]
fn a_polled_orphan_serves_again_after_a_sleep_or_a_failed_connection() {
    let mut gateway = orphaned(Input::AgentGone);
    assert_eq!(gateway.check("d0", polled(|poll| poll.state = State::Asleep)).route(&short()), "wait");
    let request = gateway.check("d0", polled(|_| ())).begin(&short(), "aggregated d0");
    gateway.next(request, failed(Cause::Connect));
    gateway.end(request);
    assert_eq!(gateway.route(&short()), "wait");
    assert_eq!(gateway.check("d0", polled(|_| ())).route(&short()), "aggregated d0");
}

#[test]
fn the_gateway_checks_an_engine_as_soon_as_the_reports_of_another_host_stop() {
    let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
    let checks = |gateway: &Gateway, own| gateway.fleet().engines_to_check(&name(own)).count();
    assert_eq!(checks(gateway.at(1_500), "g"), 0);
    assert_eq!(checks(gateway.at(1_501), "g"), 1, "nothing identifies the process of d1");
    assert_eq!(checks(&gateway, "d0"), 0);
    gateway.check("d0", polled(|poll| poll.load.running = 3));
    assert_eq!(gateway.requests(), [3, 0]);
    gateway.report("d0", known(decode()));
    assert_eq!(checks(&gateway, "g"), 0);
}

#[test]
fn a_request_leaves_a_host_without_power_as_soon_as_after_late_polls() {
    for is_draining in [false, true] {
        let mut gateway = Gateway::with_agents([("d0", known(decode())), ("d1", decode())]);
        let request = gateway.begin(&short(), "aggregated d0");
        gateway.change("d0", |status| status.draining = is_draining);
        gateway.at(3_000).check("d0", Proof::Missing);
        assert_eq!(gateway.route(&short()), "aggregated d1");
        gateway.at(6_000).send(Input::AgentGone(name("d0")));
        let remedy = |gateway: &Gateway| gateway.router.remedy(Some(request), &gateway.target(request), (NOW, false));
        assert_eq!(remedy(gateway.at(12_750)), None);
        assert!(remedy(gateway.at(13_000)).is_some());
    }
}
