//! The data that members send in addition to their [`Report`](super::Report). It is separate because the set of fields
//! in `Report` is fixed.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::nics::NicsByHost;
use seam_router::Coverage;
use seam_types::diagnosis::{Diagnosis, Topic};
use seam_types::model::NodeName;

use super::Readings;
use super::failures::{Failures, WrongOutput};

#[derive(Default)]
pub struct Evidence {
    pub failures: BTreeMap<NodeName, Failures>,
    pub wrong: Vec<WrongOutput>,
    pub nics: NicsByHost,
    pub diagnoses: Vec<Diagnosis>,
    /// The diagnoses that describe a fault already in `diagnoses`, but came from another member.
    pub repeated: Vec<Diagnosis>,
    /// Each gateway's summary of which engines it has measured.
    pub coverage: Vec<Coverage>,
    pub readings: Readings,
    /// The hosts that are known to be drained, even if they send no report.
    pub drained: BTreeSet<NodeName>,
}

impl Evidence {
    /// Adds one member's diagnoses. Several gateways may report the same transfer fault with different figures, so only
    /// the first diagnosis that blames a given set of engines is kept. The rest go to `repeated`.
    pub fn add_diagnoses(&mut self, new: Vec<Diagnosis>) {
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
    pub fn is_watching(&self) -> bool {
        !self.coverage.is_empty() && self.coverage.iter().all(|it| it.is_watching)
    }
}
