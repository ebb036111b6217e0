//! Matches the rules of `gateway.classes` against requests, and finds the rules that can never have an effect.

use std::collections::BTreeMap;

use seam_config::{ClassRule, Config};
use seam_types::diagnosis::{Fault, Topic};

use super::headers::is_tenant_label;
use super::keys::Keys;

/// Only this many rules get a finding of their own.
const MAX_FINDINGS: usize = 5;

/// The names by which a rule can refer to a request's client.
#[derive(Clone, Copy)]
pub(super) struct ClientNames<'a> {
    /// The name of the client's key in `gateway.token_file`. A rule with this name covers all tenants of that key.
    pub(super) of_key: Option<&'a str>,
    /// The client's name in request records, which includes its tenant.
    pub(super) in_records: Option<&'a str>,
}

impl ClientNames<'_> {
    pub(super) fn meet(self, rule: &ClassRule, model: Option<&str>, route: &str) -> bool {
        rule.meets(self.of_key, model, route) || rule.meets(self.in_records, model, route)
    }
}

/// Finds the class rules that can never have an effect. They are reported as findings and not as errors, because a
/// reload that revokes a key must succeed even if a rule still names that key.
pub(super) fn without_effect(config: &Config, keys: Option<&Keys>) -> Vec<Fault> {
    let Some(gateway) = &config.gateway else { return Vec::new() };
    let clients = Clients { keys, has_tenants: gateway.tenant_header.is_some() };
    let mut earlier = BTreeMap::new();
    let mut found = Vec::new();
    for (index, rule) in gateway.classes.iter().enumerate() {
        let note = |advice: &str| {
            Fault::note(Topic::Other, format!("the rule gateway.classes[{index}] has no effect"), advice)
        };
        if let Some(evidence) = rule.client.as_deref().and_then(|client| clients.why_unknown(client)) {
            found.push(note("write the client's name as records show it").with_figures(evidence));
        } else if let Some(first) = clients.covering_rule(rule, &earlier) {
            let evidence = format!("gateway.classes[{first}] matches all its requests first");
            found.push(note("move it before that rule, or remove it").with_figures(evidence));
        }
        earlier.entry((rule.client.as_deref(), rule.model.as_deref(), rule.route.as_deref())).or_insert(index);
    }
    if found.len() > MAX_FINDINGS {
        let more = found.split_off(MAX_FINDINGS).len();
        found.push(Fault::note(Topic::Other, format!("further rules in gateway.classes without effect: {more}"), ""));
    }
    found
}

/// A rule's client, model and route.
type Conditions<'a> = (Option<&'a str>, Option<&'a str>, Option<&'a str>);

/// The clients that a gateway can have.
struct Clients<'a> {
    keys: Option<&'a Keys>,
    has_tenants: bool,
}

impl Clients<'_> {
    /// If `client` has the form `key/tenant` with a known key, returns the name of that key.
    fn key_of_tenant<'c>(&self, client: &'c str) -> Option<&'c str> {
        if !self.has_tenants {
            return None;
        }
        let keys = self.keys?;
        let mut splits = client.match_indices('/').filter_map(|(at, _)| client.get(..at).zip(client.get(at + 1..)));
        splits.find(|(key, tenant)| keys.has_name(key) && is_tenant_label(tenant)).map(|it| it.0)
    }

    fn why_unknown(&self, client: &str) -> Option<String> {
        let Some(keys) = self.keys else {
            return if is_tenant_label(client) {
                None
            } else {
                Some(format!("no tenant can have the name {client:?}"))
            };
        };
        if keys.has_name(client) || self.key_of_tenant(client).is_some() {
            return None;
        }
        let shown = if keys.may_be_secret(client) { "its client, which looks like a key," } else { client };
        let tenants = if self.has_tenants { "nor KEYNAME/TENANT" } else { "and gateway.tenant_header is not set" };
        Some(format!("{shown} is not a name in gateway.token_file, {tenants}"))
    }

    /// The index of the first earlier rule that shadows `rule` completely. A rule that names a client also caps that
    /// client's class, so it can be shadowed only by another rule that names a client.
    fn covering_rule<'r>(&self, rule: &'r ClassRule, earlier: &BTreeMap<Conditions<'r>, usize>) -> Option<usize> {
        let client = rule.client.as_deref();
        let mut covering = Vec::new();
        for client in [client, client.and_then(|name| self.key_of_tenant(name)).or(client)] {
            for model in [rule.model.as_deref(), None] {
                for route in [rule.route.as_deref(), None] {
                    covering.extend(earlier.get(&(client, model, route)).copied());
                }
            }
        }
        covering.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the evidence text of each finding. With `has_keys`, the gateway has API keys named `proxy` and `web`.
    fn findings(has_keys: bool, more: &str, rules: &[&str]) -> Vec<String> {
        let keys = Keys::read("proxy the-long-key-of-proxy\nweb the-long-key-of-web").unwrap();
        let rules = Vec::from_iter(rules.iter().map(|rule| format!("{{workload = 'batch', {rule}}}"))).join(", ");
        let file = if has_keys { "token_file = '/keys'" } else { "" };
        let text = format!(
            "node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n{file}\n{more}\nclasses = [{rules}]"
        );
        let config = Config::from_toml(&text, "test").unwrap();
        let found = without_effect(&config, if has_keys { Some(&keys) } else { None });
        found.into_iter().map(|it| it.figures).collect()
    }

    const TENANTS: &str = "tenant_header = 'x-tenant'";

    #[test]
    fn rules_that_can_match_get_no_finding() {
        let rules = ["model = 'm'", "client = 'proxy/a/b'", "client = 'proxy'", "client = 'web', model = 'm'"];
        assert_eq!(findings(true, TENANTS, &rules), [""; 0]);
        assert_eq!(findings(false, TENANTS, &["client = 'free'"]), [""; 0]);
    }

    #[test]
    fn a_rule_for_a_client_that_cannot_exist_gets_a_finding() {
        for (has_keys, more, client, words) in [
            (true, TENANTS, "free", "free is not a name in gateway.token_file, nor KEYNAME/TENANT"),
            (true, TENANTS, "proxy/free tier", "nor KEYNAME/TENANT"),
            (true, "", "proxy/free", "gateway.tenant_header is not set"),
            (true, "", "the-long-key-of-web", "its client, which looks like a key, is not"),
            (false, TENANTS, "free tier", "no tenant can have the name"),
        ] {
            let found = findings(has_keys, more, &[&format!("client = '{client}'")]).concat();
            assert!(found.contains(words), "{found}");
        }
    }

    #[test]
    fn a_rule_behind_a_broader_one_gets_a_finding() {
        for rules in
            [["client = 'proxy'", "client = 'proxy/free'"], ["model = 'm'", "model = 'm', route = '/generate'"]]
        {
            assert_eq!(findings(true, TENANTS, &rules), ["gateway.classes[0] matches all its requests first"]);
        }
        assert_eq!(findings(true, "", &["model = 'm'"; 20]).len(), MAX_FINDINGS + 1);
    }
}
