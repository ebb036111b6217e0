//! The demand for each model and role, under loads whose size is known.

use super::*;

/// Long enough for the average to be within a percent of a steady load.
const SETTLED_MS: u64 = 90_000;

impl Gateway {
    fn run(&mut self, ms: u64) -> &mut Self {
        (0..ms / 250).for_each(|_| _ = self.after(250));
        self
    }

    /// Each series, to a tenth of an engine.
    fn demand(&self) -> Vec<String> {
        self.fleet().demand.gauges().map(|(model, role, engines)| format!("{model} {role} {engines:.1}")).collect()
    }

    fn settled(&mut self) -> Vec<String> {
        self.run(SETTLED_MS).demand()
    }
}

/// An engine with 100 sessions that runs and queues the given numbers of requests, and uses this percentage of its KV
/// cache.
fn loaded(mut status: EngineStatus, (running, waiting): (u32, u32), kv_percent: u64) -> EngineStatus {
    let kv_tokens_free = status.load.kv_tokens * (100 - kv_percent) / 100;
    status.load = Load { running, waiting, max_sessions: 100, kv_tokens_free, ..status.load };
    status
}

#[test]
fn an_engine_counts_by_the_fuller_of_its_sessions_and_its_kv_cache() {
    for (requests, kv_percent, expected) in [
        ((0, 0), 40, "m both 0.0"),
        ((70, 0), 10, "m both 0.7"),
        ((10, 0), 60, "m both 0.6"),
        ((4, 4), 90, "m both 1.8"),
        ((32, 16), 10, "m both 1.5"),
    ] {
        assert_eq!(Gateway::direct([("a", loaded(worker(), requests, kv_percent))]).settled(), [expected]);
    }
}

#[test]
fn the_same_load_gives_the_same_demand_on_any_number_of_engines_and_ranks() {
    let engine = |running| loaded(worker(), (running, 0), 0);
    let mut two = Gateway::direct(["a", "b"].map(|name| (name, engine(90))));
    let mut six = Gateway::direct(["a", "b", "c", "d", "e", "f"].map(|name| (name, engine(30))));
    let mut ranks = Gateway::direct(["a", "b"].map(|name| (name, ranked(engine(90), 0..4))));
    assert_eq!([two.settled(), six.settled(), ranks.settled()], [["m both 1.8"]; 3]);
}

#[test]
fn a_detected_batch_limit_applies_until_a_larger_batch_runs() {
    let mut gateway = Gateway::direct([("a", loaded(worker(), (32, 16), 0))]);
    gateway.run(3_000).change("a", |status| (status.load.running, status.load.waiting) = (16, 0));
    assert_eq!(gateway.settled(), ["m both 0.5"]);
    gateway.change("a", |status| status.load.running = 40);
    assert_eq!(gateway.settled(), ["m both 0.4"]);
}

#[test]
fn a_batch_that_still_changes_its_size_is_not_at_its_limit() {
    let mut gateway = Gateway::direct([("a", loaded(worker(), (0, 0), 0))]);
    for running in [25, 35].repeat(45) {
        gateway.run(1_000).change("a", |status| (status.load.running, status.load.waiting) = (running, 10));
    }
    assert_eq!(gateway.demand(), ["m both 0.4"]);
}

#[test]
fn prefill_counts_the_time_that_it_computes_and_its_backlog() {
    // 5,000 tokens take half a second, and one such prompt arrives every second.
    let mut gateway = Gateway::direct([("p", prefill()), ("d", loaded(decode(), (20, 0), 0))]);
    for letter in ('\u{21}'..='\u{7e}').filter(|letter| !"\"\\".contains(*letter)) {
        let request = gateway.begin(&runs(&[(letter, 5_000)]), "prefill p");
        gateway.run(500).next(request, prefilled());
        gateway.end(request);
        gateway.change("d", |_| ());
        gateway.run(500);
    }
    let prefill = gateway.fleet().demand.gauges().next().unwrap().2;
    assert!((prefill - 0.55).abs() < 0.02, "half of the time, and a tenth of the horizon while it computes: {prefill}");

    for letter in ['ä', 'ö'] {
        gateway.begin(
            &RequestProfile { tokens: 50_000, block_tokens: 50_000, is_text: false, ..long(letter) },
            "prefill p",
        );
    }
    assert_eq!(gateway.settled(), ["m prefill 3.0", "m decode 0.2"], "10 s of backlog");
}

/// One pair whose four decode sessions are in use, and `waiting` requests in the gateway's queue.
fn with_queue(waiting: usize) -> Gateway {
    let mut gateway = Gateway::direct([("p", prefill()), ("d", decode())]).with_rules(always_split());
    gateway.change("d", |status| status.load.running = 4);
    (0..waiting).for_each(|_| _ = gateway.begin(&long('a'), "wait"));
    gateway
}

