//! The router's summary of a parsed request. It holds no prompt text, so it can be recorded.

use std::hash::{BuildHasher, Hash};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use foldhash::quality::FixedState;
use seam_engines::{Feature, Features};
use serde::{Deserialize, Serialize};

use super::route::Route;
use crate::cache::{Blocks, prefix};

/// A prompt is not sliced if its request has one of these fields.
///
/// With the first, the engine computes other tokens than it returns from `/tokenize`. With the second,
/// it reports cache hits outside the usage, where the gateway could not take the slices out of them.
const UNSLICEABLE_FIELDS: [&str; 2] = ["truncate_prompt_tokens", "return_cached_tokens_details"];
/// The plausible range of tokens per four bytes of text. A ratio outside this range means that the engine counted input
/// that the gateway does not see.
pub(crate) const TOKEN_RATIOS: RangeInclusive<f64> = 0.1..=4.0;

/// The properties of a request that routing depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestProfile {
    /// The route that the client called.
    pub route: Route,
    /// The requested model.
    pub model: Option<Arc<str>>,
    /// Selects the engines that may have the model, including those that do not list it.
    pub lookup: Lookup,
    /// The estimated prompt tokens; 0 on auxiliary routes.
    pub tokens: u64,
    /// The prompt tokens as prefix indexes count them, from the length of the text alone.
    pub block_tokens: u64,
    /// The prompt is only text, so the engine's token count can calibrate the estimate.
    pub is_text: bool,
    /// The client's limit on output tokens.
    pub max_output_tokens: Option<u64>,
    /// The minimum context length, in tokens. Raised when an engine rejects the request as too long.
    pub min_context: u64,
    /// The response is streamed, so its first byte is sent with the first token rather than the last.
    pub is_streamed: bool,
    /// The reason why the request needs a single engine, if any.
    pub unsplittable: Option<Unsplittable>,
    /// The request's features that only some engines can split.
    pub features: Features,
    /// A hash of all fields that affect what engines compute. Stays the same when a client retries the request.
    pub fingerprint: u64,
    /// The block hashes of the prompt, for prefix indexes.
    pub blocks: Blocks,
    /// A hash that identifies the client, for fair queueing.
    pub client: u64,
    /// A hash of the session key.
    pub session: Option<u64>,
    /// A hash of the id of the stored response that the request continues.
    pub previous_response: Option<u64>,
    /// The size of the body, which the request holds while it waits.
    #[serde(default)]
    pub body_bytes: u64,
    /// The gateway has checked the client's key, so engines do not get it.
    #[serde(default)]
    pub is_key_removed: bool,
    /// The client's `priority`, which orders its own requests in the queue.
    #[serde(default)]
    pub priority: i64,
    /// The engine downloads media before it counts the request as running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fetches_media: bool,
    /// The prompt can be computed in slices.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_be_sliced: bool,
    /// The adapter that the body names beside its model. [`Fleet::prepare`](crate::Fleet::prepare) puts it into `model`.
    #[serde(skip)]
    pub lora_path: Option<Arc<str>>,
    /// A hash of the model's name, if that is an adapter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adapter: Option<u64>,
}

