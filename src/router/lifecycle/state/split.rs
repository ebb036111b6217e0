//! Attempts with two legs: the choice of the prefill endpoint, and then of the decode endpoint.

use seam_types::model::NodeName;

use super::{DecodePlan, NextAttempt, RequestState, Stage};
use crate::engines::{EndpointId, Target};
use crate::fleet::Fleet;
use crate::health::EndpointHealth;
use crate::lifecycle::abandoned_leg::AbandonedLeg;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::outcomes::BACKOFF_MS;
use crate::lifecycle::step::{NoPlacement, Placement, Step};
use crate::placement::{Choice, DecodeSearch, Exclusions, Explanation, PlacementQuery, Scope};
use crate::queue::WaitReason;
use crate::report::NotSplit;
use crate::response::{Cause, Failure};
use crate::rules::{Policy, Rules};

/// How many times placement is retried for a request that may not be aggregated, while decode capacity appears to be
/// free. One late response, or a load report from half a second ago, is no reason to reject the request.
const MAX_UNPLACED: u32 = 30;

const NO_DECODE: &str = "no compatible decode engine has capacity";

/// The decode endpoint of an attempt, and how it was chosen.
pub(super) struct DecodeChoice {
    pub(super) choice: Choice,
    pub(super) why: Explanation,
    /// Set if an agent chose its host.
    pub(super) placement: Option<Placement>,
}

impl RequestState {
    /// Starts an attempt on two endpoints.
    pub(super) fn split(&mut self, fleet: &mut Dispatcher<'_>) -> Step {
        if fleet.engines.has_only_unpaired_prefill(&self.demand) {
            return self.aggregate(fleet, NotSplit::NoPath);
        }
        let local =
            self.may_stay_local(fleet).then(|| fleet.placer().prefers_local(&self.demand, &self.excluded.decode));
        if let Some((costs, prefix_use)) = local.flatten() {
            self.local_costs = Some(costs);
            let step = self.aggregate(fleet, NotSplit::Short);
            // Count the wait last, and only once. The request would otherwise make its own prefix hot, and leave it.
            if !std::mem::replace(&mut self.has_counted_wait, true) {
                fleet.record_prefix_use(prefix_use);
            }
            return step;
        }
        let excluded = self.excluded_prefills(fleet);
        let best = fleet.placer().choose_prefill(&self.demand, self.rules.prefill_policy, &excluded);
        if let Some((costs, stall)) = best.as_ref().and_then(|best| self.avoids_gray_unsplit(fleet, best)) {
            // A prompt that yields comes here again for each of its turns.
            if !self.turn.has_yielded {
                fleet.charge_stall(stall);
            }
            self.local_costs = Some(costs);
            return self.aggregate(fleet, NotSplit::NoPath);
        }
        let (mut choice, mut why) = match best {
            Some(pick) if self.prefers_aggregated(fleet, pick.verdict, pick.is_held) => {
                return self.aggregate(fleet, if pick.is_own_fault() { NotSplit::NoPrefill } else { NotSplit::NoPath });
            }
            best => match best.map_or(Ok(None), |best| self.admit(fleet, Some(best))) {
                Ok(Some(pick)) => (pick.choice(&self.demand), self.explain(&pick)),
                Ok(None) => return self.aggregate(fleet, NotSplit::NoPrefill),
                Err(WaitReason::Cache) if self.prefers_aggregated(fleet, EndpointHealth::Usable, true) => {
                    return self.aggregate(fleet, NotSplit::NoPrefill);
                }
                Err(why) => return self.wait(fleet, NextAttempt::Split, why),
            },
        };
        if self.may_stay_local(fleet) && self.is_in_time_only_unsplit(fleet, &choice) {
            return self.aggregate(fleet, NotSplit::Target);
        }
        if let Some(step) = self.take_turn(fleet, &mut choice, &mut why, NextAttempt::Split) {
            return step;
        }
        self.reserve_prompt(fleet, &choice);
        self.excluded.decode.permit = fleet.take_permit(&choice.target, self.limits());
        let prefill = choice.target;
        self.not_split = None;
        self.objections = None;
        self.start_attempt();
        self.trail.faults = why.faults;
        self.update_attempt(|attempt| {
            (attempt.prefill, attempt.prefill_why) = (Some(prefill.engine.name.clone()), why.text)
        });
        let Some(query) = self.ask_agent(fleet, &prefill) else {
            return self.split_without_agent(fleet, prefill, (Scope::Any, ""));
        };
        // If there may be no decode host for the request, get the placement before computing the prompt.
        let is_concurrent = prefill.engine.pairing.connector.is_concurrent();
        if is_concurrent
            || self.retries.unplaced > 0
            || fleet.engines.is_short_of_leases(&self.demand)
            || fleet.may_meet_session_limit(&self.demand)
        {
            self.stage = Stage::Placing { prefill: prefill.clone() };
            return Step::Place { prefill, query };
        }
        self.prefill(prefill, DecodePlan::Agent, Some(query))
    }

