//! Names that no engine lists, on engines that serve their model under any name.

use std::future::ready;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::mesh::{Host, NO_CHECKS, PLAIN, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::common::until;

/// A server that lists what `models` holds, and responds to any name with its first model.
/// It cannot answer an output check.
async fn server(models: Arc<Mutex<Vec<&'static str>>>) -> Scripted {
    let script = move |path: String, _| {
        let models = models.lock().unwrap();
        ready(Some(match path.as_str() {
            "/v1/models" => {
                scripted::json(200, &json!({"data": Value::from_iter(models.iter().map(|id| json!({"id": id})))}))
            }
            PLAIN => scripted::json(200, &json!({"model": models[0]})),
            _ => scripted::json(404, &Value::Null),
        }))
    };
    Scripted::start(aggregated(), script).await
}

fn listing(models: &[&'static str]) -> Arc<Mutex<Vec<&'static str>>> {
    Arc::new(Mutex::new(models.to_vec()))
}

/// The model that served a request for `name`, or the error's code.
async fn served_by(gateway: &Host, name: &str) -> String {
    let body = gateway.ask(PLAIN, &with(plain(0), &json!({"model": name}))).await.json();
    body["model"].as_str().or(body["error"]["code"].as_str()).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_name_is_passed_on_only_where_it_cannot_reach_the_wrong_model() {
    let (a, b, several) =
        (server(listing(&["a"])).await, server(listing(&["b"])).await, server(listing(&["c", "d"])).await);
    for (other, expected) in [(None, "a"), (Some(&b), "model_not_found"), (Some(&several), "c")] {
        let gateway =
            Host::pool_with(&Vec::from_iter([&a].into_iter().chain(other).map(|it| it.url.as_str())), &[NO_CHECKS])
                .await;
        assert_eq!(served_by(&gateway, "unlisted").await, expected);
        assert!(!gateway.client.text("/metrics").await.unwrap().contains("unlisted"));
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_keeps_the_names_that_it_has_served() {
    let models = listing(&["base"]);
    let (trained, other) = (server(models.clone()).await, server(listing(&["other"])).await);
    let gateway = Host::pool_with(&[&trained.url, &other.url], &[NO_CHECKS]).await;
    *models.lock().unwrap() = vec!["step-1"];
    until("the new name is served", async || served_by(&gateway, "step-1").await == "step-1").await;
    assert_eq!(served_by(&gateway, "base").await, "step-1");
    gateway.ends().await;
}
