//! The vLLM adapter: reads `/health`, `/metrics` and `/version`. vLLM reports neither its role nor, except for NIXL,
//! its connector.

use std::collections::BTreeMap;

use super::{
    Adapter, MODELS_ROUTE, Mode, PauseSignal, RankMetrics, RankSelector, Responses, Settings, TokenStreams, WantedFlag,
};
use crate::aborts::{AbortSigns, MessageSign};
use crate::series::{self, Series};
use crate::{AdapterSlots, EngineMetrics, Facts, Feature, Health, MAX_RANKS, Version, parse_models};

pub(super) const ADAPTER: Adapter = Adapter {
    name: "vllm",
    // This is the first version that exports the metric for the time per output token under its current name.
    oldest_version: Version(0, 11, 0),
    split_limits: &[
        // A split request cannot return outputs for the prompt, because the decode engine never computes the prompt's
        // logits. Given such a request, some versions crash, and later ones ignore the transferred KV cache.
        (Feature::PromptLogprobs, None),
        (Feature::PromptOutputs, None),
        (Feature::BestOf, None),
        (Feature::BeamSearch, None),
        // vLLM would try to parse the prefill leg's single output token as the tool's arguments, or as a list of calls.
        (Feature::NamedTool, None),
        (Feature::RequiredTool, Some(Version(0, 19, 1))),
        (Feature::MessagesRoute, Some(Version(0, 19, 1))),
        (Feature::ResponsesRoute, Some(Version(0, 19, 1))),
    ],
    // With a LoRA resolver, the first request for an adapter loads it.
    may_have_model: |_, _| true,
    crash_message: Some("EngineCore encountered an issue"),
    frees_rejected_kv: Some((Version(0, 32, 0), &["/v1/chat/completions", "/v1/completions", "/v1/responses"])),
    priority_header: Some("x-vllm-priority"),
    request_id_field: None,
    wanted_flags: &[
        WantedFlag::ForLoad("Remove --disable-log-stats, so that Seam sees the load"),
        WantedFlag::Always("Add --enable-prompt-tokens-details if it is not set, so that Seam sees cache hits"),
        WantedFlag::ForDecode(
            "Add --enable-per-request-metrics if it is not set, so that Seam gets the time of each KV transfer",
        ),
    ],
    takes_ignore_eos: true,
    computes_slices: true,
    continues_chats: true,
    fixed_connector: None,
    native_routes: &["/inference/v1/generate"],
    unsalted_routes: &["/cohere/v2/chat"],
    // vLLM has this route only with VLLM_SERVER_DEV_MODE=1.
    flush_route: "/reset_prefix_cache",
    // In this header, the Python frontend expects the rank's index among the ranks behind its port. The Rust frontend
    // expects the global rank.
    rank_selector: RankSelector::HEADER,
    rank_aware_routes: &["/v1/chat/completions", "/v1/completions", "/v1/messages", "/inference/v1/generate"],
    rank_header_routes: &[("/v1/responses", Version(0, 36, 0))],
    token_streams: TokenStreams {
        routes: &["/v1/chat/completions", "/v1/completions"],
        continues_text: None,
        chat_ids_flag: Some((Version(0, 36, 0), "--enable-prompt-token-ids")),
        lags_by_stop_length: true,
        releases_partial_tokens: false,
        penalizes_prompt_tokens: true,
    },
    abort_signs: Some(AbortSigns {
        message: MessageSign::NoStopReason,
        // vLLM gives an aborted response the status `completed`, so only the raw tokens reveal the abort.
        raw_output_field: Some("enable_response_messages"),
    }),
    detect_routes: &["/metrics", "/version", MODELS_ROUTE],
    detect,
    health_route: "/health",
    pause_signal: Some(PauseSignal::Route("/is_paused")),
    load_routes: &["/health", "/metrics"],
    read_load,
    // vLLM omits this metric when it runs several API servers, which is the default with data parallelism.
    start_metric: "process_start_time_seconds",
    token_counter: "vllm:prompt_tokens_total",
    settings_routes: &["/version"],
    read_settings,
    normalize_model: |_| {},
};

