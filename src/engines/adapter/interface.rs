//! The [`Adapter`] that each kind of engine defines, and the inputs and outputs of its functions.

use std::borrow::Cow;

use bytes::Bytes;
use seam_types::model::Role;

use crate::aborts::AbortSigns;
use crate::{
    AdapterSlots, Connector, EngineMetrics, Facts, Feature, Features, Health, ListSummary, Model, Priority, Version,
};

/// Advice to change an engine's flags. The variant says under which condition the advice is given.
pub enum WantedFlag {
    /// The engine reports no load.
    ForLoad(&'static str),
    /// The advice is given if the engine has generated tokens, but reports no time per token.
    ForTokenTime(&'static str),
    /// The advice is always given, because no status route shows whether the flag is set.
    Always(&'static str),
    /// Like `Always`, but for a flag that helps only on the decode engine of a split request.
    ForDecode(&'static str),
}

/// The routes, parsers and limits of one kind of engine.
pub struct Adapter {
    pub(super) name: &'static str,
    /// The oldest supported version. Older ones are served as far as possible, with a warning.
    pub oldest_version: Version,
    /// The features that are served wrongly, or not at all, when a request is split. Each comes with the engine version
    /// that fixed the problem, if there is one.
    pub(super) split_limits: &'static [(Feature, Option<Version>)],
    /// Whether a request for the named model may be sent to an engine that lists only the given other models. This is
    /// safe if the engine will either load the model or respond with 404, and never substitute a different model.
    pub may_have_model: fn(&str, &ListSummary) -> bool,
    /// The message of the error that all requests get when the engine has crashed, if there is one.
    pub crash_message: Option<&'static str>,
    /// Set if a decode engine that rejects a request is known to tell the prefill engine to free the request's KV
    /// cache. Holds the oldest version that does so, and the routes on which it does so.
    pub frees_rejected_kv: Option<(Version, &'static [&'static str])>,
    /// The header with a request's priority, for routes whose bodies have no such field.
    pub priority_header: Option<&'static str>,
    /// The body field from which the engine takes the request id for its logs, and the routes that support the field.
    /// `None` if the engine reads the `x-request-id` header.
    pub request_id_field: Option<(&'static str, &'static [&'static str])>,
    /// Recommended changes to the engine's flags, which help the gateway.
    pub wanted_flags: &'static [WantedFlag],
    /// Whether requests may have `ignore_eos`, which is not part of OpenAI's API.
    pub(crate) takes_ignore_eos: bool,
    /// Whether `/tokenize` renders a chat, and a completion of some of its token ids fills the same prefix cache.
    pub computes_slices: bool,
    /// Whether a chat may have `continue_final_message`, which is not part of OpenAI's API.
    pub continues_chats: bool,
    /// The connector, if this kind of engine supports only one. Engines with a fixed connector also report their own
    /// priority order.
    pub fixed_connector: Option<Connector>,
    /// The engine-specific generation routes that the gateway forwards.
    pub native_routes: &'static [&'static str],
    /// The routes that generate text, but on which the engine ignores or rejects a cache salt.
    pub unsalted_routes: &'static [&'static str],
    /// The route that empties the prefix cache.
    pub flush_route: &'static str,
    pub token_streams: TokenStreams,
    /// How to recognize an aborted response. `None` if Seam does not know this kind's responses well enough to edit
    /// them.
    pub abort_signs: Option<AbortSigns>,
    pub rank_selector: RankSelector,
    /// The routes on which the engine obeys `rank_selector`.
    pub(crate) rank_aware_routes: &'static [&'static str],
    /// Further routes on which the engine obeys [`RankSelector::HEADER`], each with the oldest version known to support
    /// it.
    pub(crate) rank_header_routes: &'static [(&'static str, Version)],
    /// The routes that `detect` reads.
    pub detect_routes: &'static [&'static str],
    /// Returns the server's disaggregation mode, or `None` if the server is not of this kind.
    pub detect: fn(&Responses) -> Option<Mode>,
    /// The route of the health check. If an old version lacks it or a proxy hides it, the model list is used instead.
    pub health_route: &'static str,
    pub pause_signal: Option<PauseSignal>,
    /// The routes that every poll fetches beside the model list: `health_route`, and those that `read_load` reads.
    pub load_routes: &'static [&'static str],
    /// Returns the metrics of each rank, ordered by global rank. The list is empty if they could not be read.
    pub read_load: fn(&Responses, &mut Settings) -> RankMetrics,
    /// A metric whose values are fixed when the process starts, and differ between starts.
    pub(crate) start_metric: &'static str,
    /// The counter of prompt tokens, used instead where `start_metric` is missing.
    pub(crate) token_counter: &'static str,
    /// The routes that `read_settings` reads. Their responses change only when the engine restarts.
    pub settings_routes: &'static [&'static str],
    pub read_settings: fn(&Responses, &mut Settings) -> Result<(), Health>,
    /// Changes an entry of `/v1/models` to the name that requests have to use.
    pub normalize_model: fn(&mut Model),
}

impl Adapter {
    /// The request features that this version does not support in a split request. An unknown version counts as the
    /// newest.
    pub fn unsplittable(&self, version: Option<Version>) -> Features {
        let mut features = Features::default();
        for (feature, fixed_in) in self.split_limits {
            features.add_if(*feature, fixed_in.is_none_or(|fixed| version.is_some_and(|version| version < fixed)));
        }
        features
    }
}

