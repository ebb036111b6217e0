//! Holds replayed requests while they wait for their recorded decision and for the next probe of each chosen path.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::select::Skipped;
use seam_types::core::Now;
use seam_types::model::{PathId, Reason, RequestId, WorkloadName};
use serde::Serialize;

use super::Chooser;

/// How long a request waits for its recorded decision and its probes, in milliseconds. This is longer than a decision
/// takes with all its lease requests, and longer than any practical probe interval.
const WAIT_MS: u64 = 5_000;
/// The maximum number of requests waiting. Beyond this, the oldest is closed early.
const MAX_WAITING: usize = 65_536;

/// A request, and what each chooser chose for it.
#[derive(Clone, Debug)]
pub(super) struct Decided {
    pub(super) at: Now,
    pub(super) request_id: RequestId,
    /// The decision under the recorded rules.
    pub(super) seam: Arc<DecisionRecord>,
    /// The decision under the changed rules, or their reason for refusing the request as invalid.
    pub(super) changed: Option<Result<Arc<DecisionRecord>, String>>,
    pub(super) choices: Vec<(Chooser, Option<PathId>)>,
}

/// The result of a path's next probe after a choice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Observed {
    /// The probe's latency, in milliseconds.
    Took(f64),
    /// The next probe was lost.
    Lost,
}

/// A request with the results collected for it.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) decided: Decided,
    /// The recorded decisions, one per attempt.
    pub(super) recorded: Vec<Arc<DecisionRecord>>,
    observed: Vec<(PathId, Observed)>,
}

/// A request for which the changed rules choose differently.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Change {
    /// When it was decided, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The request's id.
    pub request_id: RequestId,
    /// The request's class.
    pub workload: WorkloadName,
    /// The path that the recorded rules choose, if any.
    pub from: Option<String>,
    /// The path that the changed rules choose, if any.
    pub to: Option<String>,
    /// Explains the change with reason codes: how the changed rules judge the old choice, and how the recorded rules
    /// judge the new one. If the changed rules reject the request as invalid, this holds the reason for the rejection
    /// instead.
    pub why: String,
    /// The changed rules' verdict on `from`; `None` if `from` is `None` or is not a candidate under those rules.
    pub now: Option<Rule>,
    /// The recorded rules' verdict on `to`; `None` if `to` is `None` or is not a candidate under those rules.
    pub then: Option<Rule>,
    /// Whether this result is only an estimate. It is if an earlier choice in the same incarnation had changed, because
    /// the real history would then have differed from the recording.
    pub estimate: bool,
}

/// The verdict on one candidate, as reason codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Rule {
    /// The reason why the candidate is or is not admissible.
    pub code: Reason,
    /// The criterion on which the candidate lost to another, if it was admissible but not chosen.
    pub skipped_reason: Option<Skipped>,
}

/// One request's recorded decisions, next to the choices made in the retrial.
#[derive(Clone, Debug, Serialize)]
pub struct Explained {
    /// When it was decided, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The recorded decisions, one per attempt.
    pub recorded: Vec<Arc<DecisionRecord>>,
    /// The first choice under the recorded rules.
    pub seam: Arc<DecisionRecord>,
    /// The first choice under the changed rules. `None` if no rule was changed, or if the changed rules reject the
    /// request as invalid.
    pub changed: Option<Arc<DecisionRecord>>,
    /// The changed rules' reason for refusing the request as invalid.
    pub refused: Option<String>,
    /// The baseline policies' choices.
    pub others: Vec<Choice>,
}

/// One policy's choice.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Choice {
    /// The policy.
    pub chooser: Chooser,
    /// The path; none if it chooses nothing.
    pub path: Option<String>,
}

/// The waiting requests, oldest first.
#[derive(Default)]
pub(super) struct PendingRequests {
    now: Now,
    waiting: VecDeque<PendingRequest>,
    /// The sequence number of the oldest waiting request.
    first: u64,
    numbers: BTreeMap<RequestId, u64>,
    /// The requests waiting for each path's next probe.
    on_path: BTreeMap<PathId, VecDeque<u64>>,
}

impl PendingRequests {
    pub(super) fn now(&self) -> Now {
        self.now
    }

