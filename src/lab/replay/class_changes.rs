//! The classes that a what-if replay puts in place of those that travelled with the recorded requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::model::{Workload, WorkloadName};
use crate::cores::policy::Costs;
use crate::cores::policy::limits::Limits;
use crate::io::config::PolicyText;

/// Other limits for some classes. All other classes stay as recorded.
#[derive(Clone, Debug, Default)]
pub struct ClassChanges(BTreeMap<WorkloadName, (Arc<Workload>, Limits)>);

impl ClassChanges {
    /// The classes that a file defines. A whole configuration also defines the built-in ones.
    #[must_use]
    pub fn of(file: &PolicyText) -> Self {
        let classes =
            file.classes.iter().map(|(class, limits)| (class.name.clone(), (Arc::new(class.clone()), *limits)));
        Self(classes.collect())
    }

    /// Whether no class is replaced.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, name: &WorkloadName) -> Option<&(Arc<Workload>, Limits)> {
        self.0.get(name)
    }

    /// What a gateway with these classes would have sent to its agent.
    pub(super) fn apply(&self, costs: &Costs) -> Costs {
        match costs.forecast.as_ref().and_then(|forecast| self.get(&forecast.workload.name)) {
            Some((class, limits)) => costs.with_class(Arc::clone(class), limits.transfer_sla_ms),
            None => costs.clone(),
        }
    }
}
