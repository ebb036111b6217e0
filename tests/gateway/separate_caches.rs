//! Clients that the gateway tells apart do not share a prefix cache.

use std::future::ready;

use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Engines, Options};
use crate::mesh::{Host, NO_CHECKS, plain};
use crate::scripted::{self, Scripted};

const ONE: (&str, &str) = ("authorization", "Bearer the-key-of-the-first");
const ONE_AGAIN: (&str, &str) = ("x-api-key", "the-key-of-the-first");
const TWO: (&str, &str) = ("authorization", "Bearer the-key-of-the-second");

async fn has_cache_hit(gateway: &Host, header: (&'static str, &str)) -> bool {
    let reply = gateway.ask_with(&[header], &plain(1)).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64() > Some(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_finds_its_own_prompt_through_any_gateway_and_never_another_clients() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("clients");
    std::fs::write(&file, "one the-key-of-the-first\ntwo the-key-of-the-second\n").unwrap();
    let keys = format!("gateway.token_file={}", file.display());
    for (setting, first, again, second) in [
        (NO_CHECKS, ONE, ONE_AGAIN, TWO),
        (keys.as_str(), ONE, ONE_AGAIN, TWO),
        ("gateway.tenant_header=x-tenant", ("x-tenant", "a"), ("x-tenant", "a"), ("x-tenant", "b")),
    ] {
        let engine = Engines::default().start(Options { prefix_cache: true, ..aggregated() });
        let gateway = Host::pool_with(&[&engine.url()], &[setting]).await;
        let other_gateway = Host::pool_with(&[&engine.url()], &[setting]).await;
        assert!(!has_cache_hit(&gateway, first).await);
        assert!(has_cache_hit(&other_gateway, again).await, "{setting}");
        assert!(!has_cache_hit(&gateway, second).await, "{setting}");
        gateway.ends().await;
        other_gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_operator_can_let_clients_share_the_cache() {
    let engine = Engines::default().start(Options { prefix_cache: true, ..aggregated() });
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.share_cache=true"]).await;
    assert_eq!([has_cache_hit(&gateway, ONE).await, has_cache_hit(&gateway, TWO).await], [false, true]);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_generic_server_is_spared_a_salt_that_it_rejects() {
    for (kind, status) in [("openai", 200), ("vllm", 400)] {
        let error = json!({"error": {"message": "unknown field: cache_salt"}});
        let script = move |_, body: Value| ready(body.get("cache_salt").map(|_| scripted::json(400, &error)));
        let engine = Scripted::start(aggregated(), script).await;
        let gateway = Host::pool_with(&[&engine.url], &[NO_CHECKS, &format!("engine.kind={kind}")]).await;
        assert_eq!(gateway.ask_with(&[ONE], &plain(1)).await.status, status, "{kind}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_is_refused_on_a_route_that_takes_no_salt() {
    let script = |_, body: Value| ready(body.get("query").map(|_| scripted::json(200, &body)));
    let engine = Scripted::start(aggregated(), script).await;
    let body = json!({"query": "a"});
    for (setting, status) in [(NO_CHECKS, 200), ("gateway.tenant_header=x-tenant", 403)] {
        let gateway = Host::pool_with(&[&engine.url], &[setting]).await;
        let reply = gateway.ask_route_with("/cohere/v2/chat", &[ONE, ("x-tenant", "a")], &body).await;
        assert_eq!((reply.status, reply.json().get("cache_salt")), (status, None), "{}", reply.text());
        gateway.ends().await;
    }
}
