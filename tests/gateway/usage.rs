//! Tokens by client and model.

use serde_json::json;

use crate::direct::aggregated;
use crate::engines::{Engines, Kind, Options};
use crate::mesh::{Host, chat, plain, with};
use crate::support::common::until;
use crate::support::http::post;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_tenant_has_the_engines_own_counts_also_for_a_stream_without_usage() {
    let engine = Engines::default().start(Options { prefix_cache: true, ..aggregated() });
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.tenant_header=X-Tenant"]).await;
    let series =
        |client, kind| format!(r#"seam_gateway_client_tokens_total{{client="{client}",model="tiny",kind="{kind}"}}"#);
    let short = json!({"model": "tiny", "prompt": "one two three", "max_tokens": 2});
    for (tenant, label, body) in [("team a\"", "team_a_", chat(1)), ("b", "b", short)] {
        let reply = gateway.ask_with(&[("x-tenant", tenant)], &body).await;
        assert_eq!(gateway.record(&reply).await.client.as_deref(), Some(label));
        gateway.ask_with(&[("x-tenant", tenant)], &with(body, &json!({"stream": true}))).await;
        for (kind, field) in [("prompt", "prompt_tokens"), ("output", "completion_tokens")] {
            gateway
                .shows(&format!("{} {}", series(label, kind), 2 * reply.json()["usage"][field].as_u64().unwrap()))
                .await;
        }
    }
    gateway.shows(&format!("{} 0", series("b", "cached"))).await;
    assert!(!gateway.client.text("/metrics").await.unwrap().contains(&format!("{} 0", series("team_a_", "cached"))));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_with_many_tokens_are_counted_by_their_tokens() {
    for (kind, options) in
        [(Kind::Sglang, json!({})), (Kind::Sglang, json!({"seed": 7})), (Kind::Vllm, json!({"seed": 7}))]
    {
        let engine = Engines::default().start(Options { kind, stream_interval: 50, ..aggregated().scale_time(0.0) });
        let gateway = Host::pool_with(&[&engine.url()], &["gateway.tenant_header=X-Tenant"]).await;
        let body = with(with(chat(0), &options), &json!({"stream": true, "max_tokens": 300}));
        let reply = gateway.ask_with(&[("x-tenant", "a")], &body).await;
        assert!(!reply.text().contains("usage") && reply.text().ends_with("[DONE]\n\n"), "{}", reply.text());
        gateway.shows(r#"seam_gateway_client_tokens_total{client="a",model="tiny",kind="output"} 300"#).await;
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_has_the_engines_cached_tokens_and_an_estimate_has_its_own_name() {
    let stream = with(plain(1), &json!({"stream": true}));
    for (resume, kind) in [("all", "cached"), ("off", "estimated_cached")] {
        let engine = Engines::default().start(Options { prefix_cache: true, ..aggregated() });
        let settings = [&format!("gateway.resume={resume}"), "gateway.tenant_header=x-tenant"];
        let gateway = Host::pool_with(&[&engine.url()], &settings).await;
        gateway.ask_with(&[("x-tenant", "a")], &stream).await;
        // The gateway does not notice this, and expects a cache hit.
        assert_eq!(post(&engine.url(), "/reset_prefix_cache", &json!({})).await.unwrap().status, 200);
        gateway.ask_with(&[("x-tenant", "a")], &stream).await;
        gateway.await_idle().await;
        let cached = async |kind: &str| {
            let series = format!(r#"seam_gateway_client_tokens_total{{client="a",model="tiny",kind="{kind}"}} "#);
            let metrics = gateway.client.text("/metrics").await.unwrap();
            metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok())
        };
        until("the tokens are counted", async || cached(kind).await.is_some_and(|it| resume == "all" || it > 0)).await;
        assert_eq!(cached("cached").await.unwrap_or(0), 0);
        assert_eq!(cached("estimated_cached").await.unwrap_or(0) > 0, resume == "off");
        gateway.ends().await;
    }
}
