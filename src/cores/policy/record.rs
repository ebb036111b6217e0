//! The decision record: all inputs and results of one routing decision, including every refused candidate. Its JSON is
//! described by `docs/decision.schema.json`.
//!
//! In memory, numbers keep full precision and names are reference-counted. GFS, PRS and FAE are rounded to 4 decimals
//! only when a record is written.
//!
//! To add a field, declare it in [`DecisionRecord`] with the serde attributes of its optional neighbours, and give it
//! its initial value in `DecisionRecord::undecided`. Describe it in the schema, and set it in `full_record` in
//! `tests/cores/decision_schema.rs`. A candidate's fields are also listed in `record/written.rs`, which flattens and
//! rounds them.

mod path_text;
mod written;

use std::borrow::Cow;
use std::sync::Arc;

use seam_engines::connector::Connector;
use seam_types::model::{
    Blame, DecisionId, Evidence, Lease, Mode, Mover, NodeName, Outcome, PathId, PathState, PoolName, Profile, Reason,
    RequestId, RiskGroup, Workload,
};
use serde::{Deserialize, Serialize, Serializer};

use super::decide::{Assessment, Candidate, Decision, Load, Target};
use super::select::{Rank, SelectionPolicy, SelectionVector, Skipped};
use written::{Written, WrittenChosen};

/// The `detail` of a candidate whose engine has stopped reporting its load. The text is journaled.
const SILENT: &str = "its engine used to report its load, and has fallen silent";

/// The record's schema version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schema {
    /// Version 1, which is the only version.
    #[default]
    #[serde(rename = "seam.decision/1")]
    V1,
}

/// One routing decision with all the data that it was based on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DecisionRecord {
    /// The schema version.
    pub schema: Schema,
    /// The decision's id: node, generation and input number.
    pub id: DecisionId,
    /// The time, in milliseconds since the Unix epoch; absent in a what-if query.
    pub ts: Option<u64>,
    /// The deciding node; absent in a what-if query.
    pub node: Option<NodeName>,
    /// The request's id; absent in a what-if query.
    pub request_id: Option<RequestId>,
    /// The attempt number, from 1.
    pub attempt: u32,
    /// The previous attempt's decision.
    pub parent: Option<DecisionId>,
    /// The caller's trace context.
    pub traceparent: Option<Arc<str>>,
    /// The request's class.
    pub workload: Arc<Workload>,
    /// The class's limit on the delay of an engine's KV transfer, in milliseconds. It is set if the decision applied it
    /// to a gateway's estimates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer_sla_ms: Option<f64>,
    /// The rules that decided.
    pub profile: Profile,
    /// The policy that decided: `seam`, or the name of a baseline.
    pub policy: Cow<'static, str>,
    /// The configuration's fingerprint, hexadecimal.
    pub config_hash: Option<Arc<str>>,
    /// Whether the decision is enforced, advisory or only observed.
    pub mode: Mode,
    /// Whether Seam or the engines move the KV bytes.
    pub mover: Option<Mover>,
    /// The outcome.
    pub outcome: Outcome,
    /// The outcome as a reason code.
    pub reason: Reason,
    /// The chosen candidate, if any.
    pub chosen: Option<Chosen>,
    /// The lease that the chosen host granted.
    pub lease: Option<Lease>,
    /// Every candidate, in the order in which it was considered.
    pub candidates: Vec<CandidateRecord>,
}

/// The chosen candidate's names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Chosen {
    /// The pool.
    pub pool: PoolName,
    /// The decode host.
    pub node: Option<NodeName>,
    /// The path.
    #[serde(deserialize_with = "path_text::deserialize")]
    pub path: Option<PathId>,
    /// The KV connector, if the path is between two engines.
    #[serde(default)]
    pub connector: Option<Connector>,
}

