//! Keeps a strict request off a bad KV path: before its prompt is computed, between its legs, and while its handover is
//! overdue.

use super::parts::Hedge;
use super::split::DecodeChoice;
use super::{NextAttempt, RequestState, Stage};
use crate::engines::{EndpointId, Target};
use crate::fleet::Fleet;
use crate::health::EndpointHealth;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::paths::{Ending, Path, PathCondition};
use crate::placement::{DecodeSearch, Exclusions, Pick, SPLIT_US, SUSPICION_US, Scope, StallCost};
use crate::report::NotSplit;
use crate::request::RejectReason;
use crate::rules::{HedgeMode, Policy, Rules};

/// An alternative route for a request whose prompt has already been computed once. Times are in microseconds.
#[derive(Clone, Copy)]
struct Detour {
    /// The expected time to first token on this route.
    delay_us: u64,
    /// The penalty of the route's KV path or, for an unsplit route, the cost of stalling other streams.
    harm_us: u64,
    /// The stall that other streams suffer. It is set only if a decode engine computes the prompt.
    stall: Option<StallCost>,
}

fn is_ready(pick: &Pick<'_>) -> bool {
    pick.verdict == EndpointHealth::Usable && !pick.is_held
}

fn prefill_awaits_transfer(prefill: &Target) -> bool {
    prefill.engine.pairing.connector.protocol().prefill_awaits_transfer
}

impl RequestState {
    /// Begins to time the request's handover if `step` starts it.
    pub(crate) fn time_step(&self, fleet: &mut Dispatcher<'_>, step: &Step) {
        match step {
            Step::Decode { prefill, decode, .. } => {
                fleet.begin_handover(self.number, &self.demand, (prefill, decode), self.needs().permit)
            }
            Step::Concurrent { prefill, decode, .. } if prefill_awaits_transfer(prefill) => {
                fleet.begin_handover(self.number, &self.demand, (prefill, decode), self.needs().permit);
            }
            _ => {}
        }
        fleet.record_class(self.limits());
    }

    /// Handles the end of a concurrent prefill leg. Depending on the connector, this either ends the handover or starts
    /// it.
    pub(crate) fn time_prefill_end(&self, fleet: &mut Dispatcher<'_>) {
        match &self.stage {
            Stage::Concurrent { prefill, .. } if prefill_awaits_transfer(prefill) => {
                fleet.fleet.end_handover(self.number, Ending::Arrived)
            }
            Stage::Concurrent { prefill, decode } => {
                fleet.begin_handover(self.number, &self.demand, (prefill, decode), self.needs().permit)
            }
            _ => {}
        }
    }

    fn is_routed_by_cost(&self) -> bool {
        [self.rules.policy, self.rules.prefill_policy, self.rules.decode_policy] == [Policy::Seam; 3]
    }

