//! What members report beside their [`Report`](super::Report), whose fields are fixed.

use std::collections::BTreeMap;

use super::Readings;
use super::failures::{Failures, WrongOutput};
use crate::base::model::NodeName;
use crate::cores::nics::NicsByHost;
use crate::cores::routing::{Coverage, Diagnosis};

#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) failures: BTreeMap<NodeName, Failures>,
    pub(crate) wrong: Vec<WrongOutput>,
    pub(crate) nics: NicsByHost,
    pub(crate) diagnoses: Vec<Diagnosis>,
    /// One for each gateway.
    pub(crate) coverage: Vec<Coverage>,
    pub(crate) readings: Readings,
}

impl Evidence {
    /// Whether the clients use another router than Seam's gateways.
    pub(crate) fn is_watching(&self) -> bool {
        !self.coverage.is_empty() && self.coverage.iter().all(|it| it.is_watching)
    }
}
