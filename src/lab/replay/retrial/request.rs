//! One request of a retrial: Seam's decisions for it, and the paths that it could have taken.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_types::core::Mono;
use seam_types::model::{NodeName, PathId, RequestId};
use serde::Serialize;

use crate::replay::choice::{Candidate, Chooser, Outcome};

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
    pub others: Vec<OtherChoice>,
}

/// One policy's choice.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OtherChoice {
    /// The policy.
    pub chooser: Chooser,
    /// The path; none if it chooses nothing.
    pub path: Option<String>,
}

pub(super) struct Request {
    pub(super) id: RequestId,
    pub(super) arrival: Mono,
    pub(super) decisions: Explained,
    /// The hosts that the request's gateway could not use.
    pub(super) unavailable: BTreeSet<NodeName>,
    /// The result of each path's first probe after the request.
    pub(super) probes: BTreeMap<PathId, Outcome>,
}

impl Request {
    /// Seam's picks: as recorded, under the recorded rules, and under the changed ones.
    ///
    /// A replay holds no leases, so it does not see the loads by which the agent ranked paths that are otherwise alike.
    /// Among such paths, the recorded choice therefore stands.
    pub(super) fn picks(&self) -> Vec<(Chooser, Option<&PathId>)> {
        let Explained { recorded, seam, changed, refused, .. } = &self.decisions;
        let recorded = recorded.first().map(|record| chosen_path(record));
        let replayed = chosen_path(seam);
        let first = if is_alike(seam, recorded.flatten()) { recorded.flatten() } else { replayed };
        let mut picks = Vec::from_iter(recorded.map(|path| (Chooser::Recorded, path)));
        picks.push((Chooser::Seam, first));
        if let Some(changed) = changed {
            let path = chosen_path(changed);
            picks.push((Chooser::Changed, if path == replayed && is_alike(changed, first) { first } else { path }));
        } else if refused.is_some() {
            picks.push((Chooser::Changed, None));
        }
        picks
    }

    /// The candidates under the recorded rules.
    pub(super) fn candidates(&self) -> Vec<Candidate<'_, &PathId>> {
        self.decisions.seam.candidates.iter().filter_map(|record| self.candidate(record)).collect()
    }

    /// A path in its state under the recorded rules. One that only the changed rules know counts as not measured.
    pub(super) fn judge(&self, path: &PathId) -> Option<Candidate<'_, &PathId>> {
        let Explained { recorded, seam, changed, .. } = &self.decisions;
        match candidate_on(seam, path).or_else(|| candidate_on(recorded.first()?, path)) {
            Some(record) => self.candidate(record),
            None => Some(Candidate { is_measured: false, ..self.candidate(candidate_on(changed.as_ref()?, path)?)? }),
        }
    }

    fn candidate<'a>(&self, record: &'a CandidateRecord) -> Option<Candidate<'a, &'a PathId>> {
        let path = record.target.path.as_ref()?;
        let is_available = record.target.node.as_ref().is_none_or(|host| !self.unavailable.contains(host));
        Some(Candidate {
            path,
            name: path.to_string().into(),
            state: record.path_state,
            gfs: record.gfs,
            latency_ms: record.health.p99_latency_ms,
            load: record.capacity.load(),
            is_measured: true,
            is_admitted: record.admissible,
            is_up: record.path_state.carries() && !record.capacity.hard_saturated && is_available,
            outcome: self.probes.get(path).copied().unwrap_or(Outcome::Unknown),
        })
    }
}

pub(super) fn chosen_path(record: &DecisionRecord) -> Option<&PathId> {
    record.chosen.as_ref()?.path.as_ref()
}

pub(super) fn candidate_on<'a>(record: &'a DecisionRecord, path: &PathId) -> Option<&'a CandidateRecord> {
    record.candidates.iter().find(|candidate| candidate.target.path.as_ref() == Some(path))
}

/// Whether a decision admits this path, and finds it in the same state as the path that it has chosen.
fn is_alike(record: &DecisionRecord, path: Option<&PathId>) -> bool {
    let Some(chosen) = record.candidates.iter().find(|it| it.chosen) else { return false };
    let other = path.and_then(|path| candidate_on(record, path));
    other.is_some_and(|it| it.admissible && it.path_state == chosen.path_state)
}
