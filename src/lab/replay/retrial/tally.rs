//! Counts a retrial's results by chooser and class.

use seam_cores::policy::explain::explain_candidate;
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{PathId, PathState, WorkloadName};
use serde::Serialize;

use super::histogram::Histogram;
use super::pending::{Change, Observed, PendingRequest, Rule};
use super::{Chooser, Imported, MAX_CHANGES, Report, ThresholdChange, chosen_path};
use crate::replay::summary::percent;
use crate::replay::tally::{Place, Rows, Tally};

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
    /// The counts behind these figures.
    #[serde(skip)]
    pub tally: Tally,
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
    rows: Rows<Counts>,
    requests: u64,
    as_first_chosen: u64,
    estimates: u64,
    first_change: Option<u64>,
    /// Whether a choice has changed in this incarnation.
    diverged: bool,
    changes: Vec<Change>,
    changes_left_out: u64,
    not_decided: u64,
    thresholds: Vec<ThresholdChange>,
}

/// The maximum number of threshold changes that are listed. One threshold can appear several times, because nodes may
/// have recorded different values for it.
const MAX_THRESHOLDS: usize = 256;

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
        let recorded = closed.recorded.first().map(|record| chosen_path(record));
        let replayed = chosen_path(&decided.seam);
        let seam = first_choice(closed);
        self.requests += 1;
        self.as_first_chosen += u64::from(recorded.as_ref() == Some(&seam));
        self.estimates += u64::from(self.diverged);
        let mut choices = Vec::from_iter(recorded.map(|path| (Chooser::Recorded, path)));
        for (chooser, path) in &decided.choices {
            let is_unchanged = match (chooser, &decided.changed) {
                (Chooser::Seam, _) => true,
                (Chooser::Changed, Some(Ok(changed))) => *path == replayed && is_alike(changed, seam.as_ref()),
                _ => false,
            };
            choices.push((*chooser, if is_unchanged { seam.clone() } else { path.clone() }));
        }
        for (chooser, path) in choices {
            let differs = path != seam;
            self.rows.count(&decided.seam.workload.name, chooser, |row| row.count(closed, path.as_ref(), differs));
            if let (Chooser::Changed, true, Some(changed)) = (chooser, differs, &decided.changed) {
                self.list_change(change(closed, seam.clone(), changed.as_deref(), self.diverged));
            }
        }
    }

    fn list_change(&mut self, change: Change) {
        // Keep the earliest time: an incarnation that is processed later may have run earlier.
        self.first_change = Some(self.first_change.map_or(change.at, |first| first.min(change.at)));
        if self.changes.len() < MAX_CHANGES {
            self.changes.push(change);
        } else {
            self.changes_left_out += 1;
        }
        self.diverged = true;
    }

    pub(super) fn report(self, not_tried: u64, imported: Option<Imported>) -> Report {
        let Rows { of_choosers, of_classes, left_out } = self.rows;
        let classes = of_classes.into_iter();
        Report {
            requests: self.requests,
            thresholds_changed: self.thresholds,
            imported,
            not_tried,
            as_first_chosen: self.as_first_chosen,
            estimates: self.estimates,
            first_change: self.first_change,
            choosers: of_choosers.into_iter().map(|(chooser, counts)| counts.row(chooser)).collect(),
            classes: classes
                .map(|((workload, chooser), counts)| ClassRow { workload, row: counts.row(chooser) })
                .collect(),
            changes: self.changes,
            changes_left_out: self.changes_left_out,
            classes_left_out: left_out,
            not_decided: self.not_decided,
        }
    }
}

#[derive(Debug, Default)]
struct Counts {
    tally: Tally,
    differs: u64,
    observed: Histogram,
    observed_lost: u64,
    not_observed: u64,
}

impl Counts {
    fn count(&mut self, closed: &PendingRequest, chosen: Option<&PathId>, differs: bool) {
        let is_strict = closed.decided.seam.workload.is_strict();
        self.differs += u64::from(differs);
        let Some(path) = chosen else { return self.tally.count(is_strict, Place::Nowhere) };
        self.tally.count(is_strict, state_of(closed, path).map_or(Place::NotMeasured, Place::On));
        match closed.observed(path) {
            Some(Observed::Took(latency_ms)) => self.observed.add(latency_ms),
            Some(Observed::Lost) => self.observed_lost += 1,
            None => self.not_observed += 1,
        }
    }

    fn row(&self, chooser: Chooser) -> Row {
        let Tally { strict, tolerant } = self.tally;
        Row {
            chooser,
            requests: self.tally.requests(),
            refused: self.tally.no_path(),
            differs: self.differs,
            strict: strict.total(),
            strict_on_healthy_pct: percent(strict.never_degraded(), strict.total()),
            strict_on_degraded: strict.degraded + strict.not_measured,
            tolerant: tolerant.total(),
            tolerant_on_degraded_pct: percent(tolerant.degraded, tolerant.total()),
            tolerant_on_healthy: tolerant.never_degraded(),
            neither: 0,
            observed_p50_ms: self.observed.quantile(0.50),
            observed_p99_ms: self.observed.quantile(0.99),
            observed_lost: self.observed_lost,
            not_observed: self.not_observed,
            tally: self.tally,
        }
    }
}

/// Seam's first choice under the recorded rules. A replay holds no leases, so it does not see the loads by which the
/// agent ranked paths that are otherwise alike. Among such paths, the recorded choice therefore stands.
fn first_choice(closed: &PendingRequest) -> Option<PathId> {
    let replayed = &closed.decided.seam;
    let recorded = closed.recorded.first().and_then(|record| chosen_path(record));
    if is_alike(replayed, recorded.as_ref()) { recorded } else { chosen_path(replayed) }
}

/// Whether a decision admits this path, and finds it in the same state as the path that it has chosen.
fn is_alike(record: &DecisionRecord, path: Option<&PathId>) -> bool {
    let Some(chosen) = record.candidates.iter().find(|it| it.chosen) else { return false };
    let mut alike = record.candidates.iter().filter(|it| it.admissible && it.path_state == chosen.path_state);
    path.is_some() && alike.any(|it| it.target.path.as_ref() == path)
}

/// A path's state under the recorded rules when the request arrived.
fn state_of(closed: &PendingRequest, path: &PathId) -> Option<PathState> {
    let records = std::iter::once(&closed.decided.seam).chain(closed.recorded.first());
    let mut candidates = records.flat_map(|record| &record.candidates);
    candidates.find(|candidate| candidate.target.path.as_ref() == Some(path)).map(|candidate| candidate.path_state)
}

fn change(
    closed: &PendingRequest,
    from: Option<PathId>,
    changed: Result<&DecisionRecord, &String>,
    estimate: bool,
) -> Change {
    let decided = &closed.decided;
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
