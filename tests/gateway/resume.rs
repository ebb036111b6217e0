//! Streams that continue on another engine when their own dies, hangs or turns slow, and streams that may not.
//!
//! The engines are so slow that no stream ends by itself. A test speeds them up once it has injected its fault.
//! Their first output checks take seconds, so the cases of a test run concurrently.

use std::sync::Arc;
use std::time::Duration;

use axum::{Json, Router};
use futures_util::future::join_all;
use seam_findings::Ordered;
use seam_router::EngineRole::{Both, Decode, Prefill};
use seam_router::EngineView;
use seam_router::{RequestRecord, explain};
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Connector, Engine, Engines, Kind, Leg, Options, Role, expected_text, options};
use crate::mesh::{Host, Mesh, NO_CHECKS, PLAIN, chat, end, listen, plain, with};
use crate::streams::{OUTPUT_TOKENS, Stream, moves};
use crate::support::common::until;
use crate::support::http::post;

const RESUMED: &str = r#"cause="failure",result="moved""#;
const REFUSED: &str = r#"cause="failure",result="refused""#;
const IDS_FLAG: &str = "--enable-prompt-token-ids";
/// Matches every series of the moves counter.
const ANY: &str = "";

fn unhurried(options: Options) -> Options {
    Options { token_time: Duration::from_millis(100), output_tokens: OUTPUT_TOKENS, ..options }
}

fn streamed(body: Value) -> Value {
    with(body, &json!({"stream": true, "stream_options": {"include_usage": true}, "max_tokens": OUTPUT_TOKENS}))
}

fn speed_up(engine: &Engine) {
    engine.set_faults(|faults| faults.slow = 0.0);
}

/// Waits until an engine has generated this many more tokens.
async fn generates(engine: &Engine, tokens: u64) {
    let generated = || engine.counters()[0].output_tokens;
    let before = generated();
    until("the engine goes on generating", async || generated() >= before + tokens).await;
}

