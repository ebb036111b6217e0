//! The targets of classes, and the slices in which long prompts make way for them.

use std::future::ready;
use std::time::Duration;

use seam_router::EngineRole::{Decode, Prefill};
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Kind, Options, Role, expected_text};
use crate::mesh::{Host, chat, plain, route, text, with};
use crate::repair::seamctl;
use crate::scripted::{Scripted, json};
use crate::support::common::until;
use crate::support::http::{Reply, post};

const BATCH: [(&str, &str); 1] = [("x-seam-workload", "batch")];
const SMALL_SLICES: [&str; 1] = ["gateway.min_slice_tokens=256"];

fn caching(kind: Kind) -> Options {
    Options { kind, prefix_cache: true, prefill_time: Duration::from_millis(20), ..aggregated() }
}

/// A chat that is long enough for several slices, and distinct for each `number`.
fn report(number: usize) -> Value {
    let content = format!("{number} {}", "rivers that run to the sea ".repeat(1_200));
    json!({"model": "tiny", "messages": [{"role": "user", "content": content}], "max_tokens": 6, "cache_salt": "s"})
}

/// Sends interactive chats and batch reports in turn, until the gateway knows enough to slice a report. Returns that
/// report, with the fields in `more`, and its response.
async fn until_sliced(gateway: &Host, first: usize, more: &Value) -> (Value, Reply) {
    let (mut number, mut last) = (first, None);
    until("a report is sliced", async || {
        number += 1;
        serves(gateway, &with(chat(number), &json!({"stream": true}))).await;
        let body = with(report(number), more);
        let reply = gateway.ask_with(&BATCH, &body).await;
        let is_sliced = gateway.record(&reply).await.stage_ms.slices.is_some();
        last = Some((body, reply));
        is_sliced
    })
    .await;
    last.unwrap()
}

