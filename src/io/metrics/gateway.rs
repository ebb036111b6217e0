//! The gateway's per-request metrics.

use std::collections::BTreeMap;
use std::sync::{OnceLock, PoisonError, RwLock};
use std::time::Duration;

use metrics::{Counter, Histogram, Label};

use super::Metrics;
use crate::base::model::WorkloadName;
use crate::cores::routing::{NotSplit, ServingMode};

/// A response's status, serving mode, and reason for not being split.
type Answered = (u16, Option<ServingMode>, Option<NotSplit>);

/// The series of one class, each created on first use.
pub(super) struct Requests {
    class: Label,
    answered: RwLock<BTreeMap<Answered, Counter>>,
    first_token: OnceLock<Histogram>,
    took: OnceLock<Histogram>,
}

impl Requests {
    pub(super) fn of(class: Label) -> Self {
        Self { class, answered: RwLock::default(), first_token: OnceLock::new(), took: OnceLock::new() }
    }
}

impl Metrics {
    /// Counts a failed request to the Kubernetes API server.
    pub(crate) fn discovery_failed(&self, reason: &'static str) {
        self.registry.counter("seam_discovery_errors_total", vec![Label::new("reason", reason)]).increment(1);
    }

    /// Counts a response, when its status is known.
    pub fn gateway_answered(
        &self,
        workload: &WorkloadName,
        code: u16,
        way: Option<ServingMode>,
        why: Option<NotSplit>,
    ) {
        self.totals.answered(code);
        let Requests { class, answered, .. } = &self.workload(workload).requests;
        if let Some(counter) = answered.read().unwrap_or_else(PoisonError::into_inner).get(&(code, way, why)) {
            return counter.increment(1);
        }
        let labels = vec![
            class.clone(),
            Label::new("code", code.to_string()),
            Label::new("way", way.map_or("", ServingMode::as_str)),
            Label::new("why", why.map_or("", NotSplit::as_str)),
        ];
        let counter = self.registry.counter("seam_gateway_requests_total", labels);
        counter.increment(1);
        answered.write().unwrap_or_else(PoisonError::into_inner).insert((code, way, why), counter);
    }

    /// Records the time from a request's arrival to the first byte of its response.
    pub fn gateway_first_token(&self, workload: &WorkloadName, elapsed: Duration) {
        let Requests { class, first_token, .. } = &self.workload(workload).requests;
        let make = || self.registry.histogram("seam_gateway_first_token_seconds", vec![class.clone()]);
        first_token.get_or_init(make).record(elapsed.as_secs_f64());
    }

    /// Records the total duration of a request.
    pub fn gateway_took(&self, workload: &WorkloadName, elapsed: Duration) {
        let Requests { class, took, .. } = &self.workload(workload).requests;
        let make = || self.registry.histogram("seam_gateway_seconds", vec![class.clone()]);
        took.get_or_init(make).record(elapsed.as_secs_f64());
    }

    /// Counts an attempt that failed at an engine.
    pub fn gateway_retried(&self, reason: &'static str) {
        self.totals.retried();
        self.registry.counter("seam_gateway_retries_total", vec![Label::new("reason", reason)]).increment(1);
    }

    /// Counts a request that ended without a complete response.
    pub fn gateway_unfinished(&self, workload: &WorkloadName, reason: &'static str) {
        let labels = vec![self.workload(workload).requests.class.clone(), Label::new("reason", reason)];
        self.registry.counter("seam_gateway_unfinished_total", labels).increment(1);
    }
}
