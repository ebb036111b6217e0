//! The SGLang adapter: reads `/ready`, `/v1/loads`, `/metrics`, `/model_info` and `/server_info`.
//! Its error responses are read in `engines/error_responses.rs`.

use seam_types::model::Role;
use serde::Deserialize;
use serde_json::Value;

use super::{Adapter, Mode, PauseSignal, RankMetrics, RankSelector, Responses, Settings, TokenStreams, WantedFlag};
use crate::aborts::{AbortSigns, MessageSign};
use crate::{AdapterSlots, Connector, EngineMetrics, Feature, Health, MAX_RANKS, Model, Priority, Version, series};

pub(super) const ADAPTER: Adapter = Adapter {
    name: "sglang",
    // This is the first version with `/ready`.
    oldest_version: Version(0, 5, 20),
    // Prompt logprobs are not listed, because the connector copies them from the prefill leg into the response.
    split_limits: &[(Feature::ManyLogprobs, None), (Feature::PromptOutputs, None)],
    // SGLang serves its model whatever name a request gives. Of the unlisted names, only `default`, the placeholder in
    // SGLang's documentation, is sure to refer to that model.
    may_have_model: |name, _| name == "default",
    crash_message: None,
    frees_rejected_kv: None,
    priority_header: None,
    request_id_field: Some(("rid", &["/v1/chat/completions", "/v1/completions", "/generate"])),
    wanted_flags: &[WantedFlag::ForTokenTime(
        "Add --enable-metrics, so that Seam notices a slow engine, and can tell it from a slow network",
    )],
    takes_ignore_eos: true,
    computes_slices: true,
    continues_chats: true,
    fixed_connector: Some(Connector::Sglang),
    native_routes: &["/generate"],
    unsalted_routes: &["/api/chat", "/api/generate", "/v1/decisions", "/v1/systemone"],
    flush_route: "/flush_cache",
    rank_selector: RankSelector::BodyField("routed_dp_rank"),
    rank_aware_routes: &["/v1/chat/completions", "/v1/completions", "/generate"],
    rank_header_routes: &[("/v1/responses", Version(1, 0, 1)), ("/v1/messages", Version(1, 0, 1))],
    token_streams: TokenStreams {
        // Chats are not listed: a streamed chat rejects `return_token_ids`, and reports its token ids only in a final
        // event.
        routes: &["/v1/completions"],
        continues_text: Some(["<think>", "</think>"]),
        chat_ids_flag: None,
        // SGLang's text has no fixed lag. It holds back whole tokens, and only while they could be the start of a stop
        // string.
        lags_by_stop_length: false,
        releases_partial_tokens: true,
        penalizes_prompt_tokens: false,
    },
    // An aborted response has the status `failed`.
    abort_signs: Some(AbortSigns { message: MessageSign::EndOfTurnInCall, raw_output_field: None }),
    detect_routes: &["/server_info"],
    detect: |responses| Some(parse_server_info(responses.body("/server_info").ok()?)?.mode),
    // Not `/health`, which generates a token and takes at least a second.
    health_route: "/ready",
    pause_signal: Some(PauseSignal::FailedHealthCheck),
    // Only `/model_info` shows a weight update. `/server_info` keeps the path with which the engine was started.
    load_routes: &["/ready", "/v1/loads", "/metrics", "/model_info"],
    read_load,
    // SGLang has no process metrics. The durations of its startup phases identify a process instead, because they are
    // reported to a fraction of a microsecond.
    start_metric: "sglang:startup_time_seconds",
    token_counter: "sglang:prompt_tokens_total",
    // This route waits for the running forward pass, which may take many seconds.
    settings_routes: &["/server_info"],
    read_settings,
    normalize_model,
};

/// The length limit for the path of the model's weights, which is sent with every engine status.
const MAX_PATH_CHARS: usize = 1_024;
/// The default of `--priority-scheduling-preemption-threshold`.
const PREEMPTION_THRESHOLD: i64 = 10;
const NOT_SGLANG: &str = "unexpected response; expected SGLang 0.5 or later";

