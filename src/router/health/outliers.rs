//! Finds the endpoints that return more errors than their peers do at the same time, as Envoy's success-rate rule does.
//!
//! An endpoint that fails requests at once has no load, and would otherwise attract nearly all of them. Errors
//! therefore count as load, and after each error an outlier is skipped for some rounds. A round is one attempt for each
//! endpoint in the pool. Counting attempts instead of time keeps the outlier below its round-robin share at any rate of
//! requests, and also while all its peers are full.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::model::Role;
use serde::{Deserialize, Serialize};

use super::error_rate::ErrorRate;
use crate::engines::{EndpointId, EngineId, Engines};
use crate::request::hash_of;

/// The time in which old attempts lose half their weight, in milliseconds.
const HALF_LIFE_MS: f64 = 30_000.0;
/// The number of rounds for which an outlier is skipped after each error.
const ROUNDS: usize = 4;

/// For each outlier that is being skipped, the number of attempts that its peers must get before it is used again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outliers(BTreeMap<EndpointId, usize>);

impl Outliers {
    #[inline]
    pub(crate) fn sits_out(&self, id: EndpointId) -> bool {
        !self.0.is_empty() && self.0.contains_key(&id)
    }

    pub(crate) fn record_attempt(&mut self, engines: &mut Engines, on: EndpointId) {
        engines.endpoint_mut(on).into_iter().for_each(|rank| rank.error_rate.record_attempt());
        // An attempt on one outlier does not count down the wait of the others.
        if self.0.is_empty() || engines.outlier_against(on).is_some() {
            return;
        }
        self.0.retain(|id, left| {
            let both = engines.by_id(id.engine).zip(engines.by_id(on.engine));
            *left -= usize::from(both.is_some_and(|(outlier, other)| outlier.is_peer_of(other)));
            *left > 0
        });
    }

    /// Counts an error, and returns whether its endpoint is an outlier. An outlier is skipped only if the error
    /// `is_final`, meaning that it is not retried. As long as retries hide an outlier's errors from clients, the
    /// outlier's capacity is still useful.
    pub(crate) fn record_error(&mut self, engines: &mut Engines, id: EndpointId, is_final: bool) -> bool {
        engines.endpoint_mut(id).into_iter().for_each(|rank| rank.error_rate.record_error());
        let is_outlier = engines.outlier_against(id).is_some();
        if is_outlier && is_final {
            let attempts = ROUNDS * (engines.peer_error_rates(id).count() + 1);
            let left = self.0.entry(id).or_default();
            // Cap the number of attempts to skip, so that a burst of errors does not keep an endpoint idle long after
            // it has recovered.
            *left = (*left + attempts).min(ROUNDS * attempts);
        }
        is_outlier
    }

    pub(super) fn forget(&mut self, engine: EngineId) {
        self.0.retain(|id, _| id.engine != engine);
    }

    /// Decays the counts of attempts and errors. `since` is the time of the last call.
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

/// Turns each endpoint's recent errors into extra load. An error counts as a response in flight for as long as a
/// typical response takes. By Little's law, that time is the number of responses in flight divided by their rate.
///
/// The result is doubled, because real responses also add context and queue costs. It is then capped at about twice the
/// load of the busiest endpoint, so that one client's bad requests do not push other clients away from their caches.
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

    /// If this endpoint is an outlier, returns the combined error rate of its peers. Peers that fail at least three
    /// attempts in four are left out, because a majority of bad engines would otherwise mask each other.
    pub(crate) fn outlier_against(&self, id: EndpointId) -> Option<ErrorRate> {
        let own = Some(self.endpoint(id)?.error_rate).filter(|own| own.errors > 2.0)?;
        let serving = self.peer_error_rates(id).filter(|peer| peer.share() < 0.75);
        let sum = serving.reduce(ErrorRate::plus);
        sum.filter(|peers| own.stands_out_from(*peers))
    }
}
