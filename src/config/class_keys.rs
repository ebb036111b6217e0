//! The keys of `[[policy.workloads]]` that the public type `WorkloadConfig` has no fields for.

use std::collections::BTreeMap;
use std::time::Duration;

use seam_cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};
use seam_types::model::{Workload, WorkloadName};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::units::Span;
use super::{AgentConfig, PolicyConfig, Problem};

/// A view of `[policy]` that reads only `workloads`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AddedToPolicy {
    workloads: Vec<Entry>,
}

/// One class in the file. `WorkloadConfig` parses the values of `latency_sla` and `jitter_tolerance`, so this type
/// records only whether they are set.
#[derive(Deserialize)]
struct Entry {
    transfer_sla: Option<Span>,
    jitter_limit: Option<Span>,
    wait: Option<Span>,
    latency_sla: Option<IgnoredAny>,
    jitter_tolerance: Option<IgnoredAny>,
}

/// The added keys of one class. Unset keys are omitted when the configuration is serialised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct ClassKeys {
    pub(super) transfer_sla: Option<Span>,
    pub(super) jitter_limit: Option<Span>,
    pub(super) wait: Option<Span>,
}

impl ClassKeys {
    pub(super) const NAMES: [&str; 3] =
        ["policy.workloads.transfer_sla", "policy.workloads.jitter_limit", "policy.workloads.wait"];
}

impl AddedToPolicy {
    /// Returns a problem for each class that sets both `jitter_limit` and `jitter_tolerance`.
    pub(super) fn conflicts(&self) -> Vec<Problem> {
        let has_both = |entry: &Entry| entry.jitter_limit.is_some() && entry.jitter_tolerance.is_some();
        let problem = |(index, _)| Problem {
            line: None,
            key: format!("policy.workloads[{index}].jitter_limit"),
            detail: "found jitter_tolerance too, allowed only one of the two".to_owned(),
        };
        self.workloads.iter().enumerate().filter(|(_, entry)| has_both(entry)).map(problem).collect()
    }

    /// Converts each `jitter_limit` to the jitter tolerance of its class in `policy`, and returns the added keys of
    /// every class that has any. `policy` must have been parsed from the same text as `self`.
    pub(super) fn apply(self, policy: &mut PolicyConfig) -> BTreeMap<WorkloadName, ClassKeys> {
        let mut by_class = BTreeMap::new();
        for (class, entry) in policy.workloads.iter_mut().zip(self.workloads) {
            let Entry { mut transfer_sla, jitter_limit, wait, latency_sla, .. } = entry;
            if let Some(Span(limit)) = jitter_limit {
                class.jitter_tolerance = Limits::tolerance_for(limit.as_secs_f64() * 1e3);
            }
            if transfer_sla.is_none() && latency_sla.is_none() {
                let builtin = Limits::builtin(class.name.as_str());
                let sla_ms = builtin.map_or(BATCH_TRANSFER_SLA_MS, |(_, limits)| limits.transfer_sla_ms);
                transfer_sla = Some(Span(Duration::from_millis(sla_ms as u64)));
            }
            let keys = ClassKeys { transfer_sla, jitter_limit, wait };
            if keys != ClassKeys::default() {
                by_class.insert(class.name.clone(), keys);
            }
        }
        by_class
    }
}

impl AgentConfig {
    pub fn limits(&self, class: &Workload) -> Limits {
        let is_builtin = || self.policy.workloads.iter().all(|it| it.name != class.name);
        let transfer_sla_ms = match self.class_keys.get(&class.name).and_then(|keys| keys.transfer_sla) {
            Some(Span(sla)) => sla.as_secs_f64() * 1e3,
            None if class.name.as_str() == "batch" && is_builtin() => BATCH_TRANSFER_SLA_MS,
            None => class.latency_sla_ms,
        };
        Limits::of(class, transfer_sla_ms)
    }

    /// The class's own queue timeout, in milliseconds.
    pub fn class_wait_ms(&self, class: &WorkloadName) -> Option<u64> {
        let Span(wait) = self.class_keys.get(class)?.wait?;
        Some(wait.as_millis() as u64)
    }

