//! What an engine tells of itself, as the Prometheus client of Python writes it.

use std::fmt::Write as _;

use super::Core;
use super::life::Life;

/// What one process has done.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) prompt_tokens: u64,
    pub(super) generation_tokens: u64,
    /// In tokens, of other engines' KV.
    pub(super) external_queries: u64,
    pub(super) external_hits: u64,
    /// In tokens, of its own KV.
    pub(super) cache_queries: u64,
    pub(super) cache_hits: u64,
    /// Answered to their end.
    pub(super) requests: u64,
    pub(super) failed_reads: u64,
    pub(super) queued: Histogram,
    pub(super) prefill: Histogram,
    pub(super) first_token: Histogram,
    pub(super) next_token: Histogram,
    pub(super) whole: Histogram,
    pub(super) kv_bytes: Histogram,
    pub(super) kv_time: Histogram,
}

impl Default for Work {
    fn default() -> Self {
        Self {
            prompt_tokens: 0,
            generation_tokens: 0,
            external_queries: 0,
            external_hits: 0,
            cache_queries: 0,
            cache_hits: 0,
            requests: 0,
            failed_reads: 0,
            queued: Histogram::new(WHOLE),
            prefill: Histogram::new(WHOLE),
            first_token: Histogram::new(&[0.001, 0.005, 0.01, 0.02, 0.04, 0.08, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]),
            next_token: Histogram::new(&[0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5]),
            whole: Histogram::new(WHOLE),
            kv_time: Histogram::new(&[0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 5.0]),
            kv_bytes: Histogram::new(&[2_048.0, 131_072.0, 2_097_152.0, 33_554_432.0, 536_870_912.0, 8_589_934_592.0]),
        }
    }
}

const WHOLE: &[f64] = &[0.3, 0.5, 0.8, 1.0, 1.5, 2.0, 2.5, 5.0, 10.0, 15.0, 20.0, 30.0, 60.0];

#[derive(Debug)]
pub(super) struct Histogram {
    bounds: &'static [f64],
    /// At most the bound beside it, and more than the one before.
    counts: Vec<u64>,
    count: u64,
    sum: f64,
}

impl Histogram {
    fn new(bounds: &'static [f64]) -> Self {
        Self { bounds, counts: vec![0; bounds.len()], count: 0, sum: 0.0 }
    }

    pub(super) fn add(&mut self, value: f64) {
        if let Some(at) = self.bounds.iter().position(|&bound| value <= bound) {
            self.counts[at] += 1;
        }
        self.count += 1;
        self.sum += value;
    }
}

/// The answer of `/metrics`.
pub(super) fn text(core: &Core, life: &Life) -> String {
    let options = &core.options;
    let switches = core.switches.borrow().clone();
    // Frees what has expired.
    core.fabric.held();
    let mut page = Page { text: String::new(), labels: format!("engine=\"0\",model_name=\"{}\"", options.models[0]) };
    page.family("process_start_time_seconds", "gauge");
    page.line("process_start_time_seconds", "", life.started.as_secs_f64());
    page.gauge("num_requests_running", life.running() as f64 + switches.busy.0 as f64);
    page.gauge("num_requests_waiting", life.waiting() as f64 + switches.busy.1 as f64);
    page.family("vllm:engine_sleep_state", "gauge");
    for (state, on) in [("awake", !switches.asleep), ("weights_offloaded", switches.asleep), ("discard_all", false)] {
        let labels = format!("{},sleep_state=\"{state}\"", page.labels);
        page.line("vllm:engine_sleep_state", &labels, f64::from(u8::from(on)));
    }
    let free = life.blocks.available_permits() as f64 / options.blocks() as f64;
    page.gauge("kv_cache_usage_perc", 1.0 - free);
    page.family("vllm:cache_config_info", "gauge");
    let (size, blocks, tokens) = (options.block_tokens, options.blocks(), options.blocks() * options.block_tokens);
    let cached = if options.prefix_cache { "True" } else { "False" };
    let labels = format!(
        "block_size=\"{size}\",cache_dtype=\"auto\",enable_prefix_caching=\"{cached}\",engine=\"0\",\
         kv_cache_size_tokens=\"{tokens}\",num_gpu_blocks=\"{blocks}\",num_gpu_blocks_override=\"None\""
    );
    page.line("vllm:cache_config_info", &labels, 1.0);
    let work = life.work.lock().unwrap();
    page.counter("prompt_tokens", work.prompt_tokens);
    page.counter("generation_tokens", work.generation_tokens);
    page.family("vllm:request_success_total", "counter");
    let labels = format!("{},finished_reason=\"length\"", page.labels);
    page.line("vllm:request_success_total", &labels, work.requests as f64);
    page.counter("prefix_cache_queries", work.cache_queries);
    page.counter("prefix_cache_hits", work.cache_hits);
    page.counter("external_prefix_cache_queries", work.external_queries);
    page.counter("external_prefix_cache_hits", work.external_hits);
    page.histogram("request_queue_time_seconds", &work.queued);
    page.histogram("request_prefill_time_seconds", &work.prefill);
    page.histogram("time_to_first_token_seconds", &work.first_token);
    page.histogram("inter_token_latency_seconds", &work.next_token);
    page.histogram("e2e_request_latency_seconds", &work.whole);
    if core.options.has_connector {
        page.counter("nixl_num_failed_transfers", work.failed_reads);
        page.counter("nixl_num_kv_expired_reqs", core.fabric.expired_of(&life.name));
        page.histogram("nixl_bytes_transferred", &work.kv_bytes);
        page.histogram("nixl_xfer_time_seconds", &work.kv_time);
    }
    page.text
}

struct Page {
    text: String,
    labels: String,
}

impl Page {
    fn family(&mut self, name: &str, kind: &str) {
        writeln!(self.text, "# HELP {name} As the engine counts it.\n# TYPE {name} {kind}").unwrap();
    }

    fn line(&mut self, name: &str, labels: &str, value: f64) {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        writeln!(self.text, "{name}{labels} {}", number(value)).unwrap();
    }

    fn gauge(&mut self, name: &str, value: f64) {
        let (name, labels) = (format!("vllm:{name}"), self.labels.clone());
        self.family(&name, "gauge");
        self.line(&name, &labels, value);
    }

    fn counter(&mut self, name: &str, value: u64) {
        let (name, labels) = (format!("vllm:{name}_total"), self.labels.clone());
        self.family(&name, "counter");
        self.line(&name, &labels, value as f64);
    }

    fn histogram(&mut self, name: &str, histogram: &Histogram) {
        let (name, labels) = (format!("vllm:{name}"), self.labels.clone());
        self.family(&name, "histogram");
        let mut below = 0;
        for (&bound, count) in histogram.bounds.iter().zip(&histogram.counts) {
            below += count;
            let labels = format!("{labels},le=\"{}\"", number(bound));
            self.line(&format!("{name}_bucket"), &labels, below as f64);
        }
        self.line(&format!("{name}_bucket"), &format!("{labels},le=\"+Inf\""), histogram.count as f64);
        self.line(&format!("{name}_count"), &labels, histogram.count as f64);
        self.line(&format!("{name}_sum"), &labels, histogram.sum);
    }
}

/// `1.0`, and from a million on `1.5e+06`.
fn number(value: f64) -> String {
    if value < 1e6 {
        return format!("{value:?}");
    }
    let text = format!("{value:e}");
    let (digits, exponent) = text.split_once('e').unwrap();
    let point = if digits.contains('.') { "" } else { ".0" };
    format!("{digits}{point}e+{exponent:0>2}")
}