    /// Whether to serve the request on one engine instead of the best pair. That is done if the pair is failing and a
    /// single engine has a better verdict, or if the pair is full and an aggregated engine is not.
    fn prefers_aggregated(&self, fleet: &Fleet, verdict: EndpointHealth, is_full: bool) -> bool {
        let best = || fleet.placer().choose_aggregated(&self.demand, self.rules.policy, &self.excluded.decode);
        (verdict.is_failing() || is_full)
            && self.rules.allows_aggregated(fleet, &self.demand)
            && best().is_some_and(|pick| {
                if verdict.is_failing() {
                    pick.verdict < verdict
                } else {
                    pick.is_aggregated_only() && !pick.is_held && pick.verdict <= verdict
                }
            })
    }

    /// The query for the agent of `prefill`, if that agent is to choose the decode host. Until the agent's choice is
    /// applied, the request counts as load on the cheapest decode endpoint.
    fn ask_agent(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target) -> Option<PlacementQuery> {
        if prefill.engine.agent.is_none() || self.rules.decode_policy != Policy::Seam {
            return None;
        }
        let excluded = self.excluded_decodes(prefill.endpoint.engine);
        let search = self.decode_search(prefill.endpoint, &excluded, Scope::Any);
        let best = fleet.placer().choose_decode(search);
        let id = best.as_ref().map(|pick| pick.id);
        let query = fleet
            .engines
            .defers_to_agent(fleet.now, search.prefill.engine, best.as_ref())
            .then(|| fleet.placer().placement_query(search, best.as_ref()))?;
        self.expected_on = id.inspect(|id| fleet.expect_decode(*id, 1));
        Some(query)
    }

    /// Counts the request on the host that holds its lease. Counted elsewhere, it would hide a free session there.
    fn expect_on_host(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target, host: &NodeName) {
        self.release_expectation(fleet);
        let excluded = self.excluded_decodes(prefill.endpoint.engine);
        let search = self.decode_search(prefill.endpoint, &excluded, Scope::Host(host));
        let id = fleet.placer().best_decode(search).map(|pick| pick.id);
        self.expected_on = id.inspect(|id| fleet.expect_decode(*id, 1));
    }

    pub(super) fn release_expectation(&mut self, fleet: &mut Dispatcher<'_>) {
        self.expected_on.take().into_iter().for_each(|id| fleet.expect_decode(id, -1));
    }

    /// Whether the request may be served aggregated on a decode engine if that costs less than splitting. This is
    /// allowed only on the first attempt, because after a failed attempt a decode engine's prefix index may list the
    /// prompt although its KV cache never arrived.
    fn may_stay_local(&self, fleet: &Fleet) -> bool {
        let Rules { splits_by_cost, policy, prefill_policy, decode_policy, .. } = self.rules;
        splits_by_cost
            && self.trail.attempt_count == 0
            && !self.hedge.is_hedged
            && [policy, prefill_policy, decode_policy] == [Policy::Seam; 3]
            && self.rules.allows_aggregated(fleet, &self.demand)
    }