    pub(super) fn advance_to(&mut self, now: Now) {
        if now.mono >= self.now.mono {
            self.now = now;
        }
    }

    pub(super) fn contains(&self, request_id: &RequestId) -> bool {
        self.numbers.contains_key(request_id)
    }

    pub(super) fn add(&mut self, decided: Decided) {
        let number = self.first + self.waiting.len() as u64;
        let mut paths: Vec<&PathId> = decided.choices.iter().filter_map(|(_, path)| path.as_ref()).collect();
        paths.sort_unstable();
        paths.dedup();
        for path in paths {
            self.on_path.entry(path.clone()).or_default().push_back(number);
        }
        self.numbers.insert(decided.request_id.clone(), number);
        self.waiting.push_back(PendingRequest { decided, recorded: Vec::new(), observed: Vec::new() });
    }

    /// Attaches a recorded decision to its request.
    pub(super) fn attach_record(&mut self, record: Arc<DecisionRecord>) {
        let number = record.request_id.as_ref().and_then(|id| self.numbers.get(id)).copied();
        if let Some(waiting) = number.and_then(|number| self.waiting.get_mut((number - self.first) as usize)) {
            let path = record.chosen.as_ref().and_then(|chosen| chosen.path.as_ref());
            if let (true, Some(path), Some(number)) = (waiting.recorded.is_empty(), path, number) {
                let on_path = self.on_path.entry(path.clone()).or_default();
                if let (false, Err(position)) = (waiting.observed(path).is_some(), on_path.binary_search(&number)) {
                    on_path.insert(position, number);
                }
            }
            waiting.recorded.push(record);
        }
    }

    /// Records a probe's result, and returns the choosers that picked the probed path. A chooser is listed once for
    /// each waiting request for which it picked that path.
    pub(super) fn observe(&mut self, path: &PathId, observed: Observed) -> Vec<Chooser> {
        let mut choosers = Vec::new();
        for number in self.on_path.remove(path).unwrap_or_default() {
            let Some(index) = number.checked_sub(self.first) else { continue };
            let Some(waiting) = self.waiting.get_mut(index as usize) else { continue };
            waiting.observed.push((path.clone(), observed));
            let choices = waiting.decided.choices.iter();
            choosers.extend(choices.filter(|(_, chosen)| chosen.as_ref() == Some(path)).map(|(chooser, _)| *chooser));
        }
        choosers
    }

    /// Removes the oldest request if its wait is over at `now`, or unconditionally if `now` is `None`.
    pub(super) fn close(&mut self, now: Option<Now>) -> Option<PendingRequest> {
        let oldest = self.waiting.front()?;
        let waits = now.is_some_and(|now| now.mono.ms_since(oldest.decided.at.mono) < WAIT_MS);
        if waits && self.waiting.len() <= MAX_WAITING {
            return None;
        }
        let closed = self.waiting.pop_front()?;
        self.numbers.remove(&closed.decided.request_id);
        self.first += 1;
        self.forget_paths(&closed);
        Some(closed)
    }
}

impl PendingRequests {
    /// Removes `closed`, and any earlier request, from the lists of requests that wait for a probe of the paths chosen
    /// for `closed`.
    fn forget_paths(&mut self, closed: &PendingRequest) {
        let chosen = closed.recorded.first().and_then(|record| record.chosen.as_ref()?.path.as_ref());
        for path in closed.decided.choices.iter().filter_map(|(_, path)| path.as_ref()).chain(chosen) {
            let Some(on_path) = self.on_path.get_mut(path) else { continue };
            while on_path.front().is_some_and(|number| *number < self.first) {
                on_path.pop_front();
            }
            if on_path.is_empty() {
                self.on_path.remove(path);
            }
        }
    }
}

impl PendingRequest {
    pub(super) fn observed(&self, path: &PathId) -> Option<Observed> {
        self.observed.iter().find(|(seen, _)| seen == path).map(|(_, observed)| *observed)
    }

