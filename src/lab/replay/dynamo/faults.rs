//! Collects the findings of a whole trace. Each faulty part of the fleet, such as a worker or a pair of workers, gets
//! one finding, even if its fault clears and recurs.

use std::collections::BTreeMap;

use seam_router::recorded::{RecordedPaths, Route};
use seam_types::model::PathState;

use super::report::Finding;

const MAX_FINDINGS: usize = 1_024;

#[derive(Default)]
pub(super) struct Faults {
    /// The findings, keyed by their scope, which names the affected transfers.
    findings: BTreeMap<String, Finding>,
    /// The faults that are still active, keyed by scope like `findings`. Each value is the route of one late transfer,
    /// which serves as an example of the fault.
    open: BTreeMap<String, Route>,
    /// The number of faults that were dropped because `findings` was full.
    pub(super) left_out: u64,
}

impl Faults {
    pub(super) fn update(&mut self, paths: &RecordedPaths, now_ms: f64) {
        let mut before = std::mem::take(&mut self.open);
        for fault in paths.faults() {
            let is_new = before.remove(&fault.scope).is_none();
            self.open.insert(fault.scope.clone(), fault.example);
            let known = self.findings.get(&fault.scope);
            if known.is_none() && self.findings.len() >= MAX_FINDINGS {
                self.left_out += u64::from(is_new);
                continue;
            }
            let finding = Finding {
                line: fault.diagnosis.line,
                evidence: fault.diagnosis.evidence,
                advice: fault.diagnosis.advice,
                prefill: fault.prefill,
                decode: fault.decode,
                is_loss: fault.is_lost,
                from_ms: known.map_or(fault.since_ms, |known| known.from_ms),
                cleared_ms: None,
                times: known.map_or(1, |known| known.times + u64::from(is_new)),
            };
            self.findings.insert(fault.scope, finding);
        }
        for (scope, example) in before {
            let Some(finding) = self.findings.get_mut(&scope) else { continue };
            finding.cleared_ms = Some(now_ms as u64);
            // This finding is no longer reported. If its example path is still gray, the fault has not ended: later
            // transfers have only moved the blame to another finding, for example from a pair of workers to the sender.
            // In that case, do not count this occurrence of the old finding.
            if paths.state(example) != PathState::Healthy {
                finding.times -= 1;
            }
            if finding.times == 0 {
                self.findings.remove(&scope);
            }
        }
    }

    /// Returns the findings, oldest first.
    pub(super) fn into_findings(self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.findings.into_values());
        findings.sort_by_key(|finding| finding.from_ms);
        findings
    }
}
