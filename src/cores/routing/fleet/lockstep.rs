//! Data-parallel ranks that take each step together, as those of a model with expert parallelism do.
//!
//! Such a step lasts as long as its busiest rank needs. A new prompt waits for the current step on whichever rank it is
//! sent to, so only the tokens that wait for the next step tell the ranks apart.
//!
//! vLLM does not report whether its ranks step together, but their prefill legs show it: they end at the same moments,
//! and a later one does not overtake an earlier one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Endpoint, EndpointId, Engine, EngineId, EngineRole, Fleet};
use crate::base::core::Mono;

/// A rank is assumed to compute this many prompt tokens in one step, which is vLLM's default on large GPUs.
const STEP_TOKENS: u64 = 8_192;
/// The responses of one step reach the gateway within this many milliseconds.
const SAME_STEP_MS: u64 = 25;
/// Each pair of prompts that end together adds 1 to a group's score, and each overtaken prompt takes this much off.
const OVERTAKEN_WEIGHT: i8 = 3;
/// Ranks step together from this score on, and apart from its negative on. The score is capped at four times as much.
const DECISIVE_SCORE: i8 = 6;

/// What the prefill legs on one group of sibling ranks have shown.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Siblings {
    score: i8,
    last: Option<Finished>,
    /// The finished prompt that was sent last.
    newest: Option<Finished>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Finished {
    rank: EndpointId,
    sent_at: Mono,
    at: Mono,
}

impl Siblings {
    fn record(&mut self, new: Finished) {
        let has_overtaken = |other: Finished| {
            other.sent_at.ms_since(new.sent_at) > SAME_STEP_MS && new.at.ms_since(other.at) > SAME_STEP_MS
        };
        // Equal prompts that are sent together end together on any engine.
        let has_waited_for = |other: Finished| {
            let apart_ms = other.sent_at.ms_since(new.sent_at).max(new.sent_at.ms_since(other.sent_at));
            other.rank != new.rank && new.at.ms_since(other.at) <= SAME_STEP_MS && apart_ms > 2 * SAME_STEP_MS
        };
        if self.newest.is_some_and(has_overtaken) {
            self.score -= OVERTAKEN_WEIGHT;
        } else if self.last.is_some_and(has_waited_for) {
            self.score += 1;
        }
        self.score = self.score.clamp(-4 * DECISIVE_SCORE, 4 * DECISIVE_SCORE);
        self.last = Some(new);
        if self.newest.is_none_or(|newest| newest.sent_at <= new.sent_at) {
            self.newest = Some(new);
        }
    }
}

/// The step that a prefill rank is taking with its siblings.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SharedStep {
    began: Mono,
    own_tokens: u64,
    /// The tokens of the busiest rank.
    most_tokens: u64,
}

impl SharedStep {
    /// The wait of a new prompt on a rank that has these tokens queued, in microseconds.
    pub(super) fn queue_us(self, now: Mono, queued_tokens: u64, pace_us: u64) -> u64 {
        let (step_us, elapsed_us) = (self.most_tokens * pace_us, now.ms_since(self.began) * 1_000);
        let overdue_us = if self.own_tokens > 0 && queued_tokens > 0 { elapsed_us.saturating_sub(step_us) } else { 0 };
        let waiting_us = queued_tokens.saturating_sub(self.own_tokens) * pace_us;
        step_us.saturating_sub(elapsed_us) / 2 + overdue_us + waiting_us
    }
}

impl Fleet {
    /// Finds each engine's siblings. If ranks are spread over several URLs, nothing says which URLs belong together, so
    /// all with one model and role are one group.
    pub(super) fn group_siblings(&mut self) {
        let kind = |engine: &Engine| (engine.model_key(), engine.role() == EngineRole::Prefill);
        let lacks_first_rank = |it: &&Engine| it.endpoints.first().is_some_and(|rank| rank.global_rank > Some(0));
        let spread =
            BTreeMap::from_iter(self.engines.iter().filter(lacks_first_rank).rev().map(|it| (kind(it), it.id)));
        for engine in self.engines.iter_mut() {
            let own = if engine.endpoints.len() > 1 { Some(engine.id) } else { None };
            let group = if spread.is_empty() { own } else { spread.get(&kind(engine)).copied().or(own) };
            if std::mem::replace(&mut engine.sibling_group, group) != group {
                engine.endpoints.iter_mut().for_each(|rank| rank.shared_step = None);
            }
        }
        let groups = BTreeSet::from_iter(self.engines.iter().filter_map(|engine| engine.sibling_group));
        self.siblings.retain(|group, _| groups.contains(group));
    }

    /// Takes the end of a prefill leg, which is also the end of a step. `tokens` were queued on the rank with its prompt.
    pub(super) fn record_step(&mut self, rank: EndpointId, sent_at: Mono, tokens: u64) {
        let Some(engine) = self.engines.by_id(rank.engine).filter(|it| it.role() == EngineRole::Prefill) else {
            return;
        };
        let Some(group) = engine.sibling_group else { return };
        let (now, siblings) = (self.now, self.siblings.entry(group).or_default());
        // A prompt that needs several steps is overtaken in any case.
        if tokens <= STEP_TOKENS {
            siblings.record(Finished { rank, sent_at, at: now });
        }
        let step_together = engine.status.steps_together || siblings.score >= DECISIVE_SCORE;
        let in_step = |rank: &Endpoint| rank.queued_tokens().min(STEP_TOKENS);
        let most_tokens = self.ranks_of(group).map(in_step).max().unwrap_or(0);
        for engine in self.engines.iter_mut().filter(|engine| engine.sibling_group == Some(group)) {
            for rank in &mut engine.endpoints {
                let step = SharedStep { began: now, own_tokens: in_step(rank), most_tokens };
                rank.shared_step = if step_together { Some(step) } else { None };
            }
        }
    }

    fn ranks_of(&self, group: EngineId) -> impl Iterator<Item = &Endpoint> {
        self.engines.iter().filter(move |it| it.sibling_group == Some(group)).flat_map(|engine| &engine.endpoints)
    }

    /// The streams that a prompt on this decode rank stalls. Those of its siblings count too, unless the model's
    /// prefill ranks are known to step apart.
    pub(super) fn stalled_streams(&self, engine: &Engine, rank: &Endpoint) -> u64 {
        let is_of_model = |group| self.engines.by_id(group).is_some_and(|it| it.base_model() == engine.base_model());
        let step_apart = || self.siblings.iter().any(|(group, it)| it.score <= -DECISIVE_SCORE && is_of_model(*group));
        match engine.sibling_group {
            Some(group) if engine.status.steps_together || !step_apart() => {
                self.ranks_of(group).map(|rank| u64::from(rank.batch_size())).sum()
            }
            Some(_) | None => rank.batch_size().into(),
        }
    }
}
