//! What the router knows about a request. It holds no text of the prompt, so it can be recorded.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Blocks, Route};

/// The properties of a request that routing depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Demand {
    /// The route that it calls.
    pub route: Route,
    /// The model that it names.
    pub model: Option<Arc<str>>,
    /// The estimated tokens of its prompt; 0 on auxiliary routes.
    pub tokens: u64,
    /// The part of `tokens` that a chat template puts first, such as tool definitions.
    pub template_tokens: u64,
    /// Why it needs a single engine, if it does.
    pub unsplittable: Option<Unsplittable>,
    /// Its prompt, as prefix indexes know it.
    pub blocks: Blocks,
}

impl Demand {
    /// The cached tokens on an endpoint that has `block_tokens` of its blocks.
    pub(super) fn cached_tokens(&self, block_tokens: u64) -> u64 {
        if block_tokens == 0 { 0 } else { (block_tokens + self.template_tokens).min(self.tokens) }
    }
}

/// Why one transferred KV cache cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unsplittable {
    /// The route has no decode phase, or engines do not split it.
    Route,
    /// The engine runs tools itself, and prefills again after each.
    BuiltInTools,
    /// The prefill leg's only token would be part of a tool call.
    ForcedTool,
    /// The prompt is given as embeddings.
    Embeddings,
    /// There are several prompts.
    PromptList,
    /// `n` or `best_of` is above 1.
    SeveralChoices,
    /// It asks for a beam search.
    BeamSearch,
}

impl Unsplittable {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Route => "its route is never split",
            Self::BuiltInTools => "it uses tools that the engine runs itself",
            Self::ForcedTool => "it forces a tool call",
            Self::Embeddings => "its prompt is given as embeddings",
            Self::PromptList => "it has a list of prompts",
            Self::SeveralChoices => "it asks for several choices",
            Self::BeamSearch => "it asks for a beam search",
        }
    }
}
