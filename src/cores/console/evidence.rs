//! What members report beside their [`Report`](super::Report), whose fields are fixed.

use std::collections::{BTreeMap, BTreeSet};

use super::Readings;
use super::failures::{Failures, WrongOutput};
use crate::base::model::NodeName;
use crate::cores::nics::NicsByHost;
use crate::cores::routing::{Coverage, Diagnosis, Topic};

#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) failures: BTreeMap<NodeName, Failures>,
    pub(crate) wrong: Vec<WrongOutput>,
    pub(crate) nics: NicsByHost,
    pub(crate) diagnoses: Vec<Diagnosis>,
    /// Other members' words for the same faults.
    pub(crate) repeated: Vec<Diagnosis>,
    /// One for each gateway.
    pub(crate) coverage: Vec<Coverage>,
    pub(crate) readings: Readings,
    /// The hosts that are known to be drained, even if they send no report.
    pub(crate) drained: BTreeSet<NodeName>,
}

impl Evidence {
    /// Adds one member's diagnoses. Gateways word one fault of transfers with different figures, so only the first that
    /// blames some engines is kept.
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

    /// Whether the clients use another router than Seam's gateways.
    pub(crate) fn is_watching(&self) -> bool {
        !self.coverage.is_empty() && self.coverage.iter().all(|it| it.is_watching)
    }
}