#[test]
fn the_queue_counts_for_the_role_that_it_waits_for() {
    assert_eq!(with_queue(6).settled(), ["m prefill 0.0", "m decode 2.5"]);

    // All decode sessions wait for prompts that SGLang has yet to compute. The queue has another 5 s of prefill work.
    let mut gateway = Gateway::direct([("p", sglang(prefill())), ("d", sglang(decode()))]);
    for letter in ['a', 'b', 'c', 'd'] {
        gateway.begin(&runs(&[(letter, 12_500)]), "concurrent p and d");
    }
    ["p", "d"].into_iter().for_each(|engine| gateway.change(engine, |status| status.load.waiting = 4));
    gateway.begin(&runs(&[('e', 50_000)]), "wait");
    assert_eq!(gateway.settled(), ["m prefill 3.0", "m decode 0.0"]);
}

#[test]
fn a_backlog_of_batch_prompts_counts_for_prefill() {
    let mut gateway =
        Gateway::direct([("p", unlimited(prefill())), ("d", unlimited(decode()))]).with_rules(always_split());
    let batch = Class { urgency: 20, leaves: 0.1, ..Class::FIRST };
    for letter in 'a'..='t' {
        gateway.begin_as(&runs(&[(letter, 10_000)]), batch, None);
    }
    assert!(!gateway.fleet().queue.is_empty());
    let demand = gateway.run(1_000).fleet().demand.gauges().map(|(.., engines)| engines > 0.0);
    assert_eq!(Vec::from_iter(demand), [true, false]);
}

#[test]
fn a_decode_engine_that_queues_is_fully_busy_however_small_its_batch() {
    let mut status = ranked(loaded(decode(), (2, 4), 0), 0..1);
    status.ranks[0].queued = Some(4);
    let mut gateway = Gateway::direct([("p", prefill()), ("d", status)]);
    let uses = gateway.run(SETTLED_MS).fleet().model_uses(0.01);
    assert_eq!(Vec::from_iter(uses[0].roles.iter().map(|it| (10.0 * it.busy).round())), [0.0, 10.0]);
}

#[test]
fn no_capacity_is_estimated_while_a_role_has_no_serving_engine() {
    let mut gateway = Gateway::direct([("p", prefill()), ("d", loaded(decode(), (50, 0), 0))]);
    assert_eq!(gateway.run(SETTLED_MS).fleet().model_uses(0.01).len(), 1);
    gateway.change("d", |status| status.draining = true);
    assert_eq!(gateway.run(1_000).fleet().model_uses(0.01), []);
}

#[test]
fn every_gateway_of_a_mesh_reports_the_whole_demand() {
    let mut one = with_queue(2);
    let mut other = with_queue(6);
    let update = |gateway: &mut Gateway| gateway.run(250).fleet().peer_update(&mut None).0;
    for _ in 0..2 {
        let from_one = update(&mut one);
        let from_other = update(&mut other);
        one.send(Input::Peer(name("other"), from_other));
        other.send(Input::Peer(name("one"), from_one));
    }
    assert_eq!([one.settled(), other.settled()], [["m prefill 0.0", "m decode 3.0"]; 2]);
    one.send(Input::Peer(name("other"), PeerUpdate::default()));
    assert_eq!(one.settled(), ["m prefill 0.0", "m decode 1.5"]);
}

#[test]
fn a_burst_of_one_second_barely_changes_the_demand() {
    let mut gateway = Gateway::direct([("a", loaded(worker(), (50, 0), 0))]);
    gateway.run(SETTLED_MS).change("a", |status| status.load.running = 200);
    assert_eq!(gateway.run(1_000).demand(), ["m both 0.6"]);
}

#[test]
fn a_request_for_a_configured_model_without_engines_creates_demand() {
    let mut gateway = Gateway::empty();
    let idle = ["m prefill 0.0", "m decode 0.0", "m both 0.0"];
    gateway.send(Input::ConfiguredModels(["m".to_owned()].into()));
    gateway.route(&RequestProfile { model: Some("made-up".into()), ..short() });
    assert_eq!(gateway.settled(), idle);
    for _ in 0..9 {
        assert_eq!(gateway.route(&short()), "503 model_unavailable");
        assert!(gateway.run(250).fleet().demand.gauges().all(|(.., engines)| engines > 0.0));
        gateway.run(10_000);
    }
    assert_eq!(gateway.demand(), ["m prefill 0.5", "m decode 0.5", "m both 0.5"]);
    assert!(gateway.run(120_000).fleet().demand.gauges().all(|(.., engines)| engines == 0.0));
}

#[test]
fn the_missing_role_of_a_pair_has_demand_while_the_other_has_requests() {
    let mut gateway = Gateway::direct([("d", loaded(decode(), (0, 0), 0))]);
    assert_eq!(gateway.settled(), ["m prefill 0.0", "m decode 0.0"]);
    gateway.change("d", |status| status.load.running = 30);
    assert_eq!(gateway.settled(), ["m prefill 0.5", "m decode 0.3"]);
}

#[test]
fn adapters_count_for_their_base_model_whose_series_end_with_its_engines() {
    let models = vec![model("base"), Model { parent: Some("base".to_owned()), ..model("m") }];
    let mut gateway = Gateway::direct([("a", EngineStatus { models, ..worker() })]);
    gateway.change("a", |status| status.load.running = 4);
    let request = gateway.begin(&short(), "wait");
    assert_eq!(gateway.settled(), ["base both 1.2"]);
    gateway.end(request);
    gateway.send(Input::EngineRemoved(name("a")));
    assert_eq!(gateway.settled(), [""; 0]);
}
