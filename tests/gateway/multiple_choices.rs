//! Requests with several prompts or several choices (`n`).

use std::time::Duration;

use serde_json::json;

use crate::engines::{Leg, Options, expected_texts, options};
use crate::mesh::{Mesh, NO_CHECKS_TOML, PLAIN, chat, end, long, plain, route, with};
use crate::support::common::until;
use crate::support::http::{json_request, open, post};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_choice_gets_its_own_legs_and_the_response_matches_one_engine() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway_with("g0", "local = false").await;
    gateway.knows(2).await;
    let list = |count| with(plain(0), &json!({"prompt": (0..count).map(long).collect::<Vec<_>>(), "n": 2}));
    let fetched_by_checks = mesh.engines.kv().fetched;
    let mut choices = 0;
    for body in [list(3), list(34), with(chat(0), &json!({"n": 3}))] {
        let usage = post(&d0.engine().url(), route(&body), &body).await.unwrap().json()["usage"].clone();
        let unstreamed = gateway.ask(route(&body), &body).await;
        let last_decision = p0.client.text("/v1/decisions?limit=1").await.unwrap();
        assert_eq!(unstreamed.status, 200, "{}\n{last_decision}", unstreamed.text());
        let streamed = with(body.clone(), &json!({"stream": true, "stream_options": {"include_usage": true}}));
        let streamed = gateway.ask(route(&body), &streamed).await;
        for (index, text) in expected_texts(&body).into_iter().enumerate() {
            assert_eq!((unstreamed.choice(index), streamed.choice(index)), (text.clone(), text));
            choices += 2;
        }
        let events = streamed.events();
        assert_eq!((&unstreamed.json()["usage"], &events.last().unwrap()["usage"]), (&usage, &usage));
        assert!(events.iter().all(|event| event["id"] == events[0]["id"]));
        assert!(gateway.record(&unstreamed).await.tries.iter().all(|attempt| attempt.choice.is_some()));
    }
    // If a decode placement comes too late, the KV is fetched only to free it, and is computed again.
    until("no KV is left behind", async || mesh.engines.kv().held == 0).await;
    assert!(mesh.engines.kv().fetched >= fetched_by_checks + choices);
    assert_eq!(
        (d0.engine().legs(Leg::Aggregated), mesh.engines.kv().expired, mesh.engines.kv().fetched_twice),
        (3, 0, 0)
    );
    gateway.shows(r#"seam_gateway_requests_total{workload="interactive",code="200",way="split",why=""} 6"#).await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_part_or_a_client_disconnect_cancels_all_parts() {
    let mut mesh = Mesh::new();
    let slow = Options { token_time: Duration::from_millis(100), ..options() };
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host_with("d0", "decode", slow, "").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    let too_long = json!({"model": "tiny", "prompt": [long(0), "a".repeat(300_000)], "max_tokens": 9_000});
    assert_eq!(gateway.ask(PLAIN, &too_long).await.status, 400);
    let streamed = gateway.ask(PLAIN, &with(too_long, &json!({"stream": true}))).await;
    assert!(streamed.text().contains("maximum context length") && !streamed.text().contains("[DONE]"));
    let endless = with(plain(1), &json!({"n": 3, "stream": true, "max_tokens": 9_000}));
    let opened = open(&gateway.url(), json_request(PLAIN, &endless)).await.unwrap();
    gateway.shows("seam_gateway_requests{state=\"answering\"} 3").await;
    drop(opened);
    until("nothing is in flight", async || gateway.busy().await.is_empty()).await;
    assert_eq!(gateway.unfinished("left").await, 0, "cancelled parts do not count as client disconnects");
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_queued_behind_their_own_request_do_not_time_out() {
    let mut mesh = Mesh::new();
    let slow = Options { token_time: Duration::from_secs(1), ..options() };
    let p0 = mesh.host("p0", "prefill").await;
    let d0 = mesh.host_with("d0", "decode", slow, "[decode]\nmax_sessions = 1\n").await;
    // At a second per token, an output check would hold the only session for longer than a request may wait.
    let gateway = mesh.gateway_with("g0", &format!("{NO_CHECKS_TOML}wait = '5s'")).await;
    gateway.knows(2).await;
    let body = with(plain(0), &json!({"n": 2, "stream": true}));
    let reply = gateway.ask_with(&[("x-seam-deadline-ms", "5000")], &body).await;
    assert_eq!([reply.choice(0), reply.choice(1)].to_vec(), expected_texts(&body));
    end([gateway, p0, d0]).await;
}
