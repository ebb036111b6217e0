//! The evidence of faults in the members' reports, merged over the mesh.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::nics::NicsByHost;
use seam_router::Coverage;
use seam_types::diagnosis::Diagnosis;
use seam_types::model::NodeName;

use super::failures::Failures;
use super::{Readings, Report};

#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) failures: BTreeMap<NodeName, Failures>,
    pub(crate) excluded_engines: Vec<NodeName>,
    pub(crate) nics: NicsByHost,
    pub(crate) diagnoses: Vec<Diagnosis>,
    /// Each gateway's summary of which engines it has measured.
    pub(crate) coverage: Vec<Coverage>,
    pub(crate) readings: Readings,
    /// The hosts that are known to be drained, even if they send no report.
    pub(crate) drained: BTreeSet<NodeName>,
}

impl Evidence {
    /// Moves the evidence out of the report of `node`.
    pub(crate) fn take_from(&mut self, node: &NodeName, report: &mut Report) {
        self.excluded_engines.append(&mut report.excluded_engines);
        self.diagnoses.append(&mut report.diagnoses);
        self.coverage.extend(report.coverage.take());
        if let Some(failures) = report.failures.take() {
            self.failures.insert(node.clone(), failures);
        }
        if !report.nics.is_empty() {
            self.nics.insert(node.clone(), std::mem::take(&mut report.nics));
        }
        if !report.readings.is_empty() {
            self.readings.insert(node.clone(), std::mem::take(&mut report.readings));
        }
    }

    /// Whether Seam's gateways only watch the engines, while the clients use a different router.
    pub(crate) fn is_watching(&self) -> bool {
        !self.coverage.is_empty() && self.coverage.iter().all(|it| it.is_watching)
    }
}
