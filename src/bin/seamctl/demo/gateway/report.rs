//! The result of the gateway demo, as a table and as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use seam_types::stats::quantile;
use serde::Serialize;

use super::phases::{GARBLING_ENGINE, KILLED_ENGINE, Measured, SLOW_ENGINE, SLOWDOWN};
use super::workload::Phase;
use crate::demo::chat::MODEL;
use crate::demo::client::Response;
use crate::demo::deployment::Deployment;
use crate::paint::{one_line, printable};
use crate::table::{or_dash, paragraph};

const CAVEATS: &str = "The engines are mocks, with timers in place of a model: this shows routing, not GPU \
    performance. Round robin is Seam's own gateway.policy=round_robin with gateway.resume and gateway.output_check \
    off, and with retries and health checks left on, as real routers have them. Both got the same requests and \
    faults. A stream that Seam moved off the slow engine still counts as served by it. The engine was killed \
    between two phases, when it had no streams; Seam would have continued them on another engine.";

const NEXT: &str = "Next, with your own engines:
  seam-agent --prefill http://gpu-0:8000 --decode http://gpu-1:8000 --decode http://gpu-2:8000
  seam-agent --worker-urls http://gpu-0:8000 http://gpu-1:8000
";

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) seed: u64,
    pub(super) phases: Vec<PhaseReport>,
    /// What the output check has found, as `seamctl check` prints it.
    pub(super) evidence: String,
    pub(super) explain: Option<Explained>,
    /// The URLs that stay up after the demo; set only with `--keep`.
    pub(super) endpoints: Option<Endpoints>,
}

#[derive(Serialize)]
pub(super) struct PhaseReport {
    phase: Phase,
    seam: Summary,
    round_robin: Summary,
}

/// What the clients of one gateway saw in one phase. The times cover only the requests that succeeded.
#[derive(Serialize)]
pub(super) struct Summary {
    requests: usize,
    failed: usize,
    /// The requests that got garbage. They do not count as failed.
    wrong: usize,
    first_error: Option<String>,
    /// Responses by the name of the engine on which they began.
    served_by: BTreeMap<String, usize>,
    first_token_ms: Option<Percentiles>,
    /// Each response's mean time between tokens.
    per_token_ms: Option<Percentiles>,
    response_ms: Option<Percentiles>,
    /// Cached prompt tokens as a fraction of all prompt tokens.
    cache_hit_rate: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Percentiles {
    p50: f64,
    p95: f64,
}

/// The output of `seamctl explain` for one request after the engine was killed.
#[derive(Serialize)]
pub(super) struct Explained {
    pub(super) request_id: String,
    pub(super) retried: bool,
    pub(super) text: String,
}

#[derive(Serialize)]
pub(super) struct Endpoints {
    base_url: String,
    /// The control API and the console.
    api: String,
    slow_engine: String,
}

impl Report {
    pub(super) fn text(&self) -> String {
        let mut sections = vec![format!("\n{}", table(&self.phases)), paragraph(CAVEATS, 0)];
        let summaries = self.phases.iter().flat_map(PhaseReport::by_policy);
        sections.extend(summaries.filter_map(|(policy, summary)| {
            Some(format!("A request failed with {policy}: {}\n", one_line(summary.first_error.as_ref()?)))
        }));
        sections.extend((!self.evidence.is_empty()).then(|| format!("$ seamctl check\n{}", self.evidence)));
        sections.extend(self.explain.as_ref().map(Explained::text));
        sections.push(NEXT.to_owned());
        sections.push(match &self.endpoints {
            Some(endpoints) => endpoints.text(),
            None => "To send your own requests and open the console, run the demo again with --keep.\n".to_owned(),
        });
        sections.join("\n")
    }
}

impl PhaseReport {
    pub(super) fn new(phase: Phase, seam: &Measured, round_robin: &Measured) -> Self {
        Self { phase, seam: Summary::of(seam), round_robin: Summary::of(round_robin) }
    }

    /// The number of requests through Seam that failed, or that got wrong output outside the `Garbled` phase.
    pub(super) fn unexpected_failures(&self) -> usize {
        self.seam.failed + if self.phase == Phase::Garbled { 0 } else { self.seam.wrong }
    }

    fn by_policy(&self) -> [(&'static str, &Summary); 2] {
        [("Seam", &self.seam), ("round robin", &self.round_robin)]
    }
}

impl Summary {
    fn of(measured: &Measured) -> Self {
        let Measured { outcomes, prompt_tokens, cached_tokens } = measured;
        let responses: Vec<&Response> = outcomes.iter().filter_map(|outcome| outcome.result.as_ref().ok()).collect();
        let mut served_by = BTreeMap::new();
        for response in &responses {
            *served_by.entry(response.engine.clone()).or_default() += 1;
        }
        let per_token = |it: &&Response| {
            it.total.saturating_sub(it.first_token).checked_div(u32::try_from(it.tokens.checked_sub(1)?).ok()?)
        };
        let mut errors = outcomes.iter().filter(|it| !it.is_wrong).filter_map(|it| it.result.as_ref().err());
        Self {
            requests: outcomes.len(),
            failed: errors.clone().count(),
            wrong: outcomes.iter().filter(|outcome| outcome.is_wrong).count(),
            first_error: errors.next().cloned(),
            served_by,
            first_token_ms: Percentiles::of(responses.iter().map(|response| response.first_token)),
            per_token_ms: Percentiles::of(responses.iter().filter_map(per_token)),
            response_ms: Percentiles::of(responses.iter().map(|response| response.total)),
            cache_hit_rate: (*prompt_tokens > 0).then(|| *cached_tokens as f64 / *prompt_tokens as f64),
        }
    }
}

impl Percentiles {
    /// Computes p50 and p95 in milliseconds, by the nearest-rank method; `None` without samples.
    fn of(times: impl Iterator<Item = Duration>) -> Option<Self> {
        let mut times_ms: Vec<f64> = times.map(|time| time.as_micros() as f64 / 1_000.0).collect();
        Some(Self { p50: quantile(&mut times_ms, 0.5)?, p95: quantile(&mut times_ms, 0.95)? })
    }
}

impl Explained {
    fn text(&self) -> String {
        let intro = if self.retried {
            format!("A request that was sent to {KILLED_ENGINE} before a health check noticed, and retried:")
        } else {
            format!("A health check found {KILLED_ENGINE} dead before any request did. The next request:")
        };
        format!("{intro}\n$ seamctl explain {}\n{}\n", self.request_id, printable(self.text.trim_end()))
    }
}

impl Endpoints {
    pub(super) fn of(seam: &Deployment) -> Self {
        let slow_engine = seam.engine_url(SLOW_ENGINE).unwrap_or_default();
        Self { base_url: seam.base_url.clone(), api: seam.api_url.clone(), slow_engine }
    }

