//! Ranges and rules of `[gateway]`.

use std::time::Duration;

use seam_engines::open_routes::{ForwardEntry, administrative_word, is_valid_entry};
use seam_router::Route;
use seam_types::model::{Workload, WorkloadName};

use super::engines::entry;
use super::{Checks, HOUR, SECOND};
use crate::discovery::{DiscoveryConfig, is_dns_label, is_label_key};
use crate::units::{Size, Span};
use crate::{Config, GatewayConfig};

/// Maximum rules in `gateway.classes`; every request is matched against them.
const MAX_RULES: usize = 10_000;
/// Maximum reserved share, so that some capacity remains for the least critical class.
const MAX_RESERVE: f64 = 0.9;
/// Maximum `gateway.retries`, because a request's record keeps at most eight attempts.
const MAX_RETRIES: u32 = 7;
/// Maximum names in `gateway.models`.
const MAX_MODELS: usize = 10_000;
/// Maximum entries of `gateway.forward`.
const MAX_FORWARDED: usize = 256;

pub(super) fn gateway(checks: &mut Checks, config: &Config) {
    let Some(gateway) = &config.gateway else { return };
    classes(checks, gateway, &config.workloads());
    let others = [("api.bind", Some(config.api.bind)), ("metrics.bind", config.metrics.bind)];
    for (key, other) in others {
        checks.require(gateway.bind.port() == 0 || other != Some(gateway.bind), "gateway.bind", || {
            format!("found {}, which is also {key}; give the gateway a different address", gateway.bind)
        });
    }
    checks.between("gateway.local_below_tokens", gateway.local_below_tokens.unwrap_or_default(), 0, 1_000_000_000);
    checks.duration_between("gateway.wait", gateway.wait(), Duration::ZERO, 24 * HOUR);
    checks.duration_between("gateway.notice", gateway.notice, Duration::ZERO, HOUR);
    checks.duration_between("gateway.drain", gateway.drain.unwrap_or_default(), Duration::ZERO, 24 * HOUR);
    checks.between("gateway.retries", gateway.retries.unwrap_or_default(), 0, MAX_RETRIES);
    if let Some(tokens) = gateway.min_slice_tokens {
        checks.between("gateway.min_slice_tokens", tokens, 16, 1 << 20);
    }
    checks.at_most("gateway.models", gateway.models.len(), MAX_MODELS);
    checks.at_most("gateway.forward", gateway.forward.len(), MAX_FORWARDED);
    for entry in gateway.forward.iter().map(ForwardEntry::path).filter(|entry| !is_valid_entry(entry)) {
        let allowed = "a path such as /v1/videos, or all below one, as in /v1/videos/*, without a query, escapes or ..";
        checks.refuse("gateway.forward", format!("found {:?}, allowed {allowed}", format!("{entry:.80}")));
    }
    for entry in gateway.forward.iter().map(ForwardEntry::path) {
        if let Some(word) = entry.strip_suffix("/*").and_then(administrative_word) {
            let problem = format!("opens nothing, because `{word}` marks a route that administers an engine");
            checks.refuse("gateway.forward", format!("found {entry:.80}, which {problem}; list each exact path"));
        }
    }
    if let Some(Size(bytes)) = gateway.max_body {
        checks.size_between("gateway.max_body", bytes, 1 << 10, 1 << 30);
    }
    if let Some(Size(bytes)) = gateway.max_buffered {
        checks.size_between("gateway.max_buffered", bytes, 1 << 10, 1 << 40);
    }
    if let Some(name) = gateway.tenant_header.as_ref().filter(|name| !is_tenant_header(name)) {
        let allowed = "the name of a header that holds no key, such as x-tenant-id";
        checks.refuse("gateway.tenant_header", format!("found {:?}, allowed {allowed}", format!("{name:.80}")));
    }
    let cost = gateway.cost.unwrap_or_default();
    for (key, set, max) in [
        ("gateway.cost.cache", cost.cache, 100.0),
        ("gateway.cost.evict", cost.evict, 100.0),
        ("gateway.cost.offload", cost.offload, 1.0),
        ("gateway.cost.context", cost.context, 100.0),
    ] {
        set.into_iter().for_each(|factor| checks.between(key, factor, 0.0, max));
    }
    for (key, set, min, max) in [
        ("gateway.cost.batch", cost.batch, Duration::ZERO, HOUR),
        ("gateway.cost.session", cost.session, Duration::ZERO, HOUR),
        ("gateway.new_conversation_wait", gateway.new_conversation_wait, Duration::ZERO, HOUR),
        ("gateway.keep_alive", gateway.keep_alive, Duration::ZERO, HOUR),
        ("gateway.poison_ttl", gateway.poison_ttl, Duration::ZERO, 24 * HOUR),
        ("gateway.connect_timeout", gateway.connect_timeout, SECOND / 10, HOUR),
        ("gateway.read_timeout", gateway.read_timeout, SECOND, HOUR),
        ("gateway.idle_timeout", gateway.idle_timeout, SECOND, 24 * HOUR),
    ] {
        if let Some(Span(duration)) = set {
            checks.duration_between(key, duration, min, max);
        }
    }
    if let Some(config) = &gateway.discovery {
        discovery(checks, config);
    }
}

