//! The routes that clients use through other routers, apart from generation.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::Method;
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Kind, Options};
use crate::mesh::{Host, NO_CHECKS, PLAIN, chat, plain};
use crate::scripted::{self, Scripted};
use crate::support::http::{call_with_key, get};

const PLANTED: &str = "planted-secret";
const TOKEN: &str = "operator-token-0123456789";

fn sglang() -> Options {
    Options { kind: Kind::Sglang, prefix_cache: true, ..aggregated() }
}

/// An SGLang engine that responds to `/flush_cache` with `status`, and the count of those requests.
async fn flushable(status: u16) -> (Scripted, Arc<AtomicUsize>) {
    let flushes = Arc::new(AtomicUsize::new(0));
    let counted = flushes.clone();
    let script = move |path: String, _| {
        ready((path == "/flush_cache").then(|| {
            counted.fetch_add(1, Ordering::Relaxed);
            scripted::json(status, &Value::Null)
        }))
    };
    (Scripted::start(sglang(), script).await, flushes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_describes_itself_without_its_keys() {
    let script = async |path: String, _| {
        let info = json!({
            "model_path": "tiny", "disaggregation_mode": "null", "api_key": PLANTED, "future_token": PLANTED,
            "internal_states": [{"admin_api_key": PLANTED, "last_gen_throughput": 7}],
        });
        match path.as_str() {
            "/server_info" | "/get_model_info" => Some(scripted::json(200, &info)),
            "/model_info" => Some(scripted::json(404, &Value::Null)),
            "/version" => Some(scripted::json(500, &info)),
            _ => None,
        }
    };
    let engine = Scripted::start(sglang(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    let public =
        json!({"model_path": "tiny", "disaggregation_mode": "null", "internal_states": [{"last_gen_throughput": 7}]});
    for path in ["/server_info", "/get_server_info", "/model_info", "/get_model_info"] {
        assert_eq!(get(&gateway.url(), path).await.unwrap().json(), public, "{path}");
    }
    let failed = get(&gateway.url(), "/version").await.unwrap();
    assert!(failed.status == 502 && !failed.text().contains(PLANTED), "{}", failed.text());
    assert_eq!(get(&gateway.url(), "/health_generate").await.unwrap().status, 200);
    assert_eq!(get(&gateway.url(), "/list_workers").await.unwrap().json(), json!({"urls": [engine.url]}));
    assert_eq!(get(&gateway.url(), "/get_loads").await.unwrap().json()["workers"][0]["load"], 0);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rendering_is_forwarded_and_administration_is_not() {
    let engine =
        Scripted::start(aggregated(), async |_, body: Value| body.is_object().then(|| scripted::json(200, &body)))
            .await;
    // The script cannot answer an output check.
    let gateway = Host::pool_with(&[&engine.url], &["gateway.allow_worker_changes=true", NO_CHECKS]).await;
    assert_eq!(gateway.ask("/v1/chat/completions/render", &chat(0)).await.json(), chat(0));
    for path in ["/sleep", "/pause", "/update_weights_from_disk", "/v1/load_lora_adapter", "/reset_prefix_cache"] {
        assert_eq!(gateway.ask(path, &json!({})).await.status, 404, "{path}");
    }
    assert_eq!(engine.posts().len(), 1);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_flushes_all_engines_and_the_prefix_index() {
    let ((a, a_flushes), (b, b_flushes)) = (flushable(200).await, flushable(200).await);
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, TOKEN).unwrap();
    let gateway = Host::pool_with(&[&a.url, &b.url], &[&format!("api.token_file={}", token.path().display())]).await;
    let flush = async |key| call_with_key(&gateway.url(), Method::POST, "/flush_cache", key).await.unwrap().status;
    let counts = || [&a_flushes, &b_flushes].map(|count| count.load(Ordering::Relaxed));
    serves(&gateway, &plain(0)).await;
    assert_eq!((flush("").await, counts()), (403, [0, 0]));
    assert_eq!((flush(TOKEN).await, counts()), (200, [1, 1]));
    gateway.await_idle().await;
    serves(&gateway, &plain(0)).await;
    assert_eq!([a.posts().len(), b.posts().len()], [1, 1], "the prompt no longer belongs to the first engine");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_names_the_engines_that_failed_or_lack_the_route() {
    let ((good, _), (busy, _)) = (flushable(200).await, flushable(400).await);
    let other = Scripted::behind_ingress(aggregated(), 404).await;
    let gateway = Host::pool_with(&[&good.url, &busy.url, &other.url], &["gateway.allow_worker_changes=true"]).await;
    let reply = gateway.ask("/flush_cache", &json!({})).await;
    let body = reply.json();
    assert_eq!((reply.status, &body["failed"][0]["worker"]), (502, &json!(busy.url)));
    assert_eq!((&body["successful"], &body["unsupported"]), (&json!([good.url]), &json!([other.url])));
    assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 200);
    gateway.ends().await;
}
