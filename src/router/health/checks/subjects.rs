//! Which endpoints and pairs can be checked now, and how to reach them.

use std::ops::Deref;

use seam_engines::connector::Rank;
use seam_engines::copy_prompt::PromptKind;
use seam_engines::{EngineKind, State};
use seam_types::core::Mono;
use seam_types::model::Role;

use super::check::{CheckResult, CheckTarget, NamedCheckTarget};
use super::state::{CheckState, Checker, Checks};
use crate::engines::{Endpoint, EndpointId, Engine, Target};
use crate::request::Route;

/// A drained engine is checked for this many milliseconds after an operator has asked for it.
const ORDER_HOLDS_MS: u64 = 120_000;

impl Engine {
    /// Whether `decode` can continue from this engine's KV cache of its base model.
    pub(crate) fn sends_to(&self, decode: &Self) -> bool {
        self.id != decode.id
            && self.has_role(Role::Prefill)
            && decode.has_role(Role::Decode)
            && self.base_model() == decode.base_model()
            && self.is_compatible(decode)
    }

    /// Whether a check of the base model is representative of everything that the engine serves. A generic server may
    /// list unrelated models, and load each on demand.
    pub(super) fn has_one_model(&self) -> bool {
        self.contact.kind != Some(EngineKind::FALLBACK) || self.base_models().count() == 1
    }

    /// The number of filler tokens that a check prompt needs on this engine to fill a cache block, or to reach the
    /// length at which attention becomes sparse.
    pub(super) fn padding_tokens(&self, kind: PromptKind) -> u64 {
        let of_facts = || self.status.pairing.facts.get("block_size")?.parse().ok();
        let block_tokens = || self.endpoints.first().and_then(|rank| rank.hit_alignment).or_else(of_facts);
        kind.padding_tokens(block_tokens().unwrap_or(0), Some(self.max_model_len).filter(|it| *it < u64::MAX))
    }

    pub(crate) fn ranks_up(&self) -> impl Iterator<Item = (EndpointId, &Endpoint)> {
        self.ranks().filter(|(_, rank)| rank.state == State::Up)
    }
}

impl Endpoint {
    /// Whether the endpoint has had a client request since this time. Checks do not count, because each would then
    /// trigger the next.
    pub(crate) fn has_served_since(&self, since: Mono) -> bool {
        self.served_at.max(self.outside_traffic.seen_at) > since || self.responses > 0
    }
}

impl<C: Deref<Target = Checks>> Checker<'_, C> {
    /// The model to ask an engine for; `None` if it is not to be sent a check now.
    pub(super) fn model_to_check<'a>(&self, engine: &'a Engine) -> Option<&'a str> {
        let is_ordered = || {
            let at = self.checks.latest(engine, |it| it.ordered_at);
            at > Mono(0) && self.now.ms_since(at) < ORDER_HOLDS_MS
        };
        let is_reachable = engine.is_up()
            && engine.is_watched()
            && engine.obeys_rank_on(Route::Completions)
            && self.engines.id_of(&engine.contact.name) == Some(engine.id);
        if is_reachable && (!engine.status.draining || is_ordered()) { engine.base_model() } else { None }
    }

    /// The engines that `engine` can be checked with: its decode engines if `is_prefill`, and else its prefill engines.
    pub(crate) fn check_partners<'a>(
        &'a self,
        engine: &'a Engine,
        is_prefill: bool,
    ) -> impl Iterator<Item = &'a Engine> {
        self.engines.iter().filter(move |other| {
            let (prefill, decode) = if is_prefill { (engine, *other) } else { (*other, engine) };
            prefill.sends_to(decode)
                && prefill.no_kv_until.is_none_or(|until| until <= self.now)
                && self.model_to_check(other).is_some()
        })
    }

    /// The latest of these times among the endpoints of a subject.
    pub(super) fn latest(&self, subject: CheckTarget, time: impl Fn(&CheckState) -> Mono) -> Mono {
        subject.endpoints().map(|id| time(self.checks.of(*id))).max().unwrap_or(Mono(0))
    }

    /// An upper bound on the time at which a subject last passed this kind of prompt; zero if it never has.
    pub(super) fn last_pass(&self, subject: CheckTarget, kind: PromptKind) -> Mono {
        let Some(prefill) = subject.prefill else { return self.checks.of(subject.target).passed_at[kind] };
        let pair = self.checks.pairs.get(&(prefill.engine, subject.target.engine));
        (pair.map_or(Mono(0), |pair| pair.passed_at[kind]))
            .min(self.checks.of(prefill).sent_at[kind])
            .min(self.checks.of(subject.target).received_at[kind])
    }

    /// Where to send a check; `None` if one of the endpoints cannot take one now.
    pub(crate) fn legs(&self, subject: CheckTarget) -> Option<CheckTarget<Target>> {
        subject.try_map(|id| {
            let engine = self.engines.by_id(id.engine).filter(|engine| self.model_to_check(engine).is_some())?;
            let rank = engine.endpoints.get(usize::from(id.rank)).filter(|rank| rank.state == State::Up)?;
            let index = id.rank.into();
            let count = engine.endpoints.len() as u32;
            Some(Target {
                endpoint: *id,
                rank: rank.global_rank.map(|id| Rank { index, id, count }),
                engine: engine.contact.clone(),
                is_failing: false,
                uncached_tokens: 0,
                choice: 0,
                prefix_use: None,
            })
        })
    }

    pub(crate) fn resolve(&self, subject: &NamedCheckTarget) -> Option<CheckTarget> {
        subject.try_map(|(name, rank)| Some(EndpointId { engine: self.engines.id_of(name)?, rank: *rank }))
    }

    /// Whether the engines of another gateway's check are the processes that this gateway knows by those names.
    pub fn is_about_own_engines(&self, result: &CheckResult) -> bool {
        self.are_same_processes(&result.subject, result)
    }

    pub(super) fn are_same_processes(&self, subject: &NamedCheckTarget, result: &CheckResult) -> bool {
        subject.endpoints().all(|(name, _)| {
            self.engines.named(name).is_some_and(|engine| result.processes.get(name) == Some(&engine.contact.process))
        })
    }

    /// A combined hash of the identities of a subject's engine processes.
    pub(super) fn processes(&self, subject: CheckTarget) -> Option<u64> {
        let process = |id: &EndpointId| Some(self.engines.by_id(id.engine)?.contact.process);
        subject.endpoints().try_fold(0, |sum: u64, id| Some(sum.wrapping_add(process(id)?)))
    }

    pub(super) fn name(&self, subject: CheckTarget) -> Option<NamedCheckTarget> {
        subject.try_map(|id| Some((self.engines.by_id(id.engine)?.contact.name.clone(), id.rank)))
    }
}
