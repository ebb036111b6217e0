//! Counts a retrial's results by chooser and class.

use std::collections::BTreeMap;

use seam_cores::policy::explain::explain_candidate;
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{PathId, PathState, Workload, WorkloadName};
use serde::Serialize;

use super::histogram::Histogram;
use super::pending::{Change, Observed, PendingRequest, Rule};
use super::{Chooser, Imported, MAX_CHANGES, Report, ThresholdChange, chosen_path};
use crate::replay::summary::percent;

/// The results of one chooser. Path states are always judged by the recorded rules, whichever chooser the row is for.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The source of the choices.
    pub chooser: Chooser,
    /// All requests.
    pub requests: u64,
    /// Requests for which nothing was chosen.
    pub refused: u64,
    /// Requests for which the choice differs from the recorded rules' first choice.
    pub differs: u64,
    /// Strict requests.
    pub strict: u64,
    /// The percentage of strict requests on a HEALTHY path.
    pub strict_on_healthy_pct: Option<f64>,
    /// Strict requests on a path that is neither HEALTHY nor RESTORED.
    pub strict_on_degraded: u64,
    /// Tolerant requests.
    pub tolerant: u64,
    /// The percentage of tolerant requests on a degraded path.
    pub tolerant_on_degraded_pct: Option<f64>,
    /// Tolerant requests on a HEALTHY path.
    pub tolerant_on_healthy: u64,
    /// Always 0: a request that is not strict is tolerant.
    pub neither: u64,
    /// The median latency that the next probe of each chosen path measured, in milliseconds. It is accurate to within
    /// 2.2 %.
    pub observed_p50_ms: Option<f64>,
    /// The 99th percentile of that latency.
    pub observed_p99_ms: Option<f64>,
    /// Choices of paths whose next probe was lost.
    pub observed_lost: u64,
    /// Choices of paths that were not probed soon enough to know.
    pub not_observed: u64,
}

/// One chooser's results for one class.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ClassRow {
    /// The class.
    pub workload: WorkloadName,
    /// The results.
    #[serde(flatten)]
    pub row: Row,
}

#[derive(Debug, Default)]
pub(super) struct Tallies {
    /// Whether the requests are the recorded ones.
    recorded: bool,
    rows: BTreeMap<Chooser, Tally>,
    classes: BTreeMap<(WorkloadName, Chooser), Tally>,
    requests: u64,
    as_first_chosen: u64,
    estimates: u64,
    first_change: Option<u64>,
    /// Whether a choice has changed in this incarnation.
    diverged: bool,
    changes: Vec<Change>,
    changes_left_out: u64,
    classes_left_out: u64,
    not_decided: u64,
    thresholds: Vec<ThresholdChange>,
}

/// The maximum number of threshold changes that are listed. One threshold can appear several times, because nodes may
/// have recorded different values for it.
const MAX_THRESHOLDS: usize = 256;
/// The maximum number of rows by class and chooser.
const MAX_CLASS_ROWS: usize = 16_384;

impl Tallies {
    /// Creates empty tallies. `recorded` says that the requests come from the journal, not from an imported trace. In
    /// that case, requests without a recorded decision are left out.
    pub(super) fn new(recorded: bool) -> Self {
        Self { recorded, ..Self::default() }
    }

    /// Adds threshold changes, ignoring repeats from other incarnations and snapshots.
    pub(super) fn changes(&mut self, changes: Vec<ThresholdChange>) {
        for change in changes {
            if self.thresholds.len() < MAX_THRESHOLDS && !self.thresholds.contains(&change) {
                self.thresholds.push(change);
            }
        }
    }

    pub(super) fn next_incarnation(&mut self) {
        self.diverged = false;
    }

    pub(super) fn count(&mut self, closed: &PendingRequest) {
        if self.recorded && closed.recorded.is_empty() {
            self.not_decided += 1;
            return;
        }
        let decided = &closed.decided;
        let seam = chosen_path(&decided.seam);
        let recorded = closed.recorded.first().map(|record| chosen_path(record));
        self.requests += 1;
        self.as_first_chosen += u64::from(recorded.as_ref() == Some(&seam));
        self.estimates += u64::from(self.diverged);
        if let Some(changed) = &decided.changed
            && changed.as_deref().ok().and_then(chosen_path) != seam
        {
            // Keep the earliest time: an incarnation that is processed later may have run earlier.
            self.first_change =
                Some(self.first_change.map_or(decided.at.wall_ms, |first| first.min(decided.at.wall_ms)));
            if self.changes.len() < MAX_CHANGES {
                self.changes.push(change(closed, changed.as_deref(), self.diverged))
            } else {
                self.changes_left_out += 1
            }
            self.diverged = true;
        }
        let choices = decided.choices.iter().map(|(chooser, path)| (*chooser, path));
        let recorded = recorded.as_ref().map(|path| (Chooser::Recorded, path));
        for (chooser, path) in recorded.into_iter().chain(choices) {
            let class = (decided.seam.workload.name.clone(), chooser);
            self.rows.entry(chooser).or_default().count(closed, path.as_ref(), *path != seam);
            if self.classes.len() < MAX_CLASS_ROWS || self.classes.contains_key(&class) {
                self.classes.entry(class).or_default().count(closed, path.as_ref(), *path != seam);
            } else {
                self.classes_left_out += 1;
            }
        }
    }

