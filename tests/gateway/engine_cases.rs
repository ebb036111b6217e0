//! One table of what clients send. An engine asked alone and the gateway in front of several answer alike, and
//! the mock answers as vLLM does.

mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::client::{Reply, open};
use crate::engines::options;
use crate::mesh::Mesh;
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::{Map, Value, json};
use table::{Case, Sameness, cases};
use tokio::time::timeout;

/// How long one answer may take: a real engine on two processors is slow.
const PATIENCE: Duration = Duration::from_secs(120);
const AT_ONCE: usize = 6;

async fn ask(url: &str, case: &Case, body: &str) -> Reply {
    let request = Request::builder().method(case.method).uri(case.route).header(CONTENT_TYPE, case.form);
    let request = request.body(Full::from(body.to_owned())).unwrap();
    let answer = async { open(url, request).await?.whole().await };
    timeout(PATIENCE, answer).await.unwrap_or_else(|_| panic!("{}: no answer", case.name)).unwrap()
}

/// What is new in each answer, or may differ in its last bits.
const NEW: [&str; 9] = [
    "cache_write_tokens",
    "cached_tokens",
    "completed_at",
    "created",
    "created_at",
    "id",
    "kv_transfer_params",
    "sequence_number",
    "system_fingerprint",
];

fn without_what_is_new(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let stay = fields.into_iter().filter(|(name, _)| !NEW.contains(&name.as_str()));
            Value::Object(stay.map(|(name, value)| (name, without_what_is_new(value))).collect())
        }
        Value::Array(items) => items.into_iter().map(without_what_is_new).collect(),
        // Logprobs: what else an engine computes at the time moves them.
        Value::Number(number) if !number.is_i64() && !number.is_u64() => "a fraction".into(),
        other => other,
    }
}

/// A stream as one answer: how its text was cut into events says nothing.
fn joined(events: Vec<Value>) -> Value {
    let (mut choices, mut rest) = (BTreeMap::<u64, Map<String, Value>>::new(), Vec::new());
    for event in events {
        for part in event["choices"].as_array().into_iter().flatten() {
            let choice = choices.entry(part["index"].as_u64().unwrap()).or_default();
            for (name, value) in part["delta"].as_object().into_iter().chain(part.as_object()).flatten() {
                match (choice.get_mut(name), value) {
                    (_, Value::Null | Value::Object(_)) => {}
                    (Some(Value::String(text)), Value::String(more)) if name == "text" || name == "content" => {
                        *text += more;
                    }
                    _ => _ = choice.insert(name.clone(), value.clone()),
                }
            }
        }
        if event["choices"].as_array().is_none_or(Vec::is_empty) {
            rest.push(event);
        }
    }
    json!({"choices": choices, "rest": rest})
}

/// A stream whose events have names: the newer routes have such. Its text, and its last event.
fn joined_by_name(text: &str) -> Value {
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let events: Vec<Value> = events.collect();
    let parts = events.iter().filter_map(|event| event["delta"].as_str().or(event["delta"]["text"].as_str()));
    json!({"text": parts.collect::<String>(), "last": events.last()})
}

fn told(reply: &Reply) -> Value {
    without_what_is_new(match reply.text() {
        text if text.starts_with("data: ") => joined(reply.events()),
        text if text.starts_with("event: ") => joined_by_name(text),
        text => serde_json::from_str(text).unwrap_or_default(),
    })
}

/// Sends a case to an engine alone and to a gateway; what is wrong, in words.
async fn compared(alone: &str, gateway: &str, model: &str, case: Case) -> Vec<String> {
    let mut wrong = Vec::new();
    let body = case.body.replace("MODEL", model);
    let (engine, passed) = (ask(alone, &case, &body).await, ask(gateway, &case, &body).await);
    if engine.status != case.status {
        let said = engine.text();
        wrong.push(format!("{}: the engine said {} and not {}: {said}", case.name, engine.status, case.status));
    }
    let (engine_said, passed_on) = (told(&engine), told(&passed));
    let is_same = match case.sameness {
        Sameness::Whole => engine_said == passed_on,
        Sameness::Counts => engine_said["usage"] == passed_on["usage"],
        Sameness::Status => true,
    };
    if engine.status != passed.status || !is_same {
        wrong.push(format!(
            "{}: the engine said {} {engine_said}, the gateway {} {passed_on}",
            case.name, engine.status, passed.status
        ));
    }
    wrong
}

/// Sends all of them, some at a time.
async fn all_compared(alone: &str, gateway: &str, model: &str, cases: impl Iterator<Item = Case>) {
    let answers = stream::iter(cases).map(|case| compared(alone, gateway, model, case)).buffer_unordered(AT_ONCE);
    let wrong: Vec<String> = answers.collect::<Vec<_>>().await.concat();
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_answers_as_one_engine_does() {
    let mut mesh = Mesh::new();
    let alone = mesh.engines.start(options());
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    all_compared(&alone.url(), &gateway.url(), "tiny", cases().filter(|case| case.is_common)).await;
    assert!(mesh.engines.kv().fetched > 10, "many were split");
    assert_eq!(mesh.engines.kv().held, 0);
    for host in [gateway, p0, d0] {
        host.ends().await;
    }
}

/// `SEAM_ENGINE` and `SEAM_GATEWAY` are URLs, `SEAM_MODEL` is what they serve.
#[tokio::test]
#[ignore = "needs real engines: testbed/engines/run"]
async fn a_gateway_answers_as_one_real_engine_does() {
    let named = |name| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let (alone, gateway, model) = (named("SEAM_ENGINE"), named("SEAM_GATEWAY"), named("SEAM_MODEL"));
    all_compared(&alone, &gateway, &model, cases()).await;
    println!("cases: {}", cases().count());
}