    pub(super) fn on_placed(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        prefill: Target,
        placed: Result<Placement, NoPlacement>,
    ) -> Step {
        match placed {
            Ok(placement) if placement.lease.is_none() && self.has_met_session_limit(fleet, prefill.endpoint) => {
                self.start_concurrent(fleet, prefill, Err(NO_DECODE.to_owned()))
            }
            Ok(placement) if prefill.engine.pairing.connector.is_concurrent() => {
                self.release_expectation(fleet);
                let choice = self.choose_on_host(fleet, &prefill, placement);
                self.start_concurrent(fleet, prefill, choice)
            }
            Ok(placement) => {
                self.expect_on_host(fleet, &prefill, &placement.node);
                self.prefill(prefill, DecodePlan::Placed(placement), None)
            }
            Err(refusal) => {
                let (scope, message) = self.fallback(fleet, &prefill, refusal);
                if self.has_met_session_limit(fleet, prefill.endpoint) {
                    return self.start_concurrent(fleet, prefill, Err(message));
                }
                self.split_without_agent(fleet, prefill, (scope, &message))
            }
        }
    }

    pub(super) fn on_prefilled(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        prefill: Target,
        plan: DecodePlan,
        placed: Option<Result<Placement, NoPlacement>>,
    ) -> Step {
        if let Some(rejection) = self.reject_if_late(fleet.now) {
            return rejection;
        }
        self.expire_full_objections();
        let choice = match (plan, placed.unwrap_or(Err(NoPlacement::Silent))) {
            (DecodePlan::Placed(placement), _) | (DecodePlan::Agent, Ok(placement)) => {
                self.choose_on_host(fleet, &prefill, placement)
            }
            (DecodePlan::Agent, Err(refusal)) => {
                let (scope, message) = self.fallback(fleet, &prefill, refusal);
                self.choose_decode(fleet, &prefill, (scope, &message))
            }
            (DecodePlan::Router, _) => self.choose_decode(fleet, &prefill, (Scope::Any, "")),
        };
        match choice {
            Ok(choice) => self.hand_over(fleet, prefill, choice),
            Err(message) => self.on_no_decode(fleet, &prefill, message),
        }
    }

    /// Records in the fleet whether a response that has begun was split. An unsplit response is not recorded if its
    /// prompt was not worth splitting.
    pub(super) fn record_mode(&self, fleet: &mut Dispatcher<'_>) {
        match (&self.stage, self.mode()) {
            (Stage::Decoding { decode, .. }, _) => fleet.record_split(decode),
            (Stage::Aggregated { target }, (_, Some(reason)))
                if !matches!(reason, NotSplit::Short | NotSplit::Target)
                    && self.demand.tokens >= self.rules.local_below_tokens =>
            {
                let failure =
                    self.trail.attempts.iter().rfind(|it| it.prefill.is_some()).and_then(|it| it.failed.as_deref());
                fleet.record_unsplit(target, self.trail.attempts.last().map_or("", |it| &it.prefill_why), failure);
            }
            _ => {}
        }
    }

    /// Records that the prefill leg of a concurrent attempt has succeeded.
    pub(crate) fn finish_concurrent_prefill(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Stage::Concurrent { prefill, decode } = &self.stage {
            fleet.finish_prompt(prefill);
            fleet.unpin(self.pinned.take(), true);
            self.stage = Stage::Decoding { prefill: prefill.clone(), decode: decode.clone() };
            self.check_slices_found(fleet, None);
        }
    }

    /// Releases both concurrent legs after one has failed.
    pub(super) fn abort_concurrent(
        &self,
        fleet: &mut Dispatcher<'_>,
        prefill: &Target,
        decode: &Target,
        failure: &Failure,
    ) {
        fleet.release_prompt(prefill);
        fleet.release_response(decode);
        // Keep counting the decode slot only if the KV transfer may still be in progress. That is not the case after an
        // error response or a failed connection attempt.
        if !self.has_abandoned_legs && matches!(failure.cause, Cause::Disconnected | Cause::Lost | Cause::WrongOutput) {
            fleet.hold_cancelled_slot(prefill, decode);
        }
    }

