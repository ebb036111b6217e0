//! Runs one table of requests against a single engine and against a gateway in front of several. The responses must
//! match, and the mock must respond as vLLM and SGLang do.

mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use seam_router::EngineRole;

use crate::engines::{Connector, Engine, Engines, Kind, Leg, Options, Role, options};
use crate::mesh::{Host, Mesh, end};
use crate::support::common::until;
use crate::support::http::{Reply, get, open};
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::{Map, Value, json};
use table::{Case, Sameness, cases};
use tokio::time::timeout;

/// Timeout for one response. A real engine on two CPUs is slow.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const CONCURRENCY: usize = 6;

async fn ask(url: &str, case: &Case, body: &str) -> Reply {
    let request = Request::builder().method(case.method).uri(case.route).header(CONTENT_TYPE, case.form);
    let request = request.body(Full::from(body.to_owned())).unwrap();
    let answer = async { open(url, request).await?.read_to_end().await };
    timeout(RESPONSE_TIMEOUT, answer)
        .await
        .unwrap_or_else(|_| panic!("{}: timed out waiting for the response", case.name))
        .unwrap()
}

/// Fields that differ in every response, or may differ in their last bits.
const VOLATILE_FIELDS: [&str; 9] = [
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

/// Of SGLang's `meta_info`, only these and the logprobs are compared. The rest is times and cache statistics.
const META_INFO: [&str; 3] = ["completion_tokens", "finish_reason", "prompt_tokens"];

/// Anthropic's usage divides the prompt's tokens by what was cached, which depends on the order of the requests. So
/// only their sum is compared.
fn add_up_input_tokens(usage: &mut Map<String, Value>) {
    let Some(mut tokens) = usage.get("input_tokens").and_then(Value::as_u64) else { return };
    for name in ["cache_read_input_tokens", "cache_creation_input_tokens"] {
        tokens += usage.remove(name).and_then(|count| count.as_u64()).unwrap_or(0);
    }
    usage.insert("input_tokens".into(), tokens.into());
}

fn without_volatile_fields(mut value: Value) -> Value {
    if let Some(Value::Object(usage)) = value.get_mut("usage") {
        add_up_input_tokens(usage);
    }
    if let Some(Value::Object(meta)) = value.get_mut("meta_info") {
        meta.retain(|name, _| META_INFO.contains(&name.as_str()) || name.contains("logprobs"));
    }
    match value {
        Value::Object(fields) => {
            let stay = fields.into_iter().filter(|(name, _)| !VOLATILE_FIELDS.contains(&name.as_str()));
            Value::Object(stay.map(|(name, value)| (name, without_volatile_fields(value))).collect())
        }
        Value::Array(items) => items.into_iter().map(without_volatile_fields).collect(),
        // Logprobs vary with the other requests in the engine's batch.
        Value::Number(number) if !number.is_i64() && !number.is_u64() => "a fraction".into(),
        other => other,
    }
}

/// Merges a stream into one response, because the split of its text into events is arbitrary.
fn joined(events: Vec<Value>) -> Value {
    let (mut choices, mut rest) = (BTreeMap::<u64, Map<String, Value>>::new(), Vec::new());
    for event in events {
        // Each event of `/generate` repeats all that came before it.
        if let (Some(fields), true) = (event.as_object(), event["meta_info"].is_object()) {
            choices.insert(event["index"].as_u64().unwrap_or_default(), fields.clone());
            continue;
        }
        for part in event["choices"].as_array().into_iter().flatten() {
            let choice = choices.entry(part["index"].as_u64().unwrap()).or_default();
            for (name, value) in part["delta"].as_object().into_iter().chain(part.as_object()).flatten() {
                match (choice.get_mut(name), value) {
                    (_, Value::Object(lists)) if name == "logprobs" => append_logprobs(choice, lists),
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

fn append_logprobs(choice: &mut Map<String, Value>, lists: &Map<String, Value>) {
    // The offsets depend on how the text was cut.
    for (name, more) in lists.iter().filter(|(name, _)| *name != "text_offset") {
        let list = choice.entry(format!("logprobs.{name}")).or_insert_with(|| json!([]));
        list.as_array_mut().unwrap().extend(more.as_array().into_iter().flatten().cloned());
    }
}

/// The text and the last event of a stream with named events, as the newer routes send.
fn joined_by_name(text: &str) -> Value {
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let events: Vec<Value> = events.collect();
    let parts = events.iter().filter_map(|event| event["delta"].as_str().or(event["delta"]["text"].as_str()));
    json!({"text": parts.collect::<String>(), "last": events.last()})
}

/// Removes the comments and empty lines that keep a slow stream alive. A comment may be the first line of an event.
fn without_keep_alives(text: &str) -> String {
    let mut kept = String::new();
    for line in text.split_inclusive('\n') {
        let is_between_events = kept.is_empty() || kept.ends_with("\n\n");
        let is_keep_alive = line.starts_with(':') || line == "\n" && is_between_events;
        if !is_keep_alive {
            kept += line;
        }
    }
    kept
}

#[test]
fn the_comparison_keeps_the_event_after_a_keep_alive() {
    for keep_alive in [": keep-alive\n", ": keep-alive\n\n", "\n"] {
        let stream = format!("{keep_alive}data: 1\n\n{keep_alive}data: 2\n\n");
        assert_eq!(without_keep_alives(&stream), "data: 1\n\ndata: 2\n\n");
    }
}

fn normalized(reply: &Reply) -> Value {
    let reply = Reply { body: without_keep_alives(reply.text()).into(), ..reply.clone() };
    without_volatile_fields(match reply.text() {
        text if text.starts_with("data: ") => joined(reply.events()),
        text if text.starts_with("event: ") => joined_by_name(text),
        text => serde_json::from_str(text).unwrap_or_default(),
    })
}

/// The kind of engines behind the gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fleet {
    /// vLLM engines, with NIXL or Mooncake.
    Vllm,
    /// SGLang prefill and decode engines, with no aggregated one.
    Sglang,
}

/// A reference engine in aggregated mode, and a gateway whose responses must match it.
struct Comparison {
    fleet: Fleet,
    reference: String,
    gateway: String,
    model: String,
}

impl Comparison {
    /// Sends a case to both and returns the mismatches.
    async fn check(&self, case: Case, status: u16) -> Vec<String> {
        let (mut wrong, name) = (Vec::new(), case.name);
        let body = case.body.replace("MODEL", &self.model);
        let (engine, gateway) = (ask(&self.reference, &case, &body).await, ask(&self.gateway, &case, &body).await);
        if engine.status != status {
            wrong.push(format!(
                "{name}: the engine's status is {}, expected {status}: {}",
                engine.status,
                cut(engine.text())
            ));
        }
        if let Some(deviation) = case.sglang_deviation.filter(|_| self.fleet == Fleet::Sglang) {
            if gateway.status != deviation.status || !gateway.text().contains(deviation.text) {
                wrong.push(format!("{name}: expected {deviation:?}, got {} {}", gateway.status, cut(gateway.text())));
            }
            return wrong;
        }
        let (expected, found) = (normalized(&engine), normalized(&gateway));
        let difference = match case.sameness {
            _ if engine.status != gateway.status => Some(format!(
                "the engine sent {} {}, the gateway {} {}",
                engine.status,
                cut(engine.text()),
                gateway.status,
                cut(gateway.text())
            )),
            Sameness::Whole => first_difference("body", &expected, &found),
            Sameness::Counts => first_difference("usage", &expected["usage"], &found["usage"]),
            Sameness::Mentions(part) => [&engine, &gateway]
                .into_iter()
                .find(|reply| !reply.text().contains(part))
                .map(|reply| format!("{part:?} is not in {}", cut(reply.text()))),
            Sameness::Status => None,
        };
        wrong.extend(difference.map(|difference| format!("{name}: {difference}")));
        wrong
    }

    /// Checks the cases that apply to the fleet, several at a time. Returns their number.
    async fn check_all(&self, cases: impl Iterator<Item = Case>) -> usize {
        let checks = cases.filter_map(|case| {
            let status = if self.fleet == Fleet::Sglang { case.sglang } else { case.vllm }?;
            Some(self.check(case, status))
        });
        let results: Vec<_> = stream::iter(checks).buffer_unordered(CONCURRENCY).collect().await;
        let wrong = results.concat();
        assert!(wrong.is_empty(), "{} mismatches:\n{}", wrong.len(), wrong.join("\n"));
        results.len()
    }
}

/// Truncates a text for use in a failure message.
fn cut(text: &str) -> String {
    text.chars().take(400).collect()
}

/// The first place at which the gateway's JSON differs from the engine's.
fn first_difference(path: &str, engine: &Value, gateway: &Value) -> Option<String> {
    if engine == gateway {
        return None;
    }
    let inner = match (engine, gateway) {
        (Value::Object(left), Value::Object(right)) => (left.keys().chain(right.keys()))
            .find_map(|name| first_difference(&format!("{path}.{name}"), &engine[name], &gateway[name])),
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            (0..left.len()).find_map(|at| first_difference(&format!("{path}[{at}]"), &left[at], &right[at]))
        }
        _ => None,
    };
    let [engine, gateway] = [engine, gateway].map(|value| cut(&value.to_string()));
    Some(inner.unwrap_or_else(|| format!("{path} is {engine} from the engine, {gateway} from the gateway")))
}

async fn check_common_cases(fleet: Fleet, reference: &Engine, gateway: &Host) {
    let comparison = Comparison { fleet, reference: reference.url(), gateway: gateway.url(), model: "tiny".into() };
    comparison.check_all(cases().filter(|case| case.is_common)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_answers_as_one_engine_does() {
    let mut mesh = Mesh::new();
    let reference = mesh.engines.start(options());
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway_with("g0", "local_below_tokens = 64").await;
    gateway.knows(2).await;
    check_common_cases(Fleet::Vllm, &reference, &gateway).await;
    assert!(d0.engine().legs(Leg::Decode) > 10, "more than ten cases should have been split");
    until("no KV is held", async || mesh.engines.kv().held == 0).await;
    assert_eq!(mesh.engines.kv().expired, 0);
    end([gateway, p0, d0]).await;
}

/// Checks a gateway without agents in front of a prefill and a decode engine that get their legs concurrently.
async fn check_pair(fleet: Fleet, options: Options, settings: &[&str]) {
    let engines = Engines::default();
    // A vLLM decode engine also serves aggregated requests. An SGLang one does not.
    let serves_by_itself = if fleet == Fleet::Sglang { Role::Both } else { Role::Decode };
    let [reference, prefill, decode] =
        [serves_by_itself, Role::Prefill, Role::Decode].map(|role| engines.start(Options { role, ..options.clone() }));
    let gateway = Host::direct(&[(&prefill, EngineRole::Prefill), (&decode, EngineRole::Decode)], settings).await;
    check_common_cases(fleet, &reference, &gateway).await;
    assert!(decode.legs(Leg::Decode) > 10, "more than ten cases should have been split");
    until("no KV is held", async || engines.kv().held == 0).await;
    assert_eq!(get(&prefill.url(), "/health").await.unwrap().status, 200);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_sglang_pair_answers_as_one_engine_does() {
    check_pair(Fleet::Sglang, Options { kind: Kind::Sglang, ..options() }, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mooncake_pair_answers_as_one_engine_does() {
    let options = Options { connector: Connector::Mooncake, ..options() };
    check_pair(Fleet::Vllm, options, &["engine.connector=mooncake", "gateway.local_below_tokens=64"]).await;
}

/// `SEAM_ENGINE` and `SEAM_GATEWAY` are URLs, `SEAM_MODEL` is what they serve, and `SEAM_FLEET` is `vllm` or `sglang`.
#[tokio::test]
#[ignore = "needs real engines: testbed/engines/run or testbed/engines/pairs"]
async fn a_gateway_answers_as_one_real_engine_does() {
    let named = |name| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let comparison = Comparison {
        fleet: if named("SEAM_FLEET") == "sglang" { Fleet::Sglang } else { Fleet::Vllm },
        reference: named("SEAM_ENGINE"),
        gateway: named("SEAM_GATEWAY"),
        model: named("SEAM_MODEL"),
    };
    // `SEAM_CASES` selects the cases whose name contains it.
    let part = std::env::var("SEAM_CASES").unwrap_or_default();
    println!("cases: {}", comparison.check_all(cases().filter(|case| case.name.contains(&part))).await);
}
