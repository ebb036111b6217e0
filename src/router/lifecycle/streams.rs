//! What the fleet knows about moving a stream: whether its endpoint is in trouble, and what the others offer.

use std::sync::Arc;

use seam_engines::{EngineKind, Incarnation, State};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};

use super::move_budget::Allowance;
use crate::engines::{Admission, Checkpoint, Contact, Endpoint, EndpointId, Engine, EngineId, Engines, Target};
use crate::fleet::Fleet;
use crate::health::EndpointHealth;
use crate::placement::{DecodeSearch, Exclusions, Pick, SPLIT_US, Scope};
use crate::request::{RequestProfile, Route};
use crate::rules::Policy;

/// A stream on an engine that is reported as down counts as failed only after this many milliseconds of silence,
/// because the engine may only be late with its status.
const DOWN_SILENCE_MS: u64 = 1_000;
/// A stream is stalled after this many milliseconds in which its whole endpoint has generated nothing.
const STALL_MS: u64 = 5_000;
/// The prefill work that moved streams may queue up, in milliseconds per endpoint that computes their prompts.
const ALLOWANCE_MS: u64 = 500;
/// How long a request to evacuate an engine is kept while the engine is not draining, in milliseconds. The request may
/// arrive before the status that shows the drain.
const EVACUATION_GRACE_MS: u64 = 5_000;
/// The maximum number of engines that are tried in turn to convert token ids to text.
const MAX_TOKENIZERS: usize = 3;

/// A reason to leave an endpoint whose connection is still open.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trouble {
    /// The engine or the rank is dead or stuck.
    Down(State),
    /// The stream is silent, and the engine's status is unknown because its agent is gone.
    Unwatched,
    /// The endpoint generates nothing, but passes its health checks.
    Stalled,
    /// An operator wants the engine empty at once.
    Evacuated,
    /// The engine is shutting down, or its pod is not ready.
    Stopping,
    /// The engine takes no new requests. Holds its milliseconds per token, if they are known.
    Draining(Option<f64>),
    /// The endpoint is slow. Holds its milliseconds per token, and those of its peers.
    Slow { own_ms: f64, usual_ms: f64 },
}

/// An endpoint that seemed to have failed, although a stream's connection to it was still open.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SuspectedFailure {
    endpoint: EndpointId,
    /// The engine's process, if the suspicion arose from late polls. It is used to recognize a false alarm. `None` if
    /// the engine answered polls but made no progress. That never counts as a false alarm, even if the engine recovers,
    /// because the request may have caused the stall.
    late_process: Option<Incarnation>,
}

/// What has begun a stream. Only an engine that is the same in all of these may continue it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Author {
    kind: Option<EngineKind>,
    /// The key of the base model, if the engine lists one.
    model: Option<u64>,
    checkpoint: Checkpoint,
}

impl Author {
    pub fn of(engine: &Engine, demand: &RequestProfile) -> Self {
        let model = if engine.base_model().is_some() { Some(engine.model_key()) } else { None };
        Self { kind: engine.contact.kind, model, checkpoint: engine.checkpoint_for(demand) }
    }

    /// Whether `engine` reads token ids in the same way. A trainer's weight update keeps the tokenizer.
    fn shares_tokenizer(self, engine: &Engine) -> bool {
        engine.contact.kind == self.kind && self.model.is_none_or(|model| engine.model_key() == model)
    }

    pub fn is_like(self, engine: &Engine, demand: &RequestProfile) -> bool {
        self.shares_tokenizer(engine) && self.checkpoint.matches(engine.checkpoint_for(demand))
    }
}

/// The endpoint that a continuation would get now.
#[derive(Clone, Copy, Debug)]
pub struct Offer {
    /// The time until its first token, in milliseconds.
    pub delay_ms: u64,
    pub token_ms: Option<f64>,
    /// The endpoint is not slow, not behind a slow path, and not full.
    pub(crate) is_fast: bool,
    /// The endpoint that computes the prompt has a prefix cache.
    pub(crate) keeps_prompts: bool,
    /// The request would have to wait for capacity.
    pub(crate) is_held: bool,
    pub(crate) makes_progress: bool,
}

/// How the engines of a model can continue a chat.
#[derive(Clone, Copy, Debug)]
pub struct ChatSupport {
    /// The flag that some of the engines lack, and without which they ignore token ids in a chat request.
    pub missing_flag: Option<&'static str>,
    /// At least one engine accepts token ids in a chat request.
    pub has_taker: bool,
    /// The shortest context length among the engines, in tokens, if any reports one.
    pub context: Option<u64>,
}

impl Endpoint {
    /// Whether the endpoint has generated nothing for a while. One poll without new tokens does not show that, because
    /// a step may take longer than the time between two polls.
    fn has_stopped(&self, now: Mono) -> bool {
        self.quiet_since.is_some_and(|since| now.ms_since(since) >= STALL_MS / 2)
    }
}

