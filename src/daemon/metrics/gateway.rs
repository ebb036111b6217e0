//! The gateway's per-request metrics.

use std::collections::BTreeMap;
use std::sync::{OnceLock, PoisonError, RwLock};
use std::time::Duration;

use metrics::{Counter, Histogram, Label};
use seam_config::WorkloadConfig;
use seam_router::{Judgement, MissCause, NotSplit, ServingMode, StageTimes, Targets};
use seam_types::model::WorkloadName;

use super::Metrics;

/// A response's status, serving mode, and reason for not being split.
type ResponseLabels = (u16, Option<ServingMode>, Option<NotSplit>);

/// The series of one class, each created on first use.
pub(super) struct Requests {
    class: Label,
    responses: RwLock<BTreeMap<ResponseLabels, Counter>>,
    first_token: OnceLock<Histogram>,
    stages: [OnceLock<Histogram>; StageTimes::COUNT],
    duration: OnceLock<Histogram>,
    /// For each target, the streams that have met it, that have missed it, and that could not be judged.
    targets: [OnceLock<[Counter; 3]>; 2],
    /// The same for the requests that are not streamed.
    unstreamed_targets: [OnceLock<[Counter; 3]>; 2],
}

impl Requests {
    pub(super) fn new(class: Label) -> Self {
        Self {
            class,
            responses: RwLock::default(),
            first_token: OnceLock::new(),
            stages: Default::default(),
            duration: OnceLock::new(),
            targets: Default::default(),
            unstreamed_targets: Default::default(),
        }
    }
}

impl Metrics {
    /// Counts a failed request to the Kubernetes API server.
    pub(crate) fn discovery_failed(&self, reason: &'static str) {
        self.registry.counter("seam_discovery_errors_total", vec![Label::new("reason", reason)]).increment(1);
    }

    /// Counts a response, when its status is known.
    pub(crate) fn gateway_answered(
        &self,
        workload: &WorkloadName,
        code: u16,
        mode: Option<ServingMode>,
        not_split: Option<NotSplit>,
    ) {
        self.totals.count_response(code);
        let Requests { class, responses, .. } = &self.workload(workload).requests;
        if let Some(counter) = responses.read().unwrap_or_else(PoisonError::into_inner).get(&(code, mode, not_split)) {
            return counter.increment(1);
        }
        let labels = vec![
            class.clone(),
            Label::new("code", code.to_string()),
            Label::new("way", mode.map_or("", ServingMode::as_str)),
            Label::new("why", not_split.map_or("", NotSplit::as_str)),
        ];
        let counter = self.registry.counter("seam_gateway_requests_total", labels);
        counter.increment(1);
        responses.write().unwrap_or_else(PoisonError::into_inner).insert((code, mode, not_split), counter);
    }

    /// Records the time from a request's arrival to the first token of its stream.
    pub(crate) fn gateway_first_token(&self, workload: &WorkloadName, elapsed: Duration) {
        let Requests { class, first_token, .. } = &self.workload(workload).requests;
        let make = || self.registry.histogram("seam_gateway_first_token_seconds", vec![class.clone()]);
        first_token.get_or_init(make).record(elapsed.as_secs_f64());
    }

    /// Records the time to a stream's first token, broken down by stage.
    pub(crate) fn gateway_stages(&self, workload: &WorkloadName, times: &StageTimes) {
        let Requests { class, stages, .. } = &self.workload(workload).requests;
        for ((stage, ms), histogram) in times.all().into_iter().zip(stages) {
            let Some(ms) = ms else { continue };
            let labels = || vec![class.clone(), Label::new("stage", stage)];
            histogram.get_or_init(|| self.registry.histogram("seam_gateway_stage_seconds", labels())).record(ms / 1e3);
        }
    }

    /// Records the total duration of a request.
    pub(crate) fn gateway_took(&self, workload: &WorkloadName, elapsed: Duration) {
        let Requests { class, duration, .. } = &self.workload(workload).requests;
        let make = || self.registry.histogram("seam_gateway_seconds", vec![class.clone()]);
        duration.get_or_init(make).record(elapsed.as_secs_f64());
    }

