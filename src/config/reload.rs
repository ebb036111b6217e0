//! Which keys a reload changes. All others keep their values until the next start.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::Role;
use toml::Value;

use super::{Config, EngineEntry, GatewayConfig, LocalEngineConfig, TransferConfig};

impl Config {
    /// The configuration in effect after reloading `new` over this one. The caller must [validate](Self::validate) it,
    /// because a new value may conflict with one that needs a restart.
    #[must_use]
    pub fn reloaded(&self, new: &Self) -> Self {
        let mut config = self.clone();
        config.policy = new.policy.clone();
        config.probe = new.probe.clone();
        config.nics = new.nics.clone();
        config.engine_tls = new.engine_tls.clone();
        config.transfer = TransferConfig { mover: self.transfer.mover, ..new.transfer.clone() };
        config.api.token_file.clone_from(&new.api.token_file);
        config.api.tls.clone_from(&new.api.tls);
        config.engines = self.reloaded_engines(new);
        if let (Some(old), Some(new)) = (&self.engine, &new.engine) {
            let LocalEngineConfig { kind, url, advertise, .. } = old.clone();
            config.engine = Some(LocalEngineConfig { kind, url, advertise, ..new.clone() });
        }
        if let (Some(old), Some(new)) = (&self.gateway, &new.gateway) {
            // The gateway's listener and its client were built with these values.
            let GatewayConfig { bind, drain, connect_timeout, idle_timeout, .. } = *old;
            config.gateway = Some(GatewayConfig { bind, drain, connect_timeout, idle_timeout, ..new.clone() });
        }
        // Changing to another kind of credentials needs a restart.
        if self.tls.cert.is_some() && new.tls.cert.is_some() {
            config.tls = new.tls.clone();
        } else if self.uses_secret() && new.uses_secret() {
            config.tls.secret_file.clone_from(&new.tls.secret_file);
            config.tls.renew_every = new.tls.renew_every;
            config.env_secrets.clone_from(&new.env_secrets);
        }
        config.reload_decode(new);
        config.source = new.source.clone();
        config.warnings.clone_from(&new.warnings);
        config.keys_without_effect.clone_from(&new.keys_without_effect);
        config
    }

    /// The entries of `new`, unless they change which engines this agent hosts. The hosted entries then stay as they
    /// are.
    fn reloaded_engines(&self, new: &Self) -> Vec<EngineEntry> {
        let hosted = self.engines.iter().filter(|entry| self.hosts(entry));
        let new_hosted = new.engines.iter().filter(|entry| self.hosts(entry));
        if hosted.clone().map(identity).eq(new_hosted.map(identity)) {
            return new.engines.clone();
        }
        hosted.chain(new.engines.iter().filter(|entry| !self.hosts(entry))).cloned().collect()
    }

    fn reload_decode(&mut self, new: &Self) {
        if self.has_role(Role::Decode) != new.has_role(Role::Decode) {
            return;
        }
        if let (Some(decode), Some(new)) = (&mut self.decode, &new.decode) {
            decode.max_sessions = new.max_sessions;
            decode.soft_fraction = new.soft_fraction;
            decode.kv_bytes = new.kv_bytes;
        } else if self.gateway.is_some() {
            // A gateway's `[decode]` has only `max_sessions`, so the section may come and go.
            self.decode.clone_from(&new.decode);
        }
    }

    /// The keys in which two configurations differ, written as in the file. List entries are keyed by index.
    #[must_use]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let one = self.leaves();
        let other = other.leaves();
        let keys: BTreeSet<_> = one.keys().chain(other.keys()).collect();
        keys.into_iter().filter(|key| one.get(*key) != other.get(*key)).cloned().collect()
    }

    fn leaves(&self) -> BTreeMap<String, Value> {
        let mut leaves = BTreeMap::new();
        for (key, value) in self.to_table() {
            collect_leaves(key, value, &mut leaves);
        }
        leaves
    }
}

/// The keys of a hosted engine that need a restart.
fn identity(entry: &EngineEntry) -> impl PartialEq {
    (&entry.url, entry.role, &entry.name, &entry.advertise)
}