/// One candidate with its telemetry and its verdict.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "Written<'_>")]
pub struct CandidateRecord {
    /// The destination; serialised as pool, node, path and backend.
    pub target: Arc<Target>,
    /// The KV connector, if the path is between two engines. It is written in place of the path's backend.
    pub connector: Option<Connector>,
    /// The path's state.
    pub path_state: PathState,
    /// Gray Failure Score in [0, 1].
    pub gfs: f64,
    /// Propagation Risk Score in [0, 1].
    pub prs: f64,
    /// Failure Amplification Estimate.
    pub fae: f64,
    /// Whether the candidate may carry the class.
    pub admissible: bool,
    /// The reason for admitting or refusing it.
    pub code: Reason,
    /// The observed value, if the rule compared numbers.
    pub observed: Option<f64>,
    /// The limit that it was compared with.
    pub limit: Option<f64>,
    /// Predicted transfer time, in milliseconds.
    pub predicted_ms: Option<f64>,
    /// The cause of its degradation, if known.
    pub blame: Option<Blame>,
    /// The host's session capacity.
    pub capacity: CapacityRecord,
    /// The candidate's alternates.
    pub topology: TopologyRecord,
    /// The path's health.
    pub health: HealthRecord,
    /// The ranking policy; absent if the candidate is not admissible.
    pub selection_policy: Option<SelectionPolicy>,
    /// The rank, compared lexicographically, lowest first; empty if the candidate is not admissible.
    pub selection_vector: SelectionVector,
    /// Whether it was chosen.
    pub chosen: bool,
    /// The gateway's cost of the request on this candidate, in milliseconds.
    pub gateway_cost_ms: Option<u32>,
    /// The cost that the agent added for its probes and for the host's ledger, in milliseconds.
    pub agent_cost_ms: Option<u32>,
    /// Free text on this candidate, such as a refused lease, a failed attempt or a silent engine.
    pub detail: Option<Arc<str>>,
    /// The reason that an admissible candidate ranked behind the chosen one.
    pub skipped_reason: Option<Skipped>,
}

impl CandidateRecord {
    /// The cost by which the candidate was ranked, in milliseconds.
    pub(super) fn cost_ms(&self) -> Option<u32> {
        Some(self.gateway_cost_ms?.saturating_add(self.agent_cost_ms.unwrap_or(0)))
    }

    /// Whether the candidate was refused because its path is on trial and already has a request, and not because its
    /// host is full.
    pub fn is_on_trial(&self) -> bool {
        self.code == Reason::RejectedCapacity
            && (self.observed, self.limit) == (Some(1.0), Some(1.0))
            && self.capacity.max_capacity > 1
    }
}

/// The session capacity of a candidate's host.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CapacityRecord {
    /// Sessions in use.
    pub active_sessions: u32,
    /// Maximum number of sessions.
    pub max_capacity: u32,
    /// Number of sessions at which the host is soft saturated.
    pub soft_limit: u32,
    /// Sessions in use as a fraction of the maximum.
    pub utilization: f64,
    /// Free sessions.
    pub remaining: u32,
    /// At or above the soft limit.
    pub soft_saturated: bool,
    /// No session is free.
    pub hard_saturated: bool,
    /// Its time per output token over its pool's median.
    pub token_time_ratio: Option<f64>,
    /// Age of the capacity report, in milliseconds.
    pub age_ms: Option<u64>,
}

/// The alternates of a candidate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopologyRecord {
    /// Number of other candidates.
    pub alternates: u32,
    /// Number of those that are available.
    pub available_alternates: u32,
    /// No alternate is available.
    pub sole_route: bool,
    /// The host's failure domain.
    pub risk_group: Option<RiskGroup>,
}

/// The statistics of a path's sample window.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct HealthRecord {
    /// 99th percentile of the latency, in milliseconds.
    pub p99_latency_ms: f64,
    /// Standard deviation of the latency, in milliseconds.
    pub jitter_ms: f64,
    /// Mean drop rate, in [0, 1].
    pub mean_drop_rate: f64,
    /// Number of samples behind these statistics.
    pub sample_count: u32,
    /// Achieved over expected bandwidth of the newest large samples.
    pub bandwidth_ratio: Option<f64>,
    /// The size in bytes of the largest transfer that has failed on the path. It is reset to 0 once large enough
    /// transfers succeed again.
    pub failed_bytes: u64,
    /// Age of the newest sample, in milliseconds.
    pub age_ms: Option<u64>,
    /// The origin of the samples.
    pub evidence: Evidence,
}

