//! A request's access to the fleet.

use std::ops::Deref;

use seam_types::core::Mono;

use super::move_budget::MoveBudget;
use super::step::Step;
use crate::cache::{Blocks, PinnedPrompt};
use crate::engines::{EndpointId, Target, Turns};
use crate::fleet::Fleet;
use crate::health::Trials;
use crate::placement::Choice;
use crate::queue::Queue;
use crate::request::RequestProfile;
use crate::response::Usage;

/// Lets a request read the fleet, wait, reserve and release capacity (`reservations.rs`), and report its outcomes
/// (`outcomes.rs`). It cannot change engines, verdicts or settings.
pub(crate) struct Dispatcher<'a> {
    pub(crate) fleet: &'a mut Fleet,
}

impl Fleet {
    /// Creates a dispatcher. If `now` is `None`, it uses the time of the last input.
    pub(crate) fn dispatcher(&mut self, now: Option<Mono>) -> Dispatcher<'_> {
        self.now = now.unwrap_or(self.now);
        Dispatcher { fleet: self }
    }
}

impl Dispatcher<'_> {
    pub(crate) fn queue_mut(&mut self) -> &mut Queue {
        &mut self.fleet.queue
    }

    pub(crate) fn turns_mut(&mut self, id: EndpointId) -> Option<&mut Turns> {
        self.fleet.engines.endpoint_mut(id).map(|endpoint| &mut endpoint.turns)
    }

    pub(crate) fn record_yield(&mut self) {
        self.fleet.yielded_at = Some(self.fleet.now);
    }

    pub(crate) fn trials_mut(&mut self) -> &mut Trials {
        &mut self.fleet.health.trials
    }

    /// Records the engines of a request's step, if the request is a suspect of crashes.
    pub(crate) fn start_trial(&mut self, request: u64, step: &Step) {
        let legs = match step {
            Step::Place { prefill, .. } | Step::Prefill { prefill, .. } => [Some(prefill), None],
            Step::Decode { prefill, decode, .. } | Step::Concurrent { prefill, decode, .. } => {
                [Some(prefill), Some(decode)]
            }
            Step::Aggregated { target } => [None, Some(target)],
            Step::Slice(_) | Step::Wait(_) | Step::Reject(_) => return,
        };
        let engines = legs.map(|leg| leg.map(|target| target.endpoint.engine));
        self.fleet.health.trials.start(self.fleet.now, request, engines);
    }

    /// Ends the trial of a request that has failed. Returns whether it was on trial, and the only suspect on its
    /// engines.
    pub(crate) fn end_trial(&mut self, request: u64) -> bool {
        self.fleet.health.trials.fail(self.fleet.now, request)
    }

    pub(crate) fn move_budget_mut(&mut self) -> &mut MoveBudget {
        &mut self.fleet.move_budget
    }

    pub(crate) fn record_usage(&mut self, demand: &RequestProfile, usage: Usage, computed_on: Option<&Target>) {
        self.fleet.engines.record_usage(demand, usage, computed_on);
    }

    pub(crate) fn record_model(&mut self, demand: &RequestProfile, target: &Target) {
        self.fleet.engines.record_model(demand, target);
    }

    /// Asks for the polls that a request has to wait for before it is refused.
    pub(crate) fn request_polls(&mut self, arrived: Mono) {
        self.fleet.polls_wanted_at =
            self.fleet.polls_wanted_at.max(self.engines.wanted_polls(arrived).unwrap_or(Mono(0)));
    }

    pub(crate) fn record_arrival(&mut self, blocks: &Blocks) {
        self.fleet.protection.record_arrival(self.fleet.now, blocks);
    }

    pub(crate) fn pin(&mut self, demand: &RequestProfile, urgency: u8, choice: &Choice) -> Option<PinnedPrompt> {
        if !self.fleet.placement.remembers(choice) {
            return None;
        }
        self.fleet.protection.pin(&mut self.fleet.engines, demand, urgency, choice)
    }

    pub(crate) fn unpin(&mut self, prompt: Option<PinnedPrompt>, is_computed: bool) {
        let Fleet { now, engines, protection, placement, .. } = &mut *self.fleet;
        if let Some(prompt) = prompt {
            protection.unpin(*now, engines, &mut placement.recent_prompts, prompt, is_computed);
        }
    }

    pub(crate) fn record_rejection(&mut self, model: Option<&str>) {
        self.fleet.demand.record_rejection(self.fleet.now, &self.fleet.engines, model);
    }

    pub(crate) fn record_split(&mut self, decode: &Target) {
        self.fleet.unsplit_runs.record_split(&self.fleet.engines, decode);
    }

    pub(crate) fn record_unsplit(&mut self, target: &Target, reason: &str, failure: Option<&str>) {
        self.fleet.unsplit_runs.record_unsplit(self.fleet.now, &self.fleet.engines, target, reason, failure);
    }
}

impl Deref for Dispatcher<'_> {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        self.fleet
    }
}
