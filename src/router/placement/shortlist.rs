//! Searches a large fleet through a short list of its engines, so that the work for a choice does not grow with the
//! number of ranks.
//!
//! The list has the engine of the request's session, the home of its longest known prefix, and a random sample of the
//! engines that have capacity. The best of a few dozen random ranks is nearly as idle as the best of all (Mitzenmacher,
//! "The power of two choices"). Only a choice that costs the request nothing is taken from the list. Before a request
//! gets a fault, a distant path or a prompt that is cached elsewhere, the whole fleet is searched.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use seam_types::model::Role;

use super::affinity::PrefixUse;
use super::homes::Home;
use super::pick::Pick;
use super::search::{Candidate, Search};
use super::{History, Placer};
use crate::engines::{Engine, Engines, Purpose};
use crate::health::EndpointHealth;
use crate::rules::Policy;

/// A fleet with more ranks than this is searched through a shortlist.
const LARGE_FLEET_RANKS: usize = 256;
/// The sample has at least this many ranks, and at least this many engines.
const SAMPLE_RANKS: usize = 48;
const SAMPLE_ENGINES: usize = 4;

/// Returns an engine as a candidate, if it could serve the leg.
pub(super) type CandidateOf<'a, 'f> = &'f dyn Fn(&'a Engine) -> Option<Candidate<'a>>;

impl History {
    /// Switches the shortlists on or off. Homes are recorded from half the size of a large fleet, when there are
    /// fewer caches to read.
    pub(crate) fn fit_to(&mut self, engines: &Engines) {
        let ranks: usize = engines.iter().map(|engine| engine.endpoints.len()).sum();
        self.is_fleet_large = ranks > LARGE_FLEET_RANKS;
        if ranks > LARGE_FLEET_RANKS / 2 {
            self.homes.switch_on(engines);
        }
    }
}

impl<'a> Placer<'a> {
    /// Returns `None` if the whole fleet has to be searched.
    pub(super) fn best_of_shortlist(self, search: Search<'_>, candidate_of: CandidateOf<'a, '_>) -> Option<Pick<'a>> {
        let Search { purpose, policy, demand, .. } = search;
        if !self.history.is_fleet_large || policy != Policy::Seam {
            return None;
        }
        // A sample would seldom include the ranks that have an adapter loaded, or the gray part that a permit is for.
        if demand.adapter.is_some() || search.excluded.permit.is_some() {
            return None;
        }
        let role = if purpose == Purpose::Prefill { Role::Prefill } else { Role::Decode };
        let home = self.history.homes.find(&demand.blocks, role);
        let session = self.session_endpoint(demand, purpose);
        let mut shortlist = self.sample(search, candidate_of);
        for id in [home.map(|it| it.engine), session.map(|it| it.engine)].into_iter().flatten() {
            if shortlist.iter().all(|listed| listed.engine.id != id) {
                shortlist.extend(self.engines.by_id(id).and_then(candidate_of));
            }
        }
        let pick = self.best_among(search, shortlist.iter().copied())?;
        if pick.is_as_good_as_any(search, home) { Some(pick) } else { None }
    }

    /// Draws usable engines that have capacity. If the whole fleet has none, the sample is one usable engine that is
    /// full, which makes the request wait.
    fn sample(self, search: Search<'_>, candidate_of: CandidateOf<'a, '_>) -> Vec<Candidate<'a>> {
        let dice = FixedState::with_seed(self.history.seed);
        let mut undrawn = Vec::from_iter(self.engines.iter());
        let mut sample = Vec::new();
        let mut sampled_ranks = 0;
        let mut full = None;
        while !undrawn.is_empty() && (sampled_ranks < SAMPLE_RANKS || sample.len() < SAMPLE_ENGINES) {
            let at = dice.hash_one((self.history.choices, undrawn.len() as u64)) % undrawn.len() as u64;
            let engine = undrawn.swap_remove(at as usize);
            let Some(candidate) = candidate_of(engine) else { continue };
            let is_usable_rank = |rank| self.judge_rank(search, rank) == EndpointHealth::Usable;
            let is_usable = || self.judge_engine(search, candidate) == EndpointHealth::Usable;
            let has_opening = engine
                .ranks()
                .any(|(id, rank)| self.capacity(search, candidate, rank).openings > 0 && is_usable_rank((id, rank)));
            if has_opening && is_usable() {
                sampled_ranks += engine.endpoints.len();
                sample.push(candidate);
            } else if full.is_none() && is_usable() && engine.ranks().any(is_usable_rank) {
                full = Some(candidate);
            }
        }
        if sample.is_empty() {
            sample.extend(full);
        }
        sample
    }
}

impl Pick<'_> {
    /// Whether the engines outside the shortlist could offer nothing but a slightly lower load.
    fn is_as_good_as_any(&self, search: Search<'_>, home: Option<Home>) -> bool {
        if self.verdict != EndpointHealth::Usable {
            return false;
        }
        if self.is_held {
            // The request will wait, so any full endpoint without a fault stands for the others. A decode leg is the
            // exception, because its prompt may be computed already, and it is then sent at once.
            return !matches!(self.purpose, Purpose::Decode { .. }) && self.cost.fault_us() == 0;
        }
        let cached_blocks = self.endpoint.prefixes.matching(&search.demand.blocks);
        let leaves_cache = home.is_some_and(|home| cached_blocks < home.blocks)
            || matches!(self.prefix_use, Some(PrefixUse::Spread { .. }));
        !leaves_cache && self.cost.has_only_load() && self.path_excess_us(search.demand) == 0
    }
}
