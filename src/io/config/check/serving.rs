//! Ranges and rules of `[engine]`, `[[engines]]` and `[gateway]`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checks, HOUR, SECOND};
use crate::base::model::{Mover, Role, Workload, WorkloadName};
use crate::cores::routing::Route;
use crate::io::config::discovery::{DiscoveryConfig, is_dns_label};
use crate::io::config::gateway::{Size, Span};
use crate::io::config::{AgentConfig, Config, EngineEntry, GatewayConfig, MAX_ENGINES};

/// Maximum bytes of `engine.facts`, which are sent to every gateway with each engine status.
const MAX_FACTS: usize = 4_096;
/// Maximum engines that one agent reports to the mesh; they share one message.
const MAX_HOSTED: usize = 64;
/// A request's record keeps eight attempts.
const MAX_RETRIES: u32 = 7;
/// Maximum names in `gateway.models`.
const MAX_MODELS: usize = 10_000;
/// Maximum rules in `gateway.classes`; every request is matched against them.
const MAX_RULES: usize = 10_000;
/// Maximum reserved share, so that some capacity remains for the least critical class.
const MAX_RESERVE: f64 = 0.9;

pub(super) fn engine(checks: &mut Checks, config: &Config) {
    let Some(engine) = &config.engine else { return };
    entry(checks, "engine", &EngineEntry::from_section(engine));
    checks.require(config.has_role(Role::Prefill) || config.has_role(Role::Decode), "engine", || {
        "found the section, but node.roles names neither prefill nor decode".to_owned()
    });
    checks.require(config.transfer.mover == Mover::Engine, "transfer.mover", || {
        "found seam beside [engine]; allowed engine, the default there, because the engine moves its own KV".to_owned()
    });
}

/// The keys that `[engine]` and `[[engines]]` share. Those that depend on the kind are checked only if it is set.
pub(super) fn entry(checks: &mut Checks, section: &str, engine: &EngineEntry) {
    let key = |name: &str| format!("{section}.{name}");
    if let Some(kind) = engine.kind {
        let is_self_describing = kind.adapter().fixed_connector.is_some();
        for (name, is_set) in [("connector", engine.connector.is_some()), ("priority", engine.priority)] {
            checks.require(!(is_self_describing && is_set), &key(name), || {
                format!("found for {}, which reports this itself; allowed for vllm", kind.as_str())
            });
        }
        let has_bootstrap_server = engine.connector_for(Some(kind)).is_concurrent();
        checks.require(engine.bootstrap.is_none() || has_bootstrap_server, &key("bootstrap"), || {
            "found for an engine that has no such port; allowed for sglang, and with the connector mooncake".to_owned()
        });
    }
    let bytes: usize = engine.facts.iter().map(|(name, value)| name.len() + value.len()).sum();
    checks.require(bytes <= MAX_FACTS, &key("facts"), || format!("found {bytes} bytes, allowed at most {MAX_FACTS}"));
    let is_tls = engine.url.is_tls() || engine.advertise.as_ref().is_some_and(|url| url.is_tls());
    checks.require(engine.ca.is_none() || is_tls, &key("ca"), || {
        format!("found beside {}, which has no certificate; allowed for an engine at https://", engine.url)
    });
    checks.lasts(&key("stuck_after"), engine.stuck_after, SECOND, HOUR);
    checks.measures(&key("kv_bytes_per_token"), engine.kv_bytes_per_token, 1, 1 << 30);
}

