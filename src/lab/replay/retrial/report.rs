//! The results of a retrial.

use seam_cores::policy::explain::explain_candidate;
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::select::Skipped;
use seam_types::model::{PathId, Reason, RequestId, WorkloadName};
use serde::Serialize;

use super::import::Imported;
use super::request::{Request, candidate_on, chosen_path};
use super::rules::ThresholdChange;
use crate::replay::choice::Chooser;
use crate::replay::tally::{Counts, Tally, percent};

/// The maximum number of changes listed; the rest are counted.
const MAX_CHANGES: usize = 10_000;
/// The maximum number of threshold changes that are listed. One threshold can appear several times, because nodes may
/// have recorded different values for it.
const MAX_THRESHOLDS: usize = 256;

/// The result of a retrial.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The number of requests that were decided again.
    pub requests: u64,
    /// The thresholds that differ under the changed rules, with both values.
    #[serde(skip)]
    pub thresholds_changed: Vec<ThresholdChange>,
    /// Counts for the imported trace; `None` if the recorded requests were used.
    pub imported: Option<Imported>,
    /// The number of requests that were skipped because their node's state was unknown. That happens if the node's
    /// journal lacks its beginning or has a gap.
    pub not_tried: u64,
    /// Requests without a recorded decision: repeats of an earlier request, or those at the end of the journal.
    pub not_decided: u64,
    /// Requests whose recorded decision equals the recorded rules' first choice.
    pub as_first_chosen: u64,
    /// Requests that came after a changed choice in the same incarnation. Their results are only estimates, because the
    /// real history would have differed by then.
    pub estimates: u64,
    /// The earliest time at which the changed rules chose differently, in milliseconds since the Unix epoch.
    pub first_change: Option<u64>,
    /// The results per chooser, over all classes.
    pub choosers: Vec<Row>,
    /// The results per class and chooser.
    pub classes: Vec<Row>,
    /// The requests for which the changed rules choose differently, at most 10,000.
    pub changes: Vec<Change>,
    /// The number of changes beyond that limit.
    pub changes_left_out: u64,
    /// Choices omitted from `classes` because there are too many classes.
    pub classes_left_out: u64,
}

/// The results of one chooser. Path states are always judged by the recorded rules, whichever chooser the row is for.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The source of the choices.
    pub chooser: Chooser,
    /// The class that the row covers; `None` if it covers all classes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload: Option<WorkloadName>,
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
    /// 5 %.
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

impl Report {
    /// Adds threshold changes, ignoring repeats from other incarnations and snapshots.
    pub(super) fn add_thresholds(&mut self, changes: Vec<ThresholdChange>) {
        for change in changes {
            if self.thresholds_changed.len() < MAX_THRESHOLDS && !self.thresholds_changed.contains(&change) {
                self.thresholds_changed.push(change);
            }
        }
    }

    /// Lists a request that the changed rules do not send over `from`.
    pub(super) fn add_change(&mut self, request: &Request, from: Option<&PathId>, estimate: bool) {
        let decisions = &request.decisions;
        // Keep the earliest time: an incarnation that is processed later may have run earlier.
        self.first_change = Some(self.first_change.map_or(decisions.at, |first| first.min(decisions.at)));
        if self.changes.len() >= MAX_CHANGES {
            self.changes_left_out += 1;
            return;
        }
        let to = decisions.changed.as_deref().and_then(chosen_path);
        let now = from.and_then(|path| judged(decisions.changed.as_deref()?, path));
        let then = to.and_then(|path| judged(&decisions.seam, path));
        let mut why = Vec::from_iter(decisions.refused.iter().map(|why| format!("changed rules: refused, {why}")));
        why.extend(now.iter().map(|(text, _)| format!("changed rules: {text}")));
        why.extend(then.iter().map(|(text, _)| format!("recorded rules: {text}")));
        self.changes.push(Change {
            at: decisions.at,
            request_id: request.id.clone(),
            workload: decisions.seam.workload.name.clone(),
            from: from.map(PathId::to_string),
            to: to.map(PathId::to_string),
            why: why.join("; "),
            now: now.map(|(_, rule)| rule),
            then: then.map(|(_, rule)| rule),
            estimate,
        });
    }
}

impl Row {
    pub(super) fn new(workload: Option<WorkloadName>, chooser: Chooser, counts: &Counts) -> Self {
        let Tally { strict, tolerant } = counts.tally;
        Self {
            chooser,
            workload,
            requests: counts.tally.requests(),
            refused: counts.tally.no_path(),
            differs: counts.differs,
            strict: strict.total(),
            strict_on_healthy_pct: percent(strict.never_degraded(), strict.total()),
            strict_on_degraded: strict.degraded + strict.not_measured,
            tolerant: tolerant.total(),
            tolerant_on_degraded_pct: percent(tolerant.degraded, tolerant.total()),
            tolerant_on_healthy: tolerant.never_degraded(),
            neither: 0,
            observed_p50_ms: counts.probe_quantile_ms(0.50),
            observed_p99_ms: counts.probe_quantile_ms(0.99),
            observed_lost: counts.probes_lost,
            not_observed: counts.not_probed,
            tally: counts.tally,
        }
    }
}

/// A decision's verdict on a path, as text and as reason codes.
fn judged(record: &DecisionRecord, path: &PathId) -> Option<(String, Rule)> {
    let candidate = candidate_on(record, path)?;
    let rule = Rule { code: candidate.code, skipped_reason: candidate.skipped_reason };
    let codes = match rule.skipped_reason {
        Some(skipped) => format!("{}, {skipped}", rule.code),
        None => rule.code.to_string(),
    };
    Some((format!("{} ({codes})", explain_candidate(record, path)?), rule))
}
