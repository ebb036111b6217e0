//! What SGLang says of itself, as far as Seam reads it. By the source of 0.5.23: no running engine was tried.

use serde::Deserialize;
use serde_json::Value;

use super::series::Series;
use super::vllm::Figures;
use super::{Facts, Priority, Served};
use crate::model::Role;

/// Facts, and the settings that have them.
const FACTS: [(&str, &str); 5] = [
    ("version", "version"),
    ("block_size", "page_size"),
    ("kv_type", "kv_cache_dtype"),
    ("revision", "revision"),
    ("transfer_backend", "disaggregation_transfer_backend"),
];

/// How it was started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// None in the mode `null`, in which it serves requests alone.
    pub role: Option<Role>,
    /// Where decode engines meet it.
    pub bootstrap_port: Option<u16>,
    /// Tokens of the longest prompt that it takes; none where it cuts longer ones short.
    pub max_prompt_tokens: Option<u64>,
    /// Whether it takes a priority.
    pub priority: Priority,
    /// What it is paired by.
    pub facts: Facts,
}

/// Reads the answer of `/server_info`, which has the engine's key too: nothing else of it is kept.
#[must_use]
pub fn settings(text: &[u8]) -> Option<Settings> {
    let info: Value = serde_json::from_slice(text).ok()?;
    let is_on = |name| info.get(name) == Some(&Value::Bool(true));
    let number = |name| info.get(name).and_then(Value::as_u64);
    let fact = |(name, setting): (&str, &str)| {
        let value = info.get(setting).filter(|value| !value.is_null())?;
        Some((name.to_owned(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    };
    let refused_from = number("max_req_input_len").filter(|_| !is_on("allow_auto_truncate"));
    Some(Settings {
        role: match info.get("disaggregation_mode")?.as_str() {
            Some("prefill") => Some(Role::Prefill),
            Some("decode") => Some(Role::Decode),
            _ => None,
        },
        bootstrap_port: number("disaggregation_bootstrap_port").and_then(|port| port.try_into().ok()),
        max_prompt_tokens: refused_from.and_then(|tokens| tokens.checked_sub(1)),
        priority: match (is_on("enable_priority_scheduling"), is_on("schedule_low_priority_values_first")) {
            (false, _) => Priority::None,
            (true, false) => Priority::HighFirst,
            (true, true) => Priority::LowFirst,
        },
        facts: FACTS.into_iter().filter_map(fact).collect(),
    })
}

/// Reads the answers of `/v1/loads` and of `/metrics`, which may be empty: all ranks together, and how many requests
/// they run at once, 0 if that is not said.
#[must_use]
pub fn figures(loads: &[u8], metrics: &str) -> Option<(Figures, u32)> {
    #[derive(Deserialize)]
    struct Loads {
        loads: Vec<Value>,
    }
    let Loads { loads } = serde_json::from_slice(loads).ok()?;
    loads.first()?;
    let sum = |field| loads.iter().filter_map(|rank| rank.pointer(field)?.as_f64()).sum::<f64>();
    let (all, used) = (sum("/max_total_num_tokens"), sum("/num_used_tokens"));
    let mut found = Figures {
        running: sum("/num_running_reqs") as u32,
        // Its other queues are among those that wait.
        waiting: (sum("/num_waiting_reqs") + sum("/disaggregation/prefill_inflight_queue_reqs")) as u32,
        kv_tokens: all as u64,
        kv_tokens_free: (all - used) as u64,
        // Without metrics it has no counter, but each token that is made takes a place.
        work: used + sum("/gen_throughput"),
        ..Figures::default()
    };
    for series in metrics.lines().filter_map(|line| Series::read(line.strip_prefix("sglang:")?)) {
        match series.name {
            "inter_token_latency_seconds_sum" => found.token_seconds += series.value,
            "inter_token_latency_seconds_count" => found.token_count += series.value,
            "time_to_first_token_seconds_count" => found.work += series.value,
            _ => {}
        }
    }
    found.work += found.token_count;
    Some((found, sum("/max_running_requests") as u32))
}

/// Names an adapter as requests have to: `model:adapter`.
pub fn name_adapter(served: &mut Served) {
    if let Some(model) = served.parent.as_ref().filter(|_| !served.id.contains(':')) {
        served.id = format!("{model}:{}", served.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_added_up_and_metrics_give_the_time_of_a_token() {
        let rank = r#"{"num_running_reqs": 2, "num_waiting_reqs": 1, "num_used_tokens": 30, "max_total_num_tokens": 100,
            "max_running_requests": 8, "disaggregation": {"prefill_inflight_queue_reqs": 3}}"#;
        let metrics = "sglang:inter_token_latency_seconds_sum{a=\"b\"} 2\nsglang:inter_token_latency_seconds_count 40";
        let (found, most) = figures(format!(r#"{{"loads": [{rank}, {rank}]}}"#).as_bytes(), metrics).unwrap();
        assert_eq!((found.running, found.waiting, found.kv_tokens, found.kv_tokens_free, most), (4, 8, 200, 140, 16));
        assert_eq!((found.token_seconds, found.token_count), (2.0, 40.0));
        assert_eq!(figures(br#"{"loads": []}"#, ""), None);
    }

    #[test]
    fn of_its_settings_neither_the_key_nor_what_is_null_is_kept() {
        let text = br#"{"disaggregation_mode": "null", "api_key": "k", "revision": null, "page_size": 64,
            "max_req_input_len": 9, "allow_auto_truncate": true}"#;
        let facts = Facts::from([("block_size".to_owned(), "64".to_owned())]);
        assert_eq!(settings(text), Some(Settings { facts, ..Settings::default() }));
        assert_eq!(settings(b"{}"), None);
    }
}
