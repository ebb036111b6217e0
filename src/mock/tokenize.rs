//! The routes that convert between text and tokens without generating. Routers call them to match prefixes, and to
//! resume streams.

use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde_json::Value;

use super::error::ApiError;
use super::prompt::{Prompt, Tokenizer, text_of};
use super::request::Route;
use super::server::{JSON, Response, error_response, response};
use super::{Kind, Options, field};

/// Serves a tokenize, detokenize or render request; `None` if the request is for another route.
pub(super) fn handle(options: &Options, head: &Parts, body: &[u8]) -> Option<Response> {
    let rendered = match head.uri.path() {
        "/detokenize" if head.method == Method::POST => return Some(detokenize(options.kind, body)),
        "/tokenize" if head.method == Method::POST => None,
        _ if options.kind != Kind::Vllm || head.method != Method::POST => return None,
        "/v1/chat/completions/render" => Some(Route::Chat),
        "/v1/completions/render" => Some(Route::Completions),
        _ => return None,
    };
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    if options.kind == Kind::Sglang && field(&body, "prompt").is_array() {
        return Some(count(&body));
    }
    Some(match tokens(options, rendered, &body) {
        Ok(text) => response(StatusCode::OK, JSON, text),
        Err(error) => error_response(&error),
    })
}

/// Builds the response body for the render variant of the route `rendered`, or for `/tokenize` if `rendered` is `None`.
fn tokens(options: &Options, rendered: Option<Route>, body: &Value) -> Result<String, ApiError> {
    let model = field(body, "model").as_str().unwrap_or(options.model());
    if !options.models.iter().chain(&options.adapters).any(|known| known == model) {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "The model does not exist."));
    }
    let route = rendered.unwrap_or(if field(body, "messages").is_null() { Route::Completions } else { Route::Chat });
    let prompts = route.prompts(body, &Tokenizer { model, block_tokens: usize::MAX }).unwrap_or_default();
    // Written as text, because a JSON tree of a long prompt's tokens is costly.
    let ids = |prompt: &Prompt| serde_json::to_string(&prompt.tokens).unwrap_or_default();
    let render = |prompt: &Prompt| {
        format!(r#"{{"request_id":"render","model":"{model}","token_ids":{},"sampling_params":{{}}}}"#, ids(prompt))
    };
    match (rendered, prompts.as_slice()) {
        (None, [prompt]) => {
            let count = prompt.tokens.len();
            let limit = options.context_tokens();
            Ok(format!(r#"{{"count":{count},"max_model_len":{limit},"tokens":{}}}"#, ids(prompt)))
        }
        (Some(Route::Chat), [prompt]) => Ok(render(prompt)),
        (Some(_), [_, ..]) => Ok(format!("[{}]", prompts.iter().map(render).collect::<Vec<_>>().join(","))),
        _ => Err(ApiError::bad_request("prompt or messages: missing, empty or of the wrong type")),
    }
}

/// SGLang's `/tokenize`, for a list of texts.
fn count(body: &Value) -> Response {
    let Some(prompts) = Tokenizer { model: "", block_tokens: usize::MAX }.batch(field(body, "prompt")) else {
        return error_response(&ApiError::bad_request("prompt: missing, or not a list of texts"));
    };
    let (tokens, counts): (Vec<_>, Vec<_>) = prompts.iter().map(|it| (&it.tokens, it.tokens.len())).unzip();
    response(StatusCode::OK, JSON, serde_json::json!({"tokens": tokens, "count": counts}).to_string())
}

fn detokenize(kind: Kind, body: &[u8]) -> Response {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let Ok(tokens) = serde_json::from_value::<Vec<u32>>(field(&body, "tokens").clone()) else {
        return error_response(&ApiError::bad_request("tokens: missing, or not a list of token ids"));
    };
    let name = match kind {
        Kind::Vllm => "prompt",
        Kind::Sglang => "text",
    };
    response(StatusCode::OK, JSON, serde_json::json!({name: text_of(&tokens)}).to_string())
}
