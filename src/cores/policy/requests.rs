//! The policy core's request table: one entry and one deadline per request, indexed by lease and by lease request
//! (`ask`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_types::api::RouteRequest;
use seam_types::core::Mono;
use seam_types::model::{DecisionId, Lease, LeaseId, LeaseRefusal, NodeName, PathId, PathSpec, RequestId, Workload};
use serde::{Deserialize, Serialize};

use super::decide::Verdict;
use super::forecast::Forecast;
use super::record::DecisionRecord;

/// Closed requests are evicted once the stored records have this many candidates in total: about 100 MB.
const MAX_CANDIDATES: usize = 262_144;

/// One request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The routing request. The next two fields are its class and its trace context.
    pub(super) request: RouteRequest,
    pub(super) workload: Arc<Workload>,
    pub(super) traceparent: Option<Arc<str>>,
    /// The gateway's offer, kept for deciding again until the request is closed. `None` in the reference profile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) forecast: Option<Arc<Forecast>>,
    #[serde(default)]
    pub(super) refusals: Refusals,
    /// The decision that was returned to the caller. If the request is repeated, the same decision is returned again.
    pub(super) answer: Option<Arc<DecisionRecord>>,
    /// Number of callers known to have received the decision.
    #[serde(default)]
    pub(super) told: u32,
    /// The newest decision. `attempt` is the current attempt's number.
    pub(super) last: Option<DecisionId>,
    pub(super) attempt: u32,
    /// Number of decode hosts asked for a lease in this attempt.
    pub(super) rounds: u32,
    /// The hosts and paths that this request must avoid.
    pub(super) bars: Vec<Bar>,
    /// Every lease that the request has used, at most one per attempt.
    pub(super) leases: Vec<LeaseId>,
    /// Expiry of the newest lease, unless it is renewed.
    pub(super) lease_until: Option<Mono>,
    /// Deadline for all transfer attempts together; set when the transfer starts.
    pub(super) budget_until: Option<Mono>,
    /// The request's state.
    pub(super) stage: Stage,
}

/// The hosts that have refused a lease for this request, with at most one entry per lease request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Refusals(pub(super) Vec<(NodeName, LeaseRefusal)>);

impl Refusals {
    pub(super) fn of(&self, host: &NodeName) -> Option<LeaseRefusal> {
        self.0.iter().find(|(other, _)| other == host).map(|(_, refusal)| *refusal)
    }
}

/// The state of a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Lease requests are in flight. The draft of the decision record is completed once the best offer is known.
    Asking(Box<Asking>),
    /// A lease is held and waits for its bytes.
    Leased { lease: Lease, path: PathSpec },
    /// A transfer is writing into the lease. `stopping` is set once a stop has been requested.
    Moving { lease: Lease, path: PathSpec, stopping: bool },
    /// The request has ended.
    Closed(Ended),
}

impl Stage {
    /// Returns the paths on which the request has, or is requesting, a lease.
    fn paths(&self) -> impl Iterator<Item = &PathId> {
        let (held, asking) = match self {
            Self::Leased { path, .. } | Self::Moving { path, .. } => (Some(&path.id), None),
            Self::Asking(asking) => (asking.offer.as_ref().map(|offer| &offer.path), Some(asking)),
            Self::Closed(_) => (None, None),
        };
        held.into_iter().chain(asking.into_iter().flat_map(|asking| asking.open.iter().map(|open| &open.path)))
    }
}

/// The state of a round of lease requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Asking {
    /// The lease requests in flight, best-ranked first.
    pub(super) open: Vec<PendingLeaseRequest>,
    /// The best grant so far.
    pub(super) offer: Option<Offer>,
    /// The decision without its lease.
    pub(super) draft: DecisionRecord,
    /// The callers waiting for the decision.
    pub(super) waiters: Vec<Waiter>,
}

/// A lease request in flight.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct PendingLeaseRequest {
    /// The lease request's number.
    pub(super) ask: u64,
    pub(super) path: PathId,
    /// Its position among the concurrent lease requests; 0 is the best-ranked.
    pub(super) place: u8,
}