    /// Records that the attempt's decode leg stays open under this id.
    pub(crate) fn abandon_leg(&mut self, fleet: &mut Dispatcher<'_>, id: u64) {
        let Some((Some(prefill), decode)) = self.legs() else { return };
        let leg = AbandonedLeg {
            prefill: prefill.clone(),
            decode: decode.clone(),
            sent_at: self.sent_at,
            is_streamed: self.demand.is_streamed,
            is_prefilling: matches!(self.stage, Stage::Concurrent { .. }),
        };
        fleet.abandon_leg(self.number, id, leg);
        self.has_abandoned_legs = true;
    }

    /// Records that the client has disconnected. Call this before [`end`](Self::end).
    pub(crate) fn cancel(&self, fleet: &mut Dispatcher<'_>) {
        match &self.stage {
            Stage::Concurrent { prefill, decode } => {
                if !self.has_abandoned_legs {
                    fleet.hold_cancelled_slot(prefill, decode);
                }
                fleet.record_abandoned(prefill);
                fleet.record_abandoned(decode);
            }
            Stage::Prefilling { prefill: target, .. }
            | Stage::Decoding { decode: target, .. }
            | Stage::Aggregated { target } => fleet.record_abandoned(target),
            Stage::New | Stage::Waiting(_) | Stage::Slicing { .. } | Stage::Placing { .. } | Stage::Done => {}
        }
    }

    /// Continues an attempt whose decode endpoint the router chooses. `context` says why no agent does.
    fn split_without_agent(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        prefill: Target,
        (scope, context): (Scope<'_>, &str),
    ) -> Step {
        if !prefill.engine.pairing.connector.is_concurrent() {
            let excluded = self.forbidden_decodes(fleet, prefill.endpoint.engine);
            // Only existence matters here, and round robin computes no costs.
            let any =
                DecodeSearch { policy: Policy::RoundRobin, ..self.decode_search(prefill.endpoint, &excluded, scope) };
            if fleet
                .placer()
                .choose_decode(any)
                .is_some_and(|pick| !self.prefers_aggregated(fleet, pick.verdict, false))
            {
                return self.prefill(prefill, DecodePlan::Router, None);
            }
        }
        let choice = self.choose_decode(fleet, &prefill, (scope, context));
        self.start_concurrent(fleet, prefill, choice)
    }

    fn prefill(&mut self, prefill: Target, plan: DecodePlan, query: Option<PlacementQuery>) -> Step {
        self.stage = Stage::Prefilling { prefill: prefill.clone(), plan };
        Step::Prefill { prefill, query }
    }

    /// Sends both legs, or gives the prefill endpoint back if there is no decode endpoint.
    fn start_concurrent(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        prefill: Target,
        choice: Result<DecodeChoice, String>,
    ) -> Step {
        match choice {
            Ok(choice) => {
                let (decode, is_placed) = self.reserve_decode(fleet, &prefill, choice);
                fleet.release_decode_claim(&prefill);
                self.stage = Stage::Concurrent { prefill: prefill.clone(), decode: decode.clone() };
                Step::Concurrent { prefill, decode, is_placed }
            }
            Err(message) => {
                fleet.discard_prompt(&prefill);
                fleet.unpin(self.pinned.take(), false);
                fleet.release_decode_claim(&prefill);
                self.on_no_decode(fleet, &prefill, message)
            }
        }
    }

    pub(super) fn decode(&mut self, fleet: &mut Dispatcher<'_>, prefill: Target, choice: DecodeChoice) -> Step {
        let (decode, is_placed) = self.reserve_decode(fleet, &prefill, choice);
        self.stage = Stage::Decoding { prefill: prefill.clone(), decode: decode.clone() };
        Step::Decode { prefill, decode, is_placed }
    }

    fn reserve_decode(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target, choice: DecodeChoice) -> (Target, bool) {
        let DecodeChoice { choice, why, placement } = choice;
        self.record_split(fleet, (prefill.endpoint, choice.target.endpoint), placement.is_some());
        fleet.reserve(&self.demand, &choice, Some(prefill));
        let target = choice.target;
        fleet.record_priority(&target, self.engine_priority());
        let is_placed = placement.is_some();
        self.trail.faults.extend(why.faults);
        self.note_responder(fleet, Some(prefill), &target);
        self.update_attempt(|attempt| {
            attempt.decode = Some(target.engine.name.clone());
            attempt.explain_decode(placement.as_ref().map(|it| it.why.as_str()), why.text);
            (attempt.decision, attempt.lease) = placement.map_or((None, None), |it| (it.decision, it.lease));
        });
        (target, is_placed)
    }

    /// Chooses a decode endpoint without an agent. `context` says why no agent chose, and becomes the error if no
    /// endpoint is found.
    pub(super) fn choose_decode(
        &self,
        fleet: &Fleet,
        prefill: &Target,
        (scope, context): (Scope<'_>, &str),
    ) -> Result<DecodeChoice, String> {
        let excluded = self.forbidden_decodes(fleet, prefill.endpoint.engine);
        let choose = |excluded| fleet.placer().choose_decode(self.decode_search(prefill.endpoint, excluded, scope));
        let mut pick = choose(&excluded);
        let mut not_gray;
        if !self.objections().is_empty() {
            not_gray = excluded.clone();
            fleet.engines.exclude_gray(self.objections(), &mut not_gray);
            pick = choose(&not_gray).filter(|it| !it.verdict.is_failing() && !it.is_held).or(pick);
        }
        let pick = pick.filter(|pick| !self.prefers_aggregated(fleet, pick.verdict, false));
        let pick = pick.ok_or_else(|| if context.is_empty() { NO_DECODE } else { context }.to_owned())?;
        let mut why = self.explain(&pick);
        if !context.is_empty() {
            why.text = format!("{context}; {}", why.text);
        }
        Ok(DecodeChoice { choice: pick.choice(&self.demand), why, placement: None })
    }

    pub(super) fn decode_search<'a>(
        &'a self,
        prefill: EndpointId,
        excluded: &'a Exclusions,
        scope: Scope<'a>,
    ) -> DecodeSearch<'a> {
        DecodeSearch { demand: &self.demand, prefill, policy: self.rules.decode_policy, excluded, scope }
    }

