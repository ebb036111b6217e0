//! Placement: chooses the endpoint with the lowest cost among those with the best verdict, and says whether the request
//! should wait because all of them are full.

mod affinity;
mod agents;
mod choice;
pub(crate) mod cost;
mod estimates;
mod exclusions;
mod headroom;
mod homes;
mod legs;
mod offers;
mod options;
mod path_terms;
mod pick;
mod query;
mod recent_prompts;
mod search;
mod shortlist;
mod stalls;
mod weights;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::copy_on_write::CopyOnWrite;
use super::engines::{Engines, Target};
use super::health::Health;
use super::paths::Paths;
use super::request::RequestProfile;
use affinity::Affinity;
pub(super) use affinity::PrefixUse;
pub use agents::LeaseTerms;
pub(super) use choice::{DecodeSearch, Scope};
pub(super) use cost::{EXPECTED_TOKENS, Hits, Quote, SPLIT_US, SUSPICION_US, Terms};
pub(super) use exclusions::Exclusions;
use homes::Homes;
pub use offers::OfferedEndpoint;
pub(super) use pick::{Choice, Explanation, Pick};
pub use query::PlacementQuery;
pub(super) use recent_prompts::RecentPrompts;
pub(super) use stalls::StallCost;
pub use weights::Weights;

/// What placement remembers of its earlier choices. Each endpoint also has its own prefix index.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    pub(super) affinity: Affinity,
    pub(super) recent_prompts: CopyOnWrite<RecentPrompts>,
    /// The sequence number of the last choice. It orders endpoints by their last use and, with `seed`, drives the
    /// `random` policy.
    pub(super) choices: u64,
    pub(super) seed: u64,
    #[serde(default)]
    pub(super) homes: Homes,
    /// The fleet is searched through shortlists.
    #[serde(default)]
    is_fleet_large: bool,
    /// See [`Router::for_dry_run`](crate::Router::for_dry_run).
    #[serde(skip)]
    pub(super) is_dry_run: bool,
}

impl History {
    pub(super) fn record(&mut self, now: Mono, demand: &RequestProfile, choice: &Choice) {
        self.affinity.move_session(now, demand, choice.purpose, choice.target.endpoint);
        self.record_prefix_use(now, choice.prefix_use);
        if self.remembers(choice) {
            self.recent_prompts.push(&choice.target.engine.name, choice.target.endpoint.rank, &demand.blocks);
        }
        self.choices = choice.target.choice;
    }

    /// Whether the choice's prompt is recorded as cached on its endpoint.
    pub(crate) fn remembers(&self, choice: &Choice) -> bool {
        choice.remembers_prompt && !self.is_dry_run
    }

    pub(crate) fn record_prefix_use(&mut self, now: Mono, prefix_use: Option<PrefixUse>) {
        prefix_use.into_iter().for_each(|prefix_use| self.affinity.record(now, prefix_use));
    }

    /// Records that `target` has generated, and perhaps stored, the response with this key.
    pub(crate) fn record_response(&mut self, now: Mono, (client, key): (u64, u64), target: &Target) {
        self.affinity.record_response(now, (client, key), target.endpoint.engine);
    }
}

/// A read-only view of all the state that a placement decision needs.
#[derive(Clone, Copy)]
pub struct Placer<'a> {
    pub(super) now: Mono,
    pub(super) engines: &'a Engines,
    pub(super) health: &'a Health,
    pub(super) paths: &'a Paths,
    pub(super) history: &'a History,
    pub(super) weights: &'a Weights,
}
