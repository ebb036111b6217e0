//! Ranges and rules of `[engine]` and `[gateway]`.

use std::time::Duration;

use super::{Checks, HOUR, SECOND};
use crate::config::{Config, GatewayConfig};
use crate::gateway::Route;
use crate::model::{Mover, Role, Workload, WorkloadName};

/// Bytes of `engine.facts`, which go to every gateway with each word on the engine.
const MAX_FACTS: usize = 4_096;
/// Rules in `gateway.classes`: each request is held against them.
const MAX_RULES: usize = 10_000;
/// Something is left for the least critical class.
const MAX_RESERVE: f64 = 0.9;

pub(super) fn engine(checks: &mut Checks, config: &Config) {
    let Some(engine) = &config.engine else { return };
    let is_self_describing = engine.kind.fixed_connector().is_some();
    for (key, is_named) in [("engine.connector", engine.connector.is_some()), ("engine.priority", engine.priority)] {
        checks.require(!(is_self_describing && is_named), key, || {
            format!("found for {}, which says it itself; allowed for vllm", engine.kind.as_str())
        });
    }
    let meets = engine.effective_connector().is_together();
    checks.require(engine.bootstrap.is_none() || meets, "engine.bootstrap", || {
        "found for an engine that has no such port; allowed for sglang, and with the connector mooncake".to_owned()
    });
    let bytes: usize = engine.facts.iter().map(|(name, value)| name.len() + value.len()).sum();
    checks.require(bytes <= MAX_FACTS, "engine.facts", || format!("found {bytes} bytes, allowed at most {MAX_FACTS}"));
    checks.require(config.has_role(Role::Prefill) || config.has_role(Role::Decode), "engine", || {
        "found the section, but node.roles names neither prefill nor decode".to_owned()
    });
    checks.require(config.transfer.mover == Mover::Engine, "transfer.mover", || {
        "found seam beside [engine]; allowed engine, which it is without the key: vLLM moves its KV itself".to_owned()
    });
    checks.require(
        engine.ca.is_none() || engine.url.is_tls() || config.engine_address().is_some_and(|url| url.is_tls()),
        "engine.ca",
        || format!("found beside {}, which has no certificate; allowed for an engine at https://", engine.url),
    );
    checks.lasts("engine.stuck_after", engine.stuck_after, SECOND, HOUR);
    checks.measures("engine.kv_bytes_per_token", engine.kv_bytes_per_token, 1, 1 << 30);
}

pub(super) fn gateway(checks: &mut Checks, config: &Config) {
    let Some(gateway) = &config.gateway else { return };
    classes(checks, gateway, &config.workloads());
    let others = [("api.bind", Some(config.api.bind)), ("metrics.bind", config.metrics.bind)];
    for (key, other) in others {
        checks.require(gateway.bind.port() == 0 || other != Some(gateway.bind), "gateway.bind", || {
            format!("found {}, which is {key} too; allowed an address of its own", gateway.bind)
        });
    }
    checks.between("gateway.local_below_tokens", gateway.local_below_tokens, 0, 1_000_000_000);
    checks.lasts("gateway.wait", gateway.wait, Duration::ZERO, HOUR);
    checks.lasts("gateway.notice", gateway.notice, Duration::ZERO, HOUR);
    checks.lasts("gateway.drain", gateway.drain, Duration::ZERO, HOUR);
}

fn classes(checks: &mut Checks, gateway: &GatewayConfig, classes: &[Workload]) {
    let known = |checks: &mut Checks, key: &str, name: &WorkloadName| {
        checks.require(classes.iter().any(|class| class.name == *name), key, || {
            let known: Vec<&str> = classes.iter().map(|class| class.name.as_str()).collect();
            format!("found {name}, known are {}", known.join(", "))
        });
    };
    known(checks, "gateway.workload", &gateway.workload);
    for (name, share) in &gateway.reserve {
        known(checks, "gateway.reserve", name);
        checks.between(&format!("gateway.reserve.{name}"), *share, 0.0, MAX_RESERVE);
    }
    let reserved: f64 = gateway.reserve.values().sum();
    checks.require(gateway.reserve.len() < 2 || reserved <= MAX_RESERVE + 1e-9, "gateway.reserve", || {
        format!("found shares of {reserved:.2} together, allowed at most {MAX_RESERVE}")
    });
    checks.between("gateway.classes", gateway.classes.len(), 0, MAX_RULES);
    for (place, rule) in gateway.classes.iter().enumerate() {
        let key = format!("gateway.classes[{place}]");
        known(checks, &format!("{key}.workload"), &rule.workload);
        checks.require(rule.client.is_some() || rule.model.is_some() || rule.route.is_some(), &key, || {
            "found none of client, model and route; the class of all other requests is gateway.workload".to_owned()
        });
        checks.require(rule.client.is_none() || gateway.token_file.is_some(), &format!("{key}.client"), || {
            "found without gateway.token_file; allowed a name in that file".to_owned()
        });
        if let Some(route) = rule.route.as_ref().filter(|route| Route::of(route).is_none()) {
            let allowed = "a path that the gateway serves, such as /v1/completions or /v1/embeddings";
            checks.refuse(format!("{key}.route"), format!("found {route:?}, allowed {allowed}"));
        }
    }
}
