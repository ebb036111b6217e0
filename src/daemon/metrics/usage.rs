//! Token usage by client and model. Clients come and go, so the series expire and are limited in number.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Metrics;
use super::text::{describe, escape};

const NAME: &str = "seam_gateway_client_tokens_total";
const KINDS: [&str; 6] = ["prompt", "cached", "output", "estimated_prompt", "estimated_cached", "estimated_output"];
/// The maximum number of (client, model) pairs with their own series. Beyond it, new clients are counted as [`OTHER`],
/// still broken down by model.
const MAX_PAIRS: usize = 2_000;
const OTHER: &str = "(other)";
/// How long the series of a (client, model) pair are kept after its last request.
const RETENTION: Duration = Duration::from_secs(600);

/// One token count of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Tokens {
    #[default]
    Unknown,
    /// The engine's count.
    Reported(u64),
    /// The gateway's estimate.
    Estimated(u64),
}

impl Tokens {
    pub(crate) fn new(count: u64, is_estimated: bool) -> Self {
        if is_estimated { Self::Estimated(count) } else { Self::Reported(count) }
    }

    pub(crate) fn reported(self) -> Option<u64> {
        if let Self::Reported(count) = self { Some(count) } else { None }
    }

    pub(crate) fn estimated(self) -> Option<u64> {
        if let Self::Estimated(count) = self { Some(count) } else { None }
    }

    /// The count, whichever its source.
    pub(crate) fn count(self) -> u64 {
        self.reported().or(self.estimated()).unwrap_or(0)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestTokens {
    pub(crate) prompt: Tokens,
    /// The part of the prompt that was cached.
    pub(crate) cached: Tokens,
    pub(crate) output: Tokens,
}

impl RequestTokens {
    /// The counts in the order of [`KINDS`].
    pub(super) fn by_kind(self) -> [u64; KINDS.len()] {
        let Self { prompt, cached, output } = self;
        [
            prompt.reported(),
            cached.reported(),
            output.reported(),
            prompt.estimated(),
            cached.estimated(),
            output.estimated(),
        ]
        .map(Option::unwrap_or_default)
    }
}

#[derive(Default)]
pub(super) struct Usage(Mutex<Clients>);

#[derive(Default)]
struct Clients {
    /// The series, keyed by model and then by client.
    series: BTreeMap<String, BTreeMap<String, Series>>,
    pairs: usize,
}

#[derive(Default)]
struct Series {
    tokens: [u64; KINDS.len()],
    unused: Duration,
}

impl Series {
    fn add(&mut self, tokens: [u64; KINDS.len()]) {
        self.tokens.iter_mut().zip(tokens).for_each(|(total, more)| *total = total.saturating_add(more));
        self.unused = Duration::ZERO;
    }
}

impl Metrics {
    /// Counts a request's prompt, cached and output tokens. `model` must be one that the fleet knows, or empty.
    pub(crate) fn count_usage(&self, client: &str, model: &str, tokens: RequestTokens) {
        let tokens = tokens.by_kind();
        let Clients { series, pairs } = &mut *self.usage.lock();
        if let Some(known) = series.get_mut(model).and_then(|clients| clients.get_mut(client)) {
            return known.add(tokens);
        }
        let is_full = *pairs >= MAX_PAIRS;
        if is_full {
            self.dropped("gateway_clients");
        }
        let model = if is_full && !series.contains_key(model) { "" } else { model };
        let clients = series.entry(model.to_owned()).or_default();
        *pairs -= clients.len();
        clients.entry(if is_full { OTHER } else { client }.to_owned()).or_default().add(tokens);
        *pairs += clients.len();
    }
}

impl Usage {
    /// Drops the series that have had no request for a while. `elapsed` is the time since the last call.
    pub(super) fn expire(&self, elapsed: Duration) {
        let Clients { series, pairs } = &mut *self.lock();
        series.retain(|_, clients| {
            clients.retain(|_, series| {
                series.unused += elapsed;
                series.unused < RETENTION
            });
            !clients.is_empty()
        });
        *pairs = series.values().map(BTreeMap::len).sum();
    }

    /// Appends the Prometheus text. Writing to a string cannot fail.
    pub(super) fn render(&self, text: &mut String) {
        let all = self.lock();
        if all.series.is_empty() {
            return;
        }
        describe(text, NAME, "counter");
        for (model, clients) in &all.series {
            for (client, series) in clients {
                let labels = format!("client=\"{}\",model=\"{}\"", escape(client), escape(model));
                for (kind, tokens) in KINDS.iter().zip(series.tokens) {
                    if tokens > 0 || !kind.starts_with("estimated") {
                        let _ = writeln!(text, "{NAME}{{{labels},kind=\"{kind}\"}} {tokens}");
                    }
                }
            }
        }
        text.push('\n');
    }

    fn lock(&self) -> MutexGuard<'_, Clients> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_beyond_the_limit_count_as_one_until_others_expire() {
        let metrics = Metrics::new("mesh", 0);
        let tokens = RequestTokens { output: Tokens::Reported(1), ..RequestTokens::default() };
        let outputs = || {
            let text = metrics.render();
            Vec::from_iter(text.lines().filter(|line| line.contains("kind=\"output\"")).map(str::to_owned))
        };
        (0..MAX_PAIRS + 5).for_each(|client| metrics.count_usage(&client.to_string(), "m", tokens));
        assert_eq!(outputs().len(), MAX_PAIRS + 1);
        assert_eq!(outputs()[0], format!("{NAME}{{client=\"(other)\",model=\"m\",kind=\"output\"}} 5"));
        metrics.expire_models(RETENTION, |_| true);
        metrics.count_usage("a\"b", "m", tokens);
        assert_eq!(outputs(), [format!("{NAME}{{client=\"a\\\"b\",model=\"m\",kind=\"output\"}} 1")]);
    }
}
