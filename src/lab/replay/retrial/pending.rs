//! Holds replayed requests while they wait for their recorded decision and for the next probe of each path.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_types::core::Mono;
use seam_types::model::{PathId, RequestId};

use super::request::Request;
use crate::replay::choice::Outcome;

/// How long a request waits for its recorded decision and its probes, in milliseconds. This is longer than a decision
/// takes with all its lease requests, and longer than any practical probe interval.
const WAIT_MS: u64 = 5_000;
/// The maximum number of requests waiting. Beyond this, the oldest is closed early.
const MAX_WAITING: usize = 65_536;

/// The waiting requests, oldest first.
#[derive(Default)]
pub(super) struct PendingRequests {
    waiting: VecDeque<Request>,
    /// The sequence number of the oldest waiting request.
    first: usize,
    numbers: BTreeMap<RequestId, usize>,
}

impl PendingRequests {
    pub(super) fn contains(&self, request_id: &RequestId) -> bool {
        self.numbers.contains_key(request_id)
    }

    pub(super) fn add(&mut self, request: Request) {
        self.numbers.insert(request.id.clone(), self.first + self.waiting.len());
        self.waiting.push_back(request);
    }

    /// Attaches a recorded decision to its request.
    pub(super) fn attach_record(&mut self, record: Arc<DecisionRecord>) {
        let number = record.request_id.as_ref().and_then(|id| self.numbers.get(id));
        if let Some(request) = number.and_then(|number| self.waiting.get_mut(number - self.first)) {
            request.decisions.recorded.push(record);
        }
    }

    /// Gives a probe's result to the requests that have arrived since the path's previous probe.
    pub(super) fn observe(&mut self, now: Mono, path: &PathId, latency_ms: Option<f64>) {
        for request in self.waiting.iter_mut().rev().take_while(|request| !request.probes.contains_key(path)) {
            let after_ms = now.0.saturating_sub(request.arrival.0) as f64 / 1e6;
            request.probes.insert(path.clone(), Outcome::Probed { after_ms, latency_ms });
        }
    }

    /// Removes the oldest request if its wait is over at `now`, or unconditionally if `now` is `None`.
    pub(super) fn close(&mut self, now: Option<Mono>) -> Option<Request> {
        let is_full = self.waiting.len() > MAX_WAITING;
        let closed =
            self.waiting.pop_front_if(|it| is_full || now.is_none_or(|now| now.ms_since(it.arrival) >= WAIT_MS))?;
        self.numbers.remove(&closed.id);
        self.first += 1;
        Some(closed)
    }
}

#[cfg(test)]
mod tests {
    use seam_types::model::{Profile, builtin_workloads};

    use super::*;
    use crate::replay::retrial::Explained;

    fn record(request_id: Option<RequestId>) -> Arc<DecisionRecord> {
        let workload = Arc::new(builtin_workloads().remove(0));
        let undecided = DecisionRecord::undecided("p0.1.1".parse().unwrap(), workload, Profile::Mesh);
        Arc::new(DecisionRecord { request_id, ..undecided })
    }

    fn at(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    fn add_request(pending: &mut PendingRequests, ms: u64) -> RequestId {
        let id: RequestId = format!("r{ms}").parse().unwrap();
        let decisions =
            Explained { at: ms, recorded: vec![], seam: record(None), changed: None, refused: None, others: vec![] };
        pending.add(Request { id: id.clone(), arrival: at(ms), decisions, unavailable: [].into(), probes: [].into() });
        id
    }

    #[test]
    fn requests_on_an_unprobed_path_are_closed_after_the_wait() {
        let mut pending = PendingRequests::default();
        for ms in 0..20_000 {
            add_request(&mut pending, ms);
            while pending.close(Some(at(ms))).is_some() {}
            assert_eq!(pending.waiting.len() as u64, WAIT_MS.min(ms + 1));
        }
        while pending.close(None).is_some() {}
        assert!(pending.waiting.is_empty() && pending.numbers.is_empty());
    }

    #[test]
    fn a_request_gets_its_decisions_in_any_order_and_only_the_next_probe_of_a_path() {
        let path: PathId = "p0>d0/r0/quic".parse().unwrap();
        let mut pending = PendingRequests::default();
        let first = add_request(&mut pending, 0);
        add_request(&mut pending, 1);
        pending.observe(at(3), &path, None);
        let last = add_request(&mut pending, 4);
        for id in [&last, &first, &first] {
            pending.attach_record(record(Some(id.clone())));
        }
        pending.observe(at(9), &path, Some(2.0));
        pending.observe(at(12), &path, Some(1.0));
        let closed = std::iter::from_fn(|| pending.close(None));
        let found = Vec::from_iter(closed.map(|it| (it.decisions.recorded.len(), it.probes[&path])));
        let probed = |after_ms, latency_ms| Outcome::Probed { after_ms, latency_ms };
        assert_eq!(found, [(2, probed(3.0, None)), (0, probed(2.0, None)), (1, probed(5.0, Some(2.0)))]);
    }
}
