//! `policy.workloads.transfer_sla`, which the released type of a class cannot hold.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use super::units::Span;
use super::{AgentConfig, PolicyConfig};
use crate::base::model::{Workload, WorkloadName};
use crate::cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};

/// `[policy]` without its other keys.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct AddedToPolicy {
    workloads: Vec<AddedToClass>,
}

#[derive(Deserialize)]
struct AddedToClass {
    transfer_sla: Option<Span>,
}

impl AddedToPolicy {
    /// The values that are set. `policy` was read from the same text.
    pub(super) fn by_class(self, policy: &PolicyConfig) -> BTreeMap<WorkloadName, Duration> {
        let both = policy.workloads.iter().zip(self.workloads);
        both.filter_map(|(class, added)| Some((class.name.clone(), added.transfer_sla?.0))).collect()
    }
}

impl AgentConfig {
    pub(crate) fn limits(&self, class: &Workload) -> Limits {
        let is_builtin = || self.policy.workloads.iter().all(|it| it.name != class.name);
        let transfer_sla_ms = match self.transfer_slas.get(&class.name) {
            Some(sla) => sla.as_secs_f64() * 1e3,
            None if class.name.as_str() == "batch" && is_builtin() => BATCH_TRANSFER_SLA_MS,
            None => class.latency_sla_ms,
        };
        Limits::of(class, transfer_sla_ms)
    }

    /// Adds the values that are set to the table of the whole configuration.
    pub(super) fn write_transfer_slas(&self, table: &mut toml::Table) -> Option<()> {
        let written = table.get_mut("policy")?.get_mut("workloads")?.as_array_mut()?;
        for (class, written) in self.policy.workloads.iter().zip(written) {
            if let Some(sla) = self.transfer_slas.get(&class.name) {
                written.as_table_mut()?.insert("transfer_sla".to_owned(), toml::Value::try_from(Span(*sla)).ok()?);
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
        let (mut old, new) = (config("own", "").unwrap(), config("own", "transfer_sla = '2s'").unwrap());
        old.reload_added(&AgentConfig::from_toml(&new.to_toml(), "test").unwrap());
        assert_eq!(sla_ms(&old, "own"), 2_000.0);
    }

    #[test]
    fn a_bad_value_or_a_misspelt_key_is_named() {
        for line in ["transfer_sla = '0s'", "transfer_sla = 5", "transfer_sla = 'soon'", "transfer_sal = '1s'"] {
            let error = config("own", line).unwrap_err();
            assert!(error.contains("policy.workloads[0].") && error.contains("transfer_sla"), "{error}");
        }
    }
}
