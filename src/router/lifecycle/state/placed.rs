//! Handles an agent's response to a placement query.
//!
//! The router uses the host that the agent chose, unless that host has since shown a fault or filled up. If the agent
//! found no host, the router chooses among the hosts that are not ruled out by an operator's order or limit.

use seam_cores::policy::objections::Objection;
use seam_types::model::NodeName;

use super::RequestState;
use super::split::DecodeChoice;
use crate::engines::{EndpointId, EngineId, Target};
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::{NoPlacement, Placement};
use crate::placement::{DecodeSearch, Exclusions, Explanation, Pick, Scope};

impl RequestState {
    pub(super) fn objections(&self) -> &[(NodeName, Objection)] {
        self.objections.as_deref().unwrap_or_default()
    }

    /// Drops the objections to full hosts. A host that was full before the prompt was computed may have a free session
    /// by now. If none has, the request waits in an engine as it would without agents, because a wait in the gateway
    /// would lose its KV cache.
    pub(super) fn expire_full_objections(&mut self) {
        if let Some(objections) = &mut self.objections {
            objections.retain(|(_, objection)| *objection != Objection::Full);
        }
    }

    /// The decode endpoints that the router may not choose for `prefill` without its agent.
    pub(super) fn forbidden_decodes(&self, fleet: &Fleet, prefill: EngineId) -> Exclusions {
        let mut excluded = self.excluded_decodes(prefill);
        fleet.engines.exclude_forbidden(prefill, self.objections(), &mut excluded);
        excluded
    }

    /// Whether the agent found hosts at their configured session limits, and the router knows of no other host with a
    /// free session that the request can reach.
    pub(super) fn has_met_session_limit(&self, fleet: &Fleet, prefill: EndpointId) -> bool {
        let excluded = self.forbidden_decodes(fleet, prefill.engine);
        let best = fleet.placer().best_decode(self.decode_search(prefill, &excluded, Scope::Any));
        fleet.engines.iter().any(|engine| engine.lacks_capacity(self.objections()))
            && best.is_none_or(|pick| !pick.has_slot(excluded.admission) || self.is_cut_off(fleet, prefill, pick.id))
    }

    /// Whether the request needs a transfer to reach `decode`, over a path whose transfers are known to hang or fail.
    fn is_cut_off(&self, fleet: &Fleet, prefill: EndpointId, decode: EndpointId) -> bool {
        !self.rules.allows_aggregated(fleet, &self.demand)
            && fleet.engines.path(prefill, decode).is_some_and(|path| fleet.paths.is_losing(path))
    }

    /// The decode engines that the router may choose from after an agent chose none, and the reason.
    pub(super) fn fallback(
        &self,
        fleet: &mut Dispatcher<'_>,
        prefill: &Target,
        refusal: NoPlacement,
    ) -> (Scope<'static>, String) {
        match refusal {
            NoPlacement::Refused(message) if self.objections.is_some() => (Scope::Any, message),
            NoPlacement::Refused(message) => (Scope::WithoutAgent, message),
            NoPlacement::Silent => {
                fleet.mark_agent_silent(prefill);
                (Scope::Any, format!("the agent of {} did not respond", prefill.engine.name))
            }
        }
    }

    /// The best endpoint on the host that an agent chose, or a better one elsewhere.
    pub(super) fn choose_on_host(
        &self,
        fleet: &Fleet,
        prefill: &Target,
        placement: Placement,
    ) -> Result<DecodeChoice, String> {
        let excluded = self.unusable_decodes(fleet, prefill.endpoint.engine);
        let search = self.decode_search(prefill.endpoint, &excluded, Scope::Host(&placement.node));
        let Some(pick) = fleet.placer().choose_decode(search) else {
            let context = format!("the agent chose {}, where no engine is up any more", placement.node);
            return self.choose_decode(fleet, prefill, (Scope::Any, &context));
        };
        if let Some((other, reason)) = self.better_decode(fleet, prefill.endpoint, &pick) {
            let mut why = self.explain(&other);
            why.text = format!("the agent chose {}, {reason}; {}", placement.node, why.text);
            return Ok(DecodeChoice { choice: other.choice(&self.demand), why, placement: None });
        }
        // With concurrent legs, refuse a failing endpoint if a healthy one is merely full. Nothing has been computed
        // yet, so the request can wait for the healthy one.
        let best = || fleet.placer().best_decode(DecodeSearch { scope: Scope::Any, ..search });
        if pick.verdict.is_failing()
            && prefill.engine.pairing.connector.is_concurrent()
            && best().is_some_and(|best| best.is_held && !best.verdict.is_failing())
        {
            return Err(format!("the agent chose {}, which has since shown a fault", placement.node));
        }
        // Add the router's own explanation only if it had several endpoints to choose from, or some KV path has a
        // fault. The agent's record already covers the other hosts, but only the gateway can describe the faults of
        // their KV paths.
        let has_news = pick.has_alternatives() || !fleet.paths.is_all_clear();
        let mut why = if has_news { self.explain(&pick) } else { Explanation::default() };
        if !pick.has_alternatives() {
            why.text.clear();
        }
        Ok(DecodeChoice { choice: pick.choice(&self.demand), why, placement: Some(placement) })
    }

    /// Looks for a better endpoint if `placed` has got worse since it was offered. Returns it with the reason.
    fn better_decode<'a>(
        &self,
        fleet: &'a Fleet,
        prefill: EndpointId,
        placed: &Pick<'_>,
    ) -> Option<(Pick<'a>, &'static str)> {
        let has_failed = placed.verdict.fault().is_some();
        let has_bad_path = !placed.is_held && self.may_leave_path(fleet, prefill, placed.id);
        if !has_failed && !has_bad_path && !placed.is_held {
            return None;
        }
        let mut excluded = self.forbidden_decodes(fleet, prefill.engine);
        if !has_failed && !placed.is_held {
            // The agent has weighed these hosts against the faults that were known then.
            fleet.engines.exclude_gray(self.objections(), &mut excluded);
        }
        let other = fleet.placer().choose_decode(self.decode_search(prefill, &excluded, Scope::Any))?;
        if has_failed {
            let is_better = (other.verdict, other.is_held, other.cost.total_us())
                < (placed.verdict, placed.is_held, placed.cost.total_us());
            return is_better.then_some((other, "which has since shown a fault"));
        }
        if has_bad_path {
            let is_better = other.id.engine != placed.id.engine && other.cost.fault_us() < placed.cost.fault_us();
            return is_better.then_some((other, "whose KV path is now suspect or gray"));
        }
        // The leased host is full, but its lease guarantees the request a session. Give that lease up only for an
        // endpoint that has a free session now and is no less healthy.
        let is_better = !placed.is_only_out_of_leases(excluded.admission)
            && other.has_slot(excluded.admission)
            && other.verdict <= placed.verdict
            && other.cost.fault_us() <= placed.cost.fault_us();
        (is_better && other.id != placed.id).then_some((other, "which has no capacity"))
    }

    /// Whether the path to the agent's choice is in enough trouble to give up the lease.
    fn may_leave_path(&self, fleet: &Fleet, prefill: EndpointId, decode: EndpointId) -> bool {
        let Some(trouble) = fleet.troubled_path(prefill, decode) else { return false };
        // While requests queue for an operator's session limit, a mere suspicion is not enough. If a request runs
        // without a lease, its host's agent sees it end only at the next poll. Until then, the agent refuses to lease
        // the freed session to a queued request.
        trouble.is_late()
            || trouble.is_failing()
            || fleet.queue.is_empty()
            || !fleet.may_meet_session_limit(&self.demand)
    }
}
