//! vLLM's metrics and its list of models, as far as Seam reads them.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::series::Series;
use super::{Facts, Histogram, Served};

/// Models and adapters of one engine that are taken in at most.
const MAX_MODELS: usize = 1_000;

/// What one reading of `/metrics` says, all data parallel ranks together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Figures {
    /// Requests that run.
    pub running: u32,
    /// Requests that wait.
    pub waiting: u32,
    /// Tokens that the KV cache holds; 0 if that is not said.
    pub kv_tokens: u64,
    /// How many of them are free.
    pub kv_tokens_free: u64,
    /// It was put to sleep.
    pub asleep: bool,
    /// Another number whenever any work has been done; its unit means nothing.
    pub work: f64,
    /// Seconds between output tokens, all together, and how many there were.
    pub token_seconds: f64,
    /// See `token_seconds`.
    pub token_count: f64,
    /// Bytes of KV that came from other engines, and the tokens that they held.
    pub fetched_bytes: f64,
    /// See `fetched_bytes`.
    pub fetched_tokens: f64,
    /// How long each fetch of them took, in seconds.
    pub fetch_seconds: Histogram,
    /// It has no connector that could hand KV to another engine, or take it.
    pub keeps_kv: bool,
}

/// One data parallel rank.
#[derive(Default)]
struct Rank {
    tokens: f64,
    used: f64,
}

/// Reads the metrics. None if they have no word on requests: `--disable-log-stats` leaves those out.
#[must_use]
pub fn figures(text: &str) -> Option<Figures> {
    let mut found = Figures::default();
    let (mut is_new, mut has_connector) = (false, false);
    let (mut running, mut waiting) = (None::<f64>, 0.0);
    let mut ranks: BTreeMap<&str, Rank> = BTreeMap::new();
    for line in text.lines() {
        let Some(series) = line.strip_prefix("vllm:").and_then(Series::read) else { continue };
        let rank = || series.label("engine").unwrap_or("0");
        // A connector has its series from the start, in every version that has this one.
        is_new |= series.name == "external_prefix_cache_queries_total";
        has_connector |= series.name.starts_with("nixl_");
        match series.name {
            "num_requests_running" => *running.get_or_insert(0.0) += series.value,
            "num_requests_waiting" => waiting += series.value,
            "kv_cache_usage_perc" => {
                // A long prompt counts as tokens once all of it is computed: until then only its place grows.
                found.work += series.value;
                ranks.entry(rank()).or_default().used = series.value.clamp(0.0, 1.0);
            }
            "cache_config_info" => {
                let number = |label| series.label(label).and_then(|text| text.parse::<f64>().ok());
                let blocks = || Some(number("num_gpu_blocks")? * number("block_size")?);
                ranks.entry(rank()).or_default().tokens = number("kv_cache_size_tokens").or_else(blocks).unwrap_or(0.0);
            }
            "engine_sleep_state" if series.label("sleep_state") == Some("awake") => found.asleep |= series.value == 0.0,
            "prompt_tokens_total"
            | "generation_tokens_total"
            | "iteration_tokens_total_sum"
            | "request_success_total" => {
                found.work += series.value;
            }
            "inter_token_latency_seconds_sum" => found.token_seconds += series.value,
            "inter_token_latency_seconds_count" => found.token_count += series.value,
            "nixl_bytes_transferred_sum" => found.fetched_bytes += series.value,
            "nixl_xfer_time_seconds_sum" => found.fetch_seconds.sum += series.value,
            "nixl_xfer_time_seconds_count" => found.fetch_seconds.count += series.value,
            "nixl_xfer_time_seconds_bucket" => {
                if let Some(bound) = series.label("le").and_then(|bound| bound.parse().ok()) {
                    found.fetch_seconds.add(bound, series.value);
                }
            }
            "external_prefix_cache_hits_total" => found.fetched_tokens += series.value,
            _ => {}
        }
    }
    found.keeps_kv = is_new && !has_connector;
    found.running = running? as u32;
    found.waiting = waiting as u32;
    found.kv_tokens = ranks.values().map(|rank| rank.tokens).sum::<f64>() as u64;
    found.kv_tokens_free = ranks.values().map(|rank| rank.tokens * (1.0 - rank.used)).sum::<f64>() as u64;
    Some(found)
}

/// What the metrics say of the form of its KV.
#[must_use]
pub fn facts(text: &str) -> Facts {
    let cache = text.lines().find(|line| line.starts_with("vllm:cache_config_info")).and_then(Series::read);
    let fact = |(name, label): (&str, &str)| {
        let value = cache.as_ref()?.label(label).filter(|value| *value != "None")?;
        Some((name.to_owned(), value.to_owned()))
    };
    [("block_size", "block_size"), ("kv_type", "cache_dtype")].into_iter().filter_map(fact).collect()
}

