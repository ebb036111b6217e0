//! Models that no engine lists: those that are loading or scaled to zero, and adapters that engines load on demand.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::request::{Lookup, RequestProfile};

/// The time for which a model is expected back after its last engine was removed, in milliseconds. Covers a weekend.
const DEPARTED_MS: u64 = 72 * 3_600_000;
const MAX_DEPARTED: usize = 1_024;
const MAX_ADAPTERS: usize = 16_384;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(crate) configured: BTreeSet<String>,
    pub(crate) of_members: BTreeSet<String>,
    /// The time at which an engine with each model was last removed.
    departed: BTreeMap<String, Mono>,
    /// The unlisted names that have been served: adapters that were loaded on demand, and aliases.
    served: BTreeMap<String, Lookup>,
    /// The number of entries dropped for lack of space since startup.
    dropped: u64,
}

impl Catalog {
    /// Whether engines with this model are expected to appear.
    pub(crate) fn expects(&self, model: &str) -> bool {
        self.configured.contains(model) || self.has_had_engine(model)
    }

    /// Whether a mesh member advertises this model, or a removed engine used to list it.
    pub(super) fn has_had_engine(&self, model: &str) -> bool {
        self.of_members.contains(model) || self.departed.contains_key(model)
    }

    /// The time at which an engine with this model was last removed.
    pub(crate) fn departed_at(&self, model: &str) -> Option<Mono> {
        self.departed.get(model).copied()
    }

    pub(super) fn depart(&mut self, now: Mono, model: String) {
        self.departed.insert(model, now);
        if self.departed.len() > MAX_DEPARTED {
            let oldest = self.departed.iter().min_by_key(|(_, at)| **at).map(|(model, _)| model.clone());
            self.dropped += u64::from(oldest.and_then(|model| self.departed.remove(&model)).is_some());
        }
    }

    /// How an unlisted name was served.
    pub(super) fn lookup(&self, name: &str) -> Option<Lookup> {
        self.served.get(name).copied()
    }

    pub(super) fn add(&mut self, name: &str, lookup: Lookup) {
        if self.served.insert(name.to_owned(), lookup).is_none() && self.served.len() > MAX_ADAPTERS {
            self.dropped += u64::from(self.served.pop_first().is_some());
        }
    }

    /// Forgets the request's adapter, after no engine could load it.
    pub(crate) fn forget(&mut self, demand: &RequestProfile) {
        demand.model.as_deref().and_then(|model| self.served.remove(model));
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.departed.retain(|_, at| now.ms_since(*at) < DEPARTED_MS);
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }
}