/// The abilities of a kind of engine that matter when a stream is continued on another engine.
pub struct TokenStreams {
    /// The routes that accept token ids as a prompt, and that stream token ids if the request sets `return_token_ids`.
    pub routes: &'static [&'static str],
    /// Set if chat streams carry no token ids, but can be resumed from their text. Holds the usual opening and closing
    /// tags around reasoning.
    pub continues_text: Option<[&'static str; 2]>,
    /// The engine flag that may be required before a chat accepts token ids as its prompt, with the first version that
    /// requires it.
    pub chat_ids_flag: Option<(Version, &'static str)>,
    /// Whether the streamed text always lags behind the tokens by the length of the longest stop string, minus one
    /// character.
    pub lags_by_stop_length: bool,
    /// Whether the engine may stream the first part of a token's text when the token ends in an incomplete character.
    pub releases_partial_tokens: bool,
    /// Whether `repetition_penalty` counts the tokens of the prompt like those of the output.
    pub penalizes_prompt_tokens: bool,
}

/// How a kind of engine shows that an operator has paused it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseSignal {
    /// This route, which not every engine has, returns `{"is_paused": true}`.
    Route(&'static str),
    /// A pause makes the health check fail, while the load can still be read. A graceful stop looks the same.
    FailedHealthCheck,
}

pub type RankMetrics = Vec<(u32, EngineMetrics)>;

/// The header or body field by which a request selects a data-parallel rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankSelector {
    Header(&'static str),
    BodyField(&'static str),
}

impl RankSelector {
    pub const HEADER: Self = Self::Header("x-data-parallel-rank");
}

impl Adapter {
    /// How a request on this route selects a rank of an engine with these facts; `None` if it cannot.
    pub fn rank_selector_on(&self, route: &str, facts: &Facts) -> Option<RankSelector> {
        if self.rank_aware_routes.contains(&route) {
            return Some(self.rank_selector);
        }
        let (_, oldest) = self.rank_header_routes.iter().find(|(known, _)| *known == route)?;
        (Version::parse(facts.get("version")?)? >= *oldest).then_some(RankSelector::HEADER)
    }
}

/// The disaggregation mode that an engine was started in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The engine does not report a mode.
    #[default]
    Unreported,
    Aggregated,
    Only(Role),
}

impl Mode {
    /// The only leg that the engine serves, if it serves only one.
    pub fn role(self) -> Option<Role> {
        match self {
            Self::Only(role) => Some(role),
            Self::Unreported | Self::Aggregated => None,
        }
    }
}

/// An engine's startup settings, as far as it reports them. Kept between polls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub facts: Facts,
    pub mode: Mode,
    pub priority: Option<Priority>,
    /// See [`EngineStatus::preemption_threshold`](crate::EngineStatus::preemption_threshold).
    pub preemption_threshold: Option<u8>,
    pub bootstrap_port: Option<u16>,
    pub max_prompt_tokens: Option<u64>,
    pub lacks_prefix_cache: bool,
    pub streams_usage: bool,
    /// The path of the weights with which the engine was started.
    pub weights: Option<String>,
    /// The path of the weights that the engine has now, if it can load others while it runs.
    pub current_weights: Option<String>,
    /// See [`EngineStatus::weight_version`](crate::EngineStatus::weight_version).
    pub weight_version: Option<String>,
    pub adapter_slots: Option<AdapterSlots>,
    /// See [`EngineStatus::takes_global_ranks`](crate::EngineStatus::takes_global_ranks).
    pub takes_global_ranks: bool,
    /// The engine says that its ranks take each step together.
    pub steps_together: bool,
    /// The server would fail to start if it were given `TokenStreams::chat_ids_flag`.
    pub refuses_chat_ids_flag: bool,
    /// The limit on concurrent requests over all ranks.
    pub max_sessions: Option<u32>,
    /// How many requests a decode rank accepts beyond its batch size, while their prompts are being computed.
    pub(crate) extra_sessions_per_rank: u32,
}

impl Settings {
    pub fn version(&self) -> Option<Version> {
        Version::parse(self.facts.get("version")?)
    }
}

/// The responses from an adapter's routes. Each route has either its body or, if the request failed, the health that
/// the failure implies.
#[derive(Default)]
pub struct Responses {
    pub base_url: String,
    pub by_route: Vec<(&'static str, Result<Bytes, Health>)>,
}

impl Responses {
    pub fn body(&self, route: &str) -> Result<&[u8], Health> {
        match self.by_route.iter().find(|(fetched, _)| *fetched == route) {
            Some((_, response)) => response.as_deref().map_err(Health::clone),
            None => Err(self.invalid(route, "the adapter does not list this route")),
        }
    }

    /// The body as text; empty if the request failed.
    pub fn text(&self, route: &str) -> Cow<'_, str> {
        let body = self.body(route).unwrap_or_default();
        // The strict check is several times faster than the lossy conversion.
        std::str::from_utf8(body).map_or_else(|_| String::from_utf8_lossy(body), Cow::Borrowed)
    }

    pub(super) fn invalid(&self, route: &str, problem: &str) -> Health {
        Health::Broken(format!("GET {}{route}: {problem}", self.base_url))
    }
}
