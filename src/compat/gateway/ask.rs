//! The 0.2 type `Ask`, as an adapter over `Request`.

use bytes::Bytes;

use super::{BadBody, Blocks, Pieces, Refusal};
use crate::cores::routing::{self, Additions, Leg, Request, RequestProfile, Unsplittable};
use crate::engines::connector::LegFields;
use crate::engines::connector::sglang::bootstrap_fields;
use crate::engines::{Feature, Features};

/// The features that keep an `Ask` from being split into prefill and decode. The list is fixed, because the 0.2 API
/// does not know which engines will serve the request.
const NEVER_SPLIT: Features =
    Features::of(&[Feature::BestOf, Feature::BeamSearch, Feature::NamedTool, Feature::PromptLogprobs]);

/// A route that engines serve.
#[deprecated = "it lacks the engines' native routes"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Chat,
    Completions,
    Responses,
    Messages,
    Whole(&'static str),
}

impl Route {
    pub const SPLIT: [Self; 4] = [Self::Chat, Self::Completions, Self::Responses, Self::Messages];

    #[must_use]
    pub fn of(path: &str) -> Option<Self> {
        match routing::Route::of(path)? {
            routing::Route::Auxiliary(path) => Some(Self::Whole(path)),
            real => Self::SPLIT.into_iter().find(|route| route.real() == real),
        }
    }

    #[must_use]
    pub fn path(self) -> &'static str {
        self.real().path()
    }

    #[must_use]
    pub fn is_whole(self) -> bool {
        self.real().is_auxiliary()
    }

    fn real(self) -> routing::Route {
        match self {
            Self::Chat => routing::Route::Chat,
            Self::Completions => routing::Route::Completions,
            Self::Responses => routing::Route::Responses,
            Self::Messages => routing::Route::Messages,
            Self::Whole(path) => routing::Route::Auxiliary(path),
        }
    }
}

/// The kind of call that an engine gets for a request.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Copy, Debug)]
pub enum Errand<'a> {
    Prefill,
    Decode { parameters: &'a str, tokens: Option<&'a str> },
    Caching,
    Room { host: &'a str, port: u16, room: u64 },
    OneToken(&'a str),
    Alone,
}

/// A client's request.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Debug)]
pub struct Ask {
    request: Request,
    pub route: Route,
    pub model: Option<String>,
    pub tokens: u64,
    pub whole: Option<&'static str>,
    pub blocks: Blocks,
    pub fetches: bool,
}

fn owned(tokens: Option<&str>) -> Option<Bytes> {
    tokens.map(|tokens| Bytes::copy_from_slice(tokens.as_bytes()))
}

impl Ask {
    pub fn read(route: Route, body: Bytes) -> Result<Self, BadBody> {
        let request = Request::parse(route.real(), body)?;
        // Reject a request that refers to a stored response. `Life` never learns response ids, so it cannot route the
        // request to the engine that stores the response.
        match request.demand.previous_response {
            Some(_) => Err(BadBody::Stored("previous_response_id")),
            None => Ok(Self::of(route, request)),
        }
    }

    #[must_use]
    pub fn opaque(route: Route, body: Bytes) -> Self {
        Self::of(route, Request::opaque(route.real(), body))
    }

    fn of(route: Route, request: Request) -> Self {
        let RequestProfile { model, tokens, unsplittable, features, blocks, .. } = request.demand.clone();
        let unsplittable = unsplittable.or(features.intersection(NEVER_SPLIT).first().map(Unsplittable::Feature));
        let model = model.as_deref().map(str::to_owned);
        let whole = unsplittable.map(Unsplittable::as_str);
        Self { route, model, tokens, whole, blocks, fetches: request.demand.fetches_media, request }
    }

    /// Builds the request's profile from the public fields, because callers may have changed them.
    pub(super) fn demand(&self) -> RequestProfile {
        let parsed = &self.request.demand;
        RequestProfile {
            route: self.route.real(),
            model: self.model.as_deref().map(Into::into),
            tokens: self.tokens.min(u32::MAX.into()),
            unsplittable: self.whole.map(|_| parsed.unsplittable.unwrap_or(Unsplittable::Route)),
            blocks: self.blocks.clone(),
            ..parsed.clone()
        }
    }

    pub(super) fn without_prompt(&self) -> Self {
        let request = Request::opaque(self.route.real(), Bytes::new());
        Self { request, model: self.model.clone(), blocks: Blocks::default(), ..*self }
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.request.len()
    }

    #[must_use]
    pub fn with_field(self, name: &str, value: impl Into<Bytes>) -> Self {
        Self { request: self.request.with_field(name, value), ..self }
    }

    #[must_use]
    pub fn too_long(&self, limit: u64) -> Option<Refusal> {
        self.request.reject_if_longer_than(limit).map(Refusal::of)
    }

    #[must_use]
    pub fn parts(&self) -> Option<Parts> {
        if self.request.demand.features.intersects(NEVER_SPLIT) {
            return None;
        }
        let real = self.request.parts()?;
        Some(Parts {
            route: self.route,
            choices: real.choices,
            longest: real.longest,
            is_pointless: real.repeats_greedy,
            real,
        })
    }

    #[must_use]
    pub fn body(&self, errand: Errand<'_>) -> Pieces {
        let body = |leg: Leg<'_>| self.request.body(leg, Additions::default());
        match errand {
            Errand::Prefill => body(Leg::Prefill),
            Errand::Decode { parameters, tokens } => body(Leg::Decode { parameters, tokens: owned(tokens).as_ref() }),
            Errand::Caching => body(Leg::PrefillToCache),
            Errand::Room { host, port, room } => {
                body(Leg::Concurrent(&LegFields::Unlimited(bootstrap_fields(host, port, room))))
            }
            Errand::OneToken(parameters) => body(Leg::Discard { parameters, tokens: None }),
            Errand::Alone => body(Leg::Aggregated),
        }
    }

    #[must_use]
    pub fn prefill_leg(&self) -> Bytes {
        self.body(Errand::Prefill).joined()
    }

    #[must_use]
    pub fn decode_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        self.body(Errand::Decode { parameters, tokens }).joined()
    }

    #[must_use]
    pub fn last_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        self.request.body(Leg::Discard { parameters, tokens: owned(tokens).as_ref() }, Additions::default()).joined()
    }

    #[must_use]
    pub fn caching_leg(&self) -> Bytes {
        self.body(Errand::Caching).joined()
    }

    #[must_use]
    pub fn room_leg(&self, host: &str, port: u16, room: u64) -> Bytes {
        self.body(Errand::Room { host, port, room }).joined()
    }

    #[must_use]
    pub fn alone(&self) -> Bytes {
        self.body(Errand::Alone).joined()
    }

    #[must_use]
    pub fn one_token(&self, parameters: &str) -> Bytes {
        self.body(Errand::OneToken(parameters)).joined()
    }
}

/// A request for several choices, split into one request per choice.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Debug)]
pub struct Parts {
    pub(super) real: routing::Parts,
    route: Route,
    pub choices: usize,
    pub longest: u64,
    pub is_pointless: bool,
}

impl Parts {
    #[must_use]
    pub fn count(&self) -> usize {
        self.real.count()
    }

    pub fn part(&self, index: usize) -> Result<Ask, BadBody> {
        Ok(Ask::of(self.route, self.real.part(index)?))
    }
}