/// The first version in which each rank reports only its own KV blocks. In earlier versions, each rank reports the
/// total of all ranks, so a KV cache size that is computed from blocks must be divided by the number of ranks. No
/// division is needed if the engine reports `kv_cache_size_tokens` (added in 0.24), which is always the size of one
/// rank's cache.
const BLOCKS_BY_RANK_SINCE: Version = Version(0, 26, 0);
const MAX_ADAPTERS_IN_USE: usize = 64;
/// The `owned_by` values that vLLM's Python frontend and its Rust frontend put in their model lists.
pub(super) const OWNERS: [&str; 2] = ["vllm", "vllm-frontend-rs"];

fn detect(responses: &Responses) -> Option<Mode> {
    let has_version = responses.body("/version").is_ok_and(|body| parse_version(body).is_some());
    // A `/version` route alone does not identify vLLM, because TensorRT-LLM has one too. TensorRT-LLM can be told apart
    // by the owner in its model list.
    let models = parse_models(responses.body(MODELS_ROUTE).unwrap_or_default(), 0).unwrap_or_default().models;
    let has_other_owner = models.iter().any(|it| !it.owned_by.is_empty() && !OWNERS.contains(&it.owned_by.as_str()));
    (has_version && !has_other_owner || !parse_metrics(&responses.text("/metrics")).0.is_empty())
        .then_some(Mode::Unreported)
}

fn read_load(responses: &Responses, settings: &mut Settings) -> RankMetrics {
    let text = responses.text("/metrics");
    let (mut ranks, facts, lacks_prefix_cache) = parse_metrics(&text);
    if !facts.is_empty() || !ranks.is_empty() {
        settings.facts.extend(facts);
        settings.lacks_prefix_cache = lacks_prefix_cache;
        settings.adapter_slots = parse_adapter_slots(&text, &ranks);
    }
    let has_tokens = |series: Series<'_>| series.label("kv_cache_size_tokens").is_some_and(|it| it != "None");
    if settings.version().is_some_and(|version| version < BLOCKS_BY_RANK_SINCE)
        && !series::select(&text, "vllm:", |name| name == "cache_config_info").any(has_tokens)
    {
        let count = ranks.len() as u64;
        for (_, rank) in &mut ranks {
            rank.kv_tokens /= count;
            rank.kv_tokens_free /= count;
        }
    }
    ranks
}

/// Reads the LoRA adapter slots from the metrics. vLLM keeps one series for each set of adapters that has ever been in
/// use, and the series' value is the time at which that set was last in use. All ranks write to the same series. Only
/// the label for running adapters is read, because vLLM lists the waiting adapters in it too.
fn parse_adapter_slots(text: &str, ranks: &RankMetrics) -> Option<AdapterSlots> {
    // A value of at least this size is a sum of timestamps, since a single timestamp does not reach it until 2077. With
    // several API servers, vLLM reports such sums, which do not show which set of adapters is the newest.
    const MIN_SUM_OF_TIMES: f64 = 3.4e9;
    let all = series::select(text, "vllm:", |name| name == "lora_requests_info");
    let newest = all.max_by(|one, other| one.value.total_cmp(&other.value))?;
    let is_current =
        newest.value < MIN_SUM_OF_TIMES && matches!(&ranks[..], [(_, only)] if only.running > 0 || only.waiting > 0);
    let names = if is_current { newest.label("running_lora_adapters").unwrap_or_default() } else { "" };
    let in_use =
        names.split(',').filter(|name| !name.is_empty()).take(MAX_ADAPTERS_IN_USE).map(str::to_owned).collect();
    Some(AdapterSlots { count: newest.label("max_lora")?.parse().ok()?, includes_base: false, in_use })
}

fn read_settings(responses: &Responses, settings: &mut Settings) -> Result<(), Health> {
    match responses.body("/version") {
        Ok(body) => {
            settings.facts.extend(parse_version(body).map(|version| ("version".to_owned(), version)));
            let info: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
            let is_rust = info.get("rust_frontend_version").is_some_and(|version| !version.is_null());
            settings.takes_global_ranks = is_rust;
            settings.refuses_chat_ids_flag = is_rust;
        }
        // After a timeout, keep the last known version. It seldom changes, and the engine is usable without it.
        Err(Health::Late(_)) => {}
        // A proxy in front of the engine may not forward this route.
        Err(_) => _ = settings.facts.remove("version"),
    }
    Ok(())
}

pub(crate) fn parse_version(body: &[u8]) -> Option<String> {
    Some(serde_json::from_slice::<serde_json::Value>(body).ok()?.get("version")?.as_str()?.to_owned())
}

