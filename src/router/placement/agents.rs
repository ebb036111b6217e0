//! Decides when the router defers to agents, and which decode engines it may use when it chooses for itself.
//!
//! The operator's orders and limits that an agent enforces are binding. An agent's estimates, or its failure to
//! respond, never block a request, because a request must not fare worse than it would without agents.

use seam_cores::policy::objections::Objection;
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};

use super::exclusions::Exclusions;
use super::pick::Pick;
use crate::engines::{AgentWatch, Engine, EngineId, Engines, Restrictions, Target};
use crate::request::RequestProfile;

/// The lease that an aggregated request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    /// The host of the engine.
    pub host: NodeName,
    /// The size of the request's KV cache.
    pub kv_bytes: u64,
    /// An operator has set the session limit. Otherwise a refusal for lack of sessions is only an estimate.
    pub has_limit: bool,
}

impl Engine {
    /// The engine's agent, unless the agent is gone or has recently been slow to respond.
    fn responsive_agent(&self, now: Mono) -> Option<&AgentWatch> {
        self.agent.as_ref().filter(|agent| agent.orphan.is_none() && agent.pause.until <= now)
    }

    fn objection(&self, objections: &[(NodeName, Objection)]) -> Option<Objection> {
        let host = &self.agent.as_ref()?.host;
        objections.iter().find(|(other, _)| other == host).map(|(_, objection)| *objection)
    }

    /// Whether an agent has found the engine's host draining, or at the operator's limit on sessions.
    pub(crate) fn lacks_capacity(&self, objections: &[(NodeName, Objection)]) -> bool {
        match self.objection(objections) {
            Some(Objection::Draining) => self.live_agent().is_some(),
            Some(Objection::Full) => self.live_agent().is_some() && !self.status.has_default_limit,
            Some(Objection::Unconfirmed | Objection::Gray | Objection::Forbidden) | None => false,
        }
    }
}

impl Engines {
    /// Whether the agent of `prefill` chooses the decode host. The agent can get a lease only on a host whose agent
    /// responds and whose engine is up. If the router's `best` endpoint is on any other host, the router chooses
    /// instead.
    pub(crate) fn defers_to_agent(&self, now: Mono, prefill: EngineId, best: Option<&Pick<'_>>) -> bool {
        self.by_id(prefill).is_some_and(|engine| engine.responsive_agent(now).is_some())
            && best.is_none_or(|pick| pick.engine.responsive_agent(now).is_some() && !pick.verdict.is_failing())
    }

    /// Whether the request may run into an operator's session limit. That requires all its decode engines to have such
    /// a limit. It also requires that their agents may have no session left to lease, which is assumed if there are
    /// other gateways, or if over half of the sessions are taken.
    pub(crate) fn may_meet_session_limit(&self, demand: &RequestProfile, has_peers: bool) -> bool {
        let claimed = u64::from(self.claimed_sessions(demand));
        // Check all decode ranks first, which is much cheaper than finding the engines that can serve this request.
        let mut ranks = self.iter().filter(|it| it.has_role(Role::Decode)).flat_map(|it| &it.endpoints);
        if !has_peers
            && (claimed == 0 || self.can_split(demand))
            && ranks.all(|it| 2 * (claimed + u64::from(it.batch_size())) <= u64::from(it.load.max_sessions))
        {
            return false;
        }
        if self.any_paired_decode(demand, |it| it.status.has_default_limit || it.status.load.max_sessions == 0) {
            return false;
        }
        let mut taken = claimed;
        let mut limit = 0;
        for rank in self.paired_decodes(demand).flat_map(|engine| &engine.endpoints) {
            taken += u64::from(rank.batch_size());
            limit += u64::from(rank.load.max_sessions);
        }
        has_peers || 2 * taken > limit
    }

    /// The lease for an aggregated request; `None` if the request is sent without one.
    pub fn lease_terms(&self, now: Mono, demand: &RequestProfile, target: &Target) -> Option<LeaseTerms> {
        // An agent grants no lease while its engine is down.
        if target.engine.agent.is_none() || target.is_failing || demand.route.only_tokenizes() {
            return None;
        }
        let engine = self.by_id(target.endpoint.engine)?;
        let host = engine.responsive_agent(now)?.host.clone();
        Some(LeaseTerms { host, kv_bytes: self.kv_bytes(demand), has_limit: !engine.status.has_default_limit })
    }

    pub(crate) fn pause_agent(&mut self, now: Mono, host: &NodeName) {
        let agents = self.all.iter_mut().filter_map(|engine| engine.agent.as_mut());
        agents.filter(|agent| agent.host == *host).for_each(|agent| agent.pause.begin(now));
    }

    /// Excludes the decode engines that `prefill` may not use because of an order or a limit.
    pub(crate) fn exclude_forbidden(
        &self,
        prefill: EngineId,
        objections: &[(NodeName, Objection)],
        from: &mut Exclusions,
    ) {
        let Some(source) = self.by_id(prefill) else { return };
        let Restrictions { taken_out, tags, .. } = &self.restrictions;
        if source.last_host.is_none() && taken_out.is_empty() {
            return;
        }
        for engine in self.iter() {
            let is_taken_out = self.restrictions.takes_out(source, engine);
            let is_unlike =
                source.live_agent().zip(engine.live_agent()).is_some_and(|(from, to)| tags.get(from) != tags.get(to));
            let is_refused =
                engine.objection(objections) == Some(Objection::Forbidden) || engine.lacks_capacity(objections);
            if is_taken_out || is_unlike || is_refused {
                from.add_engine(engine.id);
            }
        }
    }

    /// Excludes the engines that an agent has passed over because of its probes.
    pub(crate) fn exclude_gray(&self, objections: &[(NodeName, Objection)], from: &mut Exclusions) {
        for engine in self.iter().filter(|it| it.objection(objections) == Some(Objection::Gray)) {
            from.add_engine(engine.id);
        }
    }
}