pub(super) fn added(checks: &mut Checks, config: &AgentConfig) {
    checks.at_most("engines", config.engines.len(), MAX_ENGINES);
    for (index, engine) in config.engines.iter().enumerate() {
        entry(checks, &format!("engines[{index}]"), engine);
        checks.require(config.hosts(engine) || config.gateway.is_some(), &format!("engines[{index}].role"), || {
            format!("found {}, which node.roles does not cover; add that role, or a section [gateway]", engine.role)
        });
    }
    let (hosted, mut urls) = (config.hosted_engines(), BTreeMap::new());
    checks.require(hosted.len() <= MAX_HOSTED, "engines", || {
        format!("found {} with a role of node.roles, allowed at most {MAX_HOSTED}", hosted.len())
    });
    for spec in hosted.into_iter().chain(config.direct_engines()) {
        let is_unique = *urls.entry(spec.name.clone()).or_insert_with(|| spec.entry.url.clone()) == spec.entry.url;
        checks
            .require(is_unique, "engines", || format!("found {} a second time; give each engine a `name`", spec.name));
    }
    if let Some(retries) = config.gateway_options.retries {
        checks.between("gateway.retries", retries, 0, MAX_RETRIES);
    }
    let options = &config.gateway_options;
    checks.at_most("gateway.models", options.models.len(), MAX_MODELS);
    if let Some(Size(bytes)) = options.max_body {
        checks.measures("gateway.max_body", bytes, 1 << 10, 1 << 30);
    }
    for (key, set, least, most) in [
        ("gateway.keep_alive", options.keep_alive, Duration::ZERO, HOUR),
        ("gateway.poison_ttl", options.poison_ttl, Duration::ZERO, 24 * HOUR),
        ("gateway.connect_timeout", options.connect_timeout, SECOND / 10, HOUR),
        ("gateway.read_timeout", options.read_timeout, SECOND, HOUR),
        ("gateway.idle_timeout", options.idle_timeout, SECOND, 24 * HOUR),
    ] {
        if let Some(Span(duration)) = set {
            checks.lasts(key, duration, least, most);
        }
    }
    if let Some(config) = &options.discovery {
        discovery(checks, config);
    }
    if let Some(sessions) = config.max_sessions.filter(|_| config.decode.is_none()) {
        checks.between("decode.max_sessions", sessions, 1, 1_000_000);
    }
}

fn discovery(checks: &mut Checks, config: &DiscoveryConfig) {
    let key = |name: &str| format!("gateway.discovery.{name}");
    checks.require(config.selectors().next().is_some(), "gateway.discovery", || {
        "found no selector; set selector, or prefill_selector and decode_selector, to labels such as app=vllm"
            .to_owned()
    });
    for (index, (name, _, selector)) in config.selectors().enumerate() {
        if let Some((first, ..)) = config.selectors().take(index).find(|(_, _, first)| first.covers(selector)) {
            checks
                .refuse(key(name), format!("found {selector}, but {first} takes all of those pods; add a label there"));
        }
    }
    if let Some(name) = config.namespace.as_ref().filter(|name| !is_dns_label(name)) {
        let allowed = "one name of at most 63 lower-case letters, digits and '-'";
        checks.refuse(key("namespace"), format!("found {:?}, allowed {allowed}", format!("{name:.80}")));
    }
    checks.between(&key("port"), config.port.unwrap_or(1), 1, u16::MAX);
    checks.lasts(&key("watch_timeout"), config.watch_timeout(), SECOND, HOUR);
    if let Some(url) = config.api_server.as_ref().filter(|url| !url.is_tls()) {
        checks.require(config.ca.is_none(), &key("ca"), || format!("found beside {url}; allowed with https://"));
        checks.require(config.token_file.is_none() || url.is_loopback(), &key("token_file"), || {
            format!("found beside {url}, which would get the token unencrypted; allowed with https://, or on loopback")
        });
    }
    match config.engine_template() {
        Ok(template) => entry(checks, &key("engine"), &template),
        Err(problem) => checks.refuse(key("engine"), problem),
    }
}

pub(super) fn gateway(checks: &mut Checks, config: &Config) {
    let Some(gateway) = &config.gateway else { return };
    classes(checks, gateway, &config.workloads());
    let others = [("api.bind", Some(config.api.bind)), ("metrics.bind", config.metrics.bind)];
    for (key, other) in others {
        checks.require(gateway.bind.port() == 0 || other != Some(gateway.bind), "gateway.bind", || {
            format!("found {}, which is also {key}; allowed an address of its own", gateway.bind)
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
