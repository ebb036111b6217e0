//! Builds the candidates of one request from the view's paths and hosts.

use std::sync::Arc;

use seam_types::core::Now;
use seam_types::model::{Evidence, NodeName, PathHealth, PathId, PathSpec, Role, paths_between};

use super::limits::Limits;
use super::peer::{Demand, Peer};
use super::reports::measured;
use super::{View, predicted_ms, target, worst};
use crate::policy::decide::{Candidate, Target};

impl View {
    /// The candidates of one request from this node, in order of first appearance.
    pub(in crate::policy) fn candidates(&self, now: Now, demand: Demand<'_>) -> Vec<Candidate> {
        let mut found = Vec::with_capacity(self.rows.len());
        found.extend(self.rows.iter().filter_map(|row| {
            let peer = self.peers.get(&row.spec.id.destination)?;
            let health = self.limits.for_decision(&row.spec.id, row.health);
            Some(self.candidate(now, &demand, peer, &row.spec, &row.target, health, row.evidence, row.heard))
        }));
        found
    }

    /// Returns the candidates of another source, from observers' reports; unreported paths are assumed healthy. Returns
    /// `None` if the source is unknown.
    pub(in crate::policy) fn candidates_of(
        &self,
        now: Now,
        source: &NodeName,
        demand: Demand<'_>,
    ) -> Option<Vec<Candidate>> {
        let rails = &self.peers.get(source)?.record.rails;
        let mut found = Vec::new();
        let observed = worst(measured(self.reports(), &self.own.node), source);
        let limits = Limits::of(self.reports(), &self.own.node, source);
        for peer in self.peers.values().filter(|peer| peer.record.has_role(Role::Decode)) {
            for spec in paths_between(source, rails, &peer.record).into_iter().take(self.max_paths - found.len()) {
                // A source reports only its unhealthy paths.
                let health = limits.limit(&spec.id, observed.get(&spec.id).copied().unwrap_or(PathHealth::UNKNOWN));
                let Some(target) = target(&spec, &peer.record) else { continue };
                found.push(self.candidate(now, &demand, peer, &spec, &target, health, Evidence::Observed, None));
            }
        }
        Some(found)
    }

    #[allow(clippy::too_many_arguments)]
    fn candidate(
        &self,
        now: Now,
        demand: &Demand<'_>,
        peer: &Peer,
        spec: &PathSpec,
        target: &Arc<Target>,
        health: PathHealth,
        evidence: Evidence,
        heard: Option<Now>,
    ) -> Candidate {
        let age = |heard: Now| now.mono.ms_since(heard.mono);
        let load = peer.load.as_ref().map(|load| &load.record);
        let inbound_bytes = load.map_or(0, |load| load.inbound_bytes);
        let median = self.token_medians.get(&target.pool).filter(|median| **median > 0.0);
        let token_time_ms = load.and_then(|load| load.token_time_ms);
        Candidate {
            health_age_ms: heard.map(age),
            evidence,
            capacity_age_ms: peer.load.as_ref().map(|load| age(load.heard)),
            risk_group: peer.record.risk_group.clone(),
            predicted_ms: Some(predicted_ms(spec, &health, inbound_bytes.saturating_add(demand.kv_bytes))),
            token_time_ratio: median.zip(token_time_ms).map(|(median, own)| own / median),
            engine_silent: peer.host.engine_silent,
            backend_order: self.backend_order(&spec.id),
            blame: self.blame(&spec.id, health.state),
            barred: peer.bar(now, &self.own, demand),
            ..Candidate::new(target.clone(), health, peer.capacity())
        }
    }

    fn backend_order(&self, path: &PathId) -> u16 {
        let own = path.source == self.own.node;
        let theirs = || self.peers.get(&path.source).map_or(&[][..], |peer| peer.record.rails.as_slice());
        let rails = if own { self.own.rails.as_slice() } else { theirs() };
        let first = rails.iter().position(|rail| rail.backend == path.backend);
        u16::try_from(first.unwrap_or_default()).unwrap_or(u16::MAX)
    }
}
