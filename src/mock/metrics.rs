//! `/metrics` with the names, labels and number format of the real engines.

use std::fmt::Write as _;

use super::histogram::{Histogram, Histograms, REQUEST_SECONDS};
use super::process::Connection;
use super::rank::Stats;
use super::{Connector, Kind, Options, Role, lock};

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// vLLM's metric families that the mock does not model. They stay at zero, and make a scrape about as large as a real
/// one.
const IDLE_COUNTERS: &str = "num_preemptions corrupted_requests mm_cache_queries mm_cache_hits \
    estimated_flops_per_gpu estimated_read_bytes_per_gpu estimated_write_bytes_per_gpu";
const IDLE_HISTOGRAMS: &str = "iteration_tokens_total request_prompt_tokens request_generation_tokens \
    request_max_num_generation_tokens request_params_n request_params_max_tokens request_num_preemptions \
    request_time_per_output_token_seconds request_inference_time_seconds request_decode_time_seconds";

/// A rank's state at one moment, with the load that faults add.
pub(super) struct Snapshot {
    pub(super) global: usize,
    pub(super) running: u64,
    pub(super) waiting: u64,
    /// The part of `waiting` that waits for an adapter slot, or has begun its KV transfer.
    deferred: u64,
    /// The legs whose KV transfers are in flight, and those that wait for a slot after theirs.
    fetching: u64,
    fetched: u64,
    pub(super) used_tokens: usize,
    /// From 0 to 1.
    pub(super) kv_usage: f64,
    asleep: bool,
    stats: Stats,
}

impl Snapshot {
    pub(super) fn hit_rate(&self) -> f64 {
        self.stats.counters.cached_tokens as f64 / self.stats.counters.prompt_tokens.max(1) as f64
    }
}

pub(super) fn snapshots(connection: &Connection) -> Vec<Snapshot> {
    let shared = &connection.shared;
    shared.store.expire();
    let snapshots = connection.process.ranks.iter().map(|rank| {
        let faults = shared.faults_of(rank);
        let used_blocks = rank.used_blocks(&shared.options);
        Snapshot {
            global: rank.global,
            running: rank.running.get() as u64 + u64::from(faults.extra_running),
            waiting: rank.waiting.get() as u64 + u64::from(faults.extra_waiting),
            deferred: (rank.fetching.get() + rank.fetched.get() + rank.adapters.waiting()) as u64,
            fetching: rank.fetching.get() as u64,
            fetched: rank.fetched.get() as u64,
            used_tokens: used_blocks * shared.options.block_tokens,
            kv_usage: used_blocks as f64 / shared.options.blocks() as f64,
            asleep: faults.sleep,
            stats: *lock(&rank.stats),
        }
    });
    snapshots.collect()
}

pub(super) fn text(connection: &Connection) -> String {
    let options = &connection.shared.options;
    let process = &connection.process;
    let labelled = snapshots(connection).into_iter().map(|rank| (labels(options, rank.global), rank));
    let ranks: Vec<_> = labelled.collect();
    let page = |text, prefix| Page { text, prefix, ranks: &ranks };
    match options.kind {
        Kind::Vllm => {
            // Report the start time only for a single rank. With data parallelism, vLLM runs several API servers, whose
            // shared metrics registry has no start time.
            let started = (options.ranks == 1).then(|| process.started.as_secs_f64());
            let line = |at| format!("# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds {at:?}\n");
            let constant =
                process.constant_metrics.get_or_init(|| vllm_constant(page(String::new(), "vllm"), options, started));
            vllm(page(started.map(line).unwrap_or_default(), "vllm"), options) + constant + &adapters(connection)
        }
        // SGLang reports a startup duration that differs between starts. The mock starts instantly, so it reports the
        // fractional seconds of its start time instead.
        Kind::Sglang => sglang(page(String::new(), "sglang"), options, process.started.as_secs_f64().fract()),
    }
}