    pub(super) fn report(self, not_tried: u64, imported: Option<Imported>) -> Report {
        let row = |((workload, chooser), tally): ((WorkloadName, Chooser), Tally)| ClassRow {
            workload,
            row: tally.row(chooser),
        };
        Report {
            requests: self.requests,
            thresholds_changed: self.thresholds,
            imported,
            not_tried,
            as_first_chosen: self.as_first_chosen,
            estimates: self.estimates,
            first_change: self.first_change,
            choosers: self.rows.into_iter().map(|(chooser, tally)| tally.row(chooser)).collect(),
            classes: self.classes.into_iter().map(row).collect(),
            changes: self.changes,
            changes_left_out: self.changes_left_out,
            classes_left_out: self.classes_left_out,
            not_decided: self.not_decided,
        }
    }
}

#[derive(Debug, Default)]
struct Tally {
    requests: u64,
    refused: u64,
    differs: u64,
    strict: u64,
    strict_on_healthy: u64,
    strict_on_degraded: u64,
    tolerant: u64,
    tolerant_on_degraded: u64,
    tolerant_on_healthy: u64,
    observed: Histogram,
    observed_lost: u64,
    not_observed: u64,
}

impl Tally {
    fn count(&mut self, closed: &PendingRequest, chosen: Option<&PathId>, differs: bool) {
        let workload: &Workload = &closed.decided.seam.workload;
        let strict = workload.is_strict();
        let tolerant = !workload.is_strict();
        self.requests += 1;
        self.differs += u64::from(differs);
        self.strict += u64::from(strict);
        self.tolerant += u64::from(tolerant);
        let Some(path) = chosen else {
            self.refused += 1;
            return;
        };
        let state = state_of(closed, path);
        self.strict_on_healthy += u64::from(strict && state == Some(PathState::Healthy));
        let healthy_or_restored = matches!(state, Some(PathState::Healthy | PathState::Restored));
        self.strict_on_degraded += u64::from(strict && !healthy_or_restored);
        self.tolerant_on_degraded += u64::from(tolerant && state.is_some_and(PathState::is_degraded));
        self.tolerant_on_healthy += u64::from(tolerant && state == Some(PathState::Healthy));
        match closed.observed(path) {
            Some(Observed::Took(latency_ms)) => self.observed.add(latency_ms),
            Some(Observed::Lost) => self.observed_lost += 1,
            None => self.not_observed += 1,
        }
    }

    fn row(&self, chooser: Chooser) -> Row {
        Row {
            chooser,
            requests: self.requests,
            refused: self.refused,
            differs: self.differs,
            strict: self.strict,
            strict_on_healthy_pct: percent(self.strict_on_healthy, self.strict),
            strict_on_degraded: self.strict_on_degraded,
            tolerant: self.tolerant,
            tolerant_on_degraded_pct: percent(self.tolerant_on_degraded, self.tolerant),
            tolerant_on_healthy: self.tolerant_on_healthy,
            neither: 0,
            observed_p50_ms: self.observed.quantile(0.50),
            observed_p99_ms: self.observed.quantile(0.99),
            observed_lost: self.observed_lost,
            not_observed: self.not_observed,
        }
    }
}

/// A path's state under the recorded rules when the request arrived.
fn state_of(closed: &PendingRequest, path: &PathId) -> Option<PathState> {
    let records = std::iter::once(&closed.decided.seam).chain(closed.recorded.first());
    let mut candidates = records.flat_map(|record| &record.candidates);
    candidates.find(|candidate| candidate.target.path.as_ref() == Some(path)).map(|candidate| candidate.path_state)
}

fn change(closed: &PendingRequest, changed: Result<&DecisionRecord, &String>, estimate: bool) -> Change {
    let decided = &closed.decided;
    let from = chosen_path(&decided.seam);
    let to = changed.ok().and_then(chosen_path);
    let now = from.as_ref().and_then(|path| judged(changed.ok()?, path));
    let then = to.as_ref().and_then(|path| judged(&decided.seam, path));
    let judged = [("changed rules:", &now), ("recorded rules:", &then)];
    let why: Vec<String> = match changed {
        Ok(_) => judged.iter().filter_map(|(when, verdict)| Some(format!("{when} {}", verdict.as_ref()?.0))).collect(),
        Err(problem) => vec![format!("changed rules: refused, {problem}")],
    };
    Change {
        at: decided.at.wall_ms,
        request_id: decided.request_id.clone(),
        workload: decided.seam.workload.name.clone(),
        from: from.map(|path| path.to_string()),
        to: to.map(|path| path.to_string()),
        why: why.join("; "),
        now: now.map(|(_, rule)| rule),
        then: then.map(|(_, rule)| rule),
        estimate,
    }
}

/// A decision's verdict on a path, as text and as reason codes.
fn judged(record: &DecisionRecord, path: &PathId) -> Option<(String, Rule)> {
    let candidate = record.candidates.iter().find(|candidate| candidate.target.path.as_ref() == Some(path))?;
    let rule = Rule { code: candidate.code, skipped_reason: candidate.skipped_reason };
    let codes = match rule.skipped_reason {
        Some(skipped) => format!("{}, {skipped}", rule.code),
        None => rule.code.to_string(),
    };
    Some((format!("{} ({codes})", explain_candidate(record, path)?), rule))
}