fn usage(reply: &Reply, stream: bool) -> Value {
    if stream { reply.events().pop().unwrap()["usage"].take() } else { reply.json()["usage"].take() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slices_change_neither_the_text_nor_the_usage() {
    for kind in [Kind::Vllm, Kind::Sglang] {
        let engines = Engines::default();
        let (engine, twin) = (engines.start(caching(kind)), engines.start(caching(kind)));
        let gateway = Host::pool_with(&[&engine.url()], &SMALL_SLICES).await;
        let streamed = json!({"stream": true, "stream_options": {"include_usage": true}});
        for (first, more, stream) in [(100_000, json!({}), false), (200_000, streamed, true)] {
            let (body, reply) = until_sliced(&gateway, first, &more).await;
            let direct = post(&twin.url(), route(&body), &body).await.unwrap();
            assert_eq!(text(&reply, stream), text(&direct, stream));
            assert_eq!(usage(&reply, stream), usage(&direct, stream), "{kind:?}");
        }
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefill_engine_gets_slices_with_the_salt_and_holds_no_kv_for_them() {
    let engines = Engines::default();
    let [prefill, decode] = [(); 2].map(|()| engines.start(Options { role: Role::Decode, ..caching(Kind::Vllm) }));
    let settings = [SMALL_SLICES[0], "gateway.local=false"];
    let gateway = Host::direct(&[(&prefill, Prefill), (&decode, Decode)], &settings).await;
    let (body, reply) = until_sliced(&gateway, 0, &json!({})).await;
    assert_eq!(reply.choice(0), expected_text(&body));
    assert_eq!(usage(&reply, false)["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0), 0);
    let seen = Vec::from_iter(prefill.newest().iter().map(|it| it.json()));
    let [.., slice, own] = &seen[..] else { panic!("{seen:?}") };
    assert!(slice["prompt"].is_array() && slice["kv_transfer_params"].is_null() && slice["max_tokens"] == 1);
    assert_eq!((&slice["cache_salt"], &own["messages"]), (&own["cache_salt"], &body["messages"]));
    engines.assert_all_kv_is_fetched().await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_leaves_ends_its_slices() {
    let engine = Engines::default().start(caching(Kind::Vllm));
    let gateway = Host::pool_with(&[&engine.url()], &SMALL_SLICES).await;
    until_sliced(&gateway, 0, &json!({})).await;
    engine.set_faults(|faults| faults.stall = true);
    let body = report(100_000);
    let has_slice = async || engine.newest().pop().unwrap().json()["prompt"].is_array();
    tokio::select! {
        reply = gateway.ask_with(&BATCH, &body) => panic!("{}", reply.text()),
        () = until("the engine has a slice", has_slice) => {}
    }
    until("the slice is closed", async || engine.in_flight() == 0 && gateway.unfinished("left").await == 1).await;
    engine.clear_faults();
    gateway.await_idle().await;
    assert!(has_slice().await, "the client's own request was not sent");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prompt_goes_whole_if_the_engine_cannot_tokenize_it() {
    let script = |path: String, _| ready(path.ends_with("/tokenize").then(|| json(404, &Value::Null)));
    let server = Scripted::start(caching(Kind::Vllm), script).await;
    let gateway = Host::pool_with(&[&server.url], &SMALL_SLICES).await;
    let (body, reply) = until_sliced(&gateway, 0, &json!({})).await;
    assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&body)));
    gateway.shows(r#"seam_gateway_slices_total{result="failed"} 1"#).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_counted_against_the_targets_of_their_class_or_their_own() {
    let engine = Engines::default().start(Options { token_time: Duration::from_millis(5), ..aggregated() });
    let class = "policy.workloads=[{name='chat', ttft_target='1h', tpot_target='1h', target_share=0.9}]";
    let gateway = Host::pool_with(&[&engine.url()], &[class]).await;
    let stream = with(plain(0), &json!({"stream": true}));
    gateway.ask_with(&[("x-seam-workload", "chat")], &stream).await;
    gateway.ask_with(&[BATCH[0], ("x-llm-d-slo-ttft-ms", "0.001")], &stream).await;
    for line in [
        r#"seam_gateway_targets_total{workload="chat",target="ttft",result="met"} 1"#,
        r#"seam_gateway_targets_total{workload="chat",target="tpot",result="met"} 1"#,
        r#"seam_gateway_targets_total{workload="batch",target="ttft",result="missed"} 1"#,
        r#"seam_gateway_target_share{workload="chat"} 0.9"#,
    ] {
        gateway.shows(line).await;
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_class_whose_clients_do_not_stream_is_judged_or_said_to_be_unjudged() {
    let engine = Engines::default().start(Options { token_time: Duration::from_millis(300), ..aggregated() });
    let classes = "policy.workloads=[{name='interactive', ttft_target='1h'}, {name='chat', ttft_target='1s'}]";
    let gateway = Host::pool_with(&[&engine.url()], &[classes]).await;
    let body = with(plain(0), &json!({"max_tokens": 6}));
    let tokenize = json!({"model": body["model"], "prompt": "it generates no token, so it does not count"});
    assert_eq!(post(&gateway.url(), "/tokenize", &tokenize).await.unwrap().status, 200);
    for class in ["interactive", "chat"] {
        assert_eq!(gateway.ask_with(&[("x-seam-workload", class)], &body).await.status, 200);
    }
    gateway
        .shows(r#"seam_gateway_targets_total{workload="interactive",target="ttft",result="met",streamed="false"} 1"#)
        .await;
    gateway
        .shows(r#"seam_gateway_targets_total{workload="chat",target="ttft",result="unjudged",streamed="false"} 1"#)
        .await;
    until("the status names the unjudged request", async || {
        let text = seamctl(&gateway, "status --all").await;
        text.starts_with("1 of 1 request of chat in the last minute could not be judged")
            && text.contains("0 to 100 % of 1")
            && !text.contains("% of 2")
    })
    .await;
    let _: Value = gateway.documented("/v1/mesh", "Overview").await;
    gateway.ends().await;
}