impl Engine {
    /// The rank that a request runs on; `None` if the engine has several ranks and the request selected none.
    fn rank_of(&self, target: &Target) -> Option<&Endpoint> {
        let is_rank_known = target.rank.is_some() || self.endpoints.len() == 1;
        if is_rank_known { self.endpoints.get(usize::from(target.endpoint.rank)) } else { None }
    }
}

impl Fleet {
    /// A few engines that can turn the token ids of a stream on `origin` into text. The list is rotated by `turn`, so
    /// that different callers start with different engines.
    pub fn tokenizers(
        &self,
        demand: &RequestProfile,
        author: Author,
        origin: EngineId,
        turn: u64,
    ) -> Vec<Arc<Contact>> {
        let fits = |engine: &&Engine| {
            (engine.is_up() || engine.is_available()) && engine.serves(demand) && author.shares_tokenizer(engine)
        };
        let mut engines: Vec<&Engine> = self.engines.iter().filter(fits).collect();
        let first = turn.checked_rem(engines.len() as u64).unwrap_or(0);
        engines.rotate_left(first as usize);
        engines.sort_by_key(|it| (it.id == origin, self.health.of_engine(self.now, it)));
        engines.into_iter().take(MAX_TOKENIZERS).map(|engine| engine.contact.clone()).collect()
    }

    /// The best place for a continuation or a copy. `None` if the request would get no healthy decode endpoint.
    pub fn offer(&self, demand: &RequestProfile, may_aggregate: bool, excluded: &Exclusions) -> Option<Offer> {
        let placer = self.placer();
        let policy = Policy::Seam;
        let is_good = |pick: &Pick<'_>| !pick.verdict.is_failing();
        let split = placer.choose_prefill(demand, policy, excluded).filter(is_good).and_then(|prefill| {
            let search = DecodeSearch { demand, prefill: prefill.id, policy, excluded, scope: Scope::Any };
            Some((SPLIT_US + prefill.cost.delay_us(), placer.best_decode(search)?))
        });
        let aggregated = || may_aggregate.then(|| placer.choose_aggregated(demand, policy, excluded))?;
        let (prefill_us, pick) = split.or_else(|| Some((0, aggregated()?)))?;
        let is_open = pick.endpoint.openings(Admission::Normal) > 0;
        (pick.engine.has_role(Role::Decode) && is_good(&pick)).then(|| Offer {
            delay_ms: (prefill_us + pick.cost.delay_us()) / 1_000,
            token_ms: pick.endpoint.load.token_time_ms,
            is_fast: is_open && pick.verdict == EndpointHealth::Usable && !pick.cost.has_penalty(),
            keeps_prompts: prefill_us > 0 || pick.engine.keeps_prompts(),
            is_held: pick.is_held,
            makes_progress: pick.endpoint.makes_progress(),
        })
    }
}

impl Engines {
    /// Checks whether `target` has failed a stream that has been silent for `silent_ms`, and returns the symptom if so.
    pub fn failure(&self, now: Mono, target: &Target, silent_ms: u64) -> Option<Trouble> {
        let Some(engine) = self.watched(target.endpoint) else {
            return (silent_ms >= STALL_MS).then_some(Trouble::Unwatched);
        };
        let own = engine.rank_of(target);
        let mut states = engine.down_since.map(|_| engine.status.state).into_iter().chain(own.map(|rank| rank.state));
        // One silent stream does not prove a stall. The engine may be in one long step, or may send the stream's tokens
        // in batches. So also require that the whole endpoint has been quiet for a while.
        let has_stopped = |it: &Endpoint| it.has_stopped(now);
        match states.find(|state| matches!(state, State::Dead | State::Stuck)) {
            Some(state) if silent_ms >= DOWN_SILENCE_MS => Some(Trouble::Down(state)),
            _ => (silent_ms >= STALL_MS && own.is_some_and(has_stopped)).then_some(Trouble::Stalled),
        }
    }

    /// Returns the reason, if any, to move a stream away from `target`. The stream has been silent for `silent_ms`.
    pub fn trouble(&self, now: Mono, target: &Target, silent_ms: u64) -> Option<Trouble> {
        let failure = self.failure(now, target, silent_ms);
        let Some(engine) = self.watched(target.endpoint) else { return failure };
        let rank = engine.endpoints.get(usize::from(target.endpoint.rank))?;
        let is_stopping = engine.status.is_finishing || engine.status.draining && self.is_unready_pod(&engine.address);
        let slow = engine.rank_of(target).and_then(|rank| rank.speed.if_slow());
        match failure {
            Some(Trouble::Down(_)) => failure,
            _ if engine.status.draining && engine.evacuated_at.is_some() => Some(Trouble::Evacuated),
            _ if is_stopping => Some(Trouble::Stopping),
            Some(_) => failure,
            None => slow.map(|(own_ms, usual_ms)| Trouble::Slow { own_ms, usual_ms }).or_else(|| {
                (engine.status.draining || engine.is_removed()).then_some(Trouble::Draining(rank.load.token_time_ms))
            }),
        }
    }

