//! Per-model counters and histograms, which expire with their model. This module stores and renders them itself,
//! because the Prometheus exporter never drops a series.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::definitions::{RESPONSE_BUCKETS, TOKEN_BUCKETS};
use super::text::{describe, escape};
use super::{Metrics, RequestTokens};

const REQUESTS: &str = "seam_gateway_model_requests_total";
const FIRST_TOKEN: &str = "seam_gateway_model_first_token_seconds";
const PER_TOKEN: &str = "seam_gateway_model_per_token_seconds";
/// The names of [`Series::totals`].
const TOTALS: [&str; 5] = [
    "seam_gateway_model_errors_total",
    "seam_gateway_model_prompt_tokens_total",
    "seam_gateway_model_cached_tokens_total",
    "seam_gateway_model_estimated_prompt_tokens_total",
    "seam_gateway_model_estimated_cached_tokens_total",
];
/// Maximum number of models with their own series.
const MAX_MODELS: usize = 1_000;
/// How long a removed model's series are kept after its last request, so that their final values are still scraped.
const RETENTION: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct Models(Mutex<BTreeMap<String, Series>>);

#[derive(Default)]
struct Series {
    by_status: BTreeMap<u16, u64>,
    first_token: Histogram<{ RESPONSE_BUCKETS.len() + 1 }>,
    per_token: Histogram<{ TOKEN_BUCKETS.len() + 1 }>,
    /// The values of [`TOTALS`].
    totals: [u64; TOTALS.len()],
    /// The time for which the model has had neither an engine nor a request.
    unused: Duration,
}

struct Histogram<const N: usize> {
    /// The count of each bucket, not cumulative. The last bucket is `+Inf`.
    counts: [u64; N],
    seconds: f64,
}

impl<const N: usize> Default for Histogram<N> {
    fn default() -> Self {
        Self { counts: [0; N], seconds: 0.0 }
    }
}

impl<const N: usize> Histogram<N> {
    fn record(&mut self, bounds: &[f64], seconds: f64) {
        if let Some(count) = self.counts.get_mut(bounds.partition_point(|bound| *bound < seconds)) {
            *count += 1;
            self.seconds += seconds;
        }
    }

    fn render(&self, text: &mut String, (name, bounds): (&str, &[f64]), model: &str) {
        let mut count = 0;
        for (bound, in_bucket) in bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]).zip(self.counts) {
            count += in_bucket;
            let _ = writeln!(text, "{name}_bucket{{model=\"{model}\",le=\"{bound}\"}} {count}");
        }
        let _ = writeln!(text, "{name}_sum{{model=\"{model}\"}} {}", self.seconds);
        let _ = writeln!(text, "{name}_count{{model=\"{model}\"}} {count}");
    }
}

impl Metrics {
    /// Counts a response for a known model. `first_token` is the time to its first byte, if it is a success.
    pub(crate) fn count_model_response(&self, model: &str, status: u16, first_token: Option<Duration>) {
        self.change_model(model, |series| {
            *series.by_status.entry(status).or_default() += 1;
            if let Some(elapsed) = first_token {
                series.first_token.record(RESPONSE_BUCKETS, elapsed.as_secs_f64());
            }
        });
    }

    /// Counts a finished request for a known model. `tokens` holds its number of prompt tokens, and how many of them
    /// were cached.
    pub(crate) fn count_model_ending(
        &self,
        model: &str,
        is_failed: bool,
        tokens: RequestTokens,
        per_token_ms: Option<f64>,
    ) {
        let [prompt, cached, _, estimated_prompt, estimated_cached, _] = tokens.by_kind();
        let counts = [is_failed.into(), prompt, cached, estimated_prompt, estimated_cached];
        self.change_model(model, |series| {
            for (total, more) in series.totals.iter_mut().zip(counts) {
                *total += more;
            }
            if let Some(ms) = per_token_ms {
                series.per_token.record(TOKEN_BUCKETS, ms / 1e3);
            }
        });
    }

    fn change_model(&self, model: &str, change: impl FnOnce(&mut Series)) {
        let mut models = self.models.lock();
        if let Some(series) = models.get_mut(model) {
            series.unused = Duration::ZERO;
            change(series);
        } else if models.len() < MAX_MODELS {
            change(models.entry(model.to_owned()).or_default());
        } else {
            self.dropped("metrics");
        }
    }

    /// The models that have series.
    pub(crate) fn counted_models(&self) -> BTreeSet<String> {
        self.models.lock().keys().map(ToString::to_string).collect()
    }

    /// Drops the series of models and clients whose retention time has passed. `elapsed` is the time since the last
    /// call.
    pub(crate) fn expire_models(&self, elapsed: Duration, is_served: impl Fn(&str) -> bool) {
        self.usage.expire(elapsed);
        self.models.lock().retain(|model, series| {
            series.unused = if is_served(model) { Duration::ZERO } else { series.unused + elapsed };
            series.unused < RETENTION
        });
    }
}

impl Models {
    /// Appends the Prometheus text. Writing to a string cannot fail.
    pub(super) fn render(&self, text: &mut String) {
        let models = self.lock();
        if models.is_empty() {
            return;
        }
        describe(text, REQUESTS, "counter");
        for (model, series) in models.iter().map(|(model, series)| (escape(model), series)) {
            for (status, count) in &series.by_status {
                let _ = writeln!(text, "{REQUESTS}{{model=\"{model}\",code=\"{status}\"}} {count}");
            }
        }
        text.push('\n');
        describe(text, FIRST_TOKEN, "histogram");
        models
            .iter()
            .for_each(|(model, it)| it.first_token.render(text, (FIRST_TOKEN, RESPONSE_BUCKETS), &escape(model)));
        text.push('\n');
        describe(text, PER_TOKEN, "histogram");
        models.iter().for_each(|(model, it)| it.per_token.render(text, (PER_TOKEN, TOKEN_BUCKETS), &escape(model)));
        text.push('\n');
        for (index, name) in TOTALS.iter().enumerate() {
            describe(text, name, "counter");
            for (model, total) in models.iter().filter_map(|(model, it)| Some((escape(model), it.totals.get(index)?))) {
                let _ = writeln!(text, "{name}{{model=\"{model}\"}} {total}");
            }
            text.push('\n');
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Series>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
