//! The routes that the gateway forwards, and the fields in which each has its prompt.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A route that engines serve. Engines also have administrative routes, so unknown routes are forwarded only if
/// `gateway.forward` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    /// OpenAI's `/v1/chat/completions`.
    Chat,
    /// OpenAI's `/v1/completions`.
    Completions,
    /// OpenAI's `/v1/responses`.
    Responses,
    /// Anthropic's `/v1/messages`.
    Messages,
    /// `/generate`, which takes text or token ids.
    Generate,
    /// `/inference/v1/generate`, which takes token ids.
    GenerateTokens,
    /// A route that is never split, such as `/v1/embeddings`, by its path.
    Auxiliary(&'static str),
}

const SPLITTABLE: [Route; 6] =
    [Route::Chat, Route::Completions, Route::Responses, Route::Messages, Route::Generate, Route::GenerateTokens];

const REALTIME: &str = "/v1/realtime";
const VOICES: &str = "/v1/audio/voices";

/// The routes that are forwarded but never split. `/invocations` and `/generative_scoring` are omitted, because vLLM
/// does not protect them with its API key. An operator can list them in `gateway.forward`.
const AUXILIARY: &[&str] = &[
    "/v1/embeddings",
    "/v2/embed",
    "/encode",
    "/v1/rerank",
    "/v2/rerank",
    "/rerank",
    "/v1/score",
    "/score",
    "/pooling",
    "/classify",
    "/tokenize",
    "/detokenize",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/messages/count_tokens",
    "/v1/chat/completions/batch",
    "/v1/chat/completions/render",
    "/v1/completions/render",
    "/v1/tokenize",
    "/v1/detokenize",
    "/v1/classify",
    "/v1/audio/speech",
    "/v1/images/generations",
    "/v1/images/edits",
    "/v1/videos/sync",
    "/v1/actions/generations",
    "/v1/messages/render",
    "/v1/responses/render",
    "/v1/chat/completions/derender",
    "/v1/completions/derender",
    "/parse_function_call",
    "/separate_reasoning",
    "/v1/decisions",
    "/v1/systemone",
    "/cohere/v2/chat",
    "/cohere/v2/chat/render",
    "/api/chat",
    "/api/generate",
    REALTIME,
    VOICES,
];

impl Route {
    /// The WebSocket of OpenAI's realtime API.
    pub const REALTIME: Self = Self::Auxiliary(REALTIME);
    /// Stands for any route listed in `gateway.forward`. `LISTED_READ` does the same for read-only requests.
    pub const LISTED: Self = Self::Auxiliary("gateway.forward");
    pub const LISTED_READ: Self = Self::Auxiliary("GET gateway.forward");
    /// Stands for all paths that read, cancel or delete a stored response.
    pub const STORED_RESPONSE: Self = Self::Auxiliary("/v1/responses/{id}");

    /// The route of a path, if the gateway forwards it.
    #[must_use]
    pub fn of(path: &str) -> Option<Self> {
        if Self::stored_response_id(path).is_some() {
            return Some(Self::STORED_RESPONSE);
        }
        let auxiliary = || AUXILIARY.iter().copied().find(|known| *known == path).map(Self::Auxiliary);
        SPLITTABLE.into_iter().find(|route| route.path() == path).or_else(auxiliary)
    }

