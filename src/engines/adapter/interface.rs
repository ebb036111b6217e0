//! The [`Adapter`] that each kind of engine defines, and the inputs and outputs of its functions.

use std::borrow::Cow;

use bytes::Bytes;

use crate::base::model::Role;
use crate::engines::aborts::AbortSigns;
use crate::engines::{
    AdapterSlots, Connector, EngineMetrics, Facts, Feature, Features, Health, Model, Priority, Version,
};

/// Advice about an engine's flags, by the sign that it is needed.
pub(crate) enum WantedFlag {
    /// The engine reports no load.
    ForLoad(&'static str),
    /// The engine reports no time per token, although it has generated some.
    ForTokenTime(&'static str),
    /// No status route shows whether the flag is set.
    Always(&'static str),
    /// The same, for a flag that helps only on the decode engine of a split request.
    ForDecode(&'static str),
}

/// The routes, parsers and limits of one kind of engine.
pub(crate) struct Adapter {
    pub(super) name: &'static str,
    /// The oldest supported version. Older ones are served as far as possible, with a warning.
    pub(crate) oldest_version: Version,
    /// The features that a pair would serve wrongly or not at all, each with the first version that can split it, if
    /// any.
    pub(super) split_limits: &'static [(Feature, Option<Version>)],
    /// Whether an engine that lists these models may be sent a request for another. If so, the engine either loads that
    /// model or responds with 404, and never serves another in its place.
    pub(crate) may_have_model: fn(&str, &[Model]) -> bool,
    /// The message of the error that all requests get when the engine has crashed, if there is one.
    pub(crate) crash_message: Option<&'static str>,
    /// The oldest version that is known to free the KV cache of a decode leg that it rejects, and the routes on which.
    pub(crate) frees_rejected_kv: Option<(Version, &'static [&'static str])>,
    /// The header with a request's priority, for routes whose bodies have no such field.
    pub(crate) priority_header: Option<&'static str>,
    /// The field with the id that the engine logs, and the routes that have it; `None` if it reads `x-request-id`.
    pub(crate) request_id_field: Option<(&'static str, &'static [&'static str])>,
    /// The changes to its flags that help a gateway.
    pub(crate) wanted_flags: &'static [WantedFlag],
    /// Whether requests may have `ignore_eos`, which is not part of OpenAI's API.
    pub(crate) takes_ignore_eos: bool,
    /// Whether a chat may have `continue_final_message`, which is not part of it either.
    pub(crate) continues_chats: bool,
    /// The connector of a kind that has only one. Such a kind also reports its own priority order.
    pub(crate) fixed_connector: Option<Connector>,
    /// The generation routes that the gateway forwards, and that not all kinds have.
    pub(crate) native_routes: &'static [&'static str],
    /// The route that empties the prefix cache.
    pub(crate) flush_route: &'static str,
    pub(crate) token_streams: TokenStreams,
    /// `None` for a kind whose responses are not known well enough to be edited.
    pub(crate) abort_signs: Option<AbortSigns>,
    pub(crate) rank_selector: RankSelector,
    /// The routes on which the engine obeys `rank_selector`.
    pub(crate) rank_aware_routes: &'static [&'static str],
    /// Further routes on which it obeys [`RankSelector::HEADER`], each with the oldest version that is known to.
    pub(crate) rank_header_routes: &'static [(&'static str, Version)],
    /// The routes that `detect` reads.
    pub(crate) detect_routes: &'static [&'static str],
    /// Returns `None` unless the server is of this kind.
    pub(crate) detect: fn(&Responses) -> Option<Mode>,
    /// Where an old version lacks this route or a proxy hides it, the model list is the health check.
    pub(crate) health_route: &'static str,
    pub(crate) pause_signal: Option<PauseSignal>,
    /// The routes that every poll fetches beside the model list: `health_route`, and those that `read_load` reads.
    pub(crate) load_routes: &'static [&'static str],
    /// Returns the metrics of each rank by ascending global rank; none if they could not be read.
    pub(crate) read_load: fn(&Responses, &mut Settings) -> RankMetrics,
    /// A metric whose values are fixed when the process starts, and differ between starts.
    pub(crate) start_metric: &'static str,
    /// The counter of prompt tokens, used instead where `start_metric` is missing.
    pub(crate) token_counter: &'static str,
    /// The routes that `read_settings` reads. Their responses change only when the engine restarts.
    pub(crate) settings_routes: &'static [&'static str],
    pub(crate) read_settings: fn(&Responses, &mut Settings) -> Result<(), Health>,
    /// Changes an entry of `/v1/models` to the name that requests have to use.
    pub(crate) normalize_model: fn(&mut Model),
}

impl Adapter {
    /// The features that this version cannot split. An unknown version counts as the newest.
    pub(crate) fn unsplittable(&self, version: Option<Version>) -> Features {
        let mut features = Features::default();
        for (feature, fixed_in) in self.split_limits {
            features.add_if(*feature, fixed_in.is_none_or(|fixed| version.is_some_and(|version| version < fixed)));
        }
        features
    }
}

