//! Attempts with two legs: the choice of the prefill endpoint, and then of the decode endpoint.

use super::{DecodePlan, NextAttempt, RequestState, Stage};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Choice, DecodeSearch, EngineId, NoEndpoint, Scope};
use crate::cores::routing::{
    Cause, Exclusions, Failure, Fleet, NoPlacement, NotSplit, Placement, PlacementQuery, Policy, Rules, Step, Target,
};

/// How often placement is retried for a request that may not be aggregated, while decode capacity appears to be free.
/// One late response, or a load report from half a second ago, is no reason to reject the request.
pub(in crate::cores::routing) const MAX_UNPLACED: u32 = 30;
/// The longest pause between those placements, in milliseconds.
const UNPLACED_PAUSE_MS: u64 = 50;

const NO_DECODE: &str = "no compatible decode engine has capacity";

/// The decode endpoint of an attempt, and how it was chosen.
pub(super) struct DecodeChoice {
    pub(super) choice: Choice,
    pub(super) why: String,
    /// Set if an agent chose its host.
    pub(super) placement: Option<Placement>,
}

impl RequestState {
    /// Starts an attempt on two endpoints.
    pub(super) fn split(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        if fleet.has_only_unpaired_prefill(&self.demand) {
            return self.aggregate(now, fleet, NotSplit::NoPath);
        }
        self.local_costs =
            self.may_stay_local(fleet).then(|| fleet.try_locally(now, &self.demand, &self.failed_decode)).flatten();
        if self.local_costs.is_some() {
            return self.aggregate(now, fleet, NotSplit::Short);
        }
        let is_full = fleet.is_decode_full(now, &self.demand);
        let mut excluded = self.failed_prefill.clone();
        if self.failures + self.unplaced > 0 {
            let has_failed = |prefill, decode| self.excluded_decodes(prefill).covers_engine(decode);
            fleet.cut_off_prefills(now, &self.demand, has_failed).for_each(|engine| excluded.add_engine(engine));
        }
        let (prefill, why) = match fleet.reserve_prefill(now, &self.demand, self.rules.prefill_policy, &excluded) {
            Ok(chosen) => chosen,
            Err(NoEndpoint::Busy) => return self.wait(now, fleet, NextAttempt::SPLIT, None),
            Err(NoEndpoint::None) => return self.aggregate(now, fleet, NotSplit::NoPrefill),
        };
        self.not_split = None;
        self.start_attempt();
        self.update_attempt(|attempt| {
            (attempt.prefill, attempt.prefill_why) = (Some(prefill.engine.name.clone()), why)
        });
        let excluded = self.excluded_decodes(prefill.endpoint.engine);
        let search = self.decode_search(&prefill, &excluded, Scope::Any);
        if self.rules.decode_policy != Policy::Seam || !fleet.defers_to_agent(now, &search) {
            return self.split_without_agent(now, fleet, prefill, is_full, (Scope::Any, ""));
        }
        let query = self.placement_query(now, fleet, prefill.endpoint.engine);
        // Do not compute a prompt that no decode host may take.
        if is_full || self.unplaced > 0 || prefill.engine.pairing.connector.is_concurrent() {
            self.stage = Stage::Placing { prefill: prefill.clone() };
            return Step::Place { prefill, query };
        }
        self.prefill(prefill, DecodePlan::Agent, Some(query))
    }

    /// Whether cost decides between splitting and serving aggregated on a decode engine. That applies only to a
    /// request's first attempt.
    fn may_stay_local(&self, fleet: &Fleet) -> bool {
        let Rules { splits_by_cost, policy, prefill_policy, decode_policy, .. } = self.rules;
        splits_by_cost
            && self.attempt_count == 0
            && [policy, prefill_policy, decode_policy] == [Policy::Seam; 3]
            && self.rules.allows_aggregated(fleet, &self.demand)
    }

    /// The placement query for the agent of `prefill`.
    pub(crate) fn placement_query(&self, now: Mono, fleet: &Fleet, prefill: EngineId) -> PlacementQuery {
        let (demand, excluded) = (&self.demand, &self.excluded_decodes(prefill));
        let search = DecodeSearch { demand, prefill, policy: Policy::Seam, excluded, scope: Scope::Any };
        let (exclude, costs) = (fleet.unsuitable_hosts(now, demand, prefill, excluded), fleet.host_costs(now, &search));
        PlacementQuery { kv_bytes: fleet.kv_bytes(demand), exclude, costs }
    }

