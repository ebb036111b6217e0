//! Overrides for the recorded rules in a retrial.

use std::sync::Arc;

use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use seam_cores::{health, policy};
use seam_types::model::{Profile, Workload};
use serde::Serialize;

/// One threshold that is changed.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ThresholdChange {
    /// The threshold's name.
    pub name: &'static str,
    /// The recorded value.
    pub recorded: f64,
    /// The value under the changed rules.
    pub changed: f64,
}

/// Changes to the recorded rules. A field that is `None` stays as recorded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// The profile. If it differs from the recorded one, thresholds start from its defaults.
    pub profile: Option<Profile>,
    /// The new threshold values. Only the thresholds listed in `named` are applied, or all of them if `named` is
    /// `None`.
    pub thresholds: Option<Thresholds>,
    /// The thresholds to change; `None` changes all.
    pub named: Option<Vec<&'static str>>,
    /// The new request classes. If `named` is `Some`, each of them replaces only the recorded class of the same name.
    /// If `named` is `None`, this list replaces all recorded classes, and a request whose class is not in it is
    /// refused.
    pub workloads: Option<Vec<Arc<Workload>>>,
    /// The share of a pool that may be excluded, in [0, 1].
    pub max_excluded_fraction: Option<f64>,
}

impl Rules {
    /// Whether nothing is changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn health(&self, recorded: health::Settings) -> health::Settings {
        health::Settings {
            profile: self.profile.unwrap_or(recorded.profile),
            thresholds: self.thresholds(recorded.profile, recorded.thresholds),
            ..recorded
        }
    }

    pub(super) fn policy(&self, recorded: policy::Settings) -> policy::Settings {
        policy::Settings {
            profile: self.profile.unwrap_or(recorded.profile),
            thresholds: self.thresholds(recorded.profile, recorded.thresholds),
            workloads: self.workloads(recorded.workloads),
            max_excluded_fraction: self.max_excluded_fraction.unwrap_or(recorded.max_excluded_fraction),
            ..recorded
        }
    }

    fn thresholds(&self, profile: Profile, recorded: Thresholds) -> Thresholds {
        let mut base = match self.profile {
            Some(other) if other != profile => Thresholds::of(other),
            _ => recorded,
        };
        match (&self.thresholds, &self.named) {
            (Some(thresholds), None) => thresholds.clone(),
            (Some(thresholds), Some(names)) => {
                for field in names.iter().filter_map(|name| ThresholdField::named(name)) {
                    // Cannot fail: the thresholds were validated as a whole.
                    let _ = field.set(&mut base, field.get(thresholds));
                }
                base
            }
            (None, _) => base,
        }
    }

    fn workloads(&self, recorded: Vec<Arc<Workload>>) -> Vec<Arc<Workload>> {
        let Some(workloads) = &self.workloads else { return recorded };
        if self.named.is_none() {
            return workloads.clone();
        }
        let replaced = |class: &Arc<Workload>| workloads.iter().any(|other| other.name == class.name);
        let kept = recorded.into_iter().filter(|class| !replaced(class));
        kept.chain(workloads.iter().cloned()).collect()
    }

    /// The thresholds that differ from the recorded ones.
    pub(super) fn changes(&self, recorded: &policy::Settings) -> Vec<ThresholdChange> {
        let changed = self.policy(recorded.clone()).thresholds;
        let both = |field: &ThresholdField| (field.get(&recorded.thresholds), field.get(&changed));
        let differs = |field: &&ThresholdField| both(field).0.to_bits() != both(field).1.to_bits();
        let change = |field: &ThresholdField| {
            let (recorded, changed) = both(field);
            ThresholdChange { name: field.name, recorded, changed }
        };
        ThresholdField::ALL.iter().filter(differs).map(change).collect()
    }
}
