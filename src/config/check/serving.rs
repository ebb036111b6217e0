//! Ranges and rules of `[engine]`, `[[engines]]` and `[gateway]`.

use std::time::Duration;

use seam_router::Route;
use seam_types::model::{Mover, Role, Workload, WorkloadName};

use super::{Checks, HOUR, SECOND};
use crate::{Config, EngineEntry, GatewayConfig};

/// Maximum bytes of `engine.facts`, which are sent to every gateway with each engine status.
const MAX_FACTS: usize = 4_096;
/// Maximum rules in `gateway.classes`; every request is matched against them.
const MAX_RULES: usize = 10_000;
/// Maximum reserved share, so that some capacity remains for the least critical class.
const MAX_RESERVE: f64 = 0.9;

pub(super) fn engine(checks: &mut Checks, config: &Config) {
    let Some(engine) = &config.engine else { return };
    entry(checks, "engine", &EngineEntry::from_section(engine));
    checks.require(config.has_role(Role::Prefill) || config.has_role(Role::Decode), "engine", || {
        "found the section, but node.roles includes neither prefill nor decode".to_owned()
    });
    checks.require(config.transfer.mover == Mover::Engine, "transfer.mover", || {
        "found seam, allowed only engine (the default) when [engine] is set: the engine moves its own KV".to_owned()
    });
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

pub(super) fn gateway(checks: &mut Checks, config: &Config, has_tenant_header: bool) {
    let Some(gateway) = &config.gateway else { return };
    classes(checks, gateway, &config.workloads(), has_tenant_header);
    let others = [("api.bind", Some(config.api.bind)), ("metrics.bind", config.metrics.bind)];
    for (key, other) in others {
        checks.require(gateway.bind.port() == 0 || other != Some(gateway.bind), "gateway.bind", || {
            format!("found {}, which is also {key}; give the gateway a different address", gateway.bind)
        });
    }
    checks.between("gateway.local_below_tokens", gateway.local_below_tokens, 0, 1_000_000_000);
    checks.duration_between("gateway.wait", gateway.wait, Duration::ZERO, 24 * HOUR);
    checks.duration_between("gateway.notice", gateway.notice, Duration::ZERO, HOUR);
    checks.duration_between("gateway.drain", gateway.drain.unwrap_or_default(), Duration::ZERO, 24 * HOUR);
}

fn classes(checks: &mut Checks, gateway: &GatewayConfig, classes: &[Workload], has_tenant_header: bool) {
    let known = |checks: &mut Checks, key: &str, name: &WorkloadName| {
        checks.require(classes.iter().any(|class| class.name == *name), key, || {
            let known: Vec<&str> = classes.iter().map(|class| class.name.as_str()).collect();
            format!("found {name}, allowed one of {}", known.join(", "))
        });
    };
    known(checks, "gateway.workload", &gateway.workload);
    for (name, share) in &gateway.reserve {
        known(checks, "gateway.reserve", name);
        checks.between(&format!("gateway.reserve.{name}"), *share, 0.0, MAX_RESERVE);
    }
    let reserved: f64 = gateway.reserve.values().sum();
    checks.require(gateway.reserve.len() < 2 || reserved <= MAX_RESERVE + 1e-9, "gateway.reserve", || {
        format!("found shares that add up to {reserved:.2}, allowed at most {MAX_RESERVE}")
    });
    checks.between("gateway.classes", gateway.classes.len(), 0, MAX_RULES);
    for (index, rule) in gateway.classes.iter().enumerate() {
        let key = format!("gateway.classes[{index}]");
        known(checks, &format!("{key}.workload"), &rule.workload);
        checks.require(rule.client.is_some() || rule.model.is_some() || rule.route.is_some(), &key, || {
            "a rule must set client, model or route; to set the default class, use gateway.workload".to_owned()
        });
        let has_clients = gateway.token_file.is_some() || has_tenant_header;
        checks.require(rule.client.is_none() || has_clients, &format!("{key}.client"), || {
            "requires gateway.token_file or gateway.tenant_header, because it names a key or a tenant".to_owned()
        });
        if let Some(route) = rule.route.as_ref().filter(|route| Route::of(route).is_none()) {
            let allowed = "a path that the gateway serves, such as /v1/completions or /v1/embeddings";
            checks.refuse(format!("{key}.route"), format!("found {route:?}, allowed {allowed}"));
        }
    }
}
