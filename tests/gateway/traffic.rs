//! The gateways' traffic as the console gets it: figures by model, and each request's stages.

use std::collections::BTreeMap;
use std::time::Duration;

use seam_findings::traffic::MeshTraffic;
use seam_router::EngineRole::{Both, Decode, Prefill};
use seam_router::RequestRecord;
use serde_json::json;

use crate::direct::aggregated;
use crate::engines::{Engine, Options, options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain, with};
use crate::streams::{OUTPUT_TOKENS, Stream};
use crate::support::common::until;

/// Waits until all members respond, and list this many requests.
async fn traffic(host: &Host, query: &str, requests: usize) -> MeshTraffic {
    let mut found = None;
    until("all requests are listed", async || {
        let traffic: &MeshTraffic =
            found.insert(host.documented(&format!("/v1/mesh/traffic?{query}"), "MeshTraffic").await);
        traffic.requests.len() == requests && traffic.not_asked.is_empty()
    })
    .await;
    found.unwrap()
}

fn stages(request: &RequestRecord) -> Vec<&str> {
    assert!(request.stages.iter().all(|it| it.start_ms <= it.end_ms && Some(it.end_ms) <= request.total_ms));
    request.stages.iter().map(|stage| stage.kind.as_str()).filter(|kind| *kind != "queue").collect()
}

