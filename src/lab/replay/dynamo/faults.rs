//! Keeps the findings of a whole trace, one for each part, however often its fault has come and gone.

use std::collections::BTreeMap;

use super::report::Finding;
use crate::base::model::PathState;
use crate::cores::routing::recorded::{RecordedPaths, Route};

const MAX_FINDINGS: usize = 1_024;

#[derive(Default)]
pub(super) struct Faults {
    /// By the transfers that each is about.
    findings: BTreeMap<String, Finding>,
    /// Those that last, each with the route of a late transfer.
    open: BTreeMap<String, Route>,
    /// The times that a fault was found and did not fit.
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
            // The path is still gray, so more transfers have only moved the blame, as from a pair to its sender.
            if paths.state(example) != PathState::Healthy {
                finding.times -= 1;
            }
            if finding.times == 0 {
                self.findings.remove(&scope);
            }
        }
    }

    /// Oldest first.
    pub(super) fn into_findings(self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.findings.into_values());
        findings.sort_by_key(|finding| finding.from_ms);
        findings
    }
}