impl DecisionRecord {
    /// Whether this decision was made for the named attempt.
    pub fn is_for(&self, attempt: &str) -> bool {
        self.request_id.as_ref().is_some_and(|id| id.as_str() == attempt)
    }

    /// A record of which only the class and the profile are known. Set its other metadata, and then call
    /// [`with_decision`](Self::with_decision).
    #[must_use]
    pub fn undecided(id: DecisionId, workload: Arc<Workload>, profile: Profile) -> Self {
        Self {
            schema: Schema::V1,
            id,
            ts: None,
            node: None,
            request_id: None,
            attempt: 1,
            parent: None,
            traceparent: None,
            mode: workload.mode,
            workload,
            transfer_sla_ms: None,
            profile,
            policy: Cow::Borrowed("seam"),
            config_hash: None,
            mover: None,
            outcome: Outcome::NoAdmissiblePool,
            reason: Reason::NoAdmissiblePool,
            chosen: None,
            lease: None,
            candidates: Vec::new(),
        }
    }

    /// Records `decision` on `candidates`, without a lease yet.
    #[must_use]
    pub fn with_decision(mut self, candidates: &[Candidate], decision: &Decision) -> Self {
        let chosen = decision.choice.chosen;
        let best = chosen.and_then(|index| decision.assessments.get(index)?.rank.as_ref());
        let pairs = candidates.iter().zip(&decision.assessments);
        let mut records: Vec<_> =
            pairs.clone().map(|(candidate, assessment)| CandidateRecord::unranked(candidate, assessment)).collect();
        for ((candidate, assessment), record) in pairs.zip(&mut records) {
            record.rank(candidate, assessment.rank.as_ref(), best);
        }
        if let Some(record) = chosen.and_then(|index| records.get_mut(index)) {
            record.chosen = true;
            record.skipped_reason = None;
        }
        self.outcome = decision.choice.outcome;
        self.reason = reason_of(self.outcome);
        self.chosen = chosen.and_then(|index| candidates.get(index)).map(|candidate| Chosen::of(&candidate.target));
        self.candidates = records;
        self
    }

    /// Returns the same bytes as `serde_json::to_vec`.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        // This cannot fail, because a record has no map keys that JSON would reject.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns a copy with an empty list of candidates.
    #[must_use]
    pub fn without_candidates(&self) -> Self {
        Self { candidates: Vec::new(), ..self.clone() }
    }

    /// Records the transfer time predicted from a host's quote, in milliseconds.
    pub(super) fn predict(&mut self, path: &PathId, predicted_ms: f64) {
        if let Some(candidate) = self.on(path) {
            candidate.predicted_ms = Some(predicted_ms);
        }
    }

    /// Records why the offer for `path` was released.
    pub(super) fn outbid(&mut self, path: &PathId, why: String) {
        if let Some(candidate) = self.on(path) {
            candidate.skipped_reason = Some(Skipped::SlowerQuote);
            candidate.detail = Some(why.into());
        }
    }

    /// Whether a path ranks behind the chosen one because of its host's load.
    pub(super) fn is_fuller(&self, path: &PathId) -> bool {
        let its = self.candidates.iter().find(|candidate| candidate.target.path.as_ref() == Some(path));
        matches!(its.and_then(|its| its.skipped_reason), Some(Skipped::SoftSaturated | Skipped::HigherUtilization))
    }

    fn on(&mut self, path: &PathId) -> Option<&mut CandidateRecord> {
        self.candidates.iter_mut().find(|candidate| candidate.target.path.as_ref() == Some(path))
    }

    /// Changes the choice to `path`. The previously chosen candidate gets `why` as its skip reason.
    pub(super) fn choose(&mut self, path: &PathId, why: Skipped) {
        for candidate in &mut self.candidates {
            if candidate.target.path.as_ref() == Some(path) {
                self.chosen = Some(Chosen::of(&candidate.target));
                candidate.chosen = true;
                candidate.skipped_reason = None;
            } else if candidate.chosen {
                candidate.chosen = false;
                candidate.skipped_reason = Some(why);
            }
        }
    }
}

