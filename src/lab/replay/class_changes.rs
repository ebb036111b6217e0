//! Class overrides for a what-if replay. They replace the class definitions that were recorded with the requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seam_config::PolicyText;
use seam_cores::policy::Input;
use seam_cores::policy::limits::Limits;
use seam_types::model::{Mode, OnNoAdmissible, Workload, WorkloadName};

const KEY_PREFIX: &str = "policy.workloads.";
const MAX_LIMIT: Duration = Duration::from_secs(24 * 3_600);

/// Other limits for some classes. All other classes stay as recorded.
#[derive(Clone, Debug, Default)]
pub struct ClassChanges(BTreeMap<WorkloadName, ClassChange>);

#[derive(Clone, Debug, Default)]
pub(super) struct ClassChange {
    /// The class as a file defines it. `transfer_sla_ms` and `jitter_tolerance`, if set, override the corresponding
    /// limits in this definition.
    definition: Option<(Workload, Limits)>,
    transfer_sla_ms: Option<f64>,
    jitter_tolerance: Option<f64>,
    /// The limit from which `jitter_tolerance` was derived, if it was.
    jitter_limit_ms: Option<f64>,
}

impl ClassChange {
    pub(super) fn definition(&self) -> Option<&Workload> {
        self.definition.as_ref().map(|(class, _)| class)
    }

    pub(super) fn limits(&self, recorded: Limits) -> Limits {
        let limits = self.definition.as_ref().map_or(recorded, |(_, limits)| *limits);
        Limits {
            transfer_sla_ms: self.transfer_sla_ms.unwrap_or(limits.transfer_sla_ms),
            jitter_tolerance: self.jitter_tolerance.unwrap_or(limits.jitter_tolerance),
            ..limits
        }
    }

    pub(super) fn class(&self, recorded: &Workload) -> Workload {
        let class = self.definition().unwrap_or(recorded).clone();
        match self.jitter_tolerance {
            Some(jitter_tolerance) => Workload { jitter_tolerance, jitter_limit_ms: self.jitter_limit_ms, ..class },
            None => class,
        }
    }
}

impl ClassChanges {
    /// Collects the classes that `file` defines. If the file is a complete configuration, these include the built-in
    /// classes.
    #[must_use]
    pub fn of(file: &PolicyText) -> Self {
        let change = |(class, limits): &(Workload, Limits)| {
            let definition = Some((class.clone(), *limits));
            (class.name.clone(), ClassChange { definition, ..ClassChange::default() })
        };
        Self(file.classes.iter().map(change).collect())
    }

    /// Whether a setting of the form `KEY=VALUE` is meant for [`set`](Self::set).
    #[must_use]
    pub fn accepts(setting: &str) -> bool {
        setting.trim_start().starts_with(KEY_PREFIX.trim_end_matches('.'))
    }

    /// Changes one limit of one class, as in `policy.workloads.voice.jitter_limit=80ms`.
    ///
    /// # Errors
    /// A message that names the bad key or value.
    pub fn set(&mut self, setting: &str) -> Result<(), String> {
        let malformed = || {
            format!(
                "found {setting:?}, allowed {KEY_PREFIX}CLASS.LIMIT=VALUE, where LIMIT is transfer_sla, jitter_limit \
                 or jitter_tolerance; --config can change the other keys of a class"
            )
        };
        let (key, value) = setting.split_once('=').ok_or_else(malformed)?;
        let key = key.trim();
        let value = value.trim().trim_matches(['"', '\'']);
        let (class, limit) = key.strip_prefix(KEY_PREFIX).and_then(|it| it.rsplit_once('.')).ok_or_else(malformed)?;
        let duration_ms = || match humantime::parse_duration(value) {
            Ok(duration) if (Duration::from_millis(1)..=MAX_LIMIT).contains(&duration) => {
                Ok(duration.as_secs_f64() * 1e3)
            }
            Ok(_) | Err(_) => Err(format!("{key}: found {value:?}, allowed a duration with its unit, from 1ms to 24h")),
        };
        let change = self.0.entry(class.parse().map_err(|error| format!("{key}: {error}"))?).or_default();
        match limit {
            "transfer_sla" => change.transfer_sla_ms = Some(duration_ms()?),
            "jitter_limit" => {
                change.jitter_limit_ms = Some(duration_ms()?);
                change.jitter_tolerance = change.jitter_limit_ms.map(Limits::tolerance_for);
            }
            "jitter_tolerance" => match value.parse() {
                Ok(tolerance @ 0.0..=1.0) => {
                    (change.jitter_tolerance, change.jitter_limit_ms) = (Some(tolerance), None)
                }
                Ok(_) | Err(_) => return Err(format!("{key}: found {value:?}, allowed a number from 0 to 1")),
            },
            _ => return Err(malformed()),
        }
        Ok(())
    }

