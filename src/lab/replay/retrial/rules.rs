//! Overrides for the recorded rules in a retrial.

use std::sync::Arc;

use seam_config::PolicyText;
use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use seam_cores::{health, policy};
use seam_types::model::Profile;
use serde::Serialize;

use crate::replay::class_changes::ClassChanges;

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

impl ThresholdChange {
    /// Lists the thresholds that differ.
    #[must_use]
    pub fn between(recorded: &Thresholds, changed: &Thresholds) -> Vec<Self> {
        let all = ThresholdField::ALL.iter();
        let all =
            all.map(|field| Self { name: field.name, recorded: field.get(recorded), changed: field.get(changed) });
        all.filter(|it| it.recorded.to_bits() != it.changed.to_bits()).collect()
    }
}

/// Changes to the recorded rules.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// The profile. If it differs from the recorded one, thresholds start from its defaults.
    pub profile: Option<Profile>,
    /// A file with only a policy table changes the keys and classes that it names. A whole configuration replaces all
    /// recorded ones, so that a request of a class that it does not define is refused.
    pub file: Option<PolicyText>,
    /// The classes of that file, and single limits. They also replace the classes that a gateway has sent.
    pub classes: ClassChanges,
}

impl Rules {
    /// Takes the profile and the classes from `file`. `profile` overrides the file's.
    #[must_use]
    pub fn new(profile: Option<Profile>, file: Option<PolicyText>) -> Self {
        let Some(file) = file else { return Self { profile, ..Self::default() } };
        let in_effect = profile.unwrap_or(file.policy.profile);
        let is_set = profile.is_some() || file.said.as_ref().is_none_or(|said| said.profile);
        let profile = if is_set { Some(in_effect) } else { None };
        Self { profile, classes: ClassChanges::of(&file), file: Some(file.under(in_effect)) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.profile.is_none() && self.file.is_none() && self.classes.is_empty()
    }

    pub(super) fn health(&self, recorded: health::Settings) -> health::Settings {
        health::Settings {
            profile: self.profile.unwrap_or(recorded.profile),
            thresholds: self.thresholds(recorded.profile, recorded.thresholds),
            ..recorded
        }
    }

    pub(super) fn policy(&self, mut settings: policy::Settings) -> policy::Settings {
        settings.thresholds = self.thresholds(settings.profile, settings.thresholds);
        settings.profile = self.profile.unwrap_or(settings.profile);
        if let Some(PolicyText { policy, said, classes, .. }) = &self.file {
            if said.as_ref().is_none_or(|said| said.max_excluded_fraction) {
                settings.max_excluded_fraction = policy.max_excluded_fraction;
            }
            settings.workloads.retain(|known| said.is_some() && classes.iter().all(|(it, _)| it.name != known.name));
            settings.workloads.extend(classes.iter().map(|(class, _)| Arc::new(class.clone())));
        }
        for class in &mut settings.workloads {
            if let Some(change) = self.classes.get(&class.name) {
                *class = Arc::new(change.class(class));
            }
        }
        settings
    }

    pub(super) fn thresholds(&self, recorded_profile: Profile, recorded: Thresholds) -> Thresholds {
        let mut thresholds = match self.profile {
            Some(other) if other != recorded_profile => Thresholds::of(other),
            _ => recorded,
        };
        let Some(PolicyText { policy, said, .. }) = &self.file else { return thresholds };
        let Some(said) = said else { return policy.thresholds.clone() };
        for field in said.thresholds.iter().filter_map(|name| ThresholdField::named(name)) {
            // Cannot fail: the thresholds were validated as a whole.
            let _ = field.set(&mut thresholds, field.get(&policy.thresholds));
        }
        thresholds
    }
}
