//! Validates the keys that `AgentConfig` has beyond the released `Config`.

use std::collections::BTreeMap;
use std::time::Duration;

use seam_cores::kv_network::ports::MAX_PORTS;
use seam_engines::open_routes::{ForwardEntry, administrative_word, is_valid_entry};
use seam_io::net::MAX_RENEWAL_INTERVAL;
use seam_types::model::WorkloadName;

use super::serving::entry;
use super::{Checks, HOUR, SECOND};
use crate::class_keys::ClassKeys;
use crate::discovery::{DiscoveryConfig, is_dns_label, is_label_key};
use crate::units::{Size, Span};
use crate::{AgentConfig, MAX_ENGINES, PolicyConfig, Problem};

/// Maximum engines that one agent reports to the mesh, because all of them must fit in one message.
const MAX_HOSTED: usize = 64;
/// Maximum `gateway.retries`, because a request's record keeps at most eight attempts.
const MAX_RETRIES: u32 = 7;
/// Maximum names in `gateway.models`.
const MAX_MODELS: usize = 10_000;
/// Maximum entries of `gateway.forward`.
const MAX_FORWARDED: usize = 256;

/// Returns all problems of the added keys.
pub(crate) fn check(config: &AgentConfig) -> Vec<Problem> {
    let mut checks = Checks::default();
    engines(&mut checks, config);
    gateway(&mut checks, config);
    secret(&mut checks, config);
    checks.0.extend(class_keys(&config.policy, &config.class_keys));
    checks.between("nics.probes_per_s", config.nics.probes_per_s, 0, 1_000);
    checks.at_most("nics.kv", config.nics.kv.len(), MAX_PORTS);
    checks.0
}

pub(crate) fn class_keys(policy: &PolicyConfig, set: &BTreeMap<WorkloadName, ClassKeys>) -> Vec<Problem> {
    let mut checks = Checks::default();
    for (index, class) in policy.workloads.iter().enumerate() {
        let keys = set.get(&class.name).copied().unwrap_or_default();
        for (key, value, min) in [
            ("transfer_sla", keys.transfer_sla, SECOND / 1_000),
            ("jitter_limit", keys.jitter_limit, SECOND / 1_000),
            ("wait", keys.wait, Duration::ZERO),
        ] {
            if let Some(Span(duration)) = value {
                checks.duration_between(&format!("policy.workloads[{index}].{key}"), duration, min, 24 * HOUR);
            }
        }
    }
    checks.0
}

fn engines(checks: &mut Checks, config: &AgentConfig) {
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

fn gateway(checks: &mut Checks, config: &AgentConfig) {
    if let Some(retries) = config.gateway_options.retries {
        checks.between("gateway.retries", retries, 0, MAX_RETRIES);
    }
    let options = &config.gateway_options;
    checks.at_most("gateway.models", options.models.len(), MAX_MODELS);
    checks.at_most("gateway.forward", options.forward.len(), MAX_FORWARDED);
    for entry in options.forward.iter().map(ForwardEntry::path).filter(|entry| !is_valid_entry(entry)) {
        let allowed = "a path such as /v1/videos, or all below one, as in /v1/videos/*, without a query, escapes or ..";
        checks.refuse("gateway.forward", format!("found {:?}, allowed {allowed}", format!("{entry:.80}")));
    }
    for entry in options.forward.iter().map(ForwardEntry::path) {
        if let Some(word) = entry.strip_suffix("/*").and_then(administrative_word) {
            let problem = format!("opens nothing, because `{word}` marks a route that administers an engine");
            checks.refuse("gateway.forward", format!("found {entry:.80}, which {problem}; list each exact path"));
        }
    }
    if let Some(Size(bytes)) = options.max_body {
        checks.size_between("gateway.max_body", bytes, 1 << 10, 1 << 30);
    }
    if let Some(Size(bytes)) = options.max_buffered {
        checks.size_between("gateway.max_buffered", bytes, 1 << 10, 1 << 40);
    }
    if let Some(name) = options.tenant_header.as_ref().filter(|name| !is_tenant_header(name)) {
        let allowed = "the name of a header that holds no key, such as x-tenant-id";
        checks.refuse("gateway.tenant_header", format!("found {:?}, allowed {allowed}", format!("{name:.80}")));
    }
    let cost = options.cost.unwrap_or_default();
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
        ("gateway.new_conversation_wait", options.new_conversation_wait, Duration::ZERO, HOUR),
        ("gateway.keep_alive", options.keep_alive, Duration::ZERO, HOUR),
        ("gateway.poison_ttl", options.poison_ttl, Duration::ZERO, 24 * HOUR),
        ("gateway.connect_timeout", options.connect_timeout, SECOND / 10, HOUR),
        ("gateway.read_timeout", options.read_timeout, SECOND, HOUR),
        ("gateway.idle_timeout", options.idle_timeout, SECOND, 24 * HOUR),
    ] {
        if let Some(Span(duration)) = set {
            checks.duration_between(key, duration, min, max);
        }
    }
    if let Some(config) = &options.discovery {
        discovery(checks, config);
    }
    if config.decode.is_none()
        && let Some(sessions) = config.max_sessions
    {
        checks.between("decode.max_sessions", sessions, 1, 1_000_000);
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

fn secret(checks: &mut Checks, config: &AgentConfig) {
    if let Some(path) = &config.tls_options.secret_file {
        let text = path.to_string_lossy();
        checks.require(!text.is_empty(), "tls.secret_file", || "found \"\", allowed the path of a file".to_owned());
        // Reject a secret given in place of the path, because paths are logged and printed.
        let is_secret =
            text.split("seam1_").skip(1).any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 16);
        checks.require(!is_secret, "tls.secret_file", || {
            "found a secret, allowed the path of a file; SEAM_SECRET takes the secret itself".to_owned()
        });
    }
    if let Some(Span(interval)) = config.tls_options.renew_every {
        checks.duration_between("tls.renew_every", interval, SECOND, MAX_RENEWAL_INTERVAL);
        checks.require(config.uses_secret(), "tls.renew_every", || {
            "requires a cluster secret: the agent renews only certificates that it issues from one".to_owned()
        });
    }
}