/// Formats the LoRA metric. vLLM has one series for all ranks, and puts the running and the waiting adapters into both
/// labels.
fn adapters(connection: &Connection) -> String {
    let Some((limit, rank)) = connection.shared.options.max_loras.zip(connection.process.ranks.last()) else {
        return String::new();
    };
    let names = rank.adapters.names();
    let now = super::unix_time().as_secs_f64();
    let labels = format!(r#"max_lora="{limit}",running_lora_adapters="{names}",waiting_lora_adapters="{names}""#);
    format!("# TYPE vllm:lora_requests_info gauge\nvllm:lora_requests_info{{{labels}}} {now:?}\n")
}

fn labels(options: &Options, rank: usize) -> String {
    let model = options.model();
    let engine_type = match (options.kind, options.role) {
        (Kind::Vllm, _) => return format!(r#"engine="{rank}",model_name="{model}""#),
        (Kind::Sglang, Role::Prefill) => "prefill",
        (Kind::Sglang, Role::Decode) => "decode",
        (Kind::Sglang, Role::Both) => "unified",
    };
    format!(r#"dp_rank="{rank}",engine_type="{engine_type}",model_name="{model}",pp_rank="0",tp_rank="0""#)
}

fn vllm(mut page: Page<'_>, options: &Options) -> String {
    page.gauge("num_requests_running", &|rank| rank.running as f64);
    page.gauge("num_requests_waiting", &|rank| rank.waiting as f64);
    page.family("num_requests_waiting_by_reason", "gauge");
    let for_capacity = |rank: &Snapshot| rank.waiting.saturating_sub(rank.deferred) as f64;
    page.series("num_requests_waiting_by_reason", r#",reason="capacity""#, &for_capacity);
    page.series("num_requests_waiting_by_reason", r#",reason="deferred""#, &|rank| rank.deferred as f64);
    if options.vllm_connector().is_some() {
        page.family("num_requests_kv_fetch_by_stage", "gauge");
        page.series("num_requests_kv_fetch_by_stage", r#",stage="in_progress""#, &|rank| rank.fetching as f64);
        page.series("num_requests_kv_fetch_by_stage", r#",stage="completed_waiting""#, &|rank| rank.fetched as f64);
    }
    page.gauge("kv_cache_usage_perc", &|rank| rank.kv_usage);
    page.family("engine_sleep_state", "gauge");
    for (state, while_asleep) in [("awake", Some(false)), ("weights_offloaded", Some(true)), ("discard_all", None)] {
        let is_on = |rank: &Snapshot| f64::from(while_asleep == Some(rank.asleep));
        page.series("engine_sleep_state", &format!(r#",sleep_state="{state}""#), &is_on);
    }
    page.counter("prompt_tokens", &|stats| stats.counters.prompt_tokens);
    page.counter("generation_tokens", &|stats| stats.counters.output_tokens);
    page.family("request_success_total", "counter");
    page.series("request_success_total", r#",finished_reason="length""#, &|rank| rank.stats.counters.finished as f64);
    page.counter("prefix_cache_queries", &|stats| if options.prefix_cache { stats.lookups.0 } else { 0 });
    page.counter("prefix_cache_hits", &|stats| stats.lookups.1);
    page.counter("external_prefix_cache_queries", &|stats| stats.counters.fetched_tokens);
    page.counter("external_prefix_cache_hits", &|stats| stats.counters.fetched_tokens);
    page.histogram("request_queue_time_seconds", |all| all.queue);
    page.histogram("request_prefill_time_seconds", |all| all.prefill);
    page.histogram("request_prefill_kv_computed_tokens", |all| all.computed_tokens);
    page.latencies();
    if options.vllm_connector() == Some(Connector::Nixl) {
        page.counter("nixl_num_failed_transfers", &|stats| stats.counters.failed_fetches);
        page.counter("nixl_num_kv_expired_reqs", &|stats| stats.counters.expired);
        page.histogram("nixl_bytes_transferred", |all| all.fetch_bytes);
        page.histogram("nixl_xfer_time_seconds", |all| all.fetch_seconds);
    }
    page.text
}

fn vllm_constant(mut page: Page<'_>, options: &Options, started: Option<f64>) -> String {
    page.family("cache_config_info", "gauge");
    let size = options.block_tokens;
    let blocks = options.blocks();
    let caching = if options.prefix_cache { "True" } else { "False" };
    let tokens = size * blocks;
    for (_, rank) in page.ranks {
        let labels = format!(
            "block_size=\"{size}\",cache_dtype=\"auto\",enable_prefix_caching=\"{caching}\",engine=\"{}\",\
             kv_cache_size_tokens=\"{tokens}\",num_gpu_blocks=\"{blocks}\",num_gpu_blocks_override=\"None\"",
            rank.global
        );
        page.line("cache_config_info", &labels, "", 1.0);
    }
    for name in IDLE_COUNTERS.split(' ') {
        page.counter(name, &|_| 0);
    }
    for name in IDLE_HISTOGRAMS.split(' ') {
        page.histogram(name, |_| Histogram::new(REQUEST_SECONDS));
    }
    if let Some(started) = started {
        for name in IDLE_COUNTERS.split(' ').chain(IDLE_HISTOGRAMS.split(' ')) {
            page.gauge(&format!("{name}_created"), &|_| started);
        }
    }
    page.text
}

fn sglang(mut page: Page<'_>, options: &Options, startup_seconds: f64) -> String {
    page.family("startup_time_seconds", "gauge");
    for phase in ["load_weight", "kv_cache_allocation", "scheduler_e2e", "tokenizer_e2e"] {
        let labels = format!(r#"model_name="{}",phase="{phase}""#, options.model());
        page.line("startup_time_seconds", &labels, "", startup_seconds);
    }
    page.gauge("num_running_reqs", &|rank| rank.running as f64);
    page.gauge("num_queue_reqs", &|rank| rank.waiting as f64);
    page.gauge("num_used_tokens", &|rank| rank.used_tokens as f64);
    page.gauge("max_total_num_tokens", &|_| options.kv_tokens as f64);
    page.gauge("token_usage", &|rank| rank.kv_usage);
    page.gauge("cache_hit_rate", &Snapshot::hit_rate);
    page.counter("num_requests", &|stats| stats.counters.finished);
    page.counter("prompt_tokens", &|stats| stats.counters.prompt_tokens);
    page.counter("cached_tokens", &|stats| stats.counters.cached_tokens);
    page.counter("generation_tokens", &|stats| stats.counters.output_tokens);
    page.counter("num_transfer_failed_reqs", &|stats| stats.counters.failed_fetches);
    page.latencies();
    page.text
}

/// Prometheus text with one series of each family for every rank.
struct Page<'a> {
    text: String,
    prefix: &'static str,
    /// Each rank's labels and snapshot.
    ranks: &'a [(String, Snapshot)],
}

impl Page<'_> {
    /// Writes the latency histograms, which have the same names in vLLM and SGLang.
    fn latencies(&mut self) {
        self.histogram("time_to_first_token_seconds", |all| all.first_token);
        self.histogram("inter_token_latency_seconds", |all| all.inter_token);
        self.histogram("e2e_request_latency_seconds", |all| all.end_to_end);
    }

    fn gauge(&mut self, name: &str, value: &dyn Fn(&Snapshot) -> f64) {
        self.family(name, "gauge");
        self.series(name, "", value);
    }

    fn counter(&mut self, name: &str, value: &dyn Fn(&Stats) -> u64) {
        let name = format!("{name}_total");
        self.family(&name, "counter");
        self.series(&name, "", &|rank| value(&rank.stats) as f64);
    }

    fn histogram(&mut self, name: &str, select: fn(&Histograms) -> Histogram) {
        self.family(name, "histogram");
        let bucket = format!("{name}_bucket");
        for (labels, rank) in self.ranks {
            let histogram = select(&rank.stats.histograms);
            let mut below = 0;
            for (&bound, count) in histogram.bounds.iter().zip(histogram.buckets) {
                below += count;
                self.line(&bucket, labels, &format!(r#",le="{}""#, number(bound)), below as f64);
            }
            self.line(&bucket, labels, r#",le="+Inf""#, histogram.count as f64);
            self.line(&format!("{name}_count"), labels, "", histogram.count as f64);
            self.line(&format!("{name}_sum"), labels, "", histogram.sum);
        }
    }

    fn family(&mut self, name: &str, kind: &str) {
        let prefix = self.prefix;
        _ = writeln!(self.text, "# HELP {prefix}:{name} Reported by a mock engine.\n# TYPE {prefix}:{name} {kind}");
    }

    fn series(&mut self, name: &str, more_labels: &str, value: &dyn Fn(&Snapshot) -> f64) {
        for (labels, rank) in self.ranks {
            self.line(name, labels, more_labels, value(rank));
        }
    }

    fn line(&mut self, name: &str, labels: &str, more_labels: &str, value: f64) {
        _ = writeln!(self.text, "{}:{name}{{{labels}{more_labels}}} {}", self.prefix, number(value));
    }
}

/// Formats a number as Python's Prometheus client does: `1.0`, and from a million on `1.5e+06`.
fn number(value: f64) -> String {
    if value < 1e6 {
        return format!("{value:?}");
    }
    let text = format!("{value:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    format!("{digits}e+{exponent:0>2}")
}