impl RequestProfile {
    /// Whether the request may be sliced if its prompt is only text or token ids. `field` returns a top-level field.
    pub(super) fn allows_slices<'a>(&self, field: impl Fn(&str) -> Option<&'a str>) -> bool {
        // An engine ignores its prefix cache if it has to return something for each token of the prompt.
        let prompt_outputs = Features::of(&[Feature::PromptLogprobs, Feature::PromptOutputs]);
        matches!(self.route, Route::Chat | Route::Completions)
            && self.unsplittable.is_none()
            && !self.features.intersects(prompt_outputs)
            && UNSLICEABLE_FIELDS.into_iter().all(|name| field(name).is_none())
    }

    /// A request without a prompt.
    pub fn empty(route: Route) -> Self {
        Self {
            route,
            model: None,
            lookup: Lookup::Listed,
            tokens: 0,
            block_tokens: 0,
            is_text: false,
            max_output_tokens: None,
            min_context: 0,
            is_streamed: false,
            unsplittable: None,
            features: Features::default(),
            fingerprint: 0,
            blocks: Blocks::default(),
            client: 0,
            session: None,
            previous_response: None,
            body_bytes: 0,
            is_key_removed: false,
            priority: 0,
            fetches_media: false,
            can_be_sliced: false,
            lora_path: None,
            adapter: None,
        }
    }

    /// Sets the client and the session from the headers. A session header overrides the key in the body. Sessions are
    /// scoped to their client and model.
    pub fn identify(&mut self, client: u64, session: Option<&[u8]>) {
        let session = session.map(key_of).or(self.session);
        self.session = session.map(|key| FixedState::default().hash_one((key, client, self.model.as_deref())));
        self.client = client;
    }

    /// Whether all engines that can serve the request have the same model loaded.
    pub(crate) fn names_one_model(&self) -> bool {
        self.model.is_some() && self.lookup != Lookup::Unknown
    }

    /// The prompt tokens in the first `count` blocks.
    #[inline]
    pub(crate) fn tokens_of_blocks(&self, count: usize) -> u64 {
        (prefix::tokens_of(count) * self.tokens / self.block_tokens.max(1)).min(self.tokens)
    }

    /// The estimated number of tokens in the prompt blocks whose indices are in `span`. The span may extend beyond the
    /// end of the prompt. The result is at least 1.
    pub(crate) fn tokens_of_span(&self, span: Range<usize>) -> u64 {
        ((prefix::tokens_of(span.end) - prefix::tokens_of(span.start)) * self.tokens / self.block_tokens.max(1)).max(1)
    }

    /// The hash of the prompt's shortest prefix that is at least `block_tokens` tokens long. Returns `None` if all the
    /// prompt's blocks together are shorter than that.
    pub fn prefix_hash(&self, block_tokens: u64) -> Option<u64> {
        let mut blocks = (1..).zip(self.blocks.iter());
        blocks.find(|(count, _)| prefix::tokens_of(*count) >= block_tokens).map(|(_, hash)| *hash)
    }

    /// Converts a count of prompt tokens to the unit of the prefix index, which estimates tokens from text length. At
    /// least 1.
    #[inline]
    pub(crate) fn block_tokens_of(&self, tokens: u64) -> u64 {
        (tokens * self.block_tokens / self.tokens.max(1)).max(1)
    }
}

/// Hashes a name or an id into the key under which the router stores it.
pub(crate) fn key_of(text: &[u8]) -> u64 {
    FixedState::default().hash_one(text)
}

pub(crate) fn hash_of(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// Selects the engines that may have a request's model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// The engines that list the model.
    Listed,
    /// No engine lists the model, but any may load it on demand.
    Unknown,
    /// An engine has loaded the model on demand, so every engine whose base model has this key can load it too.
    OnDemand(u64),
    /// No engine lists the model, but all engines have the base model with this key, so the request cannot reach the
    /// wrong model.
    Alias(u64),
}

/// The reason why one transferred KV cache cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unsplittable {
    /// The route has no decode phase, or engines do not split it.
    Route,
    /// The engine runs tools itself, and prefills again after each.
    BuiltInTools,
    /// No pair of engines for the request supports this feature.
    Feature(Feature),
    /// The prompt is given as embeddings.
    Embeddings,
    /// There are several prompts.
    PromptList,
    /// `n` is above 1.
    SeveralChoices,
    /// The request uses beam search.
    BeamSearch,
    /// The request continues a response that one engine has stored.
    PreviousResponse,
    /// The engine generates the response in the background, and stores it.
    Background,
}

impl Unsplittable {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Route => "its route is never split",
            Self::BuiltInTools => "it uses tools that the engine runs itself",
            Self::Feature(feature) => feature.as_str(),
            Self::Embeddings => "its prompt is given as embeddings",
            Self::PromptList => "it has a list of prompts",
            Self::SeveralChoices => "it asks for several choices",
            Self::BeamSearch => "it asks for a beam search",
            Self::PreviousResponse => "it continues a stored response",
            Self::Background => "it runs in the background",
        }
    }
}