    /// The id in a path about a stored response. Its prefix tells it from routes such as `/v1/responses/render`.
    pub fn stored_response_id(path: &str) -> Option<&str> {
        let rest = path.strip_prefix("/v1/responses/")?;
        let id = rest.strip_suffix("/cancel").or(rest.strip_suffix("/input_items")).unwrap_or(rest);
        let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-');
        if is_plain && id.starts_with("resp") { Some(id) } else { None }
    }

    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::Generate => "/generate",
            Self::GenerateTokens => "/inference/v1/generate",
            Self::Auxiliary(path) => path,
        }
    }

    pub fn is_auxiliary(self) -> bool {
        matches!(self, Self::Auxiliary(_))
    }

    /// Whether the responses have choices whose finish reason the engine has set. The derender routes do not count,
    /// because they only echo the reason that the client sent.
    pub fn has_finish_reasons(self) -> bool {
        matches!(
            self,
            Self::Chat | Self::Completions | Self::GenerateTokens | Self::Auxiliary("/v1/chat/completions/batch")
        )
    }

    /// The method by which clients call the route.
    pub fn method(self) -> &'static str {
        if matches!(self, Self::Auxiliary(REALTIME | VOICES)) || self == Self::STORED_RESPONSE { "GET" } else { "POST" }
    }

    /// Whether the route needs only the engine's HTTP server and tokenizer, and so works even on an engine that cannot
    /// generate.
    pub fn only_tokenizes(self) -> bool {
        const ENDS: [&str; 6] =
            ["tokenize", "/count_tokens", "render", "/parse_function_call", "/separate_reasoning", VOICES];
        let Self::Auxiliary(path) = self else { return false };
        self == Self::LISTED_READ || self == Self::STORED_RESPONSE || ENDS.iter().any(|end| path.ends_with(end))
    }

    /// Whether an engine may compute a prompt on this route, and so cache it. The bodies of the routes in
    /// `gateway.forward` are unknown, so they do not count.
    pub fn fills_cache(self) -> bool {
        !self.only_tokenizes() && self != Self::LISTED
    }

    /// Whether only one kind of engine serves the route. Such a route has its options in `sampling_params`.
    pub(crate) fn is_native(self) -> bool {
        matches!(self, Self::Generate | Self::GenerateTokens)
    }

    /// The fields that can hold the prompt. The first is the usual one.
    pub(crate) fn prompt_fields(self) -> &'static [&'static str] {
        match self {
            Self::Completions => &["prompt"],
            Self::Responses => &["input"],
            Self::Generate => &["text", "input_ids"],
            Self::GenerateTokens => &["token_ids"],
            Self::Chat | Self::Messages | Self::Auxiliary(_) => &["messages"],
        }
    }

    /// The fields that the model reads before the prompt.
    pub(super) fn template_fields(self) -> &'static [&'static str] {
        match self {
            Self::Completions | Self::GenerateTokens => &[],
            Self::Generate => &["image_data", "audio_data", "video_data"],
            Self::Responses => &["tools", "instructions"],
            Self::Messages => &["tools", "system"],
            Self::Chat | Self::Auxiliary(_) => &["tools", "documents"],
        }
    }

    /// The field that limits the output tokens.
    pub(super) fn limit_field(self) -> &'static str {
        match self {
            Self::Responses => "max_output_tokens",
            Self::Generate => "max_new_tokens",
            Self::Chat | Self::Completions | Self::Messages | Self::GenerateTokens | Self::Auxiliary(_) => "max_tokens",
        }
    }

    /// Whether the prefill engine can return the prompt's token ids, and the decode engine accepts them.
    pub(super) fn forwards_token_ids(self) -> bool {
        matches!(self, Self::Chat | Self::Completions)
    }
}

impl Serialize for Route {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.path())
    }
}

impl<'de> Deserialize<'de> for Route {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let path = String::deserialize(deserializer)?;
        let listed =
            || [Self::LISTED, Self::LISTED_READ, Self::STORED_RESPONSE].into_iter().find(|route| route.path() == path);
        Self::of(&path).or_else(listed).ok_or_else(|| D::Error::custom(format!("unknown route {path}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_paths_are_routes() {
        assert_eq!(Route::of("/v1/messages"), Some(Route::Messages));
        assert_eq!(Route::of("/v1/embeddings"), Some(Route::Auxiliary("/v1/embeddings")));
        for path in ["/v1/models", "/sleep", "/v1/chat/completions/", "/v1/load_lora_adapter", "/metrics", ""] {
            assert_eq!(Route::of(path), None, "{path}");
        }
    }

    #[test]
    fn every_adapters_native_route_is_forwarded() {
        for kind in seam_engines::EngineKind::ALL {
            assert!(kind.adapter().native_routes.iter().all(|path| Route::of(path).is_some_and(Route::is_native)));
        }
    }

    #[test]
    fn the_routing_log_reads_back_every_route() {
        for route in [Route::Chat, Route::REALTIME, Route::LISTED, Route::LISTED_READ, Route::STORED_RESPONSE] {
            assert_eq!(serde_json::from_value::<Route>(serde_json::to_value(route).unwrap()).unwrap(), route);
        }
    }
}
