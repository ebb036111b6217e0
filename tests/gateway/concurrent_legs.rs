//! Engines that get both legs at once: SGLang, and vLLM with Mooncake.

use std::sync::Arc;

use axum::response::IntoResponse;
use seam_config::source::ConfigSource;
use seam_router::EngineRole;
use seam_types::api::Status;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::direct::serves;
use crate::engines::{Connector, Engine, Engines, Kind, Leg, Options, Role, expected_text, expected_texts, options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain, with};
use crate::scripted::Scripted;
use crate::support::common::until;
use crate::support::http::post;

/// SGLang's `max_req_input_len`.
const MAX_INPUT: usize = 500;
/// SGLang's `max_running_requests`.
const SLOTS: usize = 4;

fn sglang(role: Role) -> Options {
    let adapters = vec!["polite".to_owned()];
    Options { kind: Kind::Sglang, role, adapters, max_model_len: Some(MAX_INPUT), max_seqs: SLOTS, ..options() }
}

fn bodies(engine: &Engine) -> Vec<Value> {
    engine.newest().iter().map(|seen| seen.json()).collect()
}

struct Fleet {
    mesh: Mesh,
    hosts: Vec<Host>,
}

impl Fleet {
    async fn new() -> (Self, Host) {
        let mut mesh = Mesh::new();
        let gateway = mesh.gateway().await;
        (Self { mesh, hosts: Vec::new() }, gateway)
    }

    /// Starts an engine and its agent. `more` is extra config, in which `URL` stands for the engine's URL.
    async fn add(&mut self, options: Options, role: &str, more: &str) -> Arc<Engine> {
        let number = self.hosts.len();
        let engine = self.mesh.engines.start(options);
        let section = format!("[engine]\nurl = 'URL'\n{more}").replace("URL", &engine.url());
        let (agent, client) = self.mesh.agent(&format!("{role}-{number}"), role, &section).await;
        self.hosts.push(Host { agent, engine: None, client });
        engine
    }

    async fn sglang(&mut self, role: Role) -> Arc<Engine> {
        self.add(sglang(role), if role == Role::Prefill { "prefill" } else { "decode" }, "kind = 'sglang'").await
    }

