//! Engine adapters: one file for each kind of engine, which lists its status routes and reads their responses.
//!
//! Other code asks the [`Adapter`] and never compares kinds, so a new kind needs only its own file and the three
//! entries below: the variant, [`EngineKind::ALL`] and [`EngineKind::adapter`].

mod interface;
mod openai;
pub(crate) mod sglang;
pub(crate) mod vllm;

use serde::{Deserialize, Serialize};

use interface::TokenStreams;
pub use interface::WantedFlag;
pub use interface::{Adapter, Mode, PauseSignal, RankMetrics, RankSelector, Responses, Settings};

/// The route on which every kind lists its models, in OpenAI's form.
pub const MODELS_ROUTE: &str = "/v1/models";

/// An inference server that Seam can route to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineKind {
    /// vLLM.
    Vllm,
    /// SGLang.
    Sglang,
    /// Any other server with OpenAI's routes.
    Openai,
}

impl EngineKind {
    /// All kinds, in the order in which detection tries them. Detection stops at the first match, so vLLM never
    /// receives a request for SGLang's `/server_info`. In development mode, vLLM would run pip for each request to that
    /// route.
    pub const ALL: &[Self] = &[Self::Vllm, Self::Sglang, Self::FALLBACK];
    /// The kind of a server that no other kind recognizes.
    pub const FALLBACK: Self = Self::Openai;

    pub fn adapter(self) -> &'static Adapter {
        match self {
            Self::Vllm => &vllm::ADAPTER,
            Self::Sglang => &sglang::ADAPTER,
            Self::Openai => &openai::ADAPTER,
        }
    }

    /// The name in configuration, metrics and on the wire.
    pub fn as_str(self) -> &'static str {
        self.adapter().name
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.as_str() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::is_reserved_field;
    use crate::{Feature, Version};

    #[test]
    fn every_kind_is_found_by_its_name_in_configuration() {
        for kind in EngineKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
            assert_eq!(EngineKind::from_name(kind.as_str()), Some(*kind));
        }
    }

    #[test]
    fn a_limit_ends_with_the_version_that_fixed_it() {
        let has = |version, feature| vllm::ADAPTER.unsplittable(Version::parse(version)).contains(feature);
        assert_eq!(["0.17.1", "0.19.1", "dev"].map(|it| has(it, Feature::MessagesRoute)), [true, false, false]);
        assert_eq!(["0.17.1", "0.35.0", "dev"].map(|it| has(it, Feature::PromptLogprobs)), [true; 3]);
    }

    #[test]
    fn clients_cannot_set_a_field_that_selects_a_rank() {
        for kind in EngineKind::ALL {
            if let RankSelector::BodyField(name) = kind.adapter().rank_selector {
                assert!(is_reserved_field(name), "{name}");
            }
        }
    }
}