/// A granted lease with the figures from its quote.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) lease: Lease,
    pub(super) path: PathId,
    /// As in [`PendingLeaseRequest`].
    pub(super) place: u8,
    /// Predicted transfer time, in milliseconds.
    pub(super) predicted_ms: f64,
    /// Its host's sessions, this one included.
    #[serde(default)]
    pub(super) sessions: u32,
    /// The engine's time per token, in milliseconds.
    #[serde(default)]
    pub(super) token_time_ms: Option<f64>,
}

impl Offer {
    /// Returns the cost of this offer for a comparison with `other`, in milliseconds. The cost is the predicted
    /// transfer time, plus the engine's time per token for each of the host's active sessions. Without the second term,
    /// the slightly faster of two healthy paths would get all the work. If the engine reports no time per token, that
    /// of `other` is used.
    pub(super) fn cost_ms(&self, other: &Self) -> f64 {
        self.predicted_ms + f64::from(self.sessions) * self.token_time_ms.or(other.token_time_ms).unwrap_or(0.0)
    }
}

/// The reason that a request was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ended {
    Refused,
    Delivered,
    Failed,
    Released,
    Expired,
    Cancelled,
    PeerGone,
}

impl Ended {
    /// Whether the request id may be reused, because none of the request's leases is in use.
    pub(super) fn allows_id_reuse(self) -> bool {
        match self {
            Self::Refused | Self::Failed | Self::Released | Self::Expired | Self::PeerGone => true,
            Self::Delivered | Self::Cancelled => false,
        }
    }

    /// Describes the lease's state, as a phrase that follows "it". The text is journaled.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Refused => "was never granted",
            Self::Delivered => "was used: its bytes were delivered",
            Self::Failed => "was used: its transfer failed",
            Self::Released => "was released",
            Self::Expired => "has expired",
            Self::Cancelled => "was cancelled with its request",
            Self::PeerGone => "is void: its decode host is gone",
        }
    }
}

/// A caller waiting for an output, with its correlation key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Waiter {
    /// A routing call that waits for the decision.
    Route(u64),
    /// A transfer that waits for its next attempt.
    Transfer(u64),
}

/// A host, or one path to it, that a request must avoid.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Bar {
    pub(super) node: NodeName,
    /// The path; none if it is the whole host.
    pub(super) path: Option<PathId>,
    /// The verdict for matching candidates. `why` is its explanation.
    pub(super) verdict: Verdict,
    pub(super) why: Arc<str>,
}

/// All requests. Fields that serde does not skip are journaled (see [`Policy`](super::Policy)).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Requests {
    /// Each entry with its deadline, or its eviction time if closed. Entries are large, and are boxed because a B-tree
    /// moves its values on insertion.
    entries: BTreeMap<RequestId, (Box<Entry>, Mono)>,
    /// Maps each lease request in flight to the request that it is for.
    #[serde(skip)]
    by_ask: BTreeMap<u64, RequestId>,
    /// Maps each lease to the request that it was first granted to.
    by_lease: BTreeMap<LeaseId, RequestId>,
    /// Deadlines of open entries.
    #[serde(skip)]
    open: BTreeSet<(Mono, RequestId)>,
    /// Eviction times of closed entries.
    #[serde(skip)]
    closed: BTreeSet<(Mono, RequestId)>,
    /// For each path, the number of leases that open requests ask for, hold or use on it.
    #[serde(skip)]
    by_path: BTreeMap<PathId, u32>,
    /// Total number of candidates in stored records, which dominates the table's memory.
    #[serde(skip)]
    candidates: usize,
}

impl Requests {
    pub(super) fn get(&self, id: &RequestId) -> Option<&Entry> {
        self.entries.get(id).map(|(entry, _)| &**entry)
    }

    /// Changes an entry in place. `change` must not move the entry to another stage, and the deadline stays the same.
    pub(super) fn amend(&mut self, id: &RequestId, change: impl FnOnce(&mut Entry)) {
        if let Some((entry, _)) = self.entries.get_mut(id) {
            change(entry);
        }
    }

    /// Takes an entry out, to be put back in its next stage.
    pub(super) fn take(&mut self, id: &RequestId) -> Option<Entry> {
        let (entry, at) = self.entries.remove(id)?;
        for path in entry.stage.paths() {
            if let Some(uses) = self.by_path.get_mut(path) {
                *uses -= 1;
                if *uses == 0 {
                    self.by_path.remove(path);
                }
            }
        }
        self.candidates -= entry.candidates();
        match &entry.stage {
            Stage::Closed(_) => self.closed.remove(&(at, id.clone())),
            Stage::Asking(asking) => {
                for open in &asking.open {
                    self.by_ask.remove(&open.ask);
                }
                self.open.remove(&(at, id.clone()))
            }
            Stage::Leased { .. } | Stage::Moving { .. } => self.open.remove(&(at, id.clone())),
        };
        Some(*entry)
    }

