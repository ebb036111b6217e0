//! Engines that need a key: from clients, or from `--api-key`.

use hyper::Method;
use seam_config::source::ConfigSource;
use seam_engines::Secret;
use seam_router::EngineRole;
use seam_types::api::Status;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Engine, Kind, Options};
use crate::mesh::{Host, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::http::{call_with_key, get};

const KEY: &str = "engine-key-0123456789";

fn locked(kind: Kind, model: &str) -> Engine {
    Engine::start(Options { kind, api_key: Some(KEY.to_owned()), models: vec![model.to_owned()], ..aggregated() })
        .unwrap()
}

async fn status(gateway: &Host, key: &str, model: &str) -> u16 {
    gateway
        .ask_with(&[("authorization", &format!("Bearer {key}"))], &with(plain(0), &json!({"model": model})))
        .await
        .status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_keys_passes_on_those_of_its_clients() {
    for kind in [Kind::Vllm, Kind::Sglang] {
        let engine = locked(kind, "tiny");
        let gateway = Host::pool(&[&engine.url()]).await;
        assert_eq!([status(&gateway, KEY, "tiny").await, status(&gateway, "wrong", "tiny").await], [200, 401]);
        assert_eq!(get(&gateway.url(), "/readiness").await.unwrap().status, 200);
        assert_eq!(get(&gateway.url(), "/workers").await.unwrap().json()["stats"]["regular_count"], 1);
        assert_eq!(get(&gateway.url(), "/v1/models").await.unwrap().status, 401);
        let listed = call_with_key(&gateway.url(), Method::GET, "/v1/models", KEY).await.unwrap();
        assert_eq!(listed.json()["data"][0]["id"], "tiny");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_is_found_among_engines_that_hide_theirs() {
    let (a, b) = (locked(Kind::Vllm, "a"), locked(Kind::Vllm, "b"));
    let gateway = Host::pool(&[&a.url(), &b.url()]).await;
    for (model, expected) in [("a", 200), ("b", 200), ("b", 200), ("a", 200), ("c", 404)] {
        assert_eq!(status(&gateway, KEY, model).await, expected, "{model}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_key_flag_is_sent_for_every_client_that_the_gateway_admits() {
    let (engine, keys) = (locked(Kind::Vllm, "tiny"), tempfile::NamedTempFile::new().unwrap());
    let mut source = ConfigSource::default();
    source.add_engine(&engine.url().parse().unwrap(), EngineRole::Both, None, None);
    std::fs::write(&keys, "ann client-key-0123456789").unwrap();
    let requires_keys = format!("gateway.token_file={}", keys.path().display());

    let without_flag = Host::from_flags(source.clone(), &[&requires_keys]).await;
    assert_eq!(status(&without_flag, "client-key-0123456789", "tiny").await, 503, "the client's key is not at fault");
    without_flag.ends().await;

    source.set_engine_key(Secret(KEY.to_owned()));
    let shared = Host::from_flags(source.clone(), &[]).await;
    assert_eq!([status(&shared, KEY, "tiny").await, status(&shared, "EMPTY", "tiny").await], [200, 401]);
    shared.ends().await;

    let closed = Host::from_flags(source, &[&requires_keys]).await;
    assert_eq!(
        [status(&closed, "client-key-0123456789", "tiny").await, status(&closed, KEY, "tiny").await],
        [200, 401]
    );
    closed.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_rejects_the_key_of_the_gateway_is_named_and_no_client_gets_its_401() {
    // Its model list needs no key, so the gateway takes it for healthy.
    let reject = async |_, body: Value| if body.is_null() { None } else { Some(scripted::json(401, &json!({}))) };
    let with_another_key = Scripted::start(aggregated(), reject).await;
    let url = &with_another_key.url;
    let engine = locked(Kind::Vllm, "tiny");
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, "ann client-key-0123456789").unwrap();
    let requires_keys = format!("gateway.token_file={}", keys.path().display());
    let round_robin = ["gateway.policy=round_robin", "gateway.output_check=off", "gateway.retries=0"];
    for (urls, more, expected) in [
        (vec![url.clone(), engine.url()], vec![&*requires_keys], 200),
        (vec![url.clone(), engine.url()], vec![], 200),
        (vec![url.clone()], vec![&*requires_keys], 502),
    ] {
        let mut source = ConfigSource::default();
        urls.iter().for_each(|url| source.add_engine(&url.parse().unwrap(), EngineRole::Both, None, None));
        source.set_engine_key(Secret(KEY.to_owned()));
        let gateway = Host::from_flags(source, &[&round_robin[..], &more].concat()).await;
        let key = if more.is_empty() { KEY } else { "client-key-0123456789" };
        for _ in 0..2 {
            assert_eq!(status(&gateway, key, "tiny").await, expected);
        }
        assert!(gateway.agent.metrics().render().contains(r#"seam_gateway_retries_total{reason="key_rejected"}"#));
        let notes = gateway.client.get::<Status>("/v1/status").await.unwrap().notes.concat();
        assert!(notes.contains("rejects the gateway's API key") && !notes.contains("restart"), "{notes}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_401_of_a_route_without_a_prompt_is_the_clients_only_if_the_key_is() {
    let reject = async |path: String, _| if path == "/version" { Some(scripted::json(401, &json!({}))) } else { None };
    let engine = Scripted::start(aggregated(), reject).await;
    for (has_own_key, expected) in [(true, 502), (false, 401)] {
        let mut source = ConfigSource::default();
        source.add_engine(&engine.url.parse().unwrap(), EngineRole::Both, None, None);
        if has_own_key {
            source.set_engine_key(Secret(KEY.to_owned()));
        }
        let gateway = Host::from_flags(source, &["gateway.output_check=off"]).await;
        assert_eq!(call_with_key(&gateway.url(), Method::GET, "/version", KEY).await.unwrap().status, expected);
        gateway.ends().await;
    }
}