    /// Counts a request that has targets, by its result for each.
    pub(crate) fn gateway_targets(&self, workload: &WorkloadName, own: Targets, judgement: Judgement) {
        let Requests { class, targets, unstreamed_targets, .. } = &self.workload(workload).requests;
        let targets = if judgement.is_unstreamed { unstreamed_targets } else { targets };
        let verdicts = [("ttft", own.ttft_us, judgement.met_ttft), ("tpot", own.tpot_us, judgement.met_tpot)];
        for ((target, limit, is_met), counters) in verdicts.into_iter().zip(targets) {
            if limit.is_none() || is_met.is_none() && !judgement.is_incomplete {
                continue;
            }
            // All series begin together, so that their ratio exists before the first miss.
            let [met, missed, unjudged] = counters.get_or_init(|| {
                ["met", "missed", "unjudged"].map(|result| {
                    let mut labels = vec![class.clone(), Label::new("target", target), Label::new("result", result)];
                    if judgement.is_unstreamed {
                        labels.push(Label::new("streamed", "false"));
                    }
                    self.registry.counter("seam_gateway_targets_total", labels)
                })
            });
            match is_met {
                Some(true) => met.increment(1),
                Some(false) => missed.increment(1),
                None => unjudged.increment(1),
            }
        }
    }

    /// Counts a request that has missed a target of its class.
    pub(crate) fn gateway_missed(&self, workload: &WorkloadName, cause: MissCause) {
        let labels = vec![self.workload(workload).requests.class.clone(), Label::new("cause", cause.as_str())];
        self.registry.counter("seam_gateway_misses_total", labels).increment(1);
    }

    pub(crate) fn set_target_shares(&self, classes: &[WorkloadConfig]) {
        let shares = classes.iter().filter_map(|class| Some((vec![class.name.to_string()], class.target_share()?)));
        self.replace("seam_gateway_target_share", shares);
    }

    /// Counts a slice of a long prompt.
    pub(crate) fn gateway_sliced(&self, result: &'static str) {
        self.registry.counter("seam_gateway_slices_total", vec![Label::new("result", result)]).increment(1);
    }

    /// Counts an attempt that failed at an engine.
    pub(crate) fn gateway_retried(&self, reason: &'static str) {
        self.totals.retried();
        self.registry.counter("seam_gateway_retries_total", vec![Label::new("reason", reason)]).increment(1);
    }

    /// Counts requests that have begun to wait in the gateway's queue.
    pub(crate) fn gateway_waited(&self, reason: &'static str, count: u64) {
        self.registry.counter("seam_gateway_waits_total", vec![Label::new("reason", reason)]).increment(count);
    }

    /// Counts requests with an uncached prompt that had to wait for space in a KV cache.
    pub(crate) fn gateway_deferred(&self, count: u64) {
        self.registry.counter("seam_gateway_deferred_total", Vec::new()).increment(count);
    }

    /// Counts a prompt of the output check.
    pub(crate) fn gateway_checked(&self, prompt: &'static str, result: &'static str) {
        let labels = vec![Label::new("prompt", prompt), Label::new("result", result)];
        self.registry.counter("seam_gateway_checks_total", labels).increment(1);
    }

    /// Counts the hedged attempts that were started because a KV transfer was overdue.
    pub(crate) fn gateway_hedged(&self, count: u64) {
        self.registry.counter("seam_gateway_hedges_total", Vec::new()).increment(count);
    }

    /// Counts a decode leg (the part of a request that goes to the decode engine) that the gateway had abandoned.
    /// `result` says how the leg ended.
    pub(crate) fn gateway_abandoned_leg(&self, result: &'static str) {
        self.registry.counter("seam_gateway_abandoned_legs_total", vec![Label::new("result", result)]).increment(1);
    }

    /// Counts a test transfer.
    pub(crate) fn gateway_tested(&self, result: &'static str) {
        self.registry.counter("seam_gateway_transfer_tests_total", vec![Label::new("result", result)]).increment(1);
    }

    /// Counts the outcome of resuming a stream on another endpoint.
    pub(crate) fn gateway_moved(&self, cause: &'static str, result: &'static str) {
        let labels = vec![Label::new("cause", cause), Label::new("result", result)];
        self.registry.counter("seam_gateway_moves_total", labels).increment(1);
    }

    /// Counts a request that ended without a complete response.
    pub(crate) fn gateway_unfinished(&self, workload: &WorkloadName, reason: &'static str) {
        let labels = vec![self.workload(workload).requests.class.clone(), Label::new("reason", reason)];
        self.registry.counter("seam_gateway_unfinished_total", labels).increment(1);
    }
}
