//! Serves a request on one endpoint, without a KV transfer.

use super::{NO_PARTNER, NextAttempt, RequestState, Stage};
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::report::NotSplit;

impl RequestState {
    /// Starts an attempt on one endpoint.
    pub(super) fn aggregate(&mut self, fleet: &mut Dispatcher<'_>, reason: NotSplit) -> Step {
        self.not_split = Some(reason);
        if !self.rules.allows_aggregated(fleet, &self.demand) {
            return match (reason, self.admit(fleet, None).err()) {
                (NotSplit::Short, _) => self.split(fleet),
                (NotSplit::NoPrefill | NotSplit::NoPath, Some(why)) => self.wait(fleet, NextAttempt::Split, why),
                _ => self.reject_aggregated(fleet, reason),
            };
        }
        let best = self.choose_aggregated(fleet);
        let is_split_next = !self.is_pooled && self.demand.unsplittable.is_none() && reason != NotSplit::Short;
        let next = NextAttempt::split_if(is_split_next);
        let (mut choice, mut why) = match self.admit(fleet, best) {
            Ok(Some(pick)) => (pick.choice(&self.demand), self.explain(&pick)),
            // Engines that serve only in pairs may still have capacity.
            _ if reason == NotSplit::Short
                && self.local_costs.is_none()
                && fleet.engines.has_paired_only_decode(&self.demand) =>
            {
                return self.split(fleet);
            }
            Ok(None) => return self.reject_no_engine(fleet),
            Err(why) => return self.wait(fleet, next, why),
        };
        if let Some(step) = self.take_turn(fleet, &mut choice, &mut why, next) {
            return step;
        }
        self.reserve_prompt(fleet, &choice);
        let target = choice.target;
        fleet.record_priority(&target, self.engine_priority());
        let not_split = match reason {
            _ if self.is_pooled => "",
            NotSplit::Short => "the prompt is short",
            NotSplit::NoPrefill => "no prefill engine is available",
            NotSplit::NoPath if self.hedge.is_hedged && self.is_copy() => "the KV path of its original is gray",
            NotSplit::NoPath if fleet.engines.has_only_unpaired_prefill(&self.demand) => NO_PARTNER,
            NotSplit::NoPath => "no decode engine could take the KV cache",
            NotSplit::Target => "the prefill engines are too busy for its target, and this engine's streams have slack",
            NotSplit::CannotSplit => self.demand.unsplittable.map_or("it cannot be split", |why| why.as_str()),
        };
        let not_split = self.local_costs.map_or_else(
            || not_split.to_owned(),
            |(local, split)| {
                let why = match reason {
                    NotSplit::NoPath => "a KV path is gray, so a decode engine computes the prompt",
                    _ => "most of the prompt is cached on a decode engine",
                };
                format!("{why}: cost {local} ms there, {split} ms if split")
            },
        );
        self.start_attempt();
        self.trail.faults = why.faults;
        self.note_responder(fleet, None, &target);
        self.update_attempt(|attempt| {
            attempt.prefill_why = not_split;
            attempt.decode = Some(target.engine.name.clone());
            attempt.decode_why = why.text;
        });
        if reason == NotSplit::NoPath {
            self.record_unsplit(fleet);
        }
        self.stage = Stage::Aggregated { target: target.clone() };
        Step::Aggregated { target }
    }
}
