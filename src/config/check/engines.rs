//! Ranges and rules of `[engine]`, `[[engines]]` and `[engine_tls]`.

use std::collections::BTreeMap;

use seam_types::model::{Mover, Role};

use super::{Checks, HOUR, SECOND};
use crate::{Config, EngineEntry, MAX_ENGINES};

/// Maximum bytes of `engine.facts`, which are sent to every gateway with each engine status.
const MAX_FACTS: usize = 4_096;
/// Maximum engines that one agent reports to the mesh, because all of them must fit in one message.
const MAX_HOSTED: usize = 64;

pub(super) fn engine(checks: &mut Checks, config: &Config) {
    if let Some(engine) = &config.engine {
        entry(checks, "engine", &EngineEntry::from_section(engine));
        checks.require(config.has_role(Role::Prefill) || config.has_role(Role::Decode), "engine", || {
            "found the section, but node.roles includes neither prefill nor decode".to_owned()
        });
    }
    checks.require(!config.has_engine() || config.transfer.mover == Mover::Engine, "transfer.mover", || {
        "found seam, allowed only engine (the default) when [engine] is set: the engine moves its own KV".to_owned()
    });
}

pub(super) fn engines(checks: &mut Checks, config: &Config) {
    checks.at_most("engines", config.engines.len(), MAX_ENGINES);
    checks.require(config.engine_tls.cert.is_some() == config.engine_tls.key.is_some(), "engine_tls", || {
        "found only one of cert and key, allowed both or neither; they may name the same file".to_owned()
    });
    for (index, engine) in config.engines.iter().enumerate() {
        entry(checks, &format!("engines[{index}]"), engine);
        checks.require(config.hosts(engine) || config.gateway.is_some(), &format!("engines[{index}].role"), || {
            format!("found {}, which is not in node.roles; add it there, or add a [gateway] section", engine.role)
        });
    }
    let hosted = config.hosted_engines();
    let mut urls = BTreeMap::new();
    checks.require(hosted.len() <= MAX_HOSTED, "engines", || {
        format!("found {} engines whose role is in node.roles, allowed at most {MAX_HOSTED}", hosted.len())
    });
    for spec in hosted.into_iter().chain(config.direct_engines()) {
        let is_unique = *urls.entry(spec.name.clone()).or_insert_with(|| spec.entry.url.clone()) == spec.entry.url;
        checks.require(is_unique, "engines", || {
            format!("found the name {} twice; give each engine a unique `name`", spec.name)
        });
    }
}

/// Checks the keys that `[engine]` and `[[engines]]` share. Keys that depend on the engine's kind are checked only if
/// `kind` is set.
pub(super) fn entry(checks: &mut Checks, section: &str, engine: &EngineEntry) {
    let key = |name: &str| format!("{section}.{name}");
    if let Some(kind) = engine.kind {
        let is_self_describing = kind.adapter().fixed_connector.is_some();
        for (name, is_set) in [("connector", engine.connector.is_some()), ("priority", engine.priority)] {
            checks.require(!(is_self_describing && is_set), &key(name), || {
                format!("applies only to vllm; {} reports this setting itself, so remove the key", kind.as_str())
            });
        }
        let has_bootstrap_server = engine.connector_for(Some(kind)).is_concurrent();
        checks.require(engine.bootstrap.is_none() || has_bootstrap_server, &key("bootstrap"), || {
            "this engine has no bootstrap server; the key applies only to sglang and to the mooncake connector"
                .to_owned()
        });
    }
    let bytes: usize = engine.facts.iter().map(|(name, value)| name.len() + value.len()).sum();
    checks.require(bytes <= MAX_FACTS, &key("facts"), || format!("found {bytes} bytes, allowed at most {MAX_FACTS}"));
    let is_tls = engine.url.is_tls() || engine.advertise.as_ref().is_some_and(|url| url.is_tls());
    checks.require(engine.ca.is_none() || is_tls, &key("ca"), || {
        format!("applies only to an https:// engine, but the URL is {}", engine.url)
    });
    checks.duration_between(&key("stuck_after"), engine.stuck_after(), SECOND, HOUR);
    checks.size_between(&key("kv_bytes_per_token"), engine.kv_bytes_per_token, 1, 1 << 30);
}