/// The outcome as a reason code.
#[must_use]
pub fn reason_of(outcome: Outcome) -> Reason {
    match outcome {
        Outcome::Admitted => Reason::Admitted,
        Outcome::AdmittedDespiteDegradation => Reason::AdmittedDespiteDegradation,
        Outcome::ReroutedToAlternate => Reason::ReroutedToAlternate,
        Outcome::AdmittedLeastBad => Reason::AdmittedLeastBad,
        Outcome::NoAdmissiblePool => Reason::NoAdmissiblePool,
    }
}

impl Chosen {
    fn of(target: &Target) -> Self {
        Self { pool: target.pool.clone(), node: target.node.clone(), path: target.path.clone(), connector: None }
    }
}

impl CandidateRecord {
    // This function only copies fields, so that the compiler builds the record in place. A function call here would
    // spill every field to the stack, and add a tenth to the time of a decision.
    #[inline]
    pub(super) fn unranked(candidate: &Candidate, assessment: &Assessment) -> Self {
        let health = &candidate.health;
        let target = Arc::clone(&candidate.target);
        let risk_group = candidate.risk_group.clone();
        Self {
            target,
            connector: None,
            path_state: health.state,
            gfs: health.gfs,
            prs: assessment.prs,
            fae: assessment.fae,
            admissible: assessment.verdict.admits(),
            code: assessment.verdict.code,
            observed: assessment.verdict.observed,
            limit: assessment.verdict.limit,
            predicted_ms: candidate.predicted_ms,
            blame: candidate.blame,
            capacity: CapacityRecord::of(&assessment.load, candidate),
            topology: TopologyRecord {
                alternates: assessment.alternates.total,
                available_alternates: assessment.alternates.available,
                sole_route: assessment.alternates.sole_route(),
                risk_group,
            },
            health: HealthRecord {
                p99_latency_ms: health.p99_latency_ms,
                jitter_ms: health.jitter_ms,
                mean_drop_rate: health.mean_drop_rate,
                sample_count: health.sample_count,
                bandwidth_ratio: health.bandwidth_ratio,
                failed_bytes: health.failed_bytes,
                age_ms: candidate.health_age_ms,
                evidence: candidate.evidence,
            },
            selection_policy: None,
            selection_vector: SelectionVector::EMPTY,
            chosen: false,
            gateway_cost_ms: None,
            agent_cost_ms: None,
            detail: None,
            skipped_reason: None,
        }
    }

    /// Records the candidate's rank, and the reason that it ranks behind `best`. If its transfer would be late or its
    /// engine is silent, that is noted in `detail`.
    #[inline]
    fn rank(&mut self, candidate: &Candidate, rank: Option<&Rank>, best: Option<&Rank>) {
        if let Some(rank) = rank {
            self.selection_policy = Some(rank.policy);
            self.selection_vector = rank.vector;
            self.skipped_reason = best.map(|best| rank.behind(best));
            if let Some(late) = rank.late {
                self.detail = Some(late.describe().into());
            }
        }
        if candidate.engine_silent {
            self.detail = Some(SILENT.into());
        }
    }
}

impl Serialize for CandidateRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Written::from(self).serialize(serializer)
    }
}

impl Serialize for Chosen {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        WrittenChosen::from(self).serialize(serializer)
    }
}

impl CapacityRecord {
    /// Converts back to the form that a decision reads.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            active_sessions: self.active_sessions,
            max_capacity: self.max_capacity,
            soft_limit: self.soft_limit,
            utilization: self.utilization,
            remaining: self.remaining,
            soft_saturated: self.soft_saturated,
            hard_saturated: self.hard_saturated,
        }
    }

    fn of(load: &Load, candidate: &Candidate) -> Self {
        Self {
            active_sessions: load.active_sessions,
            max_capacity: load.max_capacity,
            soft_limit: load.soft_limit,
            utilization: load.utilization,
            remaining: load.remaining,
            soft_saturated: load.soft_saturated,
            hard_saturated: load.hard_saturated,
            token_time_ratio: candidate.token_time_ratio,
            age_ms: candidate.capacity_age_ms,
        }
    }
}
