//! Per-model counters and histograms. The exporter never drops a series, so these are stored and rendered here, and
//! expire with their model.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::definitions::RESPONSE_BUCKETS;
use super::{DEFINITIONS, Metrics};

const REQUESTS: &str = "seam_gateway_model_requests_total";
const FIRST_TOKEN: &str = "seam_gateway_model_first_token_seconds";
/// Maximum number of models with their own series.
const MAX_MODELS: usize = 1_000;
/// The time for which a removed model's series outlive its last request, so that they are still scraped.
const RETENTION: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct Models(Mutex<BTreeMap<String, Series>>);

#[derive(Default)]
struct Series {
    by_status: BTreeMap<u16, u64>,
    /// Time-to-first-token counts per bucket, not cumulative. The last bucket is `+Inf`.
    first_tokens: [u64; RESPONSE_BUCKETS.len() + 1],
    first_token_seconds: f64,
    /// The time for which the model has had neither an engine nor a request.
    unused: Duration,
}

impl Series {
    fn record(&mut self, status: u16, first_token: Option<Duration>) {
        *self.by_status.entry(status).or_default() += 1;
        self.unused = Duration::ZERO;
        if let Some(seconds) = first_token.map(|elapsed| elapsed.as_secs_f64())
            && let Some(count) = self.first_tokens.get_mut(RESPONSE_BUCKETS.partition_point(|bound| *bound < seconds))
        {
            *count += 1;
            self.first_token_seconds += seconds;
        }
    }
}

impl Metrics {
    /// Counts a response for a known model. `first_token` is the time to its first byte, if it is a success.
    pub(crate) fn count_model_response(&self, model: &str, status: u16, first_token: Option<Duration>) {
        let mut models = self.models.lock();
        if let Some(series) = models.get_mut(model) {
            series.record(status, first_token);
        } else if models.len() < MAX_MODELS {
            models.entry(model.to_owned()).or_default().record(status, first_token);
        } else {
            self.dropped("metrics");
        }
    }

    /// Drops the series of the models that have been gone for a while. `elapsed` is the time since the last call.
    pub(crate) fn expire_models(&self, elapsed: Duration, is_served: impl Fn(&str) -> bool) {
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
        for (model, series) in models.iter().map(|(model, series)| (escape(model), series)) {
            let (bounds, mut count) = (RESPONSE_BUCKETS.iter().map(f64::to_string).chain(["+Inf".to_owned()]), 0);
            for (bound, in_bucket) in bounds.zip(series.first_tokens) {
                count += in_bucket;
                let _ = writeln!(text, "{FIRST_TOKEN}_bucket{{model=\"{model}\",le=\"{bound}\"}} {count}");
            }
            let _ = writeln!(text, "{FIRST_TOKEN}_sum{{model=\"{model}\"}} {}", series.first_token_seconds);
            let _ = writeln!(text, "{FIRST_TOKEN}_count{{model=\"{model}\"}} {count}");
        }
        text.push('\n');
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Series>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn describe(text: &mut String, name: &str, kind: &str) {
    let help = DEFINITIONS.iter().find(|definition| definition.name == name).map_or("", |definition| definition.help);
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

fn escape(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