    pub(super) fn explained(&self) -> Explained {
        Explained {
            at: self.decided.at.wall_ms,
            recorded: self.recorded.clone(),
            seam: Arc::clone(&self.decided.seam),
            changed: self.decided.changed.as_ref().and_then(|changed| changed.as_ref().ok()).cloned(),
            refused: self.decided.changed.as_ref().and_then(|changed| changed.as_ref().err()).cloned(),
            others: self
                .decided
                .choices
                .iter()
                .filter(|(chooser, _)| matches!(chooser, Chooser::Rival(_)))
                .map(|(chooser, path)| Choice { chooser: *chooser, path: path.as_ref().map(ToString::to_string) })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use seam_cores::policy::decide::{Terms, decide};
    use seam_types::core::Mono;
    use seam_types::model::{Profile, builtin_workloads};

    use super::*;

    fn record(chosen: Option<&PathId>) -> Arc<DecisionRecord> {
        let workload = Arc::new(builtin_workloads().remove(0));
        let thresholds = seam_cores::health::Thresholds::of(Profile::Mesh);
        let decision = decide(&Terms::new(Profile::Mesh, &thresholds, &workload), &[]);
        let undecided = DecisionRecord::undecided("p0.1.1".parse().unwrap(), workload, Profile::Mesh);
        let mut record = undecided.with_decision(&[], &decision);
        record.chosen = chosen.map(|path| seam_cores::policy::record::Chosen {
            pool: "pool".parse().unwrap(),
            node: Some(path.destination.clone()),
            connector: None,
            path: Some(path.clone()),
        });
        Arc::new(record)
    }

    fn at(ms: u64) -> Now {
        Now { mono: Mono(ms * 1_000_000), wall_ms: ms }
    }

    fn add_request(pending: &mut PendingRequests, ms: u64, choices: &[&PathId]) -> RequestId {
        let request_id: RequestId = format!("r{ms}").parse().unwrap();
        let choices = choices.iter().map(|path| (Chooser::Seam, Some((*path).clone()))).collect();
        pending.add(Decided { at: at(ms), request_id: request_id.clone(), seam: record(None), changed: None, choices });
        request_id
    }

    #[test]
    fn requests_on_an_unprobed_path_are_closed_after_the_wait() {
        let path: PathId = "p0>d0/r0/quic".parse().unwrap();
        let mut pending = PendingRequests::default();
        for ms in 0..20_000 {
            add_request(&mut pending, ms, &[&path]);
            while pending.close(Some(at(ms))).is_some() {}
            assert!(pending.waiting.len() as u64 <= WAIT_MS && pending.on_path[&path].len() as u64 <= WAIT_MS);
        }
        while pending.close(None).is_some() {}
        assert!(pending.on_path.is_empty() && pending.numbers.is_empty());
    }

    #[test]
    fn a_probe_reaches_each_request_once_even_if_its_decision_came_late() {
        let own: PathId = "p0>d0/r0/quic".parse().unwrap();
        let recorded: PathId = "p0>d1/r0/quic".parse().unwrap();
        let mut pending = PendingRequests::default();
        let ids: Vec<RequestId> = (0..3).map(|ms| add_request(&mut pending, ms, &[&own])).collect();
        // Decisions arrive out of request order.
        for id in [&ids[2], &ids[0], &ids[0]] {
            let mut record = (*record(Some(&recorded))).clone();
            record.request_id = Some(id.clone());
            pending.attach_record(Arc::new(record));
        }
        assert_eq!(pending.on_path[&recorded], [0, 2]);
        assert_eq!(pending.observe(&recorded, Observed::Took(2.0)), [], "no chooser chose it");
        assert_eq!(pending.observe(&own, Observed::Lost), [Chooser::Seam; 3]);
        assert_eq!(pending.observe(&own, Observed::Took(1.0)), []);
        let closed: Vec<PendingRequest> = std::iter::from_fn(|| pending.close(None)).collect();
        let seen =
            closed.iter().map(|closed| (closed.recorded.len(), closed.observed(&recorded), closed.observed(&own)));
        let expected = [(2, Some(Observed::Took(2.0))), (0, None), (1, Some(Observed::Took(2.0)))];
        assert!(seen.eq(expected.map(|(decided, then)| (decided, then, Some(Observed::Lost)))));
    }
}