    async fn ends(self, gateway: Host) {
        end(self.hosts.into_iter().chain([gateway])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sglang_legs_get_the_client_body_and_a_gateway_chosen_room() {
    let (mut fleet, gateway) = Fleet::new().await;
    let (prefill, decode) = (fleet.sglang(Role::Prefill).await, fleet.sglang(Role::Decode).await);
    gateway.knows(2).await;
    for stream in [false, true] {
        let body = json!({"model": "tiny:polite", "prompt": "short", "max_tokens": 9, "stream": stream});
        let steers = json!({"bootstrap_host": "elsewhere", "bootstrap_room": 0, "rid": "r", "routed_dp_rank": 1});
        assert_eq!(gateway.ask(PLAIN, &with(body.clone(), &steers)).await.choice(0), expected_text(&body));
        let (first, second) = (bodies(&prefill).pop().unwrap(), bodies(&decode).pop().unwrap());
        let mut more = json!({"bootstrap_host": "127.0.0.1", "bootstrap_port": prefill.address().port(),
            "bootstrap_room": first["bootstrap_room"], "priority": 70});
        if stream {
            // The gateway needs the token ids in order to resume the stream.
            more["return_token_ids"] = true.into();
            more["stream_options"] = json!({"include_usage": true});
        }
        assert_eq!((&first, &second), (&with(body, &more), &first));
        let list = json!({"prompt": ["a", "b", "c"], "n": 2, "stream": stream});
        let several = gateway.ask(PLAIN, &list).await;
        let texts: Vec<String> = (0..6).map(|index| several.choice(index)).collect();
        assert_eq!(texts, expected_texts(&list), "{}", several.text());
    }
    let asked = prefill.requests(PLAIN);
    for prompt in [json!(vec![7; MAX_INPUT]), json!("a ".repeat(MAX_INPUT))] {
        let reply = gateway.ask(PLAIN, &json!({"prompt": prompt})).await;
        assert!(reply.status == 400 && reply.text().contains("at least 500 tokens, allowed at most 499"));
    }
    let beam = json!({"prompt": "a", "return_hidden_states": true});
    assert!(gateway.ask(PLAIN, &beam).await.text().contains("no engine that serves aggregated requests is up"));
    assert_eq!(prefill.requests(PLAIN), asked);
    // A real tokenizer gives 400 tokens here, so only the engine can tell whether it fits. The mock's gives 1,100.
    let reply = gateway.ask(PLAIN, &json!({"prompt": "government ".repeat(400)})).await;
    assert!(reply.text().contains("1100 prompt and 16 output tokens"), "the gateway passes it on: {}", reply.text());

    let aggregated = fleet.sglang(Role::Both).await;
    gateway.knows(3).await;
    assert_eq!(gateway.ask(PLAIN, &beam).await.choice(0), expected_text(&beam));
    assert_eq!(bodies(&aggregated), [with(beam, &json!({"priority": 70}))]);
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leg_that_fails_closes_the_other_and_a_new_pair_has_a_new_room() {
    let (mut fleet, gateway) = Fleet::new().await;
    // A decode engine of this version can answer although its prefill leg was rejected.
    let old = |role| Options { version: Some("0.5.11".to_owned()), ..sglang(role) };
    let prefill = fleet.add(old(Role::Prefill), "prefill", "kind = 'sglang'").await;
    let decode = fleet.add(old(Role::Decode), "decode", "kind = 'sglang'").await;
    gateway.knows(2).await;
    for (failing, skip_fetch) in [(&prefill, false), (&prefill, true), (&decode, false)] {
        failing.set_faults(|faults| faults.error_status = Some(400));
        decode.set_faults(|faults| faults.skip_fetch = skip_fetch);
        for stream in [false, true] {
            let reply = gateway.ask(PLAIN, &with(plain(0), &json!({"stream": stream}))).await;
            // SGLang nests an error only in a stream.
            let error = if stream { reply.json()["error"].clone() } else { reply.json() };
            assert_eq!(
                (reply.status, &error["message"]),
                (400, &json!(format!("injected fault in {}", failing.name())))
            );
            until("the other leg is closed", async || prefill.in_flight() + decode.in_flight() == 0).await;
        }
        failing.clear_faults();
    }
    let _healthy = (fleet.sglang(Role::Prefill).await, fleet.sglang(Role::Decode).await);
    gateway.knows(4).await;
    let mut number = 0;
    for failing in [&decode, &prefill] {
        failing.set_faults(|faults| faults.error_status = Some(500));
        let before = failing.requests(PLAIN);
        until("the engine that fails was tried", async || {
            number += 1;
            assert_eq!(gateway.ask(PLAIN, &plain(number)).await.choice(0), expected_text(&plain(number)));
            failing.requests(PLAIN) > before
        })
        .await;
        failing.clear_faults();
    }
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_does_not_wait_for_the_prefill_response_of_sglang() {
    let engines = Engines::default();
    let (prefill, decode) = (engines.start(sglang(Role::Prefill)), engines.start(sglang(Role::Decode)));
    let release = CancellationToken::new();
    let (url, released) = (prefill.url(), release.clone());
    let withholds_response = move |path: String, body: Value| {
        let (url, released) = (url.clone(), released.clone());
        async move {
            if path == PLAIN {
                let reply = post(&url, PLAIN, &body).await.unwrap();
                released.cancelled().await;
                return Some(reply.body.into_response());
            }
            None
        }
    };
    let front = Scripted::start(sglang(Role::Prefill), withholds_response).await;
    let mut source = ConfigSource::default();
    source.add_engine(&front.url.parse().unwrap(), EngineRole::Prefill, None, Some(prefill.address().port()));
    source.add_engine(&decode.url().parse().unwrap(), EngineRole::Decode, None, None);
    let gateway = Host::from_flags(source, &["gateway.output_check=off", "gateway.transfer_tests=off"]).await;
    serves(&gateway, &with(plain(0), &json!({"stream": true}))).await;
    assert_eq!(prefill.legs(Leg::Prefill), 1);
    release.cancel();
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_disconnect_both_legs_keep_their_capacity_until_the_kv_cache_has_arrived() {
    let (mut fleet, gateway) = Fleet::new().await;
    let (prefill, decode) = (fleet.sglang(Role::Prefill).await, fleet.sglang(Role::Decode).await);
    gateway.knows(2).await;
    prefill.set_faults(|faults| faults.stall = true);
    let body = plain(0);
    tokio::select! {
        done = futures_util::future::join_all((0..SLOTS).map(|_| gateway.ask(PLAIN, &body))) => panic!("{done:?}"),
        () = until("the decode engine is at capacity", async || decode.in_flight() == SLOTS) => {}
    }
    assert_eq!(gateway.ask_with(&[("x-seam-deadline-ms", "2000")], &body).await.status, 504);
    assert_eq!(decode.requests(PLAIN), SLOTS as u64);
    prefill.clear_faults();
    gateway.shows(&format!(r#"seam_gateway_abandoned_legs_total{{result="finished"}} {SLOTS}"#)).await;
    assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_mode_that_conflicts_with_the_agents_role_is_reported() {
    let (mut fleet, gateway) = Fleet::new().await;
    let _engine = fleet.add(sglang(Role::Prefill), "decode", "kind = 'sglang'").await;
    let notes = async || fleet.hosts[0].client.get::<Status>("/v1/status").await.unwrap().notes.concat();
    until("the status reports the conflict", async || {
        notes().await.contains("prefill mode, which is not in node.roles")
    })
    .await;
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mooncake_legs_share_a_transfer_id_and_name_the_prefill_rank() {
    let (mut fleet, gateway) = Fleet::new().await;
    let mooncake = |role| Options { role, connector: Connector::Mooncake, ranks: 2, ..options() };
    let prefill = fleet.add(mooncake(Role::Prefill), "prefill", "connector = 'mooncake'\nbootstrap = 'URL'").await;
    let decode = fleet.add(mooncake(Role::Decode), "decode", "connector = 'MooncakeConnector'").await;
    gateway.knows(2).await;
    let mut number = 0;
    until("both ranks have served", async || {
        number += 1;
        let reply = gateway.ask(PLAIN, &with(plain(number), &json!({"stream": true}))).await;
        assert_eq!(reply.choice(0), expected_text(&plain(number)));
        [0, 1].into_iter().all(|rank| prefill.newest().iter().any(|seen| seen.rank == Some(rank)))
    })
    .await;
    fleet.mesh.engines.assert_all_kv_is_fetched().await;
    assert!(
        decode.counters().iter().all(|rank| rank.failed_fetches == 0),
        "the decode leg names the right prefill rank"
    );
    assert!(bodies(&prefill).iter().all(|leg| leg["max_tokens"] == 1 && leg["stream"] == false));
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_gets_the_cache_hits_of_the_prefill_engine() {
    let (mut fleet, gateway) = Fleet::new().await;
    let mooncake = |role| Options { role, connector: Connector::Mooncake, prefix_cache: true, ..options() };
    let _prefill = fleet.add(mooncake(Role::Prefill), "prefill", "connector = 'mooncake'\nbootstrap = 'URL'").await;
    let decode = fleet.add(mooncake(Role::Decode), "decode", "connector = 'mooncake'").await;
    gateway.knows(2).await;
    for (word, more) in
        [("one ", json!({})), ("two ", json!({"stream": true, "stream_options": {"include_usage": true}}))]
    {
        let reply = gateway.ask(PLAIN, &with(json!({"prompt": word.repeat(500)}), &more)).await;
        assert!(reply.text().contains(r#""cached_tokens":0}"#), "{}", reply.text());
    }
    assert_eq!(decode.legs(Leg::Decode), 2);
    fleet.ends(gateway).await;
}