/// The properties that paired engines must share, each with its field in `/server_info`.
const FACTS: [(&str, &str); 5] = [
    ("version", "version"),
    ("block_size", "page_size"),
    ("kv_type", "kv_cache_dtype"),
    ("revision", "revision"),
    ("transfer_backend", "disaggregation_transfer_backend"),
];

fn read_load(responses: &Responses, settings: &mut Settings) -> RankMetrics {
    let info = responses.body("/model_info");
    // A busy engine still has the weights that it last reported.
    if !matches!(info, Err(Health::Late(_))) {
        let info = serde_json::from_slice(info.unwrap_or_default()).unwrap_or_default();
        settings.current_weights = short_text(&info, "model_path");
        settings.weight_version = short_text(&info, "weight_version");
    }
    let loads = responses.body("/v1/loads").ok().and_then(|loads| parse_loads(loads, &responses.text("/metrics")));
    let Some((mut ranks, max_sessions)) = loads else { return Vec::new() };
    if settings.steps_together {
        // Count any rank's progress as progress for all running ranks, because with speculative decoding no rank
        // decodes while another computes a prompt. Sharing the progress hides no fault, because ranks that step
        // together cannot hang individually.
        let work = ranks.iter().map(|(_, rank)| rank.work).sum();
        ranks.iter_mut().filter(|(_, rank)| rank.running > 0).for_each(|(_, rank)| rank.work = work);
    }
    let extra = settings.extra_sessions_per_rank.saturating_mul(ranks.len() as u32);
    settings.max_sessions = (max_sessions > 0).then(|| max_sessions.saturating_add(extra));
    ranks
}

fn read_settings(responses: &Responses, settings: &mut Settings) -> Result<(), Health> {
    let reported = parse_server_info(responses.body("/server_info")?);
    let reported = reported.ok_or_else(|| responses.invalid("/server_info", NOT_SGLANG))?;
    let current_weights = settings.current_weights.take();
    let weight_version = settings.weight_version.take();
    *settings = Settings { max_sessions: settings.max_sessions, current_weights, weight_version, ..reported };
    Ok(())
}

fn short_text(info: &Value, field: &str) -> Option<String> {
    Some(info.get(field)?.as_str()?.chars().take(MAX_PATH_CHARS).collect())
}

