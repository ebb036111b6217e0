//! The routes on which engines describe themselves, and the fields of their responses that clients may see.

use serde_json::Value;

/// Each route, followed by its name in earlier versions of SGLang.
const ROUTES: [&[&str]; 3] =
    [&["/server_info", "/get_server_info"], &["/model_info", "/get_model_info"], &["/version"]];

/// The fields that clients may see. This is an allowlist, because SGLang's server info contains all of its launch
/// flags, including its API keys.
const PUBLIC_FIELDS: [&str; 38] = [
    "architectures",
    "attention_backend",
    "avg_spec_accept_length",
    "chunked_prefill_size",
    "context_length",
    "disable_radix_cache",
    "disaggregation_mode",
    "dp_size",
    "dtype",
    "effective_max_running_requests_per_dp",
    "enable_dp_attention",
    "ep_size",
    "has_audio_understanding",
    "has_image_understanding",
    "internal_states",
    "is_embedding",
    "is_generation",
    "kv_cache_dtype",
    "last_gen_throughput",
    "max_prefill_tokens",
    "max_req_input_len",
    "max_running_requests",
    "max_total_num_tokens",
    "memory_usage",
    "model_path",
    "model_type",
    "page_size",
    "pp_size",
    "quantization",
    "served_model_name",
    "skip_tokenizer_init",
    "speculative_algorithm",
    "status",
    "token_capacity",
    "tokenizer_path",
    "tp_size",
    "version",
    "weight_version",
];

/// All names of the route at `path`, newest first; `None` if it is not one of these routes.
pub fn names(path: &str) -> Option<&'static [&'static str]> {
    ROUTES.into_iter().find(|names| names.contains(&path))
}

/// Removes the field that shows how busy the engine is, at any depth.
pub fn remove_load(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("last_gen_throughput");
            fields.values_mut().for_each(remove_load);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_load),
        _ => {}
    }
}

/// Removes every field that is not on the allowlist, at any depth.
pub fn retain_public_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| PUBLIC_FIELDS.contains(&name.as_str()));
            fields.values_mut().for_each(retain_public_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(retain_public_fields),
        _ => {}
    }
}