    /// Whether no class is changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, name: &WorkloadName) -> Option<&ClassChange> {
        self.0.get(name)
    }

    /// Rewrites a gateway's request to what the gateway would have sent if it had been configured with these classes.
    pub(super) fn apply(&self, mut input: Input) -> Input {
        if let Input::Route { forecast: Some(forecast), .. } | Input::Serve { forecast: Some(forecast), .. } =
            &mut input
            && let Some(change) = self.get(&forecast.workload.name)
        {
            let forecast = Arc::make_mut(forecast);
            forecast.transfer_sla_ms = change.limits(forecast.limits()).transfer_sla_ms;
            forecast.workload = Arc::new(change.class(&forecast.workload));
        }
        input
    }
}

/// Builds a class from a recorded name and limits. The fields that are not recorded get defaults.
pub(super) fn class_with(name: WorkloadName, limits: Limits) -> Workload {
    Workload {
        name,
        criticality: limits.criticality,
        // `transfer_sla` defaults to `latency_sla`, so it is the best guess.
        latency_sla_ms: limits.transfer_sla_ms,
        jitter_tolerance: limits.jitter_tolerance,
        jitter_limit_ms: None,
        sync_frequency: 0.0,
        checkpoint_size_mb: 0.0,
        is_release_path: false,
        is_prefill_decode_strict: false,
        mode: Mode::default(),
        on_no_admissible: OnNoAdmissible::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_limit_changes_and_the_others_stay_as_recorded() {
        let recorded = Limits { criticality: 0.8, transfer_sla_ms: 70.0, jitter_tolerance: 0.1 };
        for (setting, expected) in [
            ("policy.workloads.voice.jitter_limit=500ms", Limits { jitter_tolerance: 0.5, ..recorded }),
            ("policy.workloads.voice.jitter_tolerance=1", Limits { jitter_tolerance: 1.0, ..recorded }),
            ("policy.workloads.voice.transfer_sla = \"2s\"", Limits { transfer_sla_ms: 2_000.0, ..recorded }),
        ] {
            let mut changes = ClassChanges::default();
            changes.set(setting).unwrap();
            assert_eq!(changes.get(&"voice".parse().unwrap()).unwrap().limits(recorded), expected, "{setting}");
        }
    }

    #[test]
    fn a_bad_key_or_value_is_named() {
        for (setting, expected) in [
            ("policy.workloads[0].jitter_limit=1s", "allowed policy.workloads.CLASS.LIMIT=VALUE"),
            ("policy.workloads.voice.wait=1s", "LIMIT is transfer_sla, jitter_limit or jitter_tolerance"),
            ("policy.workloads.voice.jitter_limit=50", "jitter_limit: found \"50\", allowed a duration"),
            ("policy.workloads.voice.jitter_tolerance=nan", "found \"nan\", allowed a number from 0 to 1"),
        ] {
            assert!(ClassChanges::accepts(setting));
            let error = ClassChanges::default().set(setting).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
