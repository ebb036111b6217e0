//! The evidence of faults in the members' reports, merged over the mesh.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::nics::NicsByHost;
use seam_router::Coverage;
use seam_types::diagnosis::{Diagnosis, Topic};
use seam_types::model::NodeName;

use super::failures::{Failures, WrongOutput};
use super::{Readings, Report};

#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) failures: BTreeMap<NodeName, Failures>,
    pub(crate) wrong: Vec<WrongOutput>,
    pub(crate) nics: NicsByHost,
    pub(crate) diagnoses: Vec<Diagnosis>,
    /// The diagnoses that describe a fault already in `diagnoses`, but came from another member.
    pub(crate) repeated: Vec<Diagnosis>,
    /// Each gateway's summary of which engines it has measured.
    pub(crate) coverage: Vec<Coverage>,
    pub(crate) readings: Readings,
    /// The hosts that are known to be drained, even if they send no report.
    pub(crate) drained: BTreeSet<NodeName>,
}

impl Evidence {
    /// Moves the evidence out of the report of `node`.
    pub(crate) fn take_from(&mut self, node: &NodeName, report: &mut Report) {
        self.wrong.append(&mut report.wrong_output);
        self.add_diagnoses(std::mem::take(&mut report.diagnoses));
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

    /// Adds one member's diagnoses. Several gateways may report the same transfer fault with different figures, so only
    /// the first diagnosis that blames a given set of engines is kept. The rest go to `repeated`.
    pub(crate) fn add_diagnoses(&mut self, new: Vec<Diagnosis>) {
        let is_same = |one: &Diagnosis, other: &Diagnosis| {
            one.topic == other.topic && one.parts == other.parts && one.alert == other.alert
        };
        let (new, repeated): (Vec<_>, Vec<_>) = new
            .into_iter()
            .partition(|it| it.topic != Topic::Paths || !self.diagnoses.iter().any(|known| is_same(known, it)));
        self.diagnoses.extend(new);
        self.repeated.extend(repeated);
    }

    /// Whether Seam's gateways only watch the engines, while the clients use a different router.
    pub(crate) fn is_watching(&self) -> bool {
        !self.coverage.is_empty() && self.coverage.iter().all(|it| it.is_watching)
    }
}
