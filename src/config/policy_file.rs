//! Loads only the `policy` table, for `seamctl replay --config`. The file is either a full configuration, or contains
//! just that table.

use std::path::Path;

use seam_cores::health::score::ThresholdField;
use seam_cores::policy::limits::Limits;
use seam_types::model::{Profile, Workload};
use serde::Deserialize;

use super::policy::PRS_LIMIT;
use super::{Config, ConfigError, PolicyConfig, ProbeConfig, Problem, check, reader};

/// A file that contains only the policy table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyFile {
    policy: PolicyConfig,
}

/// A policy table, and which of its keys the file set explicitly.
#[derive(Clone, Debug, PartialEq)]
pub struct PolicyText {
    /// The effective policy: the file's values, and defaults for the rest.
    pub policy: PolicyConfig,
    /// The keys that a policy-only file sets. `None` for a full configuration, where omitted keys count as set to their
    /// defaults.
    pub said: Option<Said>,
    /// Whether the file sets the threshold whose default depends on the profile.
    has_prs_limit: bool,
    /// The classes that the file defines. A full configuration also defines the built-in ones.
    pub classes: Vec<(Workload, Limits)>,
}

/// The keys that a policy-only file sets explicitly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Said {
    /// Whether `policy.profile` is set.
    pub profile: bool,
    /// Whether `policy.max_excluded_fraction` is set.
    pub max_excluded_fraction: bool,
    /// The names of the thresholds that are set.
    pub thresholds: Vec<&'static str>,
}

impl PolicyText {
    fn of_full(config: Config, text: &str, origin: &str) -> Result<Self, ConfigError> {
        let has_prs_limit = reader::Document::parse(text, origin)?.has_key(PRS_LIMIT);
        let classes = config.workloads().iter().map(|class| (class.clone(), config.limits(class))).collect();
        Ok(Self { policy: config.policy, said: None, has_prs_limit, classes })
    }

    /// Switches to another profile, and updates the threshold whose default depends on it.
    #[must_use]
    pub fn under(mut self, profile: Profile) -> Self {
        self.policy.profile = profile;
        self.policy.apply_profile(self.has_prs_limit);
        self
    }
}

impl PolicyConfig {
    /// Parses the table from `text`; `origin` names it in errors. If `text` has no other tables, the policy is
    /// validated against their defaults.
    ///
    /// # Errors
    /// Every problem found, including those of other tables.
    pub fn from_toml(text: &str, origin: &str) -> Result<PolicyText, ConfigError> {
        match reader::tables(text).as_deref() {
            Some([table]) if table == "policy" => {
                let (PolicyFile { mut policy }, document) = reader::read(text, origin)?;
                let has_prs_limit = document.has_key(PRS_LIMIT);
                policy.apply_defaults(has_prs_limit);
                let problems = check::check_policy(&policy, ProbeConfig::default().interval);
                if !problems.is_empty() {
                    return Err(document.refuse(problems));
                }
                let fields = ThresholdField::ALL.iter().map(|field| field.name);
                let said = Said {
                    profile: document.has_key("policy.profile"),
                    max_excluded_fraction: document.has_key("policy.max_excluded_fraction"),
                    thresholds: fields.filter(|name| document.has_key(&format!("policy.thresholds.{name}"))).collect(),
                };
                let mut classes = Vec::new();
                for class in &policy.workloads {
                    classes.push((class.workload(), Limits::of(&class.workload(), class.transfer_sla_ms())));
                }
                Ok(PolicyText { policy, said: Some(said), has_prs_limit, classes })
            }
            Some([]) => {
                let detail = "no settings found; expected a [policy] table or an agent's configuration".to_owned();
                let problems = vec![Problem { line: None, key: String::new(), detail }];
                Err(ConfigError { origin: origin.to_owned(), problems })
            }
            _ => PolicyText::of_full(Config::from_toml(text, origin)?, text, origin),
        }
    }

    /// Reads the table from a file.
    ///
    /// # Errors
    /// The file cannot be read, or as [`PolicyConfig::from_toml`].
    pub fn load(path: &Path) -> Result<PolicyText, ConfigError> {
        let (text, origin) = reader::read_file(path)?;
        if !reader::tables(&text).is_some_and(|tables| tables.iter().any(|table| table == "gateway")) {
            return Self::from_toml(&text, &origin);
        }
        // A gateway's file may omit the keys that have defaults when a gateway is started from flags, so load it with
        // those defaults.
        PolicyText::of_full(super::ConfigSource::file(path).load()?, &text, &origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_table_takes_and_checks_a_transfer_sla() {
        let class =
            "[[policy.workloads]]\nname = 'own'\ncriticality = 0.3\nlatency_sla = '10ms'\njitter_tolerance = 1.0";
        let sla_ms = |line| {
            PolicyConfig::from_toml(&format!("{class}\n{line}"), "test").map(|it| it.classes[0].1.transfer_sla_ms)
        };
        assert_eq!(["", "transfer_sla = '2s'"].map(|line| sla_ms(line).unwrap()), [10.0, 2_000.0]);
        for line in ["transfer_sla = '0s'", "transfer_sla = 5"] {
            assert!(sla_ms(line).unwrap_err().to_string().contains("policy.workloads[0].transfer_sla"));
        }
    }
}