    /// Waits or falls back to aggregated serving when the decode endpoints are all full, or none can be reached.
    fn on_no_decode(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target, message: String) -> Step {
        self.update_attempt(|attempt| attempt.failed = Some(message));
        if fleet.back_off_from_full_hosts(&self.demand, self.objections.as_deref().unwrap_or_default()) {
            // Wait instead of serving the request aggregated, because that would need a lease on the same full hosts.
            // Setting `unplaced` makes the next attempt choose its decode host before it computes the prompt.
            self.retries.unplaced = 1;
            return self.wait(fleet, NextAttempt::Split, WaitReason::Capacity);
        }
        let is_short_of_leases = self.objections.is_none() && fleet.engines.is_short_of_leases(&self.demand);
        if is_short_of_leases {
            fleet.back_off_for_leases(prefill.endpoint.engine);
        }
        let excluded = self.unusable_decodes(fleet, prefill.endpoint.engine);
        let best = fleet.placer().best_decode(self.decode_search(prefill.endpoint, &excluded, Scope::Any));
        let may_fall_back = !excluded.is_retry && self.rules.allows_aggregated(fleet, &self.demand);
        let is_best_full = !may_fall_back && best.is_some_and(|best| best.is_held && !best.verdict.is_failing());
        let is_pool_full = fleet.placer().is_decode_full(&self.demand, excluded.admission);
        if is_best_full && !is_pool_full && self.objections.is_some() {
            // Only engines behind this prefill engine's bad paths have free sessions, but they count for admission.
            // Without a backoff, the queued requests would take turns asking the agent as fast as it can refuse.
            fleet.back_off_for_leases(prefill.endpoint.engine);
        }
        if is_short_of_leases || is_best_full || is_pool_full {
            self.retries.unplaced = 0;
            return self.wait(fleet, NextAttempt::Split, WaitReason::Capacity);
        }
        self.retries.unplaced += 1;
        if self.retries.unplaced > MAX_UNPLACED || self.rules.allows_aggregated(fleet, &self.demand) {
            self.aggregate(fleet, NotSplit::NoPath)
        } else {
            self.pause(fleet, NextAttempt::Split, fleet.now.plus_ms(BACKOFF_MS))
        }
    }
}
