//! Finds the endpoints that return more errors than their peers do at the same time, as Envoy's success-rate rule does.
//!
//! An endpoint that fails requests at once has no load, and would otherwise attract nearly all of them. So errors count as
//! load, and each error of an outlier makes it sit out some rounds of its pool's attempts. Counting attempts instead of
//! time keeps it below its round-robin share at any rate of requests, and also while all its peers are full.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error_rate::ErrorRate;
use crate::base::model::Role;
use crate::cores::routing::engines::{EndpointId, EngineId, Engines};
use crate::cores::routing::request::hash_of;

use crate::base::core::Mono;

/// The time in which old attempts lose half their weight, in milliseconds.
const HALF_LIFE_MS: f64 = 30_000.0;
/// The rounds that an outlier sits out for each error.
const ROUNDS: usize = 4;

/// For each outlier that sits out: the attempts that its peers get before its next.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outliers(BTreeMap<EndpointId, usize>);

impl Outliers {
    #[inline]
    pub(crate) fn sits_out(&self, id: EndpointId) -> bool {
        !self.0.is_empty() && self.0.contains_key(&id)
    }

    pub(crate) fn record_attempt(&mut self, engines: &mut Engines, on: EndpointId) {
        engines.endpoint_mut(on).into_iter().for_each(|rank| rank.error_rate.record_attempt());
        // Several outliers must not end each other's rounds.
        if self.0.is_empty() || engines.outlier_against(on).is_some() {
            return;
        }
        self.0.retain(|id, left| {
            let both = engines.by_id(id.engine).zip(engines.by_id(on.engine));
            *left -= usize::from(both.is_some_and(|(outlier, other)| outlier.is_peer_of(other)));
            *left > 0
        });
    }

    /// Counts an error, and returns whether its endpoint is an outlier. Only an error that `is_final` makes it sit out: while
    /// retries hide its errors, its capacity is worth having.
    pub(crate) fn record_error(&mut self, engines: &mut Engines, id: EndpointId, is_final: bool) -> bool {
        engines.endpoint_mut(id).into_iter().for_each(|rank| rank.error_rate.record_error());
        let is_outlier = engines.outlier_against(id).is_some();
        if is_outlier && is_final {
            let attempts = ROUNDS * (engines.peer_error_rates(id).count() + 1);
            let left = self.0.entry(id).or_default();
            // The errors of a burst must not keep an endpoint idle long after it has recovered.
            *left = (*left + attempts).min(ROUNDS * attempts);
        }
        is_outlier
    }

    pub(super) fn forget(&mut self, engine: EngineId) {
        self.0.retain(|id, _| id.engine != engine);
    }

    /// Lets the attempts and errors since the last call, at `since`, lose weight.
    pub(super) fn decay(&mut self, engines: &mut Engines, now: Mono, since: Mono) {
        let factor = libm::exp2(-(now.ms_since(since) as f64) / HALF_LIFE_MS);
        for rank in engines.endpoints_mut() {
            rank.error_rate.attempts *= factor;
            rank.error_rate.errors *= factor;
        }
        self.0.retain(|id, _| engines.outlier_against(*id).is_some());
        count_errors_as_load(engines);
    }
}

/// Lets errors count as load for as long as answers take, which by Little's law is the responses in flight divided by
/// their rate. They count twice, because real responses also cost their context and their queue. The busiest endpoint's
/// load limits that, so that one client's bad requests do not drive others off their caches.
fn count_errors_as_load(engines: &mut Engines) {
    let mut by_model = BTreeMap::<u64, (f64, u32, u32)>::new();
    for engine in engines.iter() {
        let (served, responses, most) = by_model.entry(hash_of(engine.base_model())).or_default();
        if engine.has_role(Role::Decode) {
            for rank in &engine.endpoints {
                *served += rank.error_rate.attempts - rank.error_rate.errors;
                *responses = responses.saturating_add(rank.batch_size());
                *most = rank.batch_size().max(*most);
            }
        }
    }
    for engine in engines.iter_mut() {
        let (served, responses, most) = by_model.get(&hash_of(engine.base_model())).copied().unwrap_or_default();
        for rank in &mut engine.endpoints {
            let load = rank.error_rate.errors * f64::from(responses) / served.max(1.0);
            rank.failed_responses = (libm::round(2.0 * load) as u32).min(most.saturating_mul(2).saturating_add(1));
        }
    }
}

impl Engines {
    fn peer_error_rates(&self, id: EndpointId) -> impl Iterator<Item = ErrorRate> {
        let engines = self.by_id(id.engine).into_iter().flat_map(|own| self.peers_of(own).chain([own]));
        engines.flat_map(|engine| engine.ranks()).filter(move |(other, _)| *other != id).map(|(_, it)| it.error_rate)
    }

    /// The sum of the peers that serve requests, if this endpoint stands out from them. Peers that fail three in four
    /// are left out, or a majority of bad engines would hide each other.
    pub(crate) fn outlier_against(&self, id: EndpointId) -> Option<ErrorRate> {
        let own = Some(self.endpoint(id)?.error_rate).filter(|own| own.errors > 2.0)?;
        let serving = self.peer_error_rates(id).filter(|peer| peer.share() < 0.75);
        let sum = serving.reduce(ErrorRate::plus);
        sum.filter(|peers| own.stands_out_from(*peers))
    }
}
