//! Responses that an engine stores: fetching and cancelling them, and running them in the background.

use std::future::ready;

use hyper::Method;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::mesh::{Host, NO_CHECKS};
use crate::scripted::{self, Scripted};
use crate::support::http::{Reply, json_request, open};

/// An engine that stores every response under this id, and knows no other.
async fn storing(id: &'static str) -> Scripted {
    let script = move |path: String, _: Value| {
        let is_own = path == "/v1/responses" || path.starts_with(&format!("/v1/responses/{id}"));
        let response =
            scripted::json(if is_own { 200 } else { 404 }, &json!({"id": id, "status": "queued", "path": path}));
        ready(path.starts_with("/v1/responses").then_some(response))
    };
    Scripted::start(aggregated(), script).await
}

async fn call(gateway: &Host, method: Method, path: &str) -> Reply {
    let mut request = json_request(path, &Value::Null).map(|_| Default::default());
    *request.method_mut() = method;
    open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_background_response_is_found_through_any_gateway() {
    let engines = [storing("resp_a").await, storing("resp_b").await, storing("resp_c").await, storing("resp_d").await];
    let urls = engines.each_ref().map(|engine| engine.url.as_str());
    let gateways = [Host::pool_with(&urls, &[NO_CHECKS]).await, Host::pool_with(&urls, &[NO_CHECKS]).await];
    for _ in 0..4 {
        let created =
            gateways[0].ask("/v1/responses", &json!({"model": "tiny", "input": "a", "background": true})).await;
        assert_eq!(created.status, 200, "{}", created.text());
        let path = format!("/v1/responses/{}", created.json()["id"].as_str().unwrap());
        for gateway in &gateways {
            for (method, path) in [(Method::GET, path.clone()), (Method::POST, format!("{path}/cancel"))] {
                let reply = call(gateway, method, &path).await;
                assert_eq!((reply.status, &reply.json()["path"]), (200, &json!(path)));
            }
        }
        let known = call(&gateways[0], Method::GET, &path).await;
        assert_eq!(gateways[0].record(&known).await.tries.len(), 1);
    }
    assert_eq!(call(&gateways[0], Method::GET, "/v1/responses/resp_unknown").await.status, 404);
    crate::mesh::end(gateways).await;
}
