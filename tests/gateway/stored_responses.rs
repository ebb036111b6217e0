//! Responses that an engine stores: fetching and cancelling them, and running them in the background.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};

use hyper::Method;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::mesh::{Host, NO_CHECKS, with};
use crate::scripted::{self, Scripted};
use crate::support::http::{Reply, json_request, open};

type Header = (&'static str, &'static str);

const ONE: Header = ("authorization", "Bearer the-key-of-the-first");
const TWO: Header = ("authorization", "Bearer the-key-of-the-second");
const NOBODY: Header = ("user-agent", "a client without a key");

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

/// An engine that stores each response under the `request_id` of its request, as vLLM and SGLang do.
async fn storing_by_request_id() -> Scripted {
    let stored = Arc::new(Mutex::new(BTreeMap::new()));
    let script = move |path: String, body: Value| {
        let mut stored = stored.lock().unwrap();
        let mut id = path.split('/').nth(3).unwrap_or_default();
        if path == "/v1/responses" {
            id = body["request_id"].as_str().unwrap_or("resp_of_the_engine");
            stored.insert(id.to_owned(), body["input"].clone());
        }
        let status = if stored.contains_key(id) { 200 } else { 404 };
        let response = scripted::json(status, &json!({"id": id, "input": stored.get(id)}));
        ready(path.starts_with("/v1/responses").then_some(response))
    };
    Scripted::start(aggregated(), script).await
}

async fn create(gateway: &Host, client: Header, more: &Value) -> Reply {
    gateway.ask_route_with("/v1/responses", &[client], &with(json!({"model": "tiny", "input": "a"}), more)).await
}

/// The statuses with which a client fetches, lists, cancels, deletes and continues a response.
async fn statuses(gateway: &Host, client: Header, id: &str) -> Vec<u16> {
    let mut statuses = Vec::new();
    for (method, end) in
        [(Method::GET, ""), (Method::GET, "/input_items"), (Method::POST, "/cancel"), (Method::DELETE, "")]
    {
        statuses.push(call_as(gateway, client, method, &format!("/v1/responses/{id}{end}")).await.status);
    }
    statuses.push(create(gateway, client, &json!({"previous_response_id": id})).await.status);
    statuses
}

async fn call(gateway: &Host, method: Method, path: &str) -> Reply {
    call_as(gateway, NOBODY, method, path).await
}

async fn call_as(gateway: &Host, (name, value): Header, method: Method, path: &str) -> Reply {
    let mut request = json_request(path, &Value::Null).map(|_| Default::default());
    request.headers_mut().insert(name, value.parse().unwrap());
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_exists_only_for_its_client_on_every_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("clients");
    std::fs::write(&file, "one the-key-of-the-first\ntwo the-key-of-the-second\n").unwrap();
    let keys = format!("gateway.token_file={}", file.display());
    for (setting, owner, other) in [
        (NO_CHECKS, ONE, TWO),
        (NO_CHECKS, ONE, NOBODY),
        ("gateway.share_cache=true", ONE, TWO),
        (keys.as_str(), ONE, TWO),
        ("gateway.tenant_header=x-tenant", ("x-tenant", "a"), ("x-tenant", "b")),
    ] {
        let engine = storing_by_request_id().await;
        let settings = [NO_CHECKS, setting];
        let gateways =
            [Host::pool_with(&[&engine.url], &settings).await, Host::pool_with(&[&engine.url], &settings).await];
        let created = create(&gateways[0], owner, &json!({"input": "private"})).await.json();
        let id = created["id"].as_str().unwrap();
        for gateway in &gateways {
            assert_eq!(statuses(gateway, other, id).await, [404; 5], "{setting}");
            assert_eq!(statuses(gateway, owner, id).await, [200; 5], "{setting}");
            create(gateway, other, &json!({"request_id": id})).await;
            let fetched = call_as(gateway, owner, Method::GET, &format!("/v1/responses/{id}")).await;
            assert_eq!(fetched.json()["input"], "private", "another client must not overwrite it: {setting}");
        }
        crate::mesh::end(gateways).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_that_the_engine_chose_is_valid_for_its_client_on_the_gateway_that_relayed_it() {
    let engine = storing("resp_a").await;
    let journal = tempfile::tempdir().unwrap();
    let recorded = format!("journal.dir={}", journal.path().display());
    let gateway = Host::pool_with(&[&engine.url], &[NO_CHECKS, &recorded]).await;
    assert_eq!(create(&gateway, ONE, &json!({})).await.json()["id"], "resp_a");
    assert_eq!(statuses(&gateway, TWO, "resp_a").await, [404; 5]);
    assert_eq!(statuses(&gateway, NOBODY, "resp_a").await, [404; 5]);
    assert_eq!(statuses(&gateway, ONE, "resp_a").await, [200; 5]);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_without_a_known_owner_goes_to_the_engine_unless_the_gateway_verifies_its_clients() {
    let engine = storing("resp_a").await;
    let gateway = Host::pool_with(&[&engine.url], &[NO_CHECKS, "gateway.tenant_header=x-tenant"]).await;
    assert_eq!(statuses(&gateway, ("x-tenant", "blue"), "resp_a").await, [404; 5]);
    assert_eq!(statuses(&gateway, ONE, "resp_a").await, [200; 5]);
    gateway.ends().await;
}