    /// Returns the decode endpoint that would serve the request unsplit, and the stall that this would cause there.
    /// Returns `None` if the request may not go unsplit to avoid the transfer between `ends`.
    fn unsplit_candidate<'a>(&self, fleet: &'a Fleet, ends: (EndpointId, EndpointId)) -> Option<(Pick<'a>, StallCost)> {
        if !self.rules.splits_by_cost || !self.is_routed_by_cost() || !self.rules.allows_aggregated(fleet, &self.demand)
        {
            return None;
        }
        if fleet.paths.assess(fleet.engines.path(ends.0, ends.1)?, self.needs()).has_permit {
            return None;
        }
        let pick =
            fleet.placer().choose_aggregated(&self.demand, Policy::Seam, &self.excluded.decode).filter(is_ready)?;
        let stall = fleet.placer().stall_of(&self.demand, &pick);
        if fleet.placer().may_stall(stall, ends, pick.uncached_tokens(&self.demand)) {
            Some((pick, stall))
        } else {
            None
        }
    }

    /// Decides whether to serve the request unsplit because some prefill engine has only gray paths. `prefill` is the
    /// best prefill endpoint. Returns `None` to keep splitting. Otherwise returns the costs of serving unsplit and
    /// split, in milliseconds, and the stall that the unsplit prompt would cause for other streams.
    pub(super) fn avoids_gray_unsplit(&self, fleet: &Fleet, prefill: &Pick<'_>) -> Option<((u64, u64), StallCost)> {
        if !fleet.paths.has_gray() || !fleet.placer().has_cut_off_prefill(&self.demand, &self.excluded.decode) {
            return None;
        }
        // Keep splitting a request that can tolerate a slow path, unless its prefill endpoint has a large fault cost.
        // An unsplit prompt would stall the streams of strict requests.
        let is_urgent = self.limits().is_strict() && fleet.paths.refuses_any(self.limits());
        if !is_urgent && prefill.cost.fault_us() < SUSPICION_US {
            return None;
        }
        let decode = fleet.placer().best_decode(self.search_by_cost(prefill, &self.excluded.decode))?;
        let (local, stall) = self.unsplit_candidate(fleet, (prefill.id, decode.id))?;
        let mut prefill_cost = prefill.cost;
        let mut decode_cost = decode.cost;
        // Waive the path's penalty unless the path is known to be gray. A faulty sender makes its healthy receivers
        // suspect too, and only transfers from another sender can clear them, so a mere suspicion must not stop those
        // transfers.
        if fleet.troubled_path(prefill.id, decode.id).is_none_or(|it| it.condition != PathCondition::Gray) {
            prefill_cost.waive_path_penalty();
            decode_cost.waive_path_penalty();
        }
        // Keep splitting unless the costs of load and faults on the split route outweigh the stall. The two engines'
        // estimated speeds are left out of this comparison, because their difference may be noise.
        if prefill_cost.handicap_us() + decode_cost.path_us() < stall.total_us {
            return None;
        }
        let local_us = local.cost.total_us() - local.cost.stall_us() + stall.total_us;
        // The cost of a prefill endpoint already includes that of its best path.
        let split_us =
            SPLIT_US + prefill_cost.total_us() + decode.cost.total_us() - decode.path_excess_us(&self.demand);
        if local_us < split_us { Some(((local_us / 1_000, split_us / 1_000), stall)) } else { None }
    }

    fn search_by_cost<'a>(&'a self, prefill: &Pick<'_>, excluded: &'a Exclusions) -> DecodeSearch<'a> {
        DecodeSearch { demand: &self.demand, prefill: prefill.id, policy: Policy::Seam, excluded, scope: Scope::Any }
    }

    /// Returns the cheapest route that avoids the path between `ends` and has capacity now. `excluded` applies to the
    /// route's prefill leg.
    ///
    /// While other requests are queued, this request may not take a second prefill slot. It may still go unsplit,
    /// because it then needs only the decode slot that it would have taken anyway.
    fn detour(&self, fleet: &Fleet, ends: (EndpointId, EndpointId), excluded: &Exclusions) -> Option<Detour> {
        let path = fleet.engines.path(ends.0, ends.1)?;
        let condition = fleet.paths.condition(path);
        if !self.is_routed_by_cost() || !fleet.paths.allows_repeat(condition) {
            return None;
        }
        let placer = fleet.placer();
        let prefill = placer.choose_prefill(&self.demand, Policy::Seam, excluded).filter(is_ready);
        let split = prefill.and_then(|prefill| {
            if !fleet.queue.is_empty() {
                return None;
            }
            let excluded = self.unusable_decodes(fleet, prefill.id.engine);
            let decode = placer.best_decode(self.search_by_cost(&prefill, &excluded)).filter(is_ready)?;
            if (prefill.id, decode.id) == ends
                || fleet.troubled_path(prefill.id, decode.id).is_some_and(|it| it.is_late())
            {
                return None;
            }
            let harm_us = decode.path_excess_us(&self.demand);
            let delay_us = SPLIT_US + prefill.cost.delay_us() + decode.cost.delay_us().saturating_sub(harm_us);
            Some(Detour { delay_us, harm_us, stall: None })
        });
        let mut unsplit = None;
        if condition == PathCondition::Gray {
            unsplit = self.unsplit_candidate(fleet, ends).map(|(pick, stall)| Detour {
                delay_us: pick.cost.delay_us(),
                harm_us: stall.total_us,
                stall: Some(stall),
            });
        }
        split.into_iter().chain(unsplit).min_by_key(|detour| detour.delay_us + detour.harm_us)
    }

    /// Sends the decode leg, unless its path turned bad while the prompt was being computed and a better route exists.
    pub(super) fn hand_over(&mut self, fleet: &mut Dispatcher<'_>, prefill: Target, choice: DecodeChoice) -> Step {
        if fleet.troubled_path(prefill.endpoint, choice.choice.target.endpoint).is_none() {
            return self.decode(fleet, prefill, choice);
        }
        let ends = (prefill.endpoint, choice.choice.target.endpoint);
        let Some(path) = fleet.engines.path(ends.0, ends.1) else { return self.decode(fleet, prefill, choice) };
        let assessment = fleet.paths.assess(path, self.needs());
        if self.hedge.is_hedged && self.is_copy() && assessment.is_late() {
            // Give up the hedged copy. Its transfer would only slow down those already on the late path, which may
            // include the original request's.
            return self.reject(RejectReason::NoPair, "the copy's own KV path has turned bad".to_owned());
        }
        let may_leave = self.limits().is_strict() && self.trail.attempt_count == 1 && !self.is_copy();
        if !may_leave || assessment.condition == PathCondition::Clear {
            return self.decode(fleet, prefill, choice);
        }
        let why = assessment.describe().unwrap_or_default();
        let mut others = self.excluded.prefill.clone();
        others.add(&prefill, true);
        let stay_us = fleet.placer().path_delay_us(path, self.needs(), choice.choice.target.uncached_tokens);
        let Some(detour) = self.detour(fleet, ends, &others).filter(|it| it.delay_us + it.harm_us < stay_us) else {
            return self.decode(fleet, prefill, choice);
        };
        fleet.charge_repeat(path);
        let target = &choice.choice.target;
        self.update_attempt(|attempt| attempt.failed = Some(format!("not sent to {target}: {why}")));
        if let Some(stall) = detour.stall {
            fleet.charge_stall(stall);
            self.local_costs = Some(((detour.delay_us + detour.harm_us) / 1_000, stay_us / 1_000));
            return self.aggregate(fleet, NotSplit::NoPath);
        }
        // Apply the exclusions in `others` to this attempt only. The prefill engine has not failed the request, so a
        // later retry may use it.
        let earlier = std::mem::replace(&mut self.excluded.prefill, others);
        let step = self.proceed(fleet, NextAttempt::Split);
        self.excluded.prefill = earlier;
        step
    }

    /// Decides whether to hedge a strict request whose handover is overdue. Returns the path to avoid, the route for
    /// the hedged copy, and the reason for hedging.
    ///
    /// The copy starts only once the handover has been delayed for as long as the copy would take. If the transfer is
    /// merely slow, hedging then at most doubles the cost (as in the ski rental problem).
    fn hedge_detour(&self, fleet: &Fleet) -> Option<(Path, Detour, String)> {
        let overdue = fleet.overdue_handover(self.number)?;
        let is_wanted = self.rules.hedge == HedgeMode::Strict && self.rules.retries > 0 && self.limits().is_strict();
        let is_first = self.retries.failures == 0 && !self.hedge.is_hedged && self.demand.previous_response.is_none();
        let Stage::Decoding { prefill, decode } = &self.stage else { return None };
        if !is_wanted || !is_first || !self.can_be_copied() || !fleet.queue.is_empty() {
            return None;
        }
        // Do not hedge if the delay is brief or a handshake may explain it, unless the path is known to be gray. A busy
        // engine or the handshake is then a more likely cause than the path.
        let may_be_healthy = overdue.handshake.is_some() || overdue.is_brief(fleet.now);
        if may_be_healthy && fleet.paths.condition(overdue.path) != PathCondition::Gray {
            return None;
        }
        let detour = self.detour(fleet, (prefill.endpoint, decode.endpoint), &self.excluded.prefill)?;
        let elapsed_ms = overdue.elapsed_ms(fleet.now);
        let expected_ms = overdue.expected_ms();
        if elapsed_ms < expected_ms + detour.delay_us / 1_000 {
            return None;
        }
        let why =
            format!("the KV transfer from {prefill} to {decode} took over {elapsed_ms} ms, against {expected_ms} ms");
        Some((overdue.path, detour, why))
    }

    /// Whether the request's handover is overdue on a gray path, and a copy of the request would get no better path.
    pub(super) fn has_only_gray_paths(&self, fleet: &Fleet) -> bool {
        let best = || fleet.placer().choose_prefill(&self.demand, Policy::Seam, &self.excluded.prefill);
        fleet
            .overdue_handover(self.number)
            .is_some_and(|overdue| fleet.paths.condition(overdue.path) == PathCondition::Gray)
            && !self.rules.allows_aggregated(fleet, &self.demand)
            && best().is_none_or(|pick| pick.cost.fault_us() >= SUSPICION_US)
    }

    pub(super) fn hedge_reason(&self, fleet: &Fleet) -> Option<String> {
        self.hedge_detour(fleet).map(|(.., why)| why)
    }

    /// Creates the state of a hedged copy that avoids the request's path. The copy never queues, is not retried, and
    /// uses none of the original request's retries.
    pub(crate) fn hedge(&mut self, fleet: &mut Dispatcher<'_>, name: String) -> Option<Self> {
        let (path, detour, _) = self.hedge_detour(fleet)?;
        self.hedge.is_hedged = true;
        fleet.charge_repeat(path);
        fleet.count_hedge();
        let rules = Rules { retries: 0, wait_ms: 0, ..self.rules };
        let mut copy = Self::new(self.demand.clone(), rules, name, self.class, self.deadline);
        copy.set_limits(self.limits());
        copy.trail.congestion.was_transfer_overdue = true;
        if let Some((Some(prefill), decode)) = self.legs() {
            copy.exclude_path(prefill, decode);
        }
        let mut not_split = None;
        if let Some(stall) = detour.stall {
            fleet.charge_stall(stall);
            not_split = Some(NotSplit::NoPath);
        }
        copy.not_split = not_split;
        copy.place.was_admitted = true;
        let suspended_limits = Some((self.rules.retries, self.rules.wait_ms));
        copy.hedge = Hedge { copy_of: Some(self.number), is_hedged: true, suspended_limits };
        Some(copy)
    }
}