    pub(super) fn on_placed(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: Target,
        placed: Result<Placement, NoPlacement>,
    ) -> Step {
        match placed {
            Ok(placement) if prefill.engine.pairing.connector.is_concurrent() => {
                let choice = self.choose_on_host(now, fleet, &prefill, placement);
                self.start_concurrent(now, fleet, prefill, choice)
            }
            Ok(placement) => self.prefill(prefill, DecodePlan::Placed(placement), None),
            Err(refusal) => {
                let (scope, message) = fallback(now, fleet, &prefill, refusal);
                self.split_without_agent(now, fleet, prefill, false, (scope, &message))
            }
        }
    }

    pub(super) fn on_prefilled(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: Target,
        plan: DecodePlan,
        placed: Option<Result<Placement, NoPlacement>>,
    ) -> Step {
        if let Some(rejection) = self.reject_if_late(now, 0) {
            return rejection;
        }
        let choice = match (plan, placed.unwrap_or(Err(NoPlacement::Silent))) {
            (DecodePlan::Placed(placement), _) | (DecodePlan::Agent, Ok(placement)) => {
                self.choose_on_host(now, fleet, &prefill, placement)
            }
            (DecodePlan::Agent, Err(refusal)) => {
                let (scope, message) = fallback(now, fleet, &prefill, refusal);
                self.choose_decode(now, fleet, &prefill, (scope, &message))
            }
            (DecodePlan::Router, _) => self.choose_decode(now, fleet, &prefill, (Scope::Any, "")),
        };
        match choice {
            Ok(choice) => self.decode(now, fleet, prefill, choice),
            Err(message) => self.on_no_decode(now, fleet, message),
        }
    }

    /// Records that the prefill leg of a concurrent attempt has succeeded.
    pub(crate) fn finish_concurrent_prefill(&mut self, now: Mono, fleet: &mut Fleet) {
        if let Stage::Concurrent { prefill, decode } = &self.stage {
            fleet.now = now;
            fleet.finish_prompt(prefill);
            self.stage = Stage::Decoding { prefill: prefill.clone(), decode: decode.clone() };
        }
    }

    /// Records that the client has disconnected. Call this before [`end`](Self::end).
    pub(crate) fn cancel(&self, now: Mono, fleet: &mut Fleet) {
        match &self.stage {
            Stage::Concurrent { prefill, decode } => {
                fleet.hold_cancelled_slot(now, prefill, decode);
                fleet.record_abandoned(now, prefill);
                fleet.record_abandoned(now, decode);
            }
            Stage::Prefilling { prefill: target, .. }
            | Stage::Decoding { decode: target, .. }
            | Stage::Aggregated { target } => fleet.record_abandoned(now, target),
            Stage::New | Stage::Waiting(_) | Stage::Placing { .. } | Stage::Done => {}
        }
    }