/// One rank while its series are collected.
#[derive(Default)]
struct Rank {
    metrics: EngineMetrics,
    has_request_count: bool,
    kv_usage: f64,
    /// Whether the rank exports the external prefix cache metrics. A vLLM version that exports those also exports the
    /// metrics of its connector, so missing NIXL metrics then show that the engine does not use NIXL.
    would_show_connector: bool,
    /// The rank has looked up prompts in a KV connector.
    asks_connector: bool,
    has_nixl: bool,
    /// The decode legs that have their KV caches, but do not run yet.
    fetched: u32,
    /// The prompt tokens that were looked up in the prefix cache, which happens as a request starts to run.
    queried_tokens: Option<f64>,
    cached_tokens: f64,
    prompt_tokens: f64,
}

impl Rank {
    fn finish(self, keeps_kv: bool) -> EngineMetrics {
        let Self { metrics, kv_usage, queried_tokens, cached_tokens, prompt_tokens, asks_connector, fetched, .. } =
            self;
        // vLLM looks a prompt up in the prefix cache when it starts on that prompt, so `queried_tokens` counts the tokens
        // of all prompts that have started. Without prefix caching there are no lookups, so fall back to
        // `prompt_tokens`, which counts a prompt only when it is done.
        let begun = queried_tokens.map_or(0.0, |queried| if queried > 0.0 { queried } else { prompt_tokens });
        let computed_tokens = (begun - cached_tokens - metrics.fetched_tokens).max(0.0);
        let kv_tokens_free = (metrics.kv_tokens as f64 * (1.0 - kv_usage)) as u64;
        // If the rank uses a connector but has no NIXL metrics, treat the connector as an offload cache of unknown size.
        let offload_tokens = metrics.offload_tokens.or((keeps_kv && asks_connector).then_some(0));
        // A fetch takes no slot, so the queue of a full decode engine consists of legs that have their KV caches. vLLM
        // reports them as deferred. Every leg is in that stage for one step, so a few of them are no queue.
        let mut queued = metrics.queued;
        if fetched > 2 + metrics.running / 16 {
            queued = Some(queued.unwrap_or(0).saturating_add(fetched));
        }
        EngineMetrics { kv_tokens_free, keeps_kv, computed_tokens, offload_tokens, queued, ..metrics }
    }
}