    fn text(&self) -> String {
        let Self { base_url, api, slow_engine } = self;
        format!(
            r#"Seam keeps running until Ctrl-C, with {SLOW_ENGINE} slow, {KILLED_ENGINE} dead and {GARBLING_ENGINE} wrong.
  base URL  {base_url}
  console   {api}/

  curl {base_url}/chat/completions -H 'content-type: application/json' \
    -d '{{"model": "{MODEL}", "messages": [{{"role": "user", "content": "Hello"}}]}}'
  seamctl engines --agent {api}
  curl -X PUT {slow_engine}/mock/faults -d '{{}}'   # makes {SLOW_ENGINE} fast again
"#
        )
    }
}

fn table(phases: &[PhaseReport]) -> String {
    let line = |[label, requests, failed, wrong, slow, first, per_token, whole, hits]: [&str; 9]| {
        format!(
            "{label:<13}{requests:>9}{failed:>8}{wrong:>7}{slow:>11}{first:>13}{per_token:>11}{whole:>16}{hits:>12}\n"
        )
    };
    let mut text = line(["", "", "", "", "served by", "first token", "per token", "whole response", "prefix"]);
    text +=
        &line(["", "requests", "failed", "wrong", SLOW_ENGINE, "p50 / p95", "p50 / p95", "p50 / p95", "cache hits"]);
    for report in phases {
        text += &match report.phase {
            Phase::Healthy => "all engines healthy\n".to_owned(),
            Phase::Slow => format!("{SLOW_ENGINE} is {SLOWDOWN} times slower\n"),
            Phase::Killed => format!("{KILLED_ENGINE} is dead too\n"),
            Phase::Garbled => format!("{GARBLING_ENGINE} answers with garbage too\n"),
        };
        for (policy, summary) in report.by_policy() {
            let times =
                |times: Option<Percentiles>| or_dash(times.map(|it| format!("{:.0} / {:>3.0}", it.p50, it.p95)));
            text += &line([
                &format!("  {policy}"),
                &summary.requests.to_string(),
                &summary.failed.to_string(),
                &summary.wrong.to_string(),
                &summary.served_by.get(SLOW_ENGINE).unwrap_or(&0).to_string(),
                &times(summary.first_token_ms),
                &times(summary.per_token_ms),
                &times(summary.response_ms),
                &or_dash(summary.cache_hit_rate.map(|rate| format!("{:.0} %", 100.0 * rate))),
            ]);
        }
    }
    text + "Times are in milliseconds, measured by the clients. Cache hits are from the engines' counters.\n"
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::demo::client::Outcome;

    #[test]
    fn percentiles_are_by_nearest_rank() {
        let of = |count: u64| Percentiles::of((1..=count).rev().map(Duration::from_millis));
        assert_eq!(of(0), None);
        assert_eq!(of(1), Some(Percentiles { p50: 1.0, p95: 1.0 }));
        assert_eq!(of(3), Some(Percentiles { p50: 2.0, p95: 3.0 }));
        assert_eq!(of(100), Some(Percentiles { p50: 50.0, p95: 95.0 }));
    }

    #[test]
    fn failed_requests_are_counted_and_reported_but_not_timed() {
        let outcome = |result| Outcome { id: String::new(), sent: Instant::now(), result, is_wrong: false };
        let served = |engine: &str, first_ms, total_ms| {
            let first_token = Duration::from_millis(first_ms);
            let total = Duration::from_millis(total_ms);
            outcome(Ok(Response { engine: engine.to_owned(), first_token, total, tokens: 11 }))
        };
        let failed = || outcome(Err("status 503".to_owned()));
        let outcomes = vec![served("engine-1", 20, 120), failed(), served(SLOW_ENGINE, 200, 600)];
        let some = Measured { outcomes, prompt_tokens: 1_000, cached_tokens: 750 };
        let none = Measured {
            outcomes: vec![failed(), Outcome { is_wrong: true, ..failed() }],
            prompt_tokens: 0,
            cached_tokens: 0,
        };
        let phases = vec![PhaseReport::new(Phase::Slow, &some, &none)];
        let text = Report { seed: 1, phases, evidence: String::new(), explain: None, endpoints: None }.text();
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[4..6], ["Seam 3 1 0 1 20 / 200 10 / 40 120 / 600 75 %", "round robin 2 1 1 0 - - - -"]);
        assert!(text.contains("A request failed with Seam: status 503\n"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}
