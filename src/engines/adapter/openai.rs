//! The adapter for any other server with OpenAI's routes, such as llama.cpp, Ollama or an engine behind an ingress.
//!
//! The adapter reads only the model list. It calls `/health` only if the server has no model list, because LiteLLM's
//! `/health` sends a request to every model. The gateway measures the engine's load by counting its own requests, and
//! adds no fields to them.

use super::{Adapter, MODELS_ROUTE, Mode, RankSelector, TokenStreams, vllm};
use crate::{ListSummary, Version, parse_models};

pub(super) const ADAPTER: Adapter = Adapter {
    name: "openai",
    oldest_version: Version(0, 0, 0),
    split_limits: &[],
    may_have_model: |_, listed| validates_names(listed),
    crash_message: None,
    frees_rejected_kv: None,
    priority_header: None,
    request_id_field: None,
    wanted_flags: &[],
    takes_ignore_eos: false,
    computes_slices: false,
    continues_chats: false,
    fixed_connector: None,
    // Forward these routes, because the server may be vLLM or SGLang with its status routes hidden. Other servers
    // respond with 404.
    native_routes: &["/generate", "/inference/v1/generate"],
    unsalted_routes: &[],
    flush_route: "/flush_cache",
    // Never used, because the engine reports no ranks.
    rank_selector: RankSelector::HEADER,
    rank_aware_routes: &[],
    rank_header_routes: &[],
    token_streams: TokenStreams {
        routes: &[],
        continues_text: None,
        chat_ids_flag: None,
        lags_by_stop_length: false,
        releases_partial_tokens: false,
        penalizes_prompt_tokens: false,
    },
    abort_signs: None,
    detect_routes: &[MODELS_ROUTE],
    detect: |responses| parse_models(responses.body(MODELS_ROUTE).ok()?, 0).ok().map(|_| Mode::Aggregated),
    health_route: MODELS_ROUTE,
    pause_signal: None,
    load_routes: &[],
    read_load: |_, _| Vec::new(),
    start_metric: "",
    token_counter: "",
    settings_routes: &[],
    read_settings: |_, settings| {
        settings.mode = Mode::Aggregated;
        Ok(())
    },
    normalize_model: |_| {},
};

/// The `owned_by` value in Ollama's model list. Like vLLM, Ollama rejects unknown model names.
const OLLAMA_OWNER: &str = "library";

/// Whether a server that lists these models rejects unknown model names. A server with several base models has to check
/// the name in order to select a model, whereas a server with a single model may ignore it.
fn validates_names(listed: &ListSummary) -> bool {
    listed.base_models > 1
        || listed.owners.contains(OLLAMA_OWNER)
        || vllm::OWNERS.iter().any(|owner| listed.owners.contains(*owner))
}