/// The function that adds a series to its rank; `None` for series that Seam does not read.
fn reader(name: &str) -> Option<fn(&mut Rank, &Series<'_>)> {
    Some(match name {
        "num_requests_running" => |rank, series| {
            rank.has_request_count = true;
            rank.metrics.running = rank.metrics.running.saturating_add(series.value as u32);
        },
        "num_requests_waiting" => {
            |rank, series| rank.metrics.waiting = rank.metrics.waiting.saturating_add(series.value as u32)
        }
        "num_requests_waiting_by_reason" => |rank, series| {
            if series.label("reason") == Some("capacity") {
                rank.metrics.queued = Some(series.value as u32);
            }
        },
        "prefix_cache_queries_total" => |rank, series| *rank.queried_tokens.get_or_insert(0.0) += series.value,
        "prefix_cache_hits_total" => |rank, series| rank.cached_tokens += series.value,
        "kv_cache_usage_perc" => |rank, series| {
            // Count KV cache usage as progress. The token counters move only when a whole prompt is done, so until
            // then, growing usage is the only sign of progress.
            rank.metrics.work += series.value;
            rank.kv_usage = series.value.clamp(0.0, 1.0);
        },
        "cache_config_info" => |rank, series| {
            let number = |label| series.label(label).and_then(|text| text.parse::<f64>().ok());
            let from_blocks = || Some(number("num_gpu_blocks")? * number("block_size")?);
            rank.metrics.kv_tokens = number("kv_cache_size_tokens").or_else(from_blocks).unwrap_or(0.0) as u64;
            rank.metrics.hit_alignment = number("cache_hit_alignment_tokens").map(|tokens| tokens as u64);
        },
        // With several offload tiers, use the largest: a prefix is a cache hit for as long as that tier holds it.
        "kv_offload_config_info" => |rank, series| {
            let tokens = series.label("cpu_kv_cache_size_tokens").and_then(|text| text.parse().ok());
            rank.metrics.offload_tokens = rank.metrics.offload_tokens.max(tokens.or(Some(0)));
        },
        "request_prefill_kv_computed_tokens_count" => {
            |rank, series| rank.metrics.prefills.prompts = series.value as u64
        }
        "request_prefill_kv_computed_tokens_sum" => |rank, series| rank.metrics.prefills.tokens = series.value as u64,
        "request_prefill_time_seconds_sum" => |rank, series| rank.metrics.prefills.ms = (series.value * 1e3) as u64,
        "engine_sleep_state" => {
            |rank, series| rank.metrics.asleep |= series.label("sleep_state") == Some("awake") && series.value == 0.0
        }
        "prompt_tokens_total" => |rank, series| {
            rank.metrics.work += series.value;
            rank.prompt_tokens += series.value;
        },
        "generation_tokens_total" | "iteration_tokens_total_sum" | "request_success_total" => {
            |rank, series| rank.metrics.work += series.value
        }
        "inter_token_latency_seconds_sum" => |rank, series| rank.metrics.token_seconds += series.value,
        "inter_token_latency_seconds_bucket" => |rank, series| {
            series.bound().into_iter().for_each(|bound| rank.metrics.token_buckets.add(bound, series.value));
        },
        "inter_token_latency_seconds_count" => |rank, series| rank.metrics.token_count += series.value,
        // With speculative decoding, vLLM records one latency per step. Add the accepted draft tokens, which those
        // steps also produced.
        "spec_decode_num_accepted_tokens_total" => |rank, series| {
            rank.metrics.token_count += series.value;
            rank.metrics.accepted_tokens += series.value;
        },
        "external_prefix_cache_queries_total" => |rank, series| {
            rank.would_show_connector = true;
            rank.asks_connector = series.value > 0.0;
        },
        "external_prefix_cache_hits_total" => |rank, series| rank.metrics.fetched_tokens += series.value,
        "nixl_bytes_transferred_sum" => |rank, series| rank.metrics.fetched_bytes += series.value,
        "nixl_xfer_time_seconds_sum" => |rank, series| rank.metrics.fetch_seconds.sum += series.value,
        "nixl_xfer_time_seconds_count" => |rank, series| rank.metrics.fetch_seconds.count += series.value,
        "nixl_xfer_time_seconds_bucket" => |rank, series| {
            series.bound().into_iter().for_each(|bound| rank.metrics.fetch_seconds.add(bound, series.value));
        },
        "num_requests_kv_fetch_by_stage" => |rank, series| match series.label("stage") {
            Some("in_progress") => rank.metrics.fetching = Some(series.value as u32),
            Some("completed_waiting") => rank.fetched = series.value as u32,
            _ => {}
        },
        "nixl_num_declined_expired_reads_total" => |rank, series| rank.metrics.declined_fetches = series.value as u64,
        // Only failures are read for Mooncake. Its timings measure the sender's individual calls, and one request may
        // need many calls.
        "nixl_num_failed_transfers_total" | "mooncake_num_failed_recvs_total" => {
            |rank, series| rank.metrics.transfer_failures.get_or_insert_default().failed = series.value as u64
        }
        "nixl_num_kv_expired_reqs_total" | "mooncake_num_kv_expired_reqs_total" => {
            |rank, series| rank.metrics.transfer_failures.get_or_insert_default().expired = series.value as u64
        }
        _ if name.starts_with("nixl_") && !name.ends_with("_bucket") => |_, _| {},
        _ => return None,
    })
}

