//! The headers and body fields that clients may not set, because an engine, or a sidecar or proxy in front of it, would
//! call another host or override the gateway's choice.
//!
//! All are dropped for every engine: the gateway cannot see which sidecar is behind a URL. The fields that Seam itself
//! sets are listed with their [connectors](super::connector).

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::connector;

/// The patterns of reserved header names. A `*` at either end matches any text.
const HEADERS: [&str; 22] = [
    // vLLM and SGLang.
    "x-data-parallel-*",
    "x-vllm-priority",
    "x-override-*",
    // llm-d's sidecar, and the Gateway API's endpoint picker.
    "*-host-port",
    "*-hosts-ports",
    "x-prefiller-*",
    "x-gateway-destination-endpoint*",
    "x-envoy-original-*",
    // Dynamo.
    "x-worker-instance-id",
    "x-prefill-instance-id",
    "x-dynamo-*",
    "*-dp-rank",
    // Other routers.
    "x-smg-target-worker",
    "target-pod*",
    "routing-strategy",
    "x-portkey-custom-host",
    "x-portkey-config",
    // Some web frameworks take the path or the method from these headers, which would let a client reach an engine's
    // administrative routes.
    "x-original-url",
    "x-original-uri",
    "x-rewrite-url",
    "x-http-method*",
    "x-method-override",
];

const FIELDS: [&str; 22] = [
    // vLLM's first NIXL protocol, which llm-d's sidecar still speaks.
    "do_remote_decode",
    "do_remote_prefill",
    "remote_block_ids",
    "remote_engine_id",
    "remote_host",
    "remote_port",
    // TensorRT-LLM.
    "disaggregated_params",
    // LMDeploy.
    "migration_request",
    "with_cache",
    "preserve_cache",
    // Dynamo, in `nvext`.
    "backend_instance_id",
    "prefill_worker_id",
    "decode_worker_id",
    "dp_rank",
    "prefill_dp_rank",
    // LiteLLM. A fallback may be an object with its own `api_base`.
    "api_base",
    "base_url",
    "user_config",
    "fallbacks",
    "context_window_fallbacks",
    "content_policy_fallbacks",
    "aws_bedrock_runtime_endpoint",
];

/// The objects whose members some server treats like top-level fields.
const CONTAINERS: [&str; 5] = ["vllm_xargs", "sampling_params", "extra_args", "extra_body", "nvext"];
/// No server reads containers that are nested more deeply.
const MAX_DEPTH: u8 = 3;

/// Whether clients may not set the header with this lowercase name.
pub fn is_reserved_header(name: &str) -> bool {
    // Some servers do not distinguish `_` from `-`.
    if name.contains('_') {
        return is_reserved_header(&name.replace('_', "-"));
    }
    HEADERS.iter().any(|pattern| match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(end), _) => name.ends_with(end),
        (_, Some(start)) => name.starts_with(start),
        (None, None) => name == *pattern,
    })
}

/// Whether clients may not set the body field with this name.
#[inline]
pub fn is_reserved_field(name: &str) -> bool {
    connector::is_reserved_field(name) || FIELDS.contains(&name)
}

/// Returns the JSON value of the field `name` with any nested reserved fields removed; `None` if there is nothing to
/// remove.
pub fn without_reserved_members(name: &str, value: &str) -> Option<String> {
    filter_members(name, value, MAX_DEPTH)
}

fn filter_members(name: &str, value: &str, depth: u8) -> Option<String> {
    if !value.starts_with('{') || !CONTAINERS.contains(&name) {
        return None;
    }
    // Empty an object that cannot be checked, because an engine's parser may accept JSON that this parser rejects.
    let members = if depth > 0 { serde_json::from_str::<BTreeMap<String, &RawValue>>(value).ok() } else { None };
    let Some(members) = members else {
        return Some("{}".to_owned());
    };
    let mut kept = Vec::new();
    let mut is_changed = false;
    for (name, value) in &members {
        if is_reserved_field(name) {
            is_changed = true;
            continue;
        }
        let filtered = filter_members(name, value.get(), depth - 1);
        is_changed |= filtered.is_some();
        kept.push(format!("{}:{}", serde_json::Value::from(name.as_str()), filtered.as_deref().unwrap_or(value.get())));
    }
    is_changed.then(|| format!("{{{}}}", kept.join(",")))
}

/// Returns the first reserved field name that appears as a part of a multipart form.
pub fn reserved_form_field(body: &[u8]) -> Option<&str> {
    const NAME: &[u8] = b"name=";
    /// Longer than every reserved name.
    const MAX_NAME_BYTES: usize = 64;
    memchr::memmem::find_iter(body, NAME).find_map(|at| {
        let (before, rest) = body.split_at_checked(at + NAME.len())?;
        let rest = rest.strip_prefix(b"\"").unwrap_or(rest);
        let end = rest.iter().take(MAX_NAME_BYTES).position(|byte| b"\";[\r\n".contains(byte))?;
        let name = std::str::from_utf8(rest.get(..end)?).ok()?;
        // Allow `request_id`. Form requests are never split, so the field only names the request in the engine's log.
        (is_reserved_field(name) && name != "request_id" && !before.ends_with(b"filename=")).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_matched_by_pattern() {
        for name in ["x-llm-d-prefiller-host-port", "x_encoder_hosts_ports", "x-override-rid", "x-worker-instance-id"] {
            assert!(is_reserved_header(name), "{name}");
        }
        for name in ["authorization", "x-session-id", "traceparent", "x-forwarded-host", "x-forwarded-port"] {
            assert!(!is_reserved_header(name), "{name}");
        }
    }

    #[test]
    fn reserved_fields_are_removed_from_containers_only() {
        let nested = r#"{"top_k": 1, "extra_args": {"kv_transfer_params": {}, "a": 2}}"#;
        let filtered = without_reserved_members("sampling_params", nested);
        assert_eq!(filtered.as_deref(), Some(r#"{"extra_args":{"a":2},"top_k":1}"#));
        assert_eq!(without_reserved_members("metadata", nested), None);
        assert_eq!(without_reserved_members("sampling_params", r#"{"top_k": 1}"#), None);
        let unreadable = r#"{"\ud800": 1, "kv_transfer_params": {}}"#;
        assert_eq!(without_reserved_members("vllm_xargs", unreadable).as_deref(), Some("{}"));
    }

    #[test]
    fn a_form_is_checked_by_the_names_of_its_parts() {
        let form = |parameters| format!("--b\r\nContent-Disposition: form-data; {parameters}\r\n\r\nx\r\n--b--");
        assert_eq!(reserved_form_field(form(r#"name="api_base""#).as_bytes()), Some("api_base"));
        assert_eq!(reserved_form_field(form("name=api_base").as_bytes()), Some("api_base"));
        assert_eq!(reserved_form_field(form(r#"name="file"; filename="api_base""#).as_bytes()), None);
    }
}