#[track_caller]
fn assert_stages_add_up(request: &RequestRecord) {
    let stages: BTreeMap<String, f64> = serde_json::from_value(json!(request.stage_ms)).unwrap();
    assert!((stages.values().sum::<f64>() - request.first_byte_ms.unwrap()).abs() < 0.1, "{request:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_attempt_is_a_stage_of_the_first_token() {
    let [p0, d0, d1] = [(); 3].map(|()| Engine::start(options()).unwrap());
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &["gateway.local=false"]).await;
    d0.set_faults(|faults| faults.error_status = Some(500));
    let mut sent = 0;
    until("a request has been retried", async || {
        sent += 1;
        assert_eq!(gateway.ask(PLAIN, &with(plain(sent), &json!({"stream": true}))).await.status, 200);
        let request = traffic(&gateway, "sort=newest", sent.min(20)).await.requests.remove(0);
        assert_stages_add_up(&request);
        assert_eq!(request.stage_ms.retry.is_some(), request.tries.len() > 1, "{request:?}");
        request.tries.len() > 1
    })
    .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_member_shows_the_requests_of_all_gateways_with_their_stages() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let (g0, g1) = (mesh.gateway().await, mesh.gateway_with("g1", "").await);
    tokio::join!(g0.knows(2), g1.knows(2));
    assert_eq!(g0.ask(PLAIN, &with(plain(1), &json!({"stream": true}))).await.status, 200);
    assert_eq!(g1.ask(PLAIN, &plain(2)).await.status, 200);
    let all = traffic(&d0, "minutes=10&sort=newest", 2).await;
    let [plain_one, streamed] = &all.requests[..] else { panic!("{all:?}") };
    assert_eq!((stages(streamed), streamed.output_tokens), (vec!["prefill", "transfer", "decode"], 6));
    assert_eq!((stages(plain_one), plain_one.output_tokens), (vec!["prefill", "transfer_and_decode"], 6));
    assert!(streamed.per_token_ms.is_some() && plain_one.per_token_ms.is_none());
    assert_eq!(streamed.stages.last().unwrap().attempt, streamed.tries.last().unwrap().name);
    for request in &all.requests {
        assert_stages_add_up(request);
    }
    assert!(streamed.stage_ms.transfer.is_some() && plain_one.stage_ms.first_step.is_none(), "{all:?}");
    let means = &all.stage_ms_by_class[&streamed.workload];
    assert!((means["prefill"] - streamed.stage_ms.prefill.unwrap()).abs() < 0.02, "only the stream counts: {all:?}");
    g0.shows("seam_gateway_stage_seconds_count{workload=\"interactive\",stage=\"transfer\"} 1").await;
    let without_streams = g1.client.text("/metrics").await.unwrap();
    let mut first_tokens = without_streams.lines().filter(|line| line.contains("first_token_seconds_count"));
    assert!(first_tokens.all(|line| line.ends_with(" 0")), "{without_streams}");
    assert_eq!((all.gateways.len(), all.engines.len(), all.step_ms), (2, 2, 5_000));
    assert!(all.models["tiny"].requests_per_s > 0.0 && all.models["tiny"].first_token_p99_ms.is_some());
    assert!(traffic(&p0, "model=other", 0).await.points.iter().all(|(_, figures)| figures.requests_per_s == 0.0));
    assert_eq!(Vec::from_iter(all.models["tiny"].first_token_by_class.keys()), [&streamed.workload]);
    tokio::join!(traffic(&p0, "class=interactive", 2), traffic(&p0, "class=batch", 0));
    let choices = with(plain(3), &json!({"stream": true, "n": 3, "temperature": 1}));
    assert_eq!(g0.ask(PLAIN, &choices).await.status, 200);
    let newest = traffic(&d0, "sort=newest", 3).await.requests.remove(0);
    assert_eq!((newest.output_tokens, newest.per_token_ms), (18, None));
    for (query, field) in [("minutes=0", "minutes"), ("minutes=61", "minutes"), ("sort=fast", "sort"), ("m=1", "m")] {
        let error = p0.client.get::<MeshTraffic>(&format!("/v1/mesh/traffic?{query}")).await.unwrap_err();
        assert!(error.status() == Some(400) && error.to_string().contains(field), "{error}");
    }
    end([p0, d0, g0, g1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_hits_moves_and_errors_reach_the_console_and_the_metrics() {
    let options = Options { prefix_cache: true, token_time: Duration::from_millis(20), ..aggregated() };
    let engines = [(); 2].map(|()| Engine::start(options.clone()).unwrap());
    let gateway = Host::direct(&[(&engines[0], Both), (&engines[1], Both)], &[]).await;
    let mut reported = (0, 0);
    // The first output checks can make the other engine cheaper once. The third request then finds its prompt anywhere.
    for _ in 0..3 {
        let usage = &gateway.ask(PLAIN, &plain(1)).await.json()["usage"];
        reported.0 += usage["prompt_tokens"].as_u64().unwrap();
        reported.1 += usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap();
    }
    let ratio = traffic(&gateway, "", 3).await.models["tiny"].cache_hit_ratio;
    assert!(reported.1 > 0 && ratio == Some(reported.1 as f64 / reported.0 as f64), "{ratio:?}, {reported:?}");
    gateway.shows(&format!(r#"seam_gateway_model_cached_tokens_total{{model="tiny"}} {}"#, reported.1)).await;

    let body = with(plain(2), &json!({"stream": true, "max_tokens": OUTPUT_TOKENS}));
    let mut stream = Stream::begin(&gateway, &body).await;
    let origin = usize::from(stream.events()[0]["system_fingerprint"] == engines[1].name());
    engines[origin].kill().await;
    engines[1 - origin].set_faults(|faults| faults.slow = 0.0);
    stream.assert_unbroken().await;
    engines[1 - origin].set_faults(|faults| faults.error_status = Some(500));
    assert_eq!(gateway.ask(PLAIN, &plain(3)).await.status, 500);
    let all = traffic(&gateway, "sort=per_token", 2).await;
    let [failed, moved] = &all.requests[..] else { panic!("{all:?}") };
    assert_eq!((failed.is_failed, failed.status, moved.output_tokens), (true, 500, OUTPUT_TOKENS as u64));
    assert_eq!(stages(moved), ["prefill", "decode", "prefill", "decode"]);
    assert!(all.models["tiny"].moves == 1 && all.models["tiny"].errors_per_s > 0.0, "{:?}", all.models);
    gateway.shows(r#"seam_gateway_model_errors_total{model="tiny"} 1"#).await;
    gateway.shows(r#"seam_gateway_model_per_token_seconds_count{model="tiny"} 1"#).await;
    gateway.ends().await;
}