fn collect_leaves(key: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    match value {
        Value::Table(table) => {
            for (name, value) in table {
                collect_leaves(format!("{key}.{name}"), value, leaves);
            }
        }
        Value::Array(list) if list.iter().any(Value::is_table) => {
            for (index, value) in list.into_iter().enumerate() {
                collect_leaves(format!("{key}[{index}]"), value, leaves);
            }
        }
        value => {
            leaves.insert(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = r#"
        [node]
        name = "d0"
        roles = ["decode"]
        [tls]
        dev = true
        [decode]
        pool = "a"
        max_sessions = 4
        kv_bytes = "1MiB"
        [arena]
        path = "/dev/shm/x"
        size = "1MiB"
        [[rails]]
        name = "r0"
        bind = "127.0.0.1:0"
    "#;

    fn read(from: &str, to: &str) -> (Config, Config) {
        let old = OLD.to_owned();
        let new = OLD.replace(from, to);
        assert_ne!(old, new);
        (Config::from_toml(&old, "old").unwrap(), Config::from_toml(&new, "new").unwrap())
    }

    #[test]
    fn reloadable_keys_change_and_are_reported() {
        for (from, to, key) in [
            ("max_sessions = 4", "max_sessions = 5", "decode.max_sessions"),
            ("max_sessions = 4", "max_sessions = 4\nsoft_fraction = 0.5", "decode.soft_fraction"),
            ("[arena]", "[probe]\ninterval = \"500ms\"\n[arena]", "probe.interval"),
            ("[arena]", "[transfer]\nbudget = \"2s\"\n[arena]", "transfer.budget"),
            (
                "[arena]",
                "[policy.thresholds]\nlatency_degraded_ms = 4.0\n[arena]",
                "policy.thresholds.latency_degraded_ms",
            ),
            ("[arena]", "[api]\ntoken_file = \"/x\"\n[arena]", "api.token_file"),
        ] {
            let (old, new) = read(from, to);
            let running = old.reloaded(&new);
            assert_eq!(old.differences(&running), [key]);
            assert_eq!(running, new);
        }
    }

    #[test]
    fn other_keys_keep_their_value_and_are_reported() {
        for (from, to, key) in [
            ("name = \"d0\"", "name = \"d1\"", "node.name"),
            ("pool = \"a\"", "pool = \"b\"", "decode.pool"),
            ("size = \"1MiB\"", "size = \"2MiB\"", "arena.size"),
            ("bind = \"127.0.0.1:0\"", "bind = \"127.0.0.2:0\"", "rails[0].bind"),
            ("[arena]", "[api]\nbind = \"127.0.0.1:1\"\n[arena]", "api.bind"),
            ("[arena]", "[transfer]\nmover = \"engine\"\n[arena]", "transfer.mover"),
            ("[arena]", "[mesh]\nseeds = [\"127.0.0.1:1\"]\n[arena]", "mesh.seeds"),
        ] {
            let (old, new) = read(from, to);
            let running = old.reloaded(&new);
            assert_eq!(running, old);
            assert_eq!(running.differences(&new), [key]);
        }
    }

    #[test]
    fn a_section_that_became_a_list_entry_keeps_its_key_until_the_next_start() {
        let node = "[node]\nname = 'd0'\nroles = ['decode']\n[tls]\ndev = true\n";
        let engine = "url = 'http://127.0.0.1:8000'\ntoken_file = '/key'";
        let [old, new] = ["[engine]", "[[engines]]\nrole = 'decode'"]
            .map(|header| Config::from_toml(&format!("{node}{header}\n{engine}"), "d0").unwrap());
        assert_eq!(old.reloaded(&new).hosted_engines(), old.hosted_engines());
    }

    #[test]
    fn a_gateway_whose_section_was_removed_keeps_its_certificate() {
        let [old, new] = ["[gateway.tls]\ncert = '/c'\nkey = '/k'", ""]
            .map(|section| Config::from_toml(&format!("{OLD}{section}"), "d0").unwrap());
        assert!(old.reloaded(&new).gateway_has_tls());
    }

    #[test]
    fn the_timeouts_of_connections_wait_for_the_next_start() {
        let [old, new] = ["", "connect_timeout = '9s'\nidle_timeout = '9s'\nread_timeout = '9s'"]
            .map(|keys| Config::from_toml(&format!("{OLD}[gateway]\n{keys}"), "d0").unwrap());
        let running = old.reloaded(&new);
        assert_eq!(old.differences(&running), ["gateway.read_timeout"]);
        assert_eq!(running.differences(&new), ["gateway.connect_timeout", "gateway.idle_timeout"]);
    }

    #[test]
    fn a_split_threshold_can_be_set_and_unset() {
        let [unset, set] = ["", "local_below_tokens = 256"]
            .map(|key| Config::from_toml(&format!("{OLD}[gateway]\n{key}"), "d0").unwrap());
        for (old, new, by_cost) in [(&unset, &set, false), (&set, &unset, true)] {
            let running = old.reloaded(new);
            assert_eq!(running.rules().splits_by_cost, by_cost);
            assert_eq!(old.differences(&running), ["gateway.local_below_tokens"]);
        }
    }

    #[test]
    fn the_session_limit_of_a_gateway_can_be_set_and_unset() {
        let gateway = "node = {name = 'g', roles = ['router']}\ntls.dev = true\n[gateway]\n";
        let [unset, set] = ["", "[decode]\nmax_sessions = 8"]
            .map(|section| Config::from_toml(&format!("{gateway}{section}"), "g").unwrap());
        for (old, new) in [(&unset, &set), (&set, &unset)] {
            let running = old.reloaded(new);
            running.validate().unwrap();
            assert_eq!(running.max_sessions(), new.max_sessions());
            assert_eq!(old.differences(&running), ["decode.max_sessions"]);
        }
    }

    #[test]
    fn value_that_depends_on_a_restart_only_key_is_refused() {
        let (old, _) = read("name", "name ");
        let grown =
            OLD.replace("kv_bytes = \"1MiB\"", "kv_bytes = \"2MiB\"").replace("size = \"1MiB\"", "size = \"2MiB\"");
        let new = Config::from_toml(&grown, "new").unwrap();
        let error = old.reloaded(&new).validate().unwrap_err().to_string();
        assert!(error.contains("kv_bytes"), "{error}");
    }
}
