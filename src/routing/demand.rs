//! What the router knows about a request. It holds no text of the prompt, so it can be recorded.

use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use foldhash::quality::FixedState;
use serde::{Deserialize, Serialize};

use super::{Blocks, Route, prefix};
use crate::engines::{Feature, Features};

/// The properties of a request that routing depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Demand {
    /// The route that it calls.
    pub route: Route,
    /// The model that it names.
    pub model: Option<Arc<str>>,
    /// Which engines may have that model without listing it.
    pub lookup: Lookup,
    /// The estimated tokens of its prompt; 0 on auxiliary routes.
    pub tokens: u64,
    /// The same as prefix indexes count them, by the length of its text alone.
    pub block_tokens: u64,
    /// The engine's count of its prompt will be that of this text, and of nothing else.
    pub is_text: bool,
    /// Its limit on output tokens.
    pub max_output_tokens: Option<u64>,
    /// An engine has found it too long, so it needs a context of at least this many tokens.
    pub min_context: u64,
    /// The first byte of its response comes with the first token, not with the last.
    pub is_streamed: bool,
    /// Why it needs a single engine, if it does.
    pub unsplittable: Option<Unsplittable>,
    /// What only some engines can split.
    pub features: Features,
    /// A hash of all that engines compute from, which stays the same when a client repeats the request.
    pub fingerprint: u64,
    /// Its prompt, as prefix indexes know it.
    pub blocks: Blocks,
    /// A hash that stands for its client. Clients take turns in the queue.
    pub client: u64,
    /// A hash of its session key.
    pub session: Option<u64>,
    /// A hash of the id of the stored response that it continues.
    pub previous_response: Option<u64>,
}

impl Demand {
    /// A request without a prompt.
    pub(crate) fn empty(route: Route) -> Self {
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
        }
    }

    /// Adds what the headers say. A session key there replaces that of the body, and is private to its client and model.
    pub(crate) fn identify(&mut self, client: u64, session: Option<&[u8]>) {
        let session = session.map(key_of).or(self.session);
        self.session = session.map(|key| FixedState::default().hash_one((key, client, self.model.as_deref())));
        self.client = client;
    }

    /// Whether all engines that serve it have the same model loaded.
    pub(super) fn names_one_model(&self) -> bool {
        self.model.is_some() && self.lookup != Lookup::Unknown
    }

    /// The tokens in the first `count` of its blocks.
    #[inline]
    pub(super) fn tokens_of_blocks(&self, count: usize) -> u64 {
        (prefix::tokens_of(count) * self.tokens / self.block_tokens.max(1)).min(self.tokens)
    }

    /// The least that an index has to match for this many of its tokens to be cached. At least 1.
    #[inline]
    pub(super) fn block_tokens_of(&self, tokens: u64) -> u64 {
        (tokens * self.block_tokens / self.tokens.max(1)).max(1)
    }
}

/// The hash by which the router knows a name or an id.
pub(super) fn key_of(text: &[u8]) -> u64 {
    FixedState::default().hash_one(text)
}

pub(super) fn hash_of(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// Which engines may have a request's model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// Those that list it.
    Listed,
    /// No engine lists it, but one may load it when it is asked to.
    Unknown,
    /// An engine has done that. So may all whose base model has this key.
    OnDemand(u64),
}

/// Why one transferred KV cache cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unsplittable {
    /// The route has no decode phase, or engines do not split it.
    Route,
    /// The engine runs tools itself, and prefills again after each.
    BuiltInTools,
    /// No pair of its engines supports this.
    Feature(Feature),
    /// The prompt is given as embeddings.
    Embeddings,
    /// There are several prompts.
    PromptList,
    /// `n` is above 1.
    SeveralChoices,
    /// It asks for a beam search.
    BeamSearch,
    /// It continues a response that one engine has stored.
    PreviousResponse,
}

impl Unsplittable {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Route => "its route is never split",
            Self::BuiltInTools => "it uses tools that the engine runs itself",
            Self::Feature(feature) => feature.as_str(),
            Self::Embeddings => "its prompt is given as embeddings",
            Self::PromptList => "it has a list of prompts",
            Self::SeveralChoices => "it asks for several choices",
            Self::BeamSearch => "it asks for a beam search",
            Self::PreviousResponse => "it continues a stored response",
        }
    }
}