    pub(crate) fn suspected_failure(&self, &Target { endpoint, .. }: &Target) -> SuspectedFailure {
        let status = self.by_id(endpoint.engine).map(|engine| &engine.status);
        let late = status.filter(|status| matches!(status.state, State::Dead | State::Unknown));
        SuspectedFailure { endpoint, late_process: late.map(|status| status.incarnation) }
    }

    /// Whether a suspected failure was a false alarm. It was if the engine only answered its polls late, and the same
    /// process is now making progress again.
    pub(crate) fn is_false_alarm(&self, now: Mono, suspected: SuspectedFailure) -> bool {
        let SuspectedFailure { endpoint, late_process: Some(process) } = suspected else { return false };
        let is_same = |engine: &&Engine| engine.is_up() && process.is_continued_by(engine.status.incarnation);
        let engine = self.by_id(endpoint.engine).filter(is_same);
        let rank = engine.and_then(|engine| engine.endpoints.get(usize::from(endpoint.rank)));
        rank.is_some_and(|rank| rank.state == State::Up && (rank.makes_progress() || !rank.has_stopped(now)))
    }

    /// Marks engines for evacuation, so that their streams move elsewhere while the engines are drained. `name` is the
    /// name of one engine, or of a host, which selects all engines on that host.
    pub fn evacuate(&mut self, now: Mono, name: &NodeName) {
        let id = self.id_of(name);
        let is_meant = |engine: &&mut Engine| Some(engine.id) == id || engine.live_agent() == Some(name);
        self.all.iter_mut().filter(is_meant).for_each(|engine| engine.evacuated_at = Some(now));
    }

    pub(crate) fn expire_evacuations(&mut self, now: Mono) {
        for engine in self.all.iter_mut().filter(|engine| !engine.status.draining) {
            engine.evacuated_at.take_if(|at| now.ms_since(*at) >= EVACUATION_GRACE_MS);
        }
    }

    /// Excludes the engines that could serve the request, but not continue the stream that `author` has begun.
    pub(crate) fn exclude_unlike(&self, demand: &RequestProfile, author: Author, from: &mut Exclusions) {
        for engine in self.iter().filter(|engine| engine.serves(demand) && !author.is_like(engine, demand)) {
            from.add_engine(engine.id);
        }
    }

    /// Excludes the engines that cannot take the token ids of this continuation as its prompt.
    pub(crate) fn exclude_ignoring_ids(&self, demand: &RequestProfile, from: &mut Exclusions) {
        let ignoring = self.iter().filter(|it| it.status.ignores_chat_ids && demand.route == Route::Chat);
        ignoring.for_each(|engine| from.add_engine(engine.id));
    }

    /// How well the available engines support resuming a chat.
    pub fn chat_support(&self, demand: &RequestProfile) -> ChatSupport {
        let engines = || self.iter().filter(|engine| engine.is_available() && engine.serves(demand));
        let ignoring = engines().find(|engine| engine.status.ignores_chat_ids);
        ChatSupport {
            missing_flag: ignoring.and_then(|engine| engine.status.chat_ids_remedy()),
            has_taker: engines().any(|engine| !engine.status.ignores_chat_ids),
            context: engines().map(|engine| engine.max_model_len).min().filter(|tokens| *tokens < u64::MAX),
        }
    }

    /// The prefill time of a continuation in milliseconds, and the total capacity for moves on the endpoints that are
    /// not `excluded`. `None` if there are no such endpoints.
    pub(crate) fn move_allowance(
        &self,
        now: Mono,
        demand: &RequestProfile,
        excluded: &Exclusions,
    ) -> Option<(u64, Allowance)> {
        let ranks = |role: Role| -> Vec<&Endpoint> {
            let is_usable = |it: &&Engine| it.has_role(role) && it.is_available() && it.serves(demand);
            let engines = self.iter().filter(is_usable).filter(|it| !excluded.covers_engine(it.id));
            let ranks = engines
                .flat_map(Engine::ranks)
                .filter(|(id, it)| it.state != State::Asleep && !excluded.covers_rank(*id));
            ranks.map(|(_, rank)| rank).collect()
        };
        let prefills = ranks(Role::Prefill);
        let decodes = ranks(Role::Decode);
        let computing = if prefills.is_empty() { &decodes } else { &prefills };
        let ms = demand.tokens.saturating_mul(computing.first()?.pace.usual_us) / 1_000;
        let free = decodes.iter().filter(|rank| rank.backoff_until <= now).map(|rank| rank.free_sessions());
        let sessions = free.fold(0, u32::saturating_add);
        Some((ms, Allowance { prefill_ms: ALLOWANCE_MS * computing.len() as u64, sessions }))
    }
}