/// The output of `explain`, without its line breaks.
pub(crate) fn explained(record: &RequestRecord) -> String {
    explain(record).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A gateway and its engines.
struct Fleet {
    gateway: Host,
    prefill: Option<Arc<Engine>>,
    /// The decode or aggregated engines.
    generators: Vec<Arc<Engine>>,
    agents: Vec<Host>,
    _mesh: Option<Mesh>,
}

impl Fleet {
    /// Aggregated engines without agents.
    async fn pool(size: usize, kind: Kind, settings: &[&str]) -> Self {
        Self::pool_of(size, Options { kind, ..aggregated() }, settings).await
    }

    async fn pool_of(size: usize, options: Options, settings: &[&str]) -> Self {
        let start = |_| Engines::default().start(unhurried(options.clone()));
        let generators: Vec<Arc<Engine>> = (0..size).map(start).collect();
        let listed: Vec<_> = generators.iter().map(|engine| (&**engine, Both)).collect();
        let gateway = Host::direct(&listed, settings).await;
        Self { gateway, prefill: None, generators, agents: Vec::new(), _mesh: None }
    }

    /// One prefill and two decode engines without agents. Every request is split.
    async fn split(options: Options, settings: &[&str]) -> Self {
        let start = |role| Engines::default().start(unhurried(Options { role, ..options.clone() }));
        let [p0, d0, d1] = [Role::Prefill, Role::Decode, Role::Decode].map(start);
        let settings: Vec<&str> = settings.iter().copied().chain(["gateway.local=false"]).collect();
        let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &settings).await;
        Self { gateway, prefill: Some(p0), generators: vec![d0, d1], agents: Vec::new(), _mesh: None }
    }

    /// The same with NIXL, and an agent beside each engine.
    async fn split_with_agents() -> Self {
        let (mut mesh, mut agents) = (Mesh::new(), Vec::new());
        for (name, role) in [("p0", "prefill"), ("d0", "decode"), ("d1", "decode")] {
            agents.push(mesh.host_with(name, role, unhurried(options()), "").await);
        }
        let gateway = mesh.gateway_with("g0", "local = false").await;
        gateway.knows(3).await;
        let [p0, d0, d1] = [0_usize, 1, 2].map(|at| agents[at].engine.clone().unwrap());
        Self { gateway, prefill: Some(p0), generators: vec![d0, d1], agents, _mesh: Some(mesh) }
    }

    fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.prefill.iter().chain(&self.generators)
    }

    fn prefill(&self) -> &Engine {
        self.prefill.as_ref().unwrap()
    }

    /// Begins a stream. Returns it with the engine that generates it, and with another that could.
    async fn begin(&self, body: &Value) -> (Stream, &Engine, &Engine) {
        let stream = Stream::begin(&self.gateway, body).await;
        let events = stream.events();
        let name = events[0]["system_fingerprint"].as_str().unwrap().rsplit('>').next().unwrap();
        let origin: &Engine = self.generators.iter().find(|engine| engine.name() == name).unwrap();
        let other: &Engine = self.generators.iter().find(|engine| engine.name() != name).unwrap();
        (stream, origin, other)
    }

    /// Kills the engine of a stream, and checks that the client notices nothing.
    async fn survives_a_kill(&self, body: &Value) -> RequestRecord {
        let (mut stream, origin, other) = self.begin(body).await;
        origin.kill().await;
        speed_up(other);
        stream.assert_unbroken().await;
        let record = self.gateway.record(&stream.reply()).await;
        assert_eq!((record.status, record.ended.as_deref()), (200, Some("answered")), "{record:?}");
        assert_eq!(self.gateway.unfinished("broken").await, 0);
        let resumed = moves(&self.gateway, RESUMED).await;
        assert!(resumed > 0 && resumed == moves(&self.gateway, ANY).await, "{record:?}");
        record
    }

    /// Checks that a stream ends with an error event and a broken body, and that `explain` has the same reason.
    async fn assert_not_resumed(&self, mut stream: Stream, body: &Value, reason: &str) {
        assert!(stream.read_rest().await.is_err() && !stream.is_done(), "{}", stream.reply().text());
        assert!(expected_text(body).starts_with(&stream.text()), "{}", stream.text());
        let last = stream.events().pop().unwrap();
        let message = format!("the stream was not resumed: {reason}");
        assert_eq!(last["error"]["code"], "stream_broken", "{last}");
        assert!(last["error"]["message"].as_str().unwrap().contains(&message), "{last}");
        let explained = explained(&self.gateway.record(&stream.reply()).await);
        assert!(explained.contains(&message) && explained.contains("the engine broke off"), "{explained}");
        assert_eq!((moves(&self.gateway, REFUSED).await, self.gateway.unfinished("broken").await), (1, 1));
    }

    /// An engine of a pool, as the gateway sees it.
    async fn view(&self, engine: &Engine) -> EngineView {
        let name = format!("127.0.0.1-{}", engine.address().port());
        self.gateway.engines().await.into_iter().find(|view| view.name.as_str() == name).unwrap()
    }

    /// Makes `other` fast, and gives it work until the gateway finds `origin` slow in comparison.
    async fn outpace(&self, origin: &Engine, other: &Engine) {
        other.set_faults(|faults| faults.slow = 0.02);
        let body = with(plain(99), &json!({"max_tokens": 50}));
        until("the stream's engine counts as slow", async || {
            assert_eq!(post(&other.url(), PLAIN, &body).await.unwrap().status, 200);
            self.view(origin).await.ranks[0].slow.is_some()
        })
        .await;
    }

    /// Drains an engine of a pool. Its streams move, because they are far from their end.
    async fn drain(&self, engine: &Engine) {
        let name = self.view(engine).await.name;
        let order = json!({"action": "drain", "host": name, "ttl": "1h", "reason": "new driver"});
        assert!(self.gateway.client.post::<Ordered>("/v1/orders", &order).await.unwrap().unconfirmed.is_empty());
    }

    async fn assert_idle(&self) {
        until("the gateway has no request", async || self.gateway.busy().await.is_empty()).await;
        until("no engine has a request", async || self.engines().all(|engine| engine.in_flight() == 0)).await;
        until("the gateway counts no load", async || self.gateway.engines().await.iter().all(|it| it.requests() == 0))
            .await;
        for agent in &self.agents {
            until("no lease is left", async || agent.leases().await.is_empty()).await;
        }
        until("no KV is held", async || self.engines().all(|engine| engine.kv().held == 0)).await;
        for kv in self.engines().map(|engine| engine.kv()) {
            assert_eq!((kv.expired, kv.fetched_twice), (0, 0));
        }
    }

    /// Checks that nothing is left behind, and shuts down.
    async fn ends(self) {
        self.assert_idle().await;
        end(self.agents.into_iter().chain([self.gateway])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_on_another_aggregated_engine() {
    let cases = [
        (Kind::Vllm, streamed(chat(0))),
        (Kind::Vllm, with(streamed(chat(0)), &json!({"max_tokens": null}))),
        (Kind::Vllm, streamed(plain(0))),
        (Kind::Vllm, with(streamed(chat(0)), &json!({"presence_penalty": 0.5}))),
        (Kind::Sglang, streamed(plain(0))),
        (Kind::Sglang, streamed(chat(0))),
        (Kind::Sglang, with(streamed(chat(0)), &json!({"max_tokens": null, "stream_options": null}))),
    ];
    join_all(cases.map(async |(kind, body)| {
        let fleet = Fleet::pool(2, kind, &[]).await;
        assert_eq!(fleet.survives_a_kill(&body).await.tries.len(), 2);
        assert!(fleet.engines().all(|engine| engine.legs(Leg::Aggregated) == 1));
        fleet.ends().await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_asks_for_token_ids_gets_each_once() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        let fleet = Fleet::pool(2, Kind::Vllm, &[]).await;
        fleet.survives_a_kill(&with(streamed(body), &json!({"return_token_ids": true}))).await;
        fleet.ends().await;
    }))
    .await;
}

/// Checks that a stream continues through a second pair of legs.
async fn continues_split(fleet: Fleet, body: Value) {
    let record = fleet.survives_a_kill(&streamed(body)).await;
    assert!(record.tries.iter().all(|attempt| attempt.prefill.is_some()), "{record:?}");
    assert!(fleet.generators.iter().all(|engine| engine.legs(Leg::Decode) > 0), "{record:?}");
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_through_a_new_nixl_pair() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        continues_split(Fleet::split(options(), &[]).await, body).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_among_agents_and_leaves_no_lease_or_kv() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        continues_split(Fleet::split_with_agents().await, body).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_through_a_new_mooncake_pair() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        let options = Options { connector: Connector::Mooncake, ..options() };
        continues_split(Fleet::split(options, &["engine.connector=mooncake"]).await, body).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_through_a_new_sglang_pair() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        continues_split(Fleet::split(Options { kind: Kind::Sglang, ..options() }, &[]).await, body).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_choice_on_a_dead_engine_continues_by_itself() {
    let cases = [chat(0), plain(0)];
    join_all(cases.map(async |body| {
        let fleet = Fleet::split(options(), &[]).await;
        let record = fleet.survives_a_kill(&with(streamed(body), &json!({"n": 3}))).await;
        let killed = fleet.generators.iter().find(|engine| !engine.is_alive()).unwrap();
        let lost = killed.legs(Leg::Decode) as usize;
        assert_eq!((moves(&fleet.gateway, RESUMED).await, record.tries.len()), (lost, 3 + lost), "{record:?}");
        assert!(record.tries.iter().all(|attempt| attempt.choice.is_some()), "{record:?}");
        fleet.ends().await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_leaves_an_engine_that_hangs_or_generates_nothing() {
    // A hung engine fails its health checks. A stalled one passes them.
    async fn leaves(mode: &str, is_hung: bool) {
        let fleet = Fleet::pool(2, Kind::Vllm, &[mode]).await;
        let (mut stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
        origin.set_faults(|faults| (faults.hang, faults.stall) = (is_hung, !is_hung));
        speed_up(other);
        stream.assert_unbroken().await;
        assert_eq!(moves(&fleet.gateway, RESUMED).await, 1);
        origin.clear_faults();
        speed_up(origin);
        fleet.ends().await;
    }
    tokio::join!(leaves("gateway.resume=failures", true), leaves("gateway.resume=all", false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_leaves_a_slow_engine_by_default() {
    let fleet = Fleet::pool(2, Kind::Vllm, &[]).await;
    let (mut stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
    fleet.outpace(origin, other).await;
    stream.assert_unbroken().await;
    assert_eq!(moves(&fleet.gateway, r#"cause="slow",result="moved""#).await, 1);
    let explained = explained(&fleet.gateway.record(&stream.reply()).await);
    assert!(explained.contains("moved after ") && explained.contains(" ms per token, against "), "{explained}");
    speed_up(origin);
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_stays_on_a_slow_engine_if_only_failures_are_resumed() {
    let fleet = Fleet::pool(2, Kind::Vllm, &["gateway.resume=failures"]).await;
    let (mut stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
    fleet.outpace(origin, other).await;
    // The gateway reviews the stream several times during these tokens.
    generates(origin, 8).await;
    speed_up(origin);
    stream.assert_unbroken().await;
    assert_eq!((moves(&fleet.gateway, ANY).await, fleet.gateway.record(&stream.reply()).await.tries.len()), (0, 1));
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_prompt_is_cached_on_the_other_engine_before_its_stream_moves() {
    // The prompt takes 1.5 s, which is more than a stream is made to pause.
    let options = Options { prefix_cache: true, prefill_time: Duration::from_millis(100), ..aggregated() };
    let generators = Vec::from([(); 2].map(|()| Engines::default().start(unhurried(options.clone()))));
    let gateway = Host::direct(&[(&generators[0], Both), (&generators[1], Both)], &[]).await;
    let fleet = Fleet { gateway, prefill: None, generators, agents: Vec::new(), _mesh: None };
    let body = json!({"model": "tiny", "prompt": "word".repeat(15_000), "stream": true, "max_tokens": OUTPUT_TOKENS});
    let (mut stream, origin, other) = fleet.begin(&body).await;
    fleet.drain(origin).await;
    until("the stream has moved", async || moves(&fleet.gateway, r#"result="moved""#).await == 1).await;
    assert!(other.counters()[0].cached_tokens >= 14_900, "{:?}", other.counters());
    speed_up(other);
    speed_up(origin);
    stream.assert_unbroken().await;
    let explained = explained(&fleet.gateway.record(&stream.reply()).await);
    assert!(explained.contains("not used: it only filled the cache"), "{explained}");
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_an_engine_that_dies_leaves_the_stream_intact() {
    let fleet = Fleet::pool(2, Kind::Vllm, &[]).await;
    let (mut stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
    other.set_faults(|faults| faults.stall = true);
    fleet.drain(origin).await;
    until("the continuation has reached the other engine", async || other.in_flight() > 0).await;
    // The gateway holds these tokens back, and must pass them on when it abandons the move.
    generates(origin, 3).await;
    other.kill().await;
    let abandoned = r#"cause="drain",result="abandoned""#;
    until("the move is abandoned", async || moves(&fleet.gateway, abandoned).await > 0).await;
    speed_up(origin);
    stream.assert_unbroken().await;
    assert_eq!(moves(&fleet.gateway, abandoned).await, moves(&fleet.gateway, ANY).await);
    assert_eq!((origin.legs(Leg::Aggregated), fleet.gateway.unfinished("broken").await), (1, 0));
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_structured_output_keeps_its_client_alive_and_is_generated_again() {
    let fleet =
        Fleet::pool(2, Kind::Vllm, &["gateway.hold_tool_calls=true", "gateway.keep_alive=20ms", NO_CHECKS]).await;
    let body = with(streamed(chat(0)), &json!({"response_format": {"type": "json_object"}}));
    let mut stream = Stream::open(&fleet.gateway.url(), &body).await.unwrap();
    let origin = fleet.engines().find(|engine| engine.in_flight() > 0).unwrap();
    stream.read_until(r#""delta":{}"#).await;
    origin.kill().await;
    fleet.engines().for_each(|engine| speed_up(engine));
    stream.assert_unbroken().await;
    let text = stream.reply().text().to_owned();
    assert!(text.split_once("assistant").unwrap().1.contains(": keep-alive\n"), "{text}");
    assert!(explained(&fleet.gateway.record(&stream.reply()).await).contains("moved after 0 tokens"));
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_may_not_be_resumed_ends_with_an_error_that_says_why() {
    let cases = [
        (Kind::Vllm, json!({"seed": 7}), "it has a seed"),
        (Kind::Sglang, json!({"logprobs": true}), "its logprobs need token ids"),
    ];
    join_all(cases.map(async |(kind, options, reason)| {
        let (fleet, body) = (Fleet::pool(2, kind, &[]).await, with(streamed(chat(0)), &options));
        let (stream, origin, other) = fleet.begin(&body).await;
        assert_eq!(origin.newest()[0].json().get("return_token_ids"), None);
        origin.kill().await;
        fleet.assert_not_resumed(stream, &body, reason).await;
        assert_eq!(other.legs(Leg::Aggregated), 0);
        fleet.ends().await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_outlives_two_engines_that_die_in_a_row() {
    let (fleet, body) = (Fleet::pool(3, Kind::Vllm, &[]).await, streamed(plain(0)));
    let (mut stream, first, _) = fleet.begin(&body).await;
    first.kill().await;
    until("the stream has moved", async || moves(&fleet.gateway, RESUMED).await == 1).await;
    fleet.engines().find(|engine| engine.is_alive() && engine.in_flight() > 0).unwrap().kill().await;
    stream.read_rest().await.unwrap();
    assert_eq!(stream.text(), expected_text(&body));
    assert_eq!(fleet.engines().find(|engine| engine.is_alive()).unwrap().legs(Leg::Aggregated), 1);
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_outlives_the_restart_of_its_only_engine() {
    let (fleet, body) = (Fleet::pool(1, Kind::Vllm, &[]).await, streamed(plain(0)));
    let mut stream = Stream::begin(&fleet.gateway, &body).await;
    let engine = &fleet.generators[0];
    engine.kill().await;
    fleet.gateway.await_up(0).await;
    engine.restart().await.unwrap();
    stream.read_rest().await.unwrap();
    assert_eq!(stream.text(), expected_text(&body));
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_resume_off_no_token_ids_are_requested_and_the_stream_breaks() {
    let fleet = Fleet::pool(2, Kind::Vllm, &["gateway.resume=off"]).await;
    let (mut stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
    assert_eq!(origin.newest()[0].json().get("return_token_ids"), None);
    origin.kill().await;
    assert!(stream.read_rest().await.is_err() && !stream.is_done());
    assert!(stream.events().iter().all(|event| event["error"].is_null()));
    assert_eq!((moves(&fleet.gateway, ANY).await, other.legs(Leg::Aggregated)), (0, 0));
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_appears_in_explain_in_the_span_and_in_the_metrics() {
    let (sender, mut exports) = tokio::sync::mpsc::channel(8);
    let handler = axum::routing::post(|Json(export): Json<Value>| async move { sender.send(export).await.unwrap() });
    let (collector, _task) = listen(Router::new().route("/v1/traces", handler)).await;
    let otlp = format!("gateway.otlp=http://{collector}/v1/traces");
    let fleet = Fleet::pool(2, Kind::Vllm, &[otlp.as_str()]).await;
    let record = fleet.survives_a_kill(&streamed(chat(0))).await;

    let [first, second] = &record.tries[..] else { panic!("{record:?}") };
    let [from, to] = [first, second].map(|attempt| attempt.decode.as_ref().unwrap().as_str());
    let moved = first.failed.as_deref().unwrap();
    assert!(moved.starts_with("moved after ") && moved.contains(&format!(" tokens: {from}")), "{moved}");
    assert!(from != to && second.failed.is_none(), "{record:?}");
    let explained = explained(&record);
    for part in [format!("served on {from}"), "moved after ".to_owned(), format!("served on {to}")] {
        assert!(explained.contains(&part), "{part:?} is not in {explained}");
    }

    fleet.gateway.shows(&format!("seam_gateway_moves_total{{{RESUMED}}} 1")).await;
    fleet.gateway.shows(r#"seam_gateway_requests_total{workload="interactive",code="200",way="whole",why=""} 1"#).await;

    until("a span is exported", async || !exports.is_empty()).await;
    let export = exports.try_recv().unwrap();
    let spans = export["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
    let [span] = &spans[..] else { panic!("{export}") };
    let value_of = |key: &str| {
        let attribute = span["attributes"].as_array().unwrap().iter().find(|attribute| attribute["key"] == key);
        attribute.unwrap()["value"].clone()
    };
    assert_eq!(value_of("seam.moves"), json!({"arrayValue": {"values": [{"stringValue": moved}]}}));
    assert_eq!(value_of("seam.decode"), json!({"stringValue": to}));
    assert_eq!(span["status"]["code"], 0, "a resumed stream is no error");
    fleet.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_leaves_while_its_stream_is_resumed_leaves_nothing_behind() {
    let cases = [true, false];
    join_all(cases.map(async |is_prefilling| {
        let fleet = Fleet::split_with_agents().await;
        let (stream, origin, other) = fleet.begin(&streamed(chat(0))).await;
        let stalled = if is_prefilling { fleet.prefill() } else { other };
        stalled.set_faults(|faults| faults.stall = true);
        origin.kill().await;
        until("the continuation has reached the stalled engine", async || stalled.in_flight() > 0).await;
        drop(stream);
        if !is_prefilling {
            // A decode leg stays open until its KV cache has arrived.
            until("the client has left", async || fleet.gateway.busy().await.is_empty()).await;
            stalled.clear_faults();
        }
        fleet.assert_idle().await;
        assert_eq!(moves(&fleet.gateway, RESUMED).await, 0);
        fleet.ends().await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_leaves_while_its_stream_moves_is_cancelled_on_both_engines() {
    // The engine's count of finished requests would include output checks.
    let fleet = Fleet::pool(2, Kind::Vllm, &[NO_CHECKS]).await;
    let (stream, origin, other) = fleet.begin(&streamed(plain(0))).await;
    other.set_faults(|faults| faults.stall = true);
    fleet.drain(origin).await;
    until("both engines have the request", async || origin.in_flight() > 0 && other.in_flight() > 0).await;
    drop(stream);
    fleet.assert_idle().await;
    assert_eq!(origin.counters()[0].finished, 0, "the stream was cancelled, and did not run to its end");
    fleet.ends().await;
}

/// Two engines that take token ids as the prompt of a chat only with a flag, once the gateway has found that out.
async fn pool_that_ignores_chat_ids() -> Fleet {
    let fleet = Fleet::pool_of(2, Options { version: Some("0.36.0".to_owned()), ..aggregated() }, &[]).await;
    let names_flag = async || fleet.gateway.engines().await.iter().all(|it| it.detail.ends_with(IDS_FLAG));
    until("the engines' details name the flag", names_flag).await;
    fleet
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_chat_continues_as_a_completion_where_engines_ignore_its_token_ids() {
    let fleet = pool_that_ignores_chat_ids().await;
    let record = fleet.survives_a_kill(&streamed(chat(1))).await;
    assert_eq!(record.tries.len(), 2, "{record:?}");
    assert_eq!(fleet.generators.iter().map(|engine| engine.requests(PLAIN)).sum::<u64>(), 1);
    fleet.gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chat_with_tools_is_not_sent_to_engines_that_ignore_its_token_ids() {
    let fleet = pool_that_ignores_chat_ids().await;
    let body = with(streamed(chat(1)), &json!({"tools": [{"type": "function", "function": {"name": "f"}}]}));
    let (mut stream, origin, other) = fleet.begin(&body).await;
    let before = other.legs(Leg::Aggregated);
    origin.kill().await;
    assert!(stream.read_rest().await.is_err() && stream.reply().text().contains(IDS_FLAG), "{}", stream.reply().text());
    assert_eq!(other.legs(Leg::Aggregated), before);
    fleet.gateway.ends().await;
}
