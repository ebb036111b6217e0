//! The settings that a what-if replay puts in place of the recorded ones.

use std::path::Path;

use seam_config::ConfigSource;
use seam_cores::health::Thresholds;
use seam_router::Rules;

/// A function that copies the value of one configuration key from its second argument to its first.
type CopyKey = fn(&mut Rules, &Rules);

/// The configuration keys that affect a router, each with the function that copies its value.
const KEYS: [(&str, CopyKey); 19] = [
    ("gateway.policy", |to, from| {
        to.policy = from.policy;
        to.prefill_policy = from.prefill_policy;
        to.decode_policy = from.decode_policy;
    }),
    ("gateway.prefill_policy", |to, from| to.prefill_policy = from.prefill_policy),
    ("gateway.decode_policy", |to, from| to.decode_policy = from.decode_policy),
    ("gateway.local", |to, from| to.local = from.local),
    ("gateway.local_below_tokens", |to, from| {
        to.local_below_tokens = from.local_below_tokens;
        to.splits_by_cost = from.splits_by_cost;
    }),
    ("gateway.wait", |to, from| to.wait_ms = from.wait_ms),
    ("gateway.retries", |to, from| to.retries = from.retries),
    ("gateway.poison_ttl", |to, from| to.poison_ttl_ms = from.poison_ttl_ms),
    ("gateway.new_conversation_wait", |to, from| to.new_conversation_wait_ms = from.new_conversation_wait_ms),
    ("gateway.queue", |to, from| to.queue = from.queue),
    ("gateway.hedge", |to, from| to.hedge = from.hedge),
    ("gateway.transfer_tests", |to, from| to.transfer_tests = from.transfer_tests),
    ("gateway.output_check", |to, from| to.output_check = from.output_check),
    ("gateway.cost.cache", |to, from| to.weights.cache_percent = from.weights.cache_percent),
    ("gateway.cost.evict", |to, from| to.weights.evict_percent = from.weights.evict_percent),
    ("gateway.cost.offload", |to, from| to.weights.offload_percent = from.weights.offload_percent),
    ("gateway.cost.context", |to, from| to.weights.context_percent = from.weights.context_percent),
    ("gateway.cost.batch", |to, from| to.weights.batch_us = from.weights.batch_us),
    ("gateway.cost.session", |to, from| to.weights.session_us = from.weights.session_us),
];

/// Overrides for a router's recorded settings.
#[derive(Clone, Debug)]
pub struct RuleChanges {
    /// A whole configuration, which replaces the recorded one.
    file: Option<(Rules, Thresholds)>,
    /// The values of individually overridden keys. Each function in `keys` applies one of them.
    values: Rules,
    keys: Vec<CopyKey>,
}

impl RuleChanges {
    /// Reads overrides from the `[gateway]` section of a configuration file, and then from `settings` of the form
    /// `KEY=VALUE`. Returns `None` if neither has a gateway setting.
    ///
    /// # Errors
    /// A message that names the bad key or value.
    pub fn new(file: Option<&Path>, settings: &[String]) -> Result<Option<Self>, String> {
        let mut source = ConfigSource::default();
        source.port = Some(0);
        let mut keys = Vec::new();
        for setting in settings {
            source.set(setting)?;
            let key = setting.split('=').next().unwrap_or_default().trim();
            let (_, copy) = KEYS.iter().find(|(name, _)| *name == key).ok_or_else(|| {
                format!(
                    "found the key {key:?}, allowed one of {}, policy.workloads.CLASS.LIMIT",
                    KEYS.map(|(name, _)| name).join(", ")
                )
            })?;
            keys.push(*copy);
        }
        let values = source.load().map_err(|error| error.to_string())?.rules();
        // Ignore load errors here. A file with only a `[policy]` table does not load as a complete configuration, and
        // the caller has already reported any other error.
        let config = file.and_then(|file| ConfigSource::file(file).load().ok());
        let config = config.filter(|config| config.gateway.is_some());
        let file = config.map(|config| (config.rules(), config.policy.thresholds.clone()));
        Ok((file.is_some() || !keys.is_empty()).then_some(Self { file, values, keys }))
    }

    /// Changes the recorded settings.
    pub(super) fn apply(&self, rules: Rules, thresholds: Thresholds) -> (Rules, Thresholds) {
        let (mut rules, thresholds) = self.file.clone().unwrap_or((rules, thresholds));
        self.keys.iter().for_each(|copy| copy(&mut rules, &self.values));
        (rules, thresholds)
    }
}

#[cfg(test)]
mod tests {
    use seam_router::Policy;

    use super::*;

    fn changes(settings: &[&str]) -> Result<Option<RuleChanges>, String> {
        RuleChanges::new(None, &settings.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    #[test]
    fn only_the_given_keys_replace_the_recorded_ones() {
        let recorded = Rules { retries: 7, splits_by_cost: true, ..Rules::default() };
        let changes = changes(&["gateway.decode_policy=random", "gateway.policy = round_robin", "gateway.wait=2s"]);
        let (rules, _) = changes.unwrap().unwrap().apply(recorded, Thresholds::default());
        let policy = Policy::RoundRobin;
        let decode_policy = Policy::Random;
        assert_eq!(rules, Rules { policy, prefill_policy: policy, decode_policy, wait_ms: 2_000, ..recorded });
    }

    #[test]
    fn a_bad_key_or_value_is_named() {
        assert!(changes(&[]).unwrap().is_none());
        assert!(changes(&["gateway.bind=x"]).unwrap_err().starts_with("found the key \"gateway.bind\", allowed"));
        assert!(changes(&["gateway.policy=fast"]).unwrap_err().contains("gateway.policy"));
        assert!(changes(&["gateway.wait"]).unwrap_err().contains("KEY=VALUE"));
    }
}
