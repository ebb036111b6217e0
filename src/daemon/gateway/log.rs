//! What a gateway remembers for operators: the newest requests, the failures of the last minute, and the traffic of the
//! last hour.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_config::Config;
use seam_findings::attainment::{Attainment, Goal, Judgements};
use seam_findings::failures::{Failures, LastFailure};
use seam_findings::pairs::TransferTimes;
use seam_findings::traffic::{Counts, GatewayTraffic, Series, TrafficQuery};
use seam_router::{Attempt, Finding, Judgement, Part, RequestRecord, is_id_of};
use seam_types::core::Mono;
use seam_types::model::{NodeName, WorkloadName};
use tokio::time::Instant;

use crate::clock::wall_ms;
use crate::metrics::Metrics;
use crate::settings::millis;

/// The maximum number of records kept. Each takes a few KB.
const MAX_REQUESTS: usize = 10_000;
/// The length of the sliding window in which failures are counted.
const WINDOW: Duration = Duration::from_secs(60);
const BUCKET: Duration = Duration::from_secs(1);
/// A transfer counts toward its pair's percentiles for this long.
const TRANSFERS_WINDOW: Duration = Duration::from_secs(300);
/// A class is in use for this long after its last request.
const IN_USE_FOR: Duration = Duration::from_secs(600);
const MAX_ERROR_CHARS: usize = 300;

/// The record of one request, which is updated until the request ends.
pub(crate) type Entry = Arc<Mutex<RequestRecord>>;

#[derive(Default)]
pub struct Log {
    /// The request records, oldest first.
    entries: Mutex<VecDeque<Entry>>,
    /// The arrival of each class's last request, in milliseconds since the Unix epoch.
    last_arrivals: Mutex<BTreeMap<WorkloadName, u64>>,
    window: Mutex<Window>,
    series: Mutex<Series>,
    /// By base model.
    judgements: Mutex<BTreeMap<Arc<str>, Judgements>>,
}

impl Log {
    pub(super) fn add(&self, record: RequestRecord) -> Entry {
        self.last_arrivals.lock().unwrap_or_else(PoisonError::into_inner).insert(record.workload.clone(), record.ts);
        let entry = Arc::new(Mutex::new(record));
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.push_back(Arc::clone(&entry));
        let oldest = (entries.len() > MAX_REQUESTS).then(|| entries.pop_front());
        drop(entries);
        drop(oldest);
        entry
    }

    pub(crate) fn classes_in_use(&self) -> BTreeSet<WorkloadName> {
        let since_ms = wall_ms().saturating_sub(millis(IN_USE_FOR));
        let mut arrivals = self.last_arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        arrivals.retain(|_, ts| *ts >= since_ms);
        arrivals.keys().cloned().collect()
    }

    /// The requests with one of these request, response or attempt ids, newest first.
    pub fn find(&self, names: &[String]) -> Vec<RequestRecord> {
        let entries = self.newest_first();
        let records = entries.iter().filter_map(|entry| {
            let record = lock(entry);
            let is_its_id = |id: &String| {
                record.request_id == *id
                    || record.response_id.as_ref() == Some(id)
                    || record.tries.iter().any(|attempt| is_id_of(id, &attempt.name))
            };
            if names.iter().any(is_its_id) { Some(record.clone()) } else { None }
        });
        records.take(100).collect()
    }

    /// The durations of recent KV transfers, for each pair of a prefill engine and a decode engine.
    pub(crate) fn transfer_times(&self) -> BTreeMap<(NodeName, NodeName), TransferTimes> {
        let since_ms = wall_ms().saturating_sub(millis(TRANSFERS_WINDOW));
        let mut times = BTreeMap::<_, Vec<f64>>::new();
        for entry in self.newest_first() {
            let request = lock(&entry);
            if request.ts >= since_ms
                && (200..300).contains(&request.status)
                && !request.has_transfer_in_prefill()
                && let Some(ms) = request.stage_ms.transfer
                && let Some(pair) = request.timed().and_then(|it| it.prefill.clone().zip(it.decode.clone()))
            {
                times.entry(pair).or_default().push(ms);
            }
        }
        times.into_iter().filter_map(|(pair, times_ms)| Some((pair, TransferTimes::of(times_ms)?))).collect()
    }

