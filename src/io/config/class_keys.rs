//! The keys of `[[policy.workloads]]` that the released type of a class cannot hold.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::units::Span;
use super::{AgentConfig, PolicyConfig};
use crate::base::model::{Workload, WorkloadName};
use crate::cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};

/// `[policy]` without its other keys.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AddedToPolicy {
    workloads: Vec<ClassKeys>,
}

/// Unset keys are omitted when the configuration is serialised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClassKeys {
    pub(super) transfer_sla: Option<Span>,
    pub(super) wait: Option<Span>,
}

impl ClassKeys {
    pub(super) const NAMES: [&str; 2] = ["policy.workloads.transfer_sla", "policy.workloads.wait"];
}

impl AddedToPolicy {
    /// The classes that set any of these keys. `policy` was read from the same text.
    pub(super) fn by_class(self, policy: &PolicyConfig) -> BTreeMap<WorkloadName, ClassKeys> {
        let both = policy.workloads.iter().zip(self.workloads);
        both.filter(|(_, keys)| *keys != ClassKeys::default()).map(|(class, keys)| (class.name.clone(), keys)).collect()
    }
}

impl AgentConfig {
    pub(crate) fn limits(&self, class: &Workload) -> Limits {
        let is_builtin = || self.policy.workloads.iter().all(|it| it.name != class.name);
        let transfer_sla_ms = match self.class_keys.get(&class.name).and_then(|keys| keys.transfer_sla) {
            Some(Span(sla)) => sla.as_secs_f64() * 1e3,
            None if class.name.as_str() == "batch" && is_builtin() => BATCH_TRANSFER_SLA_MS,
            None => class.latency_sla_ms,
        };
        Limits::of(class, transfer_sla_ms)
    }

    /// The class's own queue timeout, in milliseconds.
    pub(crate) fn class_wait_ms(&self, class: &WorkloadName) -> Option<u64> {
        let Span(wait) = self.class_keys.get(class)?.wait?;
        Some(wait.as_millis() as u64)
    }

    /// Adds the values that are set to the table of the whole configuration.
    pub(super) fn write_class_keys(&self, table: &mut toml::Table) -> Option<()> {
        let written = table.get_mut("policy")?.get_mut("workloads")?.as_array_mut()?;
        for (class, written) in self.policy.workloads.iter().zip(written) {
            if let Some(keys) = self.class_keys.get(&class.name) {
                written.as_table_mut()?.extend(toml::Table::try_from(keys).ok()?);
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

    #[test]
    fn a_bad_value_or_a_misspelt_key_is_named() {
        for line in ["transfer_sla = '0s'", "transfer_sla = 5", "transfer_sla = 'soon'", "transfer_sal = '1s'"] {
            let error = config("own", line).unwrap_err();
            assert!(error.contains("policy.workloads[0].") && error.contains("transfer_sla"), "{error}");
        }
    }
}
