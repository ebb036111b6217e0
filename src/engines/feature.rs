//! Request features that some engines serve wrongly when the request is split. Each adapter lists the features that
//! affect its kind of engine.

use serde::{Deserialize, Serialize};

/// A property of a request that can make a prefill and decode pair respond differently from a single engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Feature {
    /// The logprobs of the prompt, which only the engine that computes it has.
    PromptLogprobs,
    /// Other per-token prompt outputs, such as hidden states, or prompt logprobs that every event of a stream repeats.
    PromptOutputs,
    /// More than `MAX_TRANSFERRED_LOGPROBS` logprobs for each token.
    ManyLogprobs,
    /// `best_of` is above 1.
    BestOf,
    /// `use_beam_search`, which some kinds of engines ignore.
    BeamSearch,
    /// A request on `/v1/messages` names the tool to call.
    NamedTool,
    /// The response must call some tool.
    RequiredTool,
    /// The request has a thinking budget. The engine requires that budget to be below the limit on output tokens.
    ThinkingBudget,
    /// The request is for `/v1/messages`.
    MessagesRoute,
    /// The request is for `/v1/responses`.
    ResponsesRoute,
    /// The request is for an engine's own generation route.
    NativeRoute,
}

/// The size of the buffer that carries the first token's logprobs from the prefill to the decode engine.
pub const MAX_TRANSFERRED_LOGPROBS: usize = 128;

impl Feature {
    const ALL: [Self; 11] = [
        Self::PromptLogprobs,
        Self::PromptOutputs,
        Self::ManyLogprobs,
        Self::BestOf,
        Self::BeamSearch,
        Self::NamedTool,
        Self::RequiredTool,
        Self::ThinkingBudget,
        Self::MessagesRoute,
        Self::ResponsesRoute,
        Self::NativeRoute,
    ];

    /// The reason why a request with this feature is not split.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::PromptLogprobs => "it asks for the logprobs of its prompt",
            Self::PromptOutputs => "it asks for an output that only the prefill engine would have",
            Self::ManyLogprobs => "it asks for more than 128 logprobs, which can crash a disaggregated engine",
            Self::BestOf => "it asks for several choices",
            Self::BeamSearch => "it asks for a beam search",
            Self::NamedTool | Self::RequiredTool => "it forces a tool call",
            Self::ThinkingBudget => "it has a thinking budget",
            Self::MessagesRoute | Self::ResponsesRoute | Self::NativeRoute => {
                "these engines return no KV transfer parameters on its route"
            }
        }
    }
}

/// A set of [`Feature`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Features(u16);

impl Features {
    /// The features that indicate which HTTP route a request uses, such as `/v1/messages`.
    pub const ROUTES: Self = Self::of(&[Feature::MessagesRoute, Feature::ResponsesRoute, Feature::NativeRoute]);
    /// The features that can make an engine reject an otherwise valid request once it is limited to one output token.
    pub const NEED_OUTPUT: Self = Self::of(&[Feature::RequiredTool, Feature::ThinkingBudget]);

    pub const fn of(mut features: &[Feature]) -> Self {
        let mut bits = 0;
        while let [first, rest @ ..] = features {
            bits |= 1 << *first as u16;
            features = rest;
        }
        Self(bits)
    }

    pub fn add_if(&mut self, feature: Feature, is_present: bool) {
        self.0 |= u16::from(is_present) << feature as u16;
    }

    pub fn contains(self, feature: Feature) -> bool {
        self.intersects(Self::of(&[feature]))
    }

    #[inline]
    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn first(self) -> Option<Feature> {
        Feature::ALL.into_iter().find(|feature| self.contains(*feature))
    }
}