    /// Inserts an entry. `at` is its deadline, or its eviction time if it is closed.
    pub(super) fn put(&mut self, id: &RequestId, entry: Entry, at: Mono) {
        self.index(id, &entry, at);
        if let Some(newest) = entry.leases.last() {
            self.by_lease.entry(newest.clone()).or_insert_with(|| id.clone());
        }
        self.entries.insert(id.clone(), (Box::new(entry), at));
    }

    /// Rebuilds the derived indices after deserialisation.
    pub(super) fn restored(self) -> Self {
        let mut restored = Self { by_lease: self.by_lease, ..Self::default() };
        self.entries.iter().for_each(|(id, (entry, at))| restored.index(id, entry, *at));
        Self { entries: self.entries, ..restored }
    }

    fn index(&mut self, id: &RequestId, entry: &Entry, at: Mono) {
        match &entry.stage {
            Stage::Closed(_) => {
                self.closed.insert((at, id.clone()));
            }
            Stage::Asking(asking) => {
                for open in &asking.open {
                    self.by_ask.insert(open.ask, id.clone());
                }
                self.open.insert((at, id.clone()));
            }
            Stage::Leased { .. } | Stage::Moving { .. } => {
                self.open.insert((at, id.clone()));
            }
        }
        for path in entry.stage.paths() {
            *self.by_path.entry(path.clone()).or_default() += 1;
        }
        self.candidates += entry.candidates();
    }

    /// Whether an open request asks for, holds or uses a lease on a path.
    pub(super) fn uses(&self, path: &PathId) -> bool {
        self.by_path.contains_key(path)
    }

    /// Returns each path in use, with its number of uses.
    pub(super) fn in_use(&self) -> impl Iterator<Item = (&PathId, u32)> {
        self.by_path.iter().map(|(path, uses)| (path, *uses))
    }

    /// Counts the leases held or offered.
    pub(super) fn leases(&self) -> usize {
        self.by_path.values().map(|uses| *uses as usize).sum::<usize>().saturating_sub(self.by_ask.len())
    }

    pub(super) fn request_of_ask(&self, ask: u64) -> Option<RequestId> {
        self.by_ask.get(&ask).cloned()
    }

    pub(super) fn request_of_lease(&self, lease: &LeaseId) -> Option<RequestId> {
        self.by_lease.get(lease).cloned()
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        // Closed entries are evicted during other steps, so they need no timer.
        self.open.first().map(|(at, _)| *at)
    }

    /// Returns the next open entry whose deadline has passed.
    pub(super) fn due(&self, now: Mono) -> Option<RequestId> {
        self.open.first().filter(|(at, _)| *at <= now).map(|(_, id)| id.clone())
    }

    /// Evicts expired closed entries, then the oldest closed ones, until there are fewer than `limit` entries and few
    /// enough stored candidates. Returns false if the table is still full.
    pub(super) fn evict(&mut self, now: Mono, limit: usize) -> bool {
        while let Some((at, id)) = self.closed.first()
            && (*at <= now || self.entries.len() >= limit || self.candidates > MAX_CANDIDATES)
        {
            let id = id.clone();
            self.forget(&id);
        }
        self.entries.len() < limit
    }

    /// Removes an entry and its leases from the indices.
    pub(super) fn forget(&mut self, id: &RequestId) {
        for lease in self.take(id).iter().flat_map(|entry| &entry.leases) {
            self.by_lease.remove(lease);
        }
    }

    /// Every entry that is not closed, and when it is due.
    pub(super) fn open(&self) -> impl Iterator<Item = (&RequestId, &Entry, Mono)> {
        self.open
            .iter()
            .filter_map(|(_, id)| self.entries.get_key_value(id))
            .map(|(id, (entry, at))| (id, &**entry, *at))
    }
}

impl Entry {
    fn candidates(&self) -> usize {
        self.answer.as_ref().map_or(0, |answer| answer.candidates.len())
    }
}
