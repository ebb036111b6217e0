//! The report that each host sends to a console. Later versions may add fields.

use std::collections::BTreeMap;

use seam_cores::nics::Nic;
use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_router::{Coverage, ModelUse};
use seam_types::api::{EngineLine, Unready};
use seam_types::diagnosis::Diagnosis;
use seam_types::model::{DecisionId, NodeName, Outcome, PathState, RailName, Reason, RequestId, WorkloadName};
use serde::{Deserialize, Serialize};

use super::attainment::Attainment;
use super::failures::Failures;
use super::{Cell, CellReading};

/// Milliseconds for which an agent keeps its events.
pub const HISTORY_MS: u64 = 3_600_000;
/// Maximum number of hosts listed in a refusal.
const MAX_REFUSED: usize = 256;
/// Clock skew below this many milliseconds is ignored: a report can take up to a second to arrive.
const SAME_CLOCK_MS: u64 = 2_000;

/// One host's report. Times are milliseconds since the Unix epoch, on its own clock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The time of the report.
    pub now_ms: u64,
    /// Its engine, if it polls one.
    pub engine: Option<EngineLine>,
    /// The time at which the engine entered its current state.
    pub engine_since_ms: Option<u64>,
    /// The time of the last load report, if the engine has stopped reporting.
    pub silent_since_ms: Option<u64>,
    /// Sessions in use and session capacity, on a decode host.
    pub sessions: Option<(u32, u32)>,
    /// Requests queued in its engine.
    pub waiting: Option<u32>,
    /// The share of its KV memory that is in use, in [0, 1].
    pub kv_used: Option<f64>,
    /// Its engine's time per token, in milliseconds.
    pub token_time_ms: Option<f64>,
    /// Its time per token divided by its pool's median; set only if the engine counts as slow.
    pub slow_times: Option<f64>,
    /// The host grants no leases until it knows what its previous incarnation granted.
    pub recovering: bool,
    /// The start of a drain, whether by an operator or for shutdown.
    pub draining_since_ms: Option<u64>,
    /// The agent stalls so often that it cannot measure path latency.
    pub frozen: bool,
    /// The work that a drain still waits for, as text.
    pub busy: Vec<String>,
    /// Warnings about its set-up.
    pub setup_notes: Vec<String>,
    /// Its paths, one cell per destination.
    pub cells: Vec<Cell>,
    /// Its traffic in the last minute.
    pub traffic: Traffic,
    /// The last request in the past minute for which this host found no decode host.
    pub refusal: Option<Refusal>,
    /// Its events, newest first.
    pub history: Vec<Happening>,
    /// The gateway's recent request failures; `None` if this host has no gateway.
    pub failures: Option<Failures>,
    /// The engines that its gateway excludes for wrong output.
    pub excluded_engines: Vec<NodeName>,
    /// The rails whose bandwidth is neither configured nor known from their device, and the default assumed for each.
    pub assumed_gbps: BTreeMap<RailName, f64>,
    pub nics: Vec<Nic>,
    /// One line on what carries this host's KV caches and what is probed.
    pub kv_network: Option<String>,
    /// The problems that this host has diagnosed.
    pub diagnoses: Vec<Diagnosis>,
    /// `None` if this host has no gateway.
    pub coverage: Option<Coverage>,
    /// Why its gateway fails the readiness check, if it does.
    pub gateway_unready: Option<Unready>,
    pub readings: BTreeMap<NodeName, CellReading>,
    /// For each base model, the classes that have had judged requests in the last hour. `""` stands for the requests
    /// that no engine was known to serve.
    pub attainment: BTreeMap<String, Vec<Attainment>>,
    pub model_uses: Vec<ModelUse>,
}

impl Report {
    /// Shifts all timestamps to the clock that reads `now_ms`.
    pub(super) fn shift_to_clock(&mut self, now_ms: u64) {
        let own_ms = std::mem::replace(&mut self.now_ms, now_ms);
        if own_ms.abs_diff(now_ms) > SAME_CLOCK_MS {
            let since = [&mut self.engine_since_ms, &mut self.silent_since_ms, &mut self.draining_since_ms];
            let since = since.into_iter().chain(self.cells.iter_mut().map(|cell| &mut cell.since_ms));
            let since = since.chain(self.diagnoses.iter_mut().map(|it| &mut it.fault.since_ms)).flatten();
            for ms in since.chain(self.history.iter_mut().map(|one| &mut one.ts)) {
                *ms = ms.saturating_add(now_ms).saturating_sub(own_ms);
            }
        }
    }
}

/// Traffic counters over some interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Gateway responses.
    pub requests: u64,
    /// Gateway attempts that failed at an engine.
    pub retried: u64,
    /// Responses with a 5xx status.
    pub failed: u64,
    /// Decisions, including dry runs.
    pub decisions: u64,
    /// Decisions that found no admissible host.
    pub refused: u64,
    /// Route requests answered.
    pub routes: u64,
    /// Total microseconds spent on those route requests, including their leases.
    pub route_us: u64,
    /// Items dropped by bounded queues, other than the journal's.
    pub dropped: u64,
    /// Entries that are missing from the journal.
    pub journal_lost: u64,
}

impl Traffic {
    /// Combines each counter with the same counter of `other`, using `both`.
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
            journal_lost: both(self.journal_lost, other.journal_lost),
        }
    }
}

/// A decision that found no admissible host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The decision's id.
    pub id: DecisionId,
    /// The request's class.
    pub class: WorkloadName,
    /// Whether requests are still being refused. That is assumed if this refusal is the host's latest decision, or is
    /// only seconds old.
    pub goes_on: bool,
    /// The reason each decode host was rejected, taken from its first path.
    pub hosts: Vec<(NodeName, Reason)>,
}

impl Refusal {
    /// Extracts the refusal from a decision record.
    #[must_use]
    pub fn of(record: &DecisionRecord, goes_on: bool) -> Self {
        let reason = |one: &CandidateRecord| if one.is_on_trial() { Reason::RejectedPoolState } else { one.code };
        let named = record.candidates.iter().filter_map(|one| Some((one.target.node.clone()?, reason(one))));
        let mut hosts: Vec<_> = named.collect();
        hosts.sort_by(|one, other| one.0.cmp(&other.0));
        hosts.dedup_by(|one, other| one.0 == other.0);
        hosts.truncate(MAX_REFUSED);
        Self { id: record.id.clone(), class: record.workload.name.clone(), goes_on, hosts }
    }
}

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A path changed its state.
    Path,
    /// An agent started.
    Start,
    /// A member left or went down.
    Gone,
    /// An engine changed its state.
    Engine,
    /// The configuration was reloaded.
    Reload,
    /// An order, override or drain began or ended.
    Order,
    /// A kind added by a later version.
    #[serde(other)]
    Other,
}

/// An event in the console's history.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Happening {
    /// The time, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// The host concerned; for a path, its source.
    pub node: NodeName,
    /// The kind of event.
    pub kind: Kind,
    /// The event as text.
    pub text: String,
    /// For a path event: the path, and its old and new state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<(String, PathState, PathState)>,
}

/// A one-line summary of a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The decision's id.
    pub id: DecisionId,
    /// The time, in milliseconds since the Unix epoch.
    pub ts: Option<u64>,
    /// The request's id.
    pub request_id: Option<RequestId>,
    /// The request's class.
    pub class: WorkloadName,
    /// The outcome.
    pub outcome: Outcome,
    /// The chosen decode host.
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
    /// The decisions of all hosts, newest first.
    pub decisions: Vec<Decided>,
    /// Members that did not respond, or whose version has no console.
    pub not_asked: Vec<NodeName>,
}