fn classes(checks: &mut Checks, gateway: &GatewayConfig, classes: &[Workload]) {
    known_class(checks, classes, "gateway.workload", &gateway.workload);
    for (name, share) in gateway.reserve() {
        known_class(checks, classes, "gateway.reserve", name);
        checks.between(&format!("gateway.reserve.{name}"), *share, 0.0, MAX_RESERVE);
    }
    let reserved: f64 = gateway.reserve().values().sum();
    checks.require(gateway.reserve().len() < 2 || reserved <= MAX_RESERVE + 1e-9, "gateway.reserve", || {
        format!("found shares that add up to {reserved:.2}, allowed at most {MAX_RESERVE}")
    });
    checks.between("gateway.classes", gateway.classes.len(), 0, MAX_RULES);
    for (index, rule) in gateway.classes.iter().enumerate() {
        let key = format!("gateway.classes[{index}]");
        known_class(checks, classes, &format!("{key}.workload"), &rule.workload);
        checks.require(rule.client.is_some() || rule.model.is_some() || rule.route.is_some(), &key, || {
            "a rule must set client, model or route; to set the default class, use gateway.workload".to_owned()
        });
        let has_clients = gateway.token_file.is_some() || gateway.tenant_header.is_some();
        checks.require(rule.client.is_none() || has_clients, &format!("{key}.client"), || {
            "requires gateway.token_file or gateway.tenant_header, because it names a key or a tenant".to_owned()
        });
        if let Some(route) = rule.route.as_ref().filter(|route| Route::of(route).is_none()) {
            let allowed = "a path that the gateway serves, such as /v1/completions or /v1/embeddings";
            checks.refuse(format!("{key}.route"), format!("found {route:?}, allowed {allowed}"));
        }
    }
}

fn known_class(checks: &mut Checks, classes: &[Workload], key: &str, name: &WorkloadName) {
    if classes.iter().all(|class| class.name != *name) {
        let known: Vec<&str> = classes.iter().map(|class| class.name.as_str()).collect();
        checks.refuse(key, format!("found {name}, allowed one of {}", known.join(", ")));
    }
}

/// Whether the header `name` may identify a tenant. Tenant names are logged, so headers that carry secrets are not
/// allowed.
fn is_tenant_header(name: &str) -> bool {
    let secrets = ["authorization", "proxy-authorization", "x-api-key", "cookie"];
    name.parse::<hyper::header::HeaderName>().is_ok_and(|name| !secrets.contains(&name.as_str()))
}

fn discovery(checks: &mut Checks, config: &DiscoveryConfig) {
    let key = |name: &str| format!("gateway.discovery.{name}");
    checks.require(config.selectors().next().is_some(), "gateway.discovery", || {
        "found no selector; set selector, or prefill_selector and decode_selector, to labels such as app=vllm"
            .to_owned()
    });
    for (index, (name, _, selector)) in config.selectors().enumerate() {
        if let Some((first, ..)) = config.selectors().take(index).find(|(_, _, first)| first.covers(selector)) {
            checks.refuse(
                key(name),
                format!("found {selector}, but {first} matches all those pods first; make {first} more specific"),
            );
        }
    }
    if let Some(name) = config.namespace.as_ref().filter(|name| !is_dns_label(name)) {
        let allowed = "one name of at most 63 lower-case letters, digits and '-'";
        checks.refuse(key("namespace"), format!("found {:?}, allowed {allowed}", format!("{name:.80}")));
    }
    for label in config.pair_labels().into_iter().filter(|label| !is_label_key(label)) {
        checks.refuse(key("pair_labels"), format!("found {:?}, allowed the key of a label", format!("{label:.80}")));
    }
    if let Some(label) = config.rack_label.as_ref().filter(|label| !is_label_key(label)) {
        checks.refuse(key("rack_label"), format!("found {:?}, allowed the key of a label", format!("{label:.80}")));
    }
    checks.duration_between(&key("watch_timeout"), config.watch_timeout(), SECOND, HOUR);
    if let Some(url) = config.api_server.as_ref().filter(|url| !url.is_tls()) {
        checks
            .require(config.ca.is_none(), &key("ca"), || format!("requires an https:// api_server, but that is {url}"));
        checks.require(config.token_file.is_none() || url.is_loopback(), &key("token_file"), || {
            format!("the token would be sent unencrypted to {url}; use an https:// or loopback api_server")
        });
    }
    match config.engine_template() {
        Ok(template) => entry(checks, &key("engine"), &template),
        Err(problem) => checks.refuse(key("engine"), problem),
    }
}
