//! Groups the ranks that may step together, and keeps their shared step current.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::core::Mono;

use super::endpoint::Endpoint;
use super::engine::{Engine, EngineRole};
use super::lockstep::{Finished, SharedStep};
use super::registry::Engines;
use super::target::{EndpointId, EngineId};

/// A rank is assumed to compute this many prompt tokens in one step, which is vLLM's default on large GPUs.
const STEP_TOKENS: u64 = 8_192;

impl Engine {
    /// Whether rank 0 of the engine's deployment is served at a different URL.
    fn lacks_first_rank(&self) -> bool {
        self.endpoints.first().is_some_and(|rank| rank.global_rank > Some(0))
    }
}

impl Engines {
    /// Assigns each engine to its group of siblings: the ranks that may run in lockstep. If a deployment's ranks are
    /// spread over several URLs, nothing says which URLs belong together, so all engines with the same model and role
    /// form one group.
    pub(crate) fn group_siblings(&mut self) {
        let kind = |engine: &Engine| (engine.model_key(), engine.role() == EngineRole::Prefill);
        let spread =
            BTreeMap::from_iter(self.iter().filter(|it| it.lacks_first_rank()).rev().map(|it| (kind(it), it.id)));
        for engine in self.all.iter_mut() {
            let own = if engine.endpoints.len() > 1 { Some(engine.id) } else { None };
            let group = if spread.is_empty() { own } else { spread.get(&kind(engine)).copied().or(own) };
            if std::mem::replace(&mut engine.sibling_group, group) != group {
                engine.endpoints.iter_mut().for_each(|rank| rank.shared_step = None);
            }
        }
        let groups = BTreeSet::from_iter(self.iter().filter_map(|engine| engine.sibling_group));
        self.siblings.retain(|group, _| groups.contains(group));
    }

    /// Records the end of a prefill leg, which is also the end of a step. `tokens` is the length of the rank's queue
    /// when the leg was sent, including the leg's own prompt.
    pub(crate) fn record_step(&mut self, now: Mono, rank: EndpointId, sent_at: Mono, tokens: u64) {
        let Some(engine) = self.by_id(rank.engine).filter(|it| it.role() == EngineRole::Prefill) else {
            return;
        };
        let Some(group) = engine.sibling_group else { return };
        let steps_together = engine.status.steps_together;
        let siblings = self.siblings.entry(group).or_default();
        // Ignore a prompt that needs several steps, because it can be overtaken even in lockstep.
        if tokens <= STEP_TOKENS {
            siblings.record(Finished { rank, sent_at, at: now });
        }
        let step_together = steps_together || siblings.step_together();
        let in_step = |rank: &Endpoint| rank.queued_tokens().min(STEP_TOKENS);
        let most_tokens = self.ranks_of(group).map(in_step).max().unwrap_or(0);
        for engine in self.all.iter_mut().filter(|engine| engine.sibling_group == Some(group)) {
            for rank in &mut engine.endpoints {
                let step = SharedStep { began: now, own_tokens: in_step(rank), most_tokens };
                rank.shared_step = if step_together { Some(step) } else { None };
            }
        }
    }

    fn ranks_of(&self, group: EngineId) -> impl Iterator<Item = &Endpoint> {
        self.iter().filter(move |it| it.sibling_group == Some(group)).flat_map(|engine| &engine.endpoints)
    }

    /// The number of streams that a prefill on this decode rank would stall. Streams on sibling ranks count too, unless
    /// the model's prefill ranks are known to run independently. Evidence from a group of several URLs is ignored,
    /// because the group may span deployments.
    pub(crate) fn stalled_streams(&self, engine: &Engine, rank: &Endpoint) -> u64 {
        let is_of_model = |group| {
            self.by_id(group).is_some_and(|it| it.base_model() == engine.base_model() && !it.lacks_first_rank())
        };
        let step_apart = || self.siblings.iter().any(|(group, it)| it.step_apart() && is_of_model(*group));
        match engine.sibling_group {
            Some(group) if engine.status.steps_together || !step_apart() => {
                self.ranks_of(group).map(|rank| u64::from(rank.batch_size())).sum()
            }
            Some(_) | None => rank.batch_size().into(),
        }
    }
}