    /// Writes each class's added keys into `table`, which holds the whole serialised configuration.
    pub(super) fn write_class_keys(&self, table: &mut toml::Table) -> Option<()> {
        let written = table.get_mut("policy")?.get_mut("workloads")?.as_array_mut()?;
        for (class, written) in self.policy.workloads.iter().zip(written) {
            if let Some(keys) = self.class_keys.get(&class.name) {
                let written = written.as_table_mut()?;
                written.extend(toml::Table::try_from(keys).ok()?);
                if keys.jitter_limit.is_some() {
                    written.remove("jitter_tolerance");
                }
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(name: &str, line: &str) -> Result<AgentConfig, String> {
        let text = format!(
            "node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n\
             [[policy.workloads]]\nname = '{name}'\ncriticality = 0.3\n\
             latency_sla = '10ms'\njitter_tolerance = 1.0\n{line}"
        );
        AgentConfig::from_toml(&text, "test").map_err(|error| error.to_string())
    }

    fn sla_ms(config: &AgentConfig, name: &str) -> f64 {
        config.limits(config.workloads().iter().find(|it| it.name.as_str() == name).unwrap()).transfer_sla_ms
    }

    #[test]
    fn the_default_is_the_latency_sla_except_for_the_built_in_batch() {
        let own = config("own", "").unwrap();
        assert_eq!(["own", "interactive", "batch"].map(|name| sla_ms(&own, name)), [10.0, 30.0, 5_000.0]);
        assert_eq!(sla_ms(&config("batch", "").unwrap(), "batch"), 10.0);
    }

    #[test]
    fn a_set_value_is_written_back_and_reloaded() {
        let mut old = config("own", "").unwrap();
        let new = config("own", "transfer_sla = '2s'").unwrap();
        old.reload_added(&AgentConfig::from_toml(&new.to_toml(), "test").unwrap());
        assert_eq!(sla_ms(&old, "own"), 2_000.0);
    }

    #[test]
    fn a_class_may_have_its_own_wait() {
        let mut old = config("own", "").unwrap();
        let new = config("own", "wait = '2s'").unwrap();
        let own = "own".parse().unwrap();
        assert_eq!(old.class_wait_ms(&own), None);
        old.reload_added(&AgentConfig::from_toml(&new.to_toml(), "test").unwrap());
        assert_eq!(old.class_wait_ms(&own), Some(2_000));
        let error = config("own", "wait = '25h'").unwrap_err();
        assert!(error.contains("policy.workloads[0].wait") && error.contains("allowed 0s to 1day"), "{error}");
    }

    fn limits_of(name: &str, keys: &str) -> Result<Limits, String> {
        let text = format!(
            "node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n\
             [[policy.workloads]]\nname = '{name}'\n{keys}"
        );
        let read = AgentConfig::from_toml(&text, "test").map_err(|error| error.to_string())?;
        let config = AgentConfig::from_toml(&read.to_toml(), "test").unwrap();
        assert_eq!((config.workloads(), &config.class_keys), (read.workloads(), &read.class_keys));
        Ok(config.limits(config.workloads().iter().find(|it| it.name.as_str() == name).unwrap()))
    }

    #[test]
    fn a_name_and_one_limit_are_enough() {
        let loose = Limits { criticality: 0.7, transfer_sla_ms: 5_000.0, jitter_tolerance: 1.0 };
        for (keys, expected) in [
            ("jitter_limit = '500ms'", Limits { jitter_tolerance: 0.5, ..loose }),
            ("transfer_sla = '80ms'", Limits { transfer_sla_ms: 80.0, ..loose }),
            ("latency_sla = '80ms'", Limits { transfer_sla_ms: 80.0, ..loose }),
        ] {
            assert_eq!(limits_of("voice", keys), Ok(expected), "{keys}");
        }
    }

    #[test]
    fn a_built_in_class_keeps_the_limits_that_are_left_out() {
        for name in ["batch", "interactive", "release"] {
            assert_eq!(limits_of(name, "wait = '1m'"), Ok(Limits::builtin(name).unwrap().1), "{name}");
        }
    }

    #[test]
    fn a_bad_jitter_limit_is_named() {
        for (keys, expected) in [
            ("jitter_limit = '50ms'\njitter_tolerance = 0.1", "only one of the two"),
            ("jitter_limit = 50", "found 50"),
            ("jitter_limit = '0s'", "allowed 1ms"),
        ] {
            let error = limits_of("voice", keys).unwrap_err();
            assert!(error.contains("policy.workloads[0].jitter_limit") && error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_bad_value_or_a_misspelt_key_is_named() {
        for line in ["transfer_sla = '0s'", "transfer_sla = 5", "transfer_sla = 'soon'", "transfer_sal = '1s'"] {
            let error = config("own", line).unwrap_err();
            assert!(error.contains("policy.workloads[0].") && error.contains("transfer_sla"), "{error}");
        }
    }
}