/// Parses `/server_info`. The response also has the engine's API key, so only known fields are kept.
pub(crate) fn parse_server_info(body: &[u8]) -> Option<Settings> {
    let info: Value = serde_json::from_slice(body).ok()?;
    let is_on = |name| info.get(name) == Some(&Value::Bool(true));
    let number = |name| info.get(name).and_then(Value::as_u64);
    let fact = |(name, field): (&str, &str)| {
        let value = info.get(field).filter(|value| !value.is_null())?;
        Some((name.to_owned(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    };
    let rejected_from = if is_on("allow_auto_truncate") { None } else { number("max_req_input_len") };
    let adapter_slots = number("max_device_loras").or_else(|| number("max_loras_per_batch"));
    let mode = match info.get("disaggregation_mode")?.as_str() {
        Some("prefill") => Mode::Only(Role::Prefill),
        Some("decode") => Mode::Only(Role::Decode),
        _ => Mode::Aggregated,
    };
    // Only an aggregated engine preempts. A decode engine admits requests in another part of SGLang's scheduler, and a
    // prefill engine has no running batch.
    let preempts = mode == Mode::Aggregated
        && is_on("enable_priority_scheduling")
        && !is_on("disable_priority_preemption")
        && !is_on("enable_unified_memory");
    let threshold = info.get("priority_scheduling_preemption_threshold").and_then(Value::as_i64);
    let threshold = threshold.unwrap_or(PREEMPTION_THRESHOLD).clamp(0, u8::MAX.into()) as u8;
    Some(Settings {
        adapter_slots: adapter_slots.and_then(|count| count.try_into().ok()).map(|count| AdapterSlots {
            count,
            includes_base: true,
            in_use: Vec::new(),
        }),
        mode,
        preemption_threshold: if preempts { Some(threshold) } else { None },
        bootstrap_port: number("disaggregation_bootstrap_port").and_then(|port| port.try_into().ok()),
        max_prompt_tokens: rejected_from.and_then(|tokens| tokens.checked_sub(1)),
        priority: Some(match (is_on("enable_priority_scheduling"), is_on("schedule_low_priority_values_first")) {
            (false, _) => Priority::None,
            (true, false) => Priority::HighFirst,
            (true, true) => Priority::LowFirst,
        }),
        facts: FACTS.into_iter().filter_map(fact).collect(),
        lacks_prefix_cache: is_on("disable_radix_cache"),
        weights: short_text(&info, "model_path"),
        streams_usage: is_on("stream_response_default_include_usage"),
        steps_together: is_on("enable_dp_attention"),
        extra_sessions_per_rank: number("disaggregation_decode_extra_slots").map_or(0, |slots| slots as u32),
        ..Settings::default()
    })
}

/// Parses `/v1/loads`, which has an entry for each rank, and `/metrics`, which may be empty. Also returns the limit on
/// concurrent requests over all ranks; 0 if not reported.
pub(crate) fn parse_loads(loads: &[u8], metrics: &str) -> Option<(RankMetrics, u32)> {
    #[derive(Deserialize)]
    struct Loads {
        loads: Vec<Value>,
    }
    let Loads { mut loads } = serde_json::from_slice(loads).ok()?;
    loads.truncate(MAX_RANKS);
    let number = |load: &Value, field: &str| load.pointer(field).and_then(Value::as_f64).unwrap_or(0.0);
    loads.sort_by(|one, other| number(one, "/dp_rank").total_cmp(&number(other, "/dp_rank")));
    let rank = |load: &Value| {
        let capacity = number(load, "/max_total_num_tokens");
        let used = number(load, "/num_used_tokens");
        // SGLang's other queues are already counted as waiting.
        let waiting = number(load, "/num_waiting_reqs") + number(load, "/disaggregation/prefill_inflight_queue_reqs");
        // Count the requests in the preallocation and retraction queues as waiting for capacity. Only these queues show
        // that a decode rank is full, because it reserves memory for its running requests without counting that memory
        // as used. Where the engine says so, count only the legs that are ready for memory. The others still wait for
        // their prefill engine.
        let unadmitted = load.pointer("/disaggregation/decode_prealloc_queue_reqs").and_then(Value::as_f64);
        let ready = load.pointer("/queues/prealloc_ready").and_then(Value::as_f64);
        let retracted = number(load, "/disaggregation/decode_retracted_queue_reqs");
        EngineMetrics {
            queued: unadmitted.map(|count| (ready.unwrap_or(count) + retracted) as u32),
            running: number(load, "/num_running_reqs") as u32,
            waiting: waiting as u32,
            kv_tokens: capacity as u64,
            kv_tokens_free: (capacity - used) as u64,
            // Use KV cache usage as a sign of progress, since each new token adds to it. SGLang has no counters without
            // --enable-metrics.
            work: used + number(load, "/gen_throughput"),
            computed_tokens: number(load, "/total_prefill_uncached_tokens"),
            ..EngineMetrics::default()
        }
    };
    let mut ranks: RankMetrics = (0..).zip(loads.iter().map(rank)).collect();
    add_counters(&mut ranks, metrics);
    let max_sessions = loads.iter().map(|load| number(load, "/max_running_requests")).sum::<f64>() as u32;
    (!ranks.is_empty()).then_some((ranks, max_sessions))
}

/// Adds the size of HiCache (SGLang's KV cache in host memory) and the latency counters to the ranks. SGLang measures
/// latencies in its tokenizer process, which may not label them by rank. An unlabelled counter is divided equally among
/// the ranks.
fn add_counters(ranks: &mut RankMetrics, metrics: &str) {
    const TOKEN_SECONDS: &str = "inter_token_latency_seconds_sum";
    const TOKENS: &str = "inter_token_latency_seconds_count";
    const BUCKETS: &str = "inter_token_latency_seconds_bucket";
    const FIRST_TOKENS: &str = "time_to_first_token_seconds_count";
    const HOST_CACHE: &str = "hicache_host_total_tokens";
    const TOKENS_PER_STEP: &str = "spec_accept_length";
    let count = ranks.len() as f64;
    let names = [TOKEN_SECONDS, TOKENS, BUCKETS, FIRST_TOKENS, HOST_CACHE, TOKENS_PER_STEP];
    for series in series::select(metrics, "sglang:", |name| names.contains(&name)) {
        let only = series.label("dp_rank").and_then(|id| id.parse::<u32>().ok());
        let value = if only.is_some() { series.value } else { series.value / count };
        for (_, rank) in ranks.iter_mut().filter(|(id, _)| only.is_none_or(|only| only == *id)) {
            match series.name {
                TOKEN_SECONDS => rank.token_seconds += value,
                TOKENS => rank.token_count += value,
                BUCKETS => series.bound().into_iter().for_each(|bound| rank.token_buckets.add(bound, value)),
                // Do not sum these series: each tensor-parallel worker of a rank reports the same capacity.
                HOST_CACHE if series.value > 0.0 => rank.offload_tokens = Some(series.value as u64),
                TOKENS_PER_STEP if series.value > 1.0 => rank.tokens_per_step = Some(series.value),
                _ => {}
            }
            // Count only series that belong to this rank alone, so that the progress of other ranks cannot hide a stuck
            // rank.
            if [TOKENS, FIRST_TOKENS].contains(&series.name) && (only.is_some() || count == 1.0) {
                rank.work += value;
            }
        }
    }
}

/// Renames a LoRA adapter to `model:adapter`, which is the name that requests must use.
pub(crate) fn normalize_model(model: &mut Model) {
    if let Some(base) = &model.parent
        && !model.id.contains(':')
    {
        model.id = format!("{base}:{}", model.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Facts;

    fn load(rank: u32, running: u32) -> String {
        format!(
            r#"{{"dp_rank": {rank}, "num_running_reqs": {running}, "num_waiting_reqs": 1, "num_used_tokens": 30,
            "max_total_num_tokens": 100, "max_running_requests": 8,
            "disaggregation": {{"prefill_inflight_queue_reqs": 3}}}}"#
        )
    }

    #[test]
    fn each_load_entry_is_a_rank() {
        let loads = format!(r#"{{"loads": [{}, {}]}}"#, load(1, 5), load(0, 2));
        let (ranks, max_sessions) = parse_loads(loads.as_bytes(), "").unwrap();
        let found = ranks.iter().map(|(id, rank)| (*id, rank.running, rank.waiting, rank.kv_tokens_free));
        assert_eq!((Vec::from_iter(found), max_sessions), (vec![(0, 2, 4, 70), (1, 5, 4, 70)], 16));
        assert_eq!(parse_loads(br#"{"loads": []}"#, ""), None);
    }

    #[test]
    fn a_decode_rank_says_which_requests_wait_for_admission() {
        let queued = |queues: &str| {
            let loads = format!(r#"{{"loads": [{{"num_waiting_reqs": 9, "disaggregation": {{{queues}}}}}]}}"#);
            parse_loads(loads.as_bytes(), "").unwrap().0[0].1.queued
        };
        let queues =
            r#""decode_prealloc_queue_reqs": 2, "decode_retracted_queue_reqs": 1, "decode_transfer_queue_reqs": 6"#;
        assert_eq!(queued(queues), Some(3));
        assert_eq!(queued(""), None);
    }

    #[test]
    fn a_leg_that_waits_for_its_prompt_does_not_make_a_decode_rank_full() {
        let loads =
            br#"{"loads": [{"disaggregation": {"decode_prealloc_queue_reqs": 5}, "queues": {"prealloc_ready": 1}}]}"#;
        assert_eq!(parse_loads(loads, "").unwrap().0[0].1.queued, Some(1));
    }

    #[test]
    fn latencies_without_a_rank_label_are_shared() {
        let loads = format!(r#"{{"loads": [{}, {}]}}"#, load(0, 0), load(1, 0));
        let metrics =
            "sglang:inter_token_latency_seconds_sum{dp_rank=\"1\"} 2\nsglang:inter_token_latency_seconds_count 40";
        let (ranks, _) = parse_loads(loads.as_bytes(), metrics).unwrap();
        let found = ranks.iter().map(|(_, rank)| (rank.token_seconds, rank.token_count));
        assert_eq!(Vec::from_iter(found), [(0.0, 20.0), (2.0, 20.0)]);
    }

    #[test]
    fn settings_keep_neither_the_key_nor_null_values() {
        let body = br#"{"disaggregation_mode": "null", "api_key": "k", "revision": null, "page_size": 64,
            "max_req_input_len": 9, "allow_auto_truncate": true}"#;
        let facts = Facts::from([("block_size".to_owned(), "64".to_owned())]);
        let expected =
            Settings { facts, mode: Mode::Aggregated, priority: Some(Priority::None), ..Settings::default() };
        assert_eq!(parse_server_info(body), Some(expected));
        assert_eq!(parse_server_info(b"{}"), None);
    }

    #[test]
    fn only_an_aggregated_engine_with_priority_scheduling_preempts() {
        for (field, value, expected) in [
            ("enable_priority_scheduling", Value::Bool(true), Some(10)),
            ("priority_scheduling_preemption_threshold", 60.into(), Some(60)),
            ("enable_priority_scheduling", false.into(), None),
            ("disable_priority_preemption", true.into(), None),
            ("enable_unified_memory", true.into(), None),
            ("disaggregation_mode", "decode".into(), None),
        ] {
            let mut info = serde_json::json!({"disaggregation_mode": "null", "enable_priority_scheduling": true});
            info[field] = value;
            assert_eq!(
                parse_server_info(info.to_string().as_bytes()).unwrap().preemption_threshold,
                expected,
                "{field}"
            );
        }
    }

    #[test]
    fn the_host_cache_is_not_summed_over_tensor_parallel_workers() {
        let line = |dp, tp| format!("sglang:hicache_host_total_tokens{{dp_rank=\"{dp}\",tp_rank=\"{tp}\"}} 900.0\n");
        let loads = format!(r#"{{"loads": [{}, {}]}}"#, load(0, 0), load(1, 0));
        let (ranks, _) = parse_loads(loads.as_bytes(), &[line(1, 0), line(1, 1)].concat()).unwrap();
        assert_eq!(Vec::from_iter(ranks.iter().map(|(_, rank)| rank.offload_tokens)), [None, Some(900)]);
    }

    #[test]
    fn the_slots_for_requests_in_prefill_add_to_the_session_limit() {
        let info = br#"{"disaggregation_mode": "decode", "disaggregation_decode_extra_slots": 16}"#;
        let by_route = vec![("/v1/loads", Ok(format!(r#"{{"loads": [{}, {}]}}"#, load(0, 0), load(1, 0)).into()))];
        let mut settings = parse_server_info(info).unwrap();
        read_load(&Responses { by_route, ..Responses::default() }, &mut settings);
        assert_eq!(settings.max_sessions, Some(2 * (8 + 16)));
    }

    #[test]
    fn with_dp_attention_the_progress_of_one_rank_is_that_of_all() {
        for (is_on, is_shared) in [(true, true), (false, false)] {
            let info = format!(r#"{{"disaggregation_mode": "null", "enable_dp_attention": {is_on}}}"#);
            let [before, after] = ["30", "60"].map(|used| {
                let loads = format!(r#"{{"loads": [{}, {}]}}"#, load(0, 2), load(1, 0).replace("30", used));
                let responses = Responses { by_route: vec![("/v1/loads", Ok(loads.into()))], ..Responses::default() };
                read_load(&responses, &mut parse_server_info(info.as_bytes()).unwrap())[0].1.work
            });
            assert_eq!(before != after, is_shared);
        }
    }

    #[test]
    fn adapter_slots_are_read_under_both_names() {
        for name in ["max_device_loras", "max_loras_per_batch"] {
            let info = format!(r#"{{"disaggregation_mode": "null", "{name}": 8}}"#);
            let slots = parse_server_info(info.as_bytes()).unwrap().adapter_slots.unwrap();
            assert_eq!((slots.count, slots.includes_base), (8, true));
        }
    }
}