/// Parses `/metrics` into the metrics of each rank, the layout of the KV cache, and whether prefix caching is off.
/// There are no ranks if request counts are missing, as with `--disable-log-stats`.
pub(crate) fn parse_metrics(text: &str) -> (RankMetrics, Facts, bool) {
    let mut ranks = BTreeMap::<u32, Rank>::new();
    let mut facts = Facts::new();
    let mut lacks_prefix_cache = false;
    for series in series::select(text, "vllm:", |name| reader(name).is_some()) {
        let id = series.label("engine").and_then(|id| id.parse().ok()).unwrap_or(0);
        if let Some(read) = reader(series.name)
            && (ranks.len() < MAX_RANKS || ranks.contains_key(&id))
        {
            let rank = ranks.entry(id).or_default();
            rank.has_nixl |= series.name.starts_with("nixl_");
            read(rank, &series);
        }
        if series.name == "cache_config_info" && facts.is_empty() {
            lacks_prefix_cache = series.label("enable_prefix_caching") == Some("False");
            for (fact, label) in [("block_size", "block_size"), ("kv_type", "cache_dtype")] {
                let value = series.label(label).filter(|value| *value != "None");
                facts.extend(value.map(|value| (fact.to_owned(), value.to_owned())));
            }
        }
    }
    let keeps_kv = ranks.values().any(|rank| rank.would_show_connector) && !ranks.values().any(|rank| rank.has_nixl);
    // Keep either all ranks or none. Requests select a rank by its position, so dropping a rank that has no request
    // count yet would shift the others.
    let has_counts = ranks.values().any(|rank| rank.has_request_count);
    if !has_counts {
        ranks.clear();
    }
    (ranks.into_iter().map(|(id, rank)| (id, rank.finish(keeps_kv))).collect(), facts, lacks_prefix_cache)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"# HELP vllm:num_requests_running Number of requests in model execution batches.
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running{engine="10",model_name="m"} 2.0
vllm:num_requests_running{engine="9",model_name="a{b}\"c"} 3.0
vllm:num_requests_waiting{engine="9",model_name="m"} 4.0
vllm:kv_cache_usage_perc{engine="9",model_name="m"} 0.25
vllm:kv_cache_usage_perc{engine="10",model_name="m"} 0.5
vllm:cache_config_info{block_size="16",engine="9",kv_cache_size_tokens="1000",num_gpu_blocks="9"} 1.0
vllm:cache_config_info{block_size="16",engine="10",kv_cache_size_tokens="None",num_gpu_blocks="100"} 1.0
vllm:engine_sleep_state{engine="9",sleep_state="awake"} 1.0
vllm:engine_sleep_state{engine="9",sleep_state="weights_offloaded"} 0.0
vllm:prompt_tokens_total{engine="9"} 100.0
vllm:generation_tokens_total{engine="9"} 1.5e1
vllm:inter_token_latency_seconds_sum{engine="9"} 2.0
vllm:inter_token_latency_seconds_count{engine="9"} 40.0
vllm:nixl_bytes_transferred_sum{engine="9"} 3.6864e+06
vllm:external_prefix_cache_hits_total{engine="9"} 100.0
vllm:num_requests_waiting{engine="9"
process_start_time_seconds 1.7e9
"#;

    #[test]
    fn deferred_legs_that_have_their_kv_caches_are_a_queue() {
        for (fetched, queued) in [(0, 0), (2, 0), (30, 30)] {
            let text = format!(
                "vllm:num_requests_running{{engine=\"0\"}} 8\n\
                 vllm:num_requests_waiting_by_reason{{engine=\"0\",reason=\"capacity\"}} 0\n\
                 vllm:num_requests_waiting_by_reason{{engine=\"0\",reason=\"deferred\"}} 30\n\
                 vllm:num_requests_kv_fetch_by_stage{{engine=\"0\",stage=\"completed_waiting\"}} {fetched}\n"
            );
            let (ranks, ..) = parse_metrics(&text);
            assert_eq!(Vec::from_iter(ranks.into_iter().map(|(_, rank)| rank.queued)), [Some(queued)]);
        }
    }

    #[test]
    fn each_rank_has_its_own_metrics_in_numeric_order() {
        let first = EngineMetrics {
            running: 3,
            waiting: 4,
            kv_tokens: 1_000,
            kv_tokens_free: 750,
            work: 115.25,
            token_seconds: 2.0,
            token_count: 40.0,
            fetched_bytes: 3_686_400.0,
            fetched_tokens: 100.0,
            ..EngineMetrics::default()
        };
        let second =
            EngineMetrics { running: 2, kv_tokens: 1_600, kv_tokens_free: 800, work: 0.5, ..EngineMetrics::default() };
        let facts = Facts::from([("block_size".to_owned(), "16".to_owned())]);
        assert_eq!(parse_metrics(TEXT), (vec![(9, first), (10, second)], facts, false));
        assert!(parse_metrics(r#"vllm:cache_config_info{enable_prefix_caching="False"} 1"#).2);
    }

    #[test]
    fn old_versions_report_the_blocks_of_all_ranks_on_each() {
        let in_tokens = r#",kv_cache_size_tokens="800""#;
        for (version, more, tokens) in [("0.22.1", "", 800), ("0.25.1", in_tokens, 800), ("0.26.0", "", 1_600)] {
            let rank = |id| {
                let labels = format!(r#"block_size="16",engine="{id}",num_gpu_blocks="100"{more}"#);
                format!("vllm:num_requests_running{{engine=\"{id}\"}} 0\nvllm:cache_config_info{{{labels}}} 1\n")
            };
            let by_route = vec![("/metrics", Ok((rank(0) + &rank(1)).into()))];
            let responses = Responses { by_route, ..Responses::default() };
            let facts = Facts::from([("version".to_owned(), version.to_owned())]);
            let ranks = read_load(&responses, &mut Settings { facts, ..Settings::default() });
            assert_eq!(Vec::from_iter(ranks.iter().map(|(_, rank)| rank.kv_tokens)), [tokens; 2], "{version}");
        }
    }

    #[test]
    fn accepted_draft_tokens_count_toward_the_token_time() {
        let text = "vllm:num_requests_running 1\nvllm:inter_token_latency_seconds_count 10\n\
            vllm:spec_decode_num_accepted_tokens_total 15\n";
        let metrics = parse_metrics(text).0[0].1;
        assert_eq!((metrics.token_count, metrics.latencies()), (25.0, 10.0));
    }

    #[test]
    fn without_request_counts_there_are_no_ranks() {
        assert_eq!(parse_metrics("process_start_time_seconds 1.7e9\nvllm:prompt_tokens_total 1\n").0, []);
    }

    #[test]
    fn a_missing_connector_is_detected_only_in_versions_that_export_its_metrics() {
        let only = |more: &str| parse_metrics(&format!("vllm:num_requests_running 0\n{more}")).0[0].1;
        let old = only("vllm:engine_sleep_state{sleep_state=\"awake\"} 0");
        assert!(old.asleep && !old.keeps_kv);
        assert!(only("vllm:external_prefix_cache_queries_total 0").keeps_kv);
        assert!(!only("vllm:external_prefix_cache_queries_total 0\nvllm:nixl_num_failed_transfers_total 0").keeps_kv);
    }

    #[test]
    fn an_offloaded_cache_is_known_by_its_size_or_by_lookups_without_transfers() {
        let offload = |lines: &str| {
            let text = format!("vllm:num_requests_running 0\nvllm:external_prefix_cache_queries_total 0\n{lines}");
            parse_metrics(&text).0[0].1.offload_tokens
        };
        let tier = |tokens| format!("vllm:kv_offload_config_info{{cpu_kv_cache_size_tokens=\"{tokens}\"}} 1.0\n");
        let lookups = "vllm:external_prefix_cache_queries_total 5\n";
        assert_eq!(offload(""), None);
        assert_eq!(offload(&[tier("4096"), tier("None")].concat()), Some(4_096));
        assert_eq!([offload(&tier("None")), offload(lookups)], [Some(0); 2]);
        assert_eq!(offload(&format!("{lookups}vllm:nixl_bytes_transferred_sum 1")), None);
    }

    #[test]
    fn the_newest_series_names_the_adapters_of_one_busy_rank() {
        let text = r#"vllm:lora_requests_info{max_lora="2",running_lora_adapters="a,b",waiting_lora_adapters="a,b"} 1.8e9
vllm:lora_requests_info{max_lora="2",running_lora_adapters="c",waiting_lora_adapters="c"} 1.7e9"#;
        for (running, expected) in [(&[1][..], "a b"), (&[0], ""), (&[1, 1], "")] {
            let ranks = running.iter().map(|&running| (0, EngineMetrics { running, ..EngineMetrics::default() }));
            let slots = parse_adapter_slots(text, &ranks.collect()).unwrap();
            assert_eq!((slots.count, slots.in_use.join(" ").as_str()), (2, expected));
        }
        assert_eq!(parse_adapter_slots(TEXT, &Vec::new()), None);
    }

    #[test]
    fn an_old_set_of_adapters_that_two_api_servers_wrote_is_not_taken_for_the_newest() {
        let text = r#"vllm:lora_requests_info{max_lora="2",running_lora_adapters="old"} 3.58e9
vllm:lora_requests_info{max_lora="2",running_lora_adapters="new"} 1.8e9"#;
        let ranks = vec![(0, EngineMetrics { running: 1, ..EngineMetrics::default() })];
        assert_eq!(parse_adapter_slots(text, &ranks), Some(AdapterSlots { count: 2, ..AdapterSlots::default() }));
    }
}
