//! The data that members send in addition to their [`Report`](super::Report). It is separate because the set of fields
//! in `Report` is fixed.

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
    /// The diagnoses that describe a fault already in `diagnoses`, but came from another member.
    pub(crate) repeated: Vec<Diagnosis>,
    /// Each gateway's summary of which engines it has measured.
    pub(crate) coverage: Vec<Coverage>,
    pub(crate) readings: Readings,
    /// The hosts that are known to be drained, even if they send no report.
    pub(crate) drained: BTreeSet<NodeName>,
}

impl Evidence {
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