    /// Continues an attempt whose decode endpoint the router chooses. `context` says why no agent does.
    fn split_without_agent(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: Target,
        is_full: bool,
        (scope, context): (Scope<'_>, &str),
    ) -> Step {
        if !is_full && !prefill.engine.pairing.connector.is_concurrent() {
            let excluded = self.excluded_decodes(prefill.endpoint.engine);
            // Only existence matters here, and round robin computes no costs.
            let any = DecodeSearch { policy: Policy::RoundRobin, ..self.decode_search(&prefill, &excluded, scope) };
            if fleet.choose_decode(now, &any).is_some() {
                return self.prefill(prefill, DecodePlan::Router, None);
            }
        }
        let choice = match is_full {
            true => Err(NO_DECODE.to_owned()),
            false => self.choose_decode(now, fleet, &prefill, (scope, context)),
        };
        self.start_concurrent(now, fleet, prefill, choice)
    }

    fn prefill(&mut self, prefill: Target, plan: DecodePlan, query: Option<PlacementQuery>) -> Step {
        self.stage = Stage::Prefilling { prefill: prefill.clone(), plan };
        Step::Prefill { prefill, query }
    }

    /// Sends both legs, or gives the prefill endpoint back if there is no decode endpoint.
    fn start_concurrent(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: Target,
        choice: Result<DecodeChoice, String>,
    ) -> Step {
        match choice {
            Ok(choice) => {
                let (decode, is_placed) = self.reserve_decode(now, fleet, &prefill, choice);
                fleet.release_decode_claim(&prefill);
                self.stage = Stage::Concurrent { prefill: prefill.clone(), decode: decode.clone() };
                Step::Concurrent { prefill, decode, is_placed }
            }
            Err(message) => {
                fleet.discard_prompt(&prefill);
                fleet.release_decode_claim(&prefill);
                self.on_no_decode(now, fleet, message)
            }
        }
    }

    pub(super) fn decode(&mut self, now: Mono, fleet: &mut Fleet, prefill: Target, choice: DecodeChoice) -> Step {
        let (decode, is_placed) = self.reserve_decode(now, fleet, &prefill, choice);
        self.stage = Stage::Decoding { prefill: prefill.clone(), decode: decode.clone() };
        Step::Decode { prefill, decode, is_placed }
    }

    fn reserve_decode(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: &Target,
        choice: DecodeChoice,
    ) -> (Target, bool) {
        let DecodeChoice { choice, why, placement } = choice;
        fleet.reserve_decode(now, &self.demand, prefill, &choice);
        let (target, is_placed) = (choice.target, placement.is_some());
        self.update_attempt(|attempt| {
            (attempt.decode, attempt.decode_why) = (Some(target.engine.name.clone()), why);
            (attempt.decision, attempt.lease) = placement.map_or((None, None), |it| (it.decision, it.lease));
        });
        (target, is_placed)
    }

    /// The best endpoint on the host that an agent chose, or on another if that host has none up any more.
    fn choose_on_host(
        &self,
        now: Mono,
        fleet: &Fleet,
        prefill: &Target,
        mut placement: Placement,
    ) -> Result<DecodeChoice, String> {
        let excluded = self.excluded_decodes(prefill.endpoint.engine);
        let search = self.decode_search(prefill, &excluded, Scope::Host(&placement.node));
        let Some(pick) = fleet.choose_decode(now, &search) else {
            let context = format!("the agent chose {}, where no engine is up any more", placement.node);
            return self.choose_decode(now, fleet, prefill, (Scope::Any, &context));
        };
        let outcome = std::mem::take(&mut placement.why);
        let why = if pick.has_alternatives() { format!("{outcome}; {}", pick.explain(&self.demand)) } else { outcome };
        Ok(DecodeChoice { choice: pick.choice(&self.demand), why, placement: Some(placement) })
    }

    /// Chooses a decode endpoint without an agent. `context` says why no agent chose, and becomes the error if no
    /// endpoint is found.
    pub(super) fn choose_decode(
        &self,
        now: Mono,
        fleet: &Fleet,
        prefill: &Target,
        (scope, context): (Scope<'_>, &str),
    ) -> Result<DecodeChoice, String> {
        let excluded = self.excluded_decodes(prefill.endpoint.engine);
        let pick = fleet.choose_decode(now, &self.decode_search(prefill, &excluded, scope));
        let pick = pick.ok_or_else(|| if context.is_empty() { NO_DECODE } else { context }.to_owned())?;
        let why = if context.is_empty() {
            pick.explain(&self.demand)
        } else {
            format!("{context}; {}", pick.explain(&self.demand))
        };
        Ok(DecodeChoice { choice: pick.choice(&self.demand), why, placement: None })
    }

    fn decode_search<'a>(&'a self, prefill: &Target, excluded: &'a Exclusions, scope: Scope<'a>) -> DecodeSearch<'a> {
        let (prefill, policy) = (prefill.endpoint.engine, self.rules.decode_policy);
        DecodeSearch { demand: &self.demand, prefill, policy, excluded, scope }
    }

    /// Waits or falls back to aggregated serving when the decode endpoints are all full, or none can be reached.
    fn on_no_decode(&mut self, now: Mono, fleet: &mut Fleet, message: String) -> Step {
        self.update_attempt(|attempt| attempt.failed = Some(message));
        self.unplaced = if fleet.is_decode_full(now, &self.demand) { 0 } else { self.unplaced + 1 };
        if self.unplaced > if self.rules.allows_aggregated(fleet, &self.demand) { 0 } else { MAX_UNPLACED } {
            return self.aggregate(now, fleet, NotSplit::NoPath);
        }
        let wake_at = (self.unplaced > 0).then(|| now.plus_ms(UNPLACED_PAUSE_MS));
        self.wait(now, fleet, NextAttempt::SPLIT, wake_at)
    }
}

/// The decode engines that the router may choose from after an agent chose none, and the reason.
fn fallback(now: Mono, fleet: &mut Fleet, prefill: &Target, refusal: NoPlacement) -> (Scope<'static>, String) {
    match refusal {
        NoPlacement::Refused(message) => (Scope::WithoutAgent, message),
        NoPlacement::Silent => {
            fleet.mark_agent_silent(now, prefill);
            (Scope::Any, format!("the agent of {} did not respond", prefill.engine.name))
        }
    }
}

/// Releases both concurrent legs after one has failed and the gateway has closed the other.
pub(super) fn abort_concurrent(now: Mono, fleet: &mut Fleet, prefill: &Target, decode: &Target, failure: &Failure) {
    fleet.release_prompt(prefill);
    fleet.release_response(decode);
    // After an error response or a failed connect, no transfer is in progress.
    if matches!(failure.cause, Cause::Disconnected | Cause::Lost) {
        fleet.hold_cancelled_slot(now, prefill, decode);
    }
}
