//! What one host says of itself when a console asks. Later versions may add fields.

use serde::{Deserialize, Serialize};

use super::Cell;
use crate::api::EngineLine;
use crate::model::{DecisionId, NodeName, Outcome, PathState, Reason, RequestId, WorkloadName};
use crate::policy::record::DecisionRecord;

/// For how long an agent remembers what has happened, in milliseconds.
pub const HISTORY_MS: u64 = 3_600_000;
/// Hosts that a refusal names at most.
const MAX_REFUSED: usize = 256;
/// Clocks that differ by less count as the same, in milliseconds: a report is up to a second on its way.
const SAME_CLOCK_MS: u64 = 2_000;

/// One host's word. Times are milliseconds since the Unix epoch, by its own clock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// When it said so.
    pub now_ms: u64,
    /// Its engine, where it reads one.
    pub engine: Option<EngineLine>,
    /// Since when that is in its state.
    pub engine_since_ms: Option<u64>,
    /// Since when an engine that used to report its load has not.
    pub silent_since_ms: Option<u64>,
    /// Sessions in use and sessions that fit, on a decode host.
    pub sessions: Option<(u32, u32)>,
    /// Requests that wait in its engine.
    pub waiting: Option<u32>,
    /// The share of its KV memory that is in use, in [0, 1].
    pub kv_used: Option<f64>,
    /// Its engine's time for a token, in milliseconds.
    pub token_time_ms: Option<f64>,
    /// How many times that of its pool this is, where it counts as slow.
    pub slow_times: Option<f64>,
    /// It grants nothing until it knows what its earlier life had granted.
    pub recovering: bool,
    /// Since when it takes no new work at an operator's word, or because it ends.
    pub draining_since_ms: Option<u64>,
    /// It is late itself most of the time, and times no path.
    pub frozen: bool,
    /// What others still need of it, in words.
    pub busy: Vec<String>,
    /// What else is amiss, in words.
    pub notes: Vec<String>,
    /// Its paths, by their destinations.
    pub cells: Vec<Cell>,
    /// Its last minute.
    pub traffic: Traffic,
    /// The last request of that minute that it found no place for.
    pub refusal: Option<Refusal>,
    /// What has happened to it, the newest first.
    pub history: Vec<Happening>,
}

impl Report {
    /// The same by a clock that says `now_ms`.
    pub(super) fn by_clock(mut self, now_ms: u64) -> Self {
        let own_ms = std::mem::replace(&mut self.now_ms, now_ms);
        if own_ms.abs_diff(now_ms) > SAME_CLOCK_MS {
            let since = [&mut self.engine_since_ms, &mut self.silent_since_ms, &mut self.draining_since_ms];
            let since = since.into_iter().chain(self.cells.iter_mut().map(|cell| &mut cell.since_ms)).flatten();
            for ms in since.chain(self.history.iter_mut().map(|one| &mut one.ts)) {
                *ms = ms.saturating_add(now_ms).saturating_sub(own_ms);
            }
        }
        self
    }
}

/// What was counted in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Answers of gateways.
    pub requests: u64,
    /// Tries of theirs that an engine failed.
    pub retried: u64,
    /// Answers with a status from 500 on.
    pub failed: u64,
    /// Decisions, dry runs among them.
    pub decisions: u64,
    /// Those that found no place.
    pub refused: u64,
    /// Questions for a route that were answered.
    pub routes: u64,
    /// Microseconds that all of those took, their leases included.
    pub route_us: u64,
    /// What bounded queues turned away.
    pub dropped: u64,
}

impl Traffic {
    /// Each count with the same of `other`.
    #[must_use]
    pub fn with(self, other: Self, both: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: both(self.requests, other.requests),
            retried: both(self.retried, other.retried),
            failed: both(self.failed, other.failed),
            decisions: both(self.decisions, other.decisions),
            refused: both(self.refused, other.refused),
            routes: both(self.routes, other.routes),
            route_us: both(self.route_us, other.route_us),
            dropped: both(self.dropped, other.dropped),
        }
    }
}

/// A decision that found no place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// Which.
    pub id: DecisionId,
    /// Of which class.
    pub class: WorkloadName,
    /// It is the host's last decision, or only seconds old.
    pub goes_on: bool,
    /// Why each decode host was not taken, by its first path.
    pub hosts: Vec<(NodeName, Reason)>,
}

impl Refusal {
    /// That which a record tells of.
    #[must_use]
    pub fn of(record: &DecisionRecord, goes_on: bool) -> Self {
        let named = record.candidates.iter().filter_map(|one| Some((one.target.node.clone()?, one.code)));
        let mut hosts: Vec<_> = named.collect();
        hosts.sort_by(|one, other| one.0.cmp(&other.0));
        hosts.dedup_by(|one, other| one.0 == other.0);
        hosts.truncate(MAX_REFUSED);
        Self { id: record.id.clone(), class: record.workload.name.clone(), goes_on, hosts }
    }
}

/// Of which kind something is that has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A path changed its state.
    Path,
    /// An agent started.
    Start,
    /// A member went.
    Gone,
    /// An engine changed its state.
    Engine,
    /// A configuration was read anew.
    Reload,
    /// An operator's word began or ended.
    Order,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// Something that has happened.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Happening {
    /// When, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// To whom; of a path its source.
    pub node: NodeName,
    /// Of which kind.
    pub kind: Kind,
    /// In words.
    pub text: String,
    /// Of a path: which, and its states before and after.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<(String, PathState, PathState)>,
}

/// A decision in a line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// Which.
    pub id: DecisionId,
    /// When, in milliseconds since the Unix epoch.
    pub ts: Option<u64>,
    /// For which request.
    pub request_id: Option<RequestId>,
    /// Of which class.
    pub class: WorkloadName,
    /// How it ended.
    pub outcome: Outcome,
    /// The decode host that was taken.
    pub chosen: Option<NodeName>,
}

impl From<&DecisionRecord> for Decided {
    fn from(record: &DecisionRecord) -> Self {
        Self {
            id: record.id.clone(),
            ts: record.ts,
            request_id: record.request_id.clone(),
            class: record.workload.name.clone(),
            outcome: record.outcome,
            chosen: record.chosen.as_ref().and_then(|chosen| chosen.node.clone()),
        }
    }
}

/// `GET /v1/mesh/decisions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decisions {
    /// Those of all hosts, the newest first.
    pub decisions: Vec<Decided>,
    /// Members that do not answer, or are of a release without a console.
    pub not_asked: Vec<NodeName>,
}