    /// The ids of the requests that the endpoints of a finding have served since they last passed the output check,
    /// newest first.
    pub fn served_by(&self, finding: &Finding) -> Vec<String> {
        let is_affected = |request: &RequestRecord| {
            let ended_ms = request.total_ms.map_or(u64::MAX, |ms| request.ts.saturating_add(ms as u64));
            // A failed attempt counts too if it streamed output, because a resumed stream keeps the text from its first
            // engine.
            let has_output = |it: &&Attempt| it.failed.is_none() || request.attempt_has_streamed(&it.name);
            let mut attempts = request.tries.iter().filter(has_output);
            (200..300).contains(&request.status)
                && finding.last_pass_ms.is_none_or(|since_ms| since_ms <= ended_ms)
                && finding.ended_ms.is_none_or(|until_ms| request.ts <= until_ms)
                && (finding.part != Part::Model || request.model.as_ref().is_none_or(|model| *model == finding.model))
                && attempts.any(|it| finding.covers(it.prefill.as_ref(), it.decode.as_ref()))
        };
        let id = |entry: &Entry| Some(lock(entry)).filter(|it| is_affected(it)).map(|it| it.request_id.clone());
        self.newest_first().iter().filter_map(id).collect()
    }

    /// A copy of the list, so that a search does not hold up new requests.
    fn newest_first(&self) -> Vec<Entry> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().cloned().collect()
    }

    /// The traffic and the notable requests for the console.
    pub fn traffic(&self, query: &TrafficQuery) -> GatewayTraffic {
        let now_ms = wall_ms();
        let entries = self.newest_first();
        let mut traffic =
            GatewayTraffic::of(&self.series.lock().unwrap_or_else(PoisonError::into_inner), query, now_ms);
        let ranked = entries.iter().filter_map(|entry| Some((query.rank(&lock(entry), now_ms)?, entry)));
        traffic.requests = TrafficQuery::notable(ranked.collect()).map(|entry| lock(entry).clone()).collect();
        traffic
    }

    /// Updates the current traffic counts of `model`, which is `None` if the fleet does not know the request's model.
    pub(crate) fn count_traffic(&self, metrics: &Metrics, model: Option<&str>, change: impl FnOnce(&mut Counts)) {
        let mut series = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        if !series.count(wall_ms(), model.unwrap_or(""), change) {
            metrics.dropped("console_models");
        }
    }

    pub(super) fn count_judgement(&self, now: Mono, base_model: &Arc<str>, class: &WorkloadName, judgement: Judgement) {
        let now_ms = now.ms_since(Mono(0));
        let mut by_model = self.judgements.lock().unwrap_or_else(PoisonError::into_inner);
        if !by_model.contains_key(base_model) {
            by_model.retain(|_, judgements| !judgements.has_expired(now_ms));
        }
        by_model.entry(base_model.clone()).or_default().count(now_ms, class, judgement);
    }

    /// For each base model, the attainment of the classes that are strict or have a target.
    pub(crate) fn attainment(&self, now: Mono, config: &Config) -> BTreeMap<String, Vec<Attainment>> {
        let by_model = self.judgements.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all = BTreeMap::<String, Vec<Attainment>>::new();
        for class in config.workloads() {
            let targets = config.class_targets(&class.name);
            let [ttft_ms, tpot_ms] = [targets.ttft_us, targets.tpot_us].map(|us| us.map(|us| us as f64 / 1e3));
            let goal = config.target_share(&class.name).map(|share| Goal { ttft_ms, tpot_ms, share });
            if goal.is_none() && !class.is_strict() {
                continue;
            }
            for (model, judgements) in by_model.iter() {
                if let Some(attainment) = judgements.attainment(now.ms_since(Mono(0)), &class.name, goal) {
                    all.entry(model.to_string()).or_default().push(attainment);
                }
            }
        }
        all
    }

    /// Counts a request that has ended, and returns whether it failed.
    pub(super) fn count(&self, record: &RequestRecord) -> bool {
        let failure = error_of(record).map(|error| failure(&error, Some(&record.request_id)));
        let is_failed = failure.is_some();
        self.window().add(Instant::now(), failure);
        is_failed
    }

    /// Counts a request that was rejected before it had a record.
    pub(super) fn count_rejected(&self, status: u16, message: &str) {
        let failure = (status >= 500).then(|| failure(&format!("{status}, {message}"), None));
        self.window().add(Instant::now(), failure);
    }

    pub(crate) fn failures(&self) -> Failures {
        self.window().failures(Instant::now())
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn lock(entry: &Entry) -> MutexGuard<'_, RequestRecord> {
    entry.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a request failed; `None` if it succeeded, if it was a client error, or if the client left.
fn error_of(record: &RequestRecord) -> Option<String> {
    let status = record.status;
    let ended = record.ended.as_deref()?;
    let is_broken = status < 400 && !matches!(ended, "answered" | "the client left");
    if status < 500 && !is_broken {
        return None;
    }
    // Report the first failure: later attempts often fail only because the first one's engine is excluded.
    let attempt = record.tries.iter().find_map(|attempt| attempt.failed.as_deref());
    // If the stream broke, leave out the first failure. That failure belongs to an earlier attempt, which was retried.
    let cause = attempt.filter(|cause| !is_broken && !ended.contains(cause));
    let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
    Some(if is_broken { format!("{ended}, after status {status}") } else { format!("{status}, {ended}{cause}") })
}

/// Builds a failure entry. The error may quote an engine's response, so it is truncated to one short line.
fn failure(error: &str, request_id: Option<&str>) -> LastFailure {
    let error = error.chars().take(MAX_ERROR_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect();
    LastFailure { age_ms: 0, error, request_id: request_id.map(str::to_owned) }
}

/// A sliding window over the requests that have ended.
#[derive(Default)]
struct Window {
    /// The counts, with at most one bucket for each second of [`WINDOW`], the newest last.
    buckets: VecDeque<Bucket>,
    last_failure: Option<(Instant, LastFailure)>,
}

struct Bucket {
    started: Instant,
    requests: u64,
    failed: u64,
}

impl Window {
    fn add(&mut self, now: Instant, failure: Option<LastFailure>) {
        let failed = u64::from(failure.is_some());
        match self.buckets.back_mut().filter(|bucket| now < bucket.started + BUCKET) {
            Some(bucket) => (bucket.requests, bucket.failed) = (bucket.requests + 1, bucket.failed + failed),
            None => {
                self.expire(now);
                self.buckets.push_back(Bucket { started: now, requests: 1, failed });
            }
        }
        if let Some(failure) = failure {
            self.last_failure = Some((now, failure));
        }
    }

    fn expire(&mut self, now: Instant) {
        self.buckets.retain(|bucket| now < bucket.started + WINDOW);
    }

    fn failures(&mut self, now: Instant) -> Failures {
        self.expire(now);
        let failed = self.buckets.iter().map(|bucket| bucket.failed).sum();
        let last = if failed > 0 { self.last_failure.as_ref() } else { None };
        Failures {
            requests: self.buckets.iter().map(|bucket| bucket.requests).sum(),
            failed,
            last: last.map(|(at, last)| LastFailure { age_ms: millis(now - *at), ..last.clone() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn server_errors_and_broken_streams_are_failures() {
        let error = |status: u16, ended: &str| {
            let record = json!({"request_id": "r", "ts": 0, "gateway": "g0", "route": "/", "workload": "batch",
                "tokens": 1, "status": status, "ended": ended, "tries": [{"failed": "d0: timeout"}]});
            error_of(&serde_json::from_value(record).unwrap())
        };
        assert_eq!(error(500, "refused by an engine").unwrap(), "500, refused by an engine (d0: timeout)");
        assert_eq!(error(502, "refused: d0: timeout").unwrap(), "502, refused: d0: timeout");
        assert_eq!(error(200, "the engine broke off").unwrap(), "the engine broke off, after status 200");
        assert!(error(200, "refused: no engine").is_some());
        for (status, ended) in [
            (200, "answered"),
            (200, "the client left"),
            (0, "the client left"),
            (400, "refused by an engine"),
            (404, "refused: unknown model"),
        ] {
            assert_eq!(error(status, ended), None, "{status} {ended}");
        }
    }

    #[test]
    fn failures_clear_a_minute_after_the_last_with_or_without_traffic() {
        let mut window = Window::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        window.add(at(0), Some(failure("first", Some("a"))));
        window.add(at(0), None);
        window.add(at(30), Some(failure("second\nline", Some("b"))));
        let last = LastFailure { age_ms: 29_000, error: "second line".to_owned(), request_id: Some("b".to_owned()) };
        assert_eq!(window.failures(at(59)), Failures { requests: 3, failed: 2, last: Some(last) });
        assert_eq!(window.failures(at(60)).failed, 1);
        assert_eq!(window.failures(at(90)), Failures::default());
        (90..1_000).for_each(|second| window.add(at(second), None));
        assert_eq!((window.buckets.len(), window.failures(at(999)).last), (60, None));
    }
}