/// What a kind of engine offers for continuing a stream on another engine.
pub(crate) struct TokenStreams {
    /// The routes whose streams have token ids with `return_token_ids`, and that accept token ids as their prompt.
    pub(crate) routes: &'static [&'static str],
    /// Set if its chats stream no token ids, but can go on from their text: the usual marks around reasoning.
    pub(crate) continues_text: Option<[&'static str; 2]>,
    /// The version from which a chat may need a flag of the engine to take token ids as its prompt, and that flag.
    pub(crate) chat_ids_flag: Option<(Version, &'static str)>,
    /// Whether its text always lags behind its tokens by the length of the longest stop string, less one character.
    pub(crate) lags_by_stop_length: bool,
    /// Whether it may release the start of a token that ends in half a character.
    pub(crate) releases_partial_tokens: bool,
    /// Whether `repetition_penalty` counts the tokens of the prompt like those of the output.
    pub(crate) penalizes_prompt_tokens: bool,
}

/// How a kind of engine shows that an operator has paused it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PauseSignal {
    /// This route, which not every engine has, returns `{"is_paused": true}`.
    Route(&'static str),
    /// The health check fails while the load can still be read, as it does during a graceful stop.
    FailedHealthCheck,
}

pub(crate) type RankMetrics = Vec<(u32, EngineMetrics)>;

/// The header or body field by which a request selects a data-parallel rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RankSelector {
    Header(&'static str),
    BodyField(&'static str),
}

impl RankSelector {
    pub(crate) const HEADER: Self = Self::Header("x-data-parallel-rank");
}

impl Adapter {
    /// How a request on this route selects a rank of an engine with these facts; `None` if it cannot.
    pub(crate) fn rank_selector_on(&self, route: &str, facts: &Facts) -> Option<RankSelector> {
        if self.rank_aware_routes.contains(&route) {
            return Some(self.rank_selector);
        }
        let (_, oldest) = self.rank_header_routes.iter().find(|(known, _)| *known == route)?;
        (Version::parse(facts.get("version")?)? >= *oldest).then_some(RankSelector::HEADER)
    }
}

/// The disaggregation mode that an engine was started in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The engine does not report a mode.
    #[default]
    Unreported,
    Aggregated,
    Only(Role),
}

impl Mode {
    /// The only leg that the engine serves, if it serves only one.
    pub(crate) fn role(self) -> Option<Role> {
        match self {
            Self::Only(role) => Some(role),
            Self::Unreported | Self::Aggregated => None,
        }
    }
}

/// An engine's startup settings, as far as it reports them. Kept between polls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) facts: Facts,
    pub(crate) mode: Mode,
    pub(crate) priority: Option<Priority>,
    /// See [`EngineStatus::preemption_threshold`](crate::engines::EngineStatus::preemption_threshold).
    pub(crate) preemption_threshold: Option<u8>,
    pub(crate) bootstrap_port: Option<u16>,
    pub(crate) max_prompt_tokens: Option<u64>,
    pub(crate) lacks_prefix_cache: bool,
    pub(crate) streams_usage: bool,
    pub(crate) weights: Option<String>,
    pub(crate) adapter_slots: Option<AdapterSlots>,
    /// See [`EngineStatus::takes_global_ranks`](crate::engines::EngineStatus::takes_global_ranks).
    pub(crate) takes_global_ranks: bool,
    /// The engine says that its ranks take each step together.
    pub(crate) steps_together: bool,
    /// The server does not start with [`TokenStreams::chat_ids_flag`].
    pub(crate) refuses_chat_ids_flag: bool,
    /// The limit on concurrent requests over all ranks.
    pub(crate) max_sessions: Option<u32>,
    /// The requests that a decode rank accepts beyond its batch, while their prompts are computed.
    pub(crate) extra_sessions_per_rank: u32,
}

impl Settings {
    pub(crate) fn version(&self) -> Option<Version> {
        Version::parse(self.facts.get("version")?)
    }
}

/// The responses to an adapter's routes: for each, the body, or the health that its failure implies.
#[derive(Default)]
pub(crate) struct Responses {
    pub(crate) base_url: String,
    pub(crate) by_route: Vec<(&'static str, Result<Bytes, Health>)>,
}

impl Responses {
    pub(crate) fn body(&self, route: &str) -> Result<&[u8], Health> {
        match self.by_route.iter().find(|(fetched, _)| *fetched == route) {
            Some((_, response)) => response.as_deref().map_err(Health::clone),
            None => Err(self.invalid(route, "the adapter does not list this route")),
        }
    }

    /// The body as text; empty if the request failed.
    pub(crate) fn text(&self, route: &str) -> Cow<'_, str> {
        let body = self.body(route).unwrap_or_default();
        // The strict check is several times faster than the lossy conversion.
        std::str::from_utf8(body).map_or_else(|_| String::from_utf8_lossy(body), Cow::Borrowed)
    }

    pub(super) fn invalid(&self, route: &str, problem: &str) -> Health {
        Health::Broken(format!("GET {}{route}: {problem}", self.base_url))
    }
}