/// Reads the answer of `/version`.
#[must_use]
pub fn version(text: &[u8]) -> Option<String> {
    Some(serde_json::from_slice::<serde_json::Value>(text).ok()?.get("version")?.as_str()?.to_owned())
}

/// Reads what Mooncake's bootstrap server answers to `/query`: each data parallel rank and its name.
#[must_use]
pub fn ranks(text: &[u8]) -> Vec<(u32, String)> {
    #[derive(Deserialize)]
    struct Entry {
        engine_id: String,
    }
    let ranks: BTreeMap<u32, Entry> = serde_json::from_slice(text).unwrap_or_default();
    ranks.into_iter().map(|(rank, entry)| (rank, entry.engine_id)).collect()
}

/// Reads the answer of `/v1/models`. `now_s` is when it came, in seconds since the Unix epoch: vLLM itself
/// names the time of the question.
///
/// # Errors
/// It is not OpenAI's list of models.
pub fn models(text: &[u8], now_s: u64) -> Result<Vec<Served>, String> {
    #[derive(Deserialize)]
    struct List {
        data: Vec<Served>,
    }
    let list: List = serde_json::from_slice(text).map_err(|error| format!("not a list of models: {error}"))?;
    Ok(list.data.into_iter().take(MAX_MODELS).map(|model| Served { created: now_s, ..model }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"# HELP vllm:num_requests_running Number of requests in model execution batches.
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running{engine="0",model_name="a{b}\"c"} 3.0
vllm:num_requests_running{engine="1",model_name="m"} 2.0
vllm:num_requests_waiting{engine="0",model_name="m"} 4.0
vllm:kv_cache_usage_perc{engine="0",model_name="m"} 0.25
vllm:kv_cache_usage_perc{engine="1",model_name="m"} 0.5
vllm:cache_config_info{block_size="16",engine="0",kv_cache_size_tokens="1000",num_gpu_blocks="9"} 1.0
vllm:cache_config_info{block_size="16",engine="1",kv_cache_size_tokens="None",num_gpu_blocks="100"} 1.0
vllm:engine_sleep_state{engine="0",sleep_state="awake"} 1.0
vllm:engine_sleep_state{engine="0",sleep_state="weights_offloaded"} 0.0
vllm:prompt_tokens_total{engine="0"} 100.0
vllm:generation_tokens_total{engine="0"} 1.5e1
vllm:inter_token_latency_seconds_sum{engine="0"} 2.0
vllm:inter_token_latency_seconds_count{engine="0"} 40.0
vllm:nixl_bytes_transferred_sum{engine="0"} 3.6864e+06
vllm:external_prefix_cache_hits_total{engine="0"} 100.0
vllm:broken{engine="0"
process_start_time_seconds 1.7e9
"#;

    #[test]
    fn the_ranks_of_an_engine_are_added_up() {
        let found = figures(TEXT).unwrap();
        let expected = Figures {
            running: 5,
            waiting: 4,
            kv_tokens: 2_600,
            kv_tokens_free: 750 + 800,
            asleep: false,
            work: 115.75,
            token_seconds: 2.0,
            token_count: 40.0,
            fetched_bytes: 3_686_400.0,
            fetched_tokens: 100.0,
            fetch_seconds: Histogram::default(),
            keeps_kv: false,
        };
        assert_eq!(found, expected);
        assert_eq!(facts(TEXT), Facts::from([("block_size".to_owned(), "16".to_owned())]));
    }

    #[test]
    fn metrics_without_a_word_on_requests_are_none() {
        assert_eq!(figures("process_start_time_seconds 1.7e9\n"), None);
        let asleep = figures("vllm:num_requests_running 0\nvllm:engine_sleep_state{sleep_state=\"awake\"} 0").unwrap();
        assert!(asleep.asleep && !asleep.keeps_kv, "an old one does not say");
        let alone = figures("vllm:num_requests_running 0\nvllm:external_prefix_cache_queries_total 0").unwrap();
        assert!(alone.keeps_kv);
    }

    #[test]
    fn models_keep_what_clients_use_and_a_time_that_stands_still() {
        let text = br#"{"object": "list", "data": [
            {"id": "m", "object": "model", "created": 7, "owned_by": "vllm", "root": "/m", "parent": null,
             "max_model_len": 1024, "permission": [{"id": "modelperm-1"}]},
            {"id": "m-lora", "created": 7, "owned_by": "vllm", "parent": "m"}]}"#;
        let found = models(text, 5).unwrap();
        assert_eq!(
            found.iter().map(|model| (model.id.as_str(), model.created)).collect::<Vec<_>>(),
            [("m", 5), ("m-lora", 5)]
        );
        assert_eq!((found[0].max_model_len, found[1].parent.as_deref()), (Some(1024), Some("m")));
        assert!(models(b"[]", 5).unwrap_err().starts_with("not a list of models"));
    }
}
