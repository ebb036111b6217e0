//! A bounded in-memory store of the newest decision records, and the live event stream. Both feed the API.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use seam_cores::policy::overrides::OverrideTarget;
use seam_cores::policy::record::DecisionRecord;
use seam_types::api::TransferReport;
use seam_types::model::{DecisionId, Generation, LeaseId, NodeName, Outcome, PathId, PathState, WorkloadName};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

/// Maximum number of decision records.
const MAX_RECORDS: usize = 10_000;
/// Maximum total candidates in those records, which determine their memory use.
const MAX_CANDIDATES: usize = 65_536;
/// The number of events a reader may lag before it loses some and is notified.
const MAX_BEHIND: usize = 4_096;

/// A filter for listing decisions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DecisionFilter {
    /// Only this class.
    pub class: Option<WorkloadName>,
    /// Only this outcome.
    pub outcome: Option<Outcome>,
    /// Only those made at or after this time, in milliseconds since the Unix epoch.
    pub since: Option<u64>,
    /// At most this many, the newest first.
    pub limit: usize,
}

/// One event of `GET /v1/events`, as JSON with a `kind`:
/// `{"kind": "decision", "record": {…}}`, `{"kind": "transition", "ts", "path", "from", "to"}`,
/// `{"kind": "lease", "ts", "lease", "from", "to"}`, `{"kind": "member", "ts", "node", "generation",
/// "state"}`, `{"kind": "transfer", "ts", "id", "result", …}`.
pub type EventJson = Arc<str>;

/// One event of the stream.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Event<'a> {
    /// A decision was made.
    Decision {
        /// Its record.
        record: &'a DecisionRecord,
    },
    /// A path changed its state.
    Transition {
        /// When, in milliseconds since the Unix epoch.
        ts: u64,
        /// The path, as text.
        path: String,
        /// The old state.
        from: PathState,
        /// The new state.
        to: PathState,
    },
    /// A lease that this host granted changed its stage.
    Lease {
        /// When, in milliseconds since the Unix epoch.
        ts: u64,
        /// The lease.
        lease: &'a LeaseId,
        /// The old stage; `None` for a new lease.
        from: Option<&'static str>,
        /// The new stage; `None` for a freed lease.
        to: Option<&'static str>,
    },
    /// A member joined or left.
    Member {
        /// When, in milliseconds since the Unix epoch.
        ts: u64,
        /// The member.
        node: &'a NodeName,
        /// Its incarnation.
        generation: Generation,
        /// `alive`, or `down` for any end of its membership.
        state: &'static str,
        /// It left cleanly.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        left: bool,
    },
    /// An override of a path or host was set or ended.
    Override {
        /// When, in milliseconds since the Unix epoch.
        ts: u64,
        /// The path or host.
        target: &'a OverrideTarget,
        /// The forced state; `None` when the override ends.
        state: Option<PathState>,
        /// The operator's reason.
        reason: Option<&'a str>,
    },
    /// A transfer ended.
    Transfer {
        /// When, in milliseconds since the Unix epoch.
        ts: u64,
        /// The transfer's result.
        #[serde(flatten)]
        report: &'a TransferReport,
    },
}

impl Event<'_> {
    pub(crate) fn transition(ts: u64, path: &PathId, from: PathState, to: PathState) -> Self {
        Self::Transition { ts, path: path.to_string(), from, to }
    }
}

/// The records and the stream.
pub struct Store {
    records: Mutex<Records>,
    events: broadcast::Sender<EventJson>,
}

#[derive(Default)]
struct Records {
    newest_last: VecDeque<Arc<DecisionRecord>>,
    candidates: usize,
    total: u64,
    /// The newest decision without an admissible host, and the value of `total` at that point.
    refusal: Option<(Arc<DecisionRecord>, u64)>,
}

impl Default for Store {
    fn default() -> Self {
        Self { records: Mutex::default(), events: broadcast::channel(MAX_BEHIND).0 }
    }
}

impl Store {
    /// Stores a record, evicting the oldest when full.
    pub fn insert(&self, record: Arc<DecisionRecord>) {
        self.publish(&Event::Decision { record: &record });
        let mut records = self.records();
        records.total += 1;
        // Do not count a gateway's decision as a refusal. If a gateway finds no admissible path, it serves the request
        // aggregated.
        if record.outcome == Outcome::NoAdmissiblePool && !record.id.is_of_gateway() {
            records.refusal = Some((record.clone(), records.total));
        }
        records.candidates += record.candidates.len();
        records.newest_last.push_back(record);
        let mut evicted = Vec::new();
        while records.newest_last.len() > MAX_RECORDS || records.candidates > MAX_CANDIDATES {
            let Some(oldest) = records.newest_last.pop_front() else { break };
            records.candidates -= oldest.candidates.len();
            evicted.push(oldest);
        }
        // Free the evicted records outside the lock.
        drop(records);
        drop(evicted);
    }

    /// Broadcasts an event to all subscribers.
    pub fn publish(&self, event: &Event<'_>) {
        if self.events.receiver_count() == 0 {
            return;
        }
        if let Ok(json) = serde_json::to_string(event) {
            // The last subscriber may have just left.
            let _ = self.events.send(json.into());
        }
    }

    pub fn subscribe(&self) -> broadcast::Receiver<EventJson> {
        self.events.subscribe()
    }

    /// The records that match, the newest first.
    pub fn find(&self, filter: &DecisionFilter) -> Vec<Arc<DecisionRecord>> {
        let matches = |record: &&Arc<DecisionRecord>| {
            filter.class.as_ref().is_none_or(|class| record.workload.name == *class)
                && filter.outcome.is_none_or(|outcome| record.outcome == outcome)
                && filter.since.is_none_or(|since| record.ts >= Some(since))
        };
        self.records().newest_last.iter().rev().filter(matches).take(filter.limit).cloned().collect()
    }

    pub fn get(&self, id: &DecisionId) -> Option<Arc<DecisionRecord>> {
        self.records().newest_last.iter().rev().find(|record| record.id == *id).cloned()
    }

    /// The newest hundred decisions whose id or request id is in `names`, oldest first.
    pub fn named(&self, names: &[String]) -> Vec<Arc<DecisionRecord>> {
        let records = self.records();
        let ids: Vec<DecisionId> = names.iter().filter_map(|name| name.parse().ok()).collect();
        let matches = |record: &&Arc<DecisionRecord>| {
            let request = record.request_id.as_ref().map(seam_types::model::RequestId::as_str);
            ids.contains(&record.id) || names.iter().any(|name| request == Some(name.as_str()))
        };
        let mut found: Vec<_> = records.newest_last.iter().rev().filter(matches).take(100).cloned().collect();
        found.reverse();
        found
    }

    /// The newest decision without an admissible host, and whether no decision was made after it.
    pub(crate) fn last_refusal(&self) -> Option<(Arc<DecisionRecord>, bool)> {
        let records = self.records();
        records.refusal.as_ref().map(|(record, total)| (record.clone(), *total == records.total))
    }

    /// The number of decisions in this incarnation, including evicted ones.
    pub fn total(&self) -> u64 {
        self.records().total
    }

    fn records(&self) -> std::sync::MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
