//! Models that no engine lists: those that are loading or scaled to zero, and adapters that engines load on demand.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{EngineId, Fleet, Target};
use crate::base::core::Mono;
use crate::cores::routing::demand::key_of;
use crate::cores::routing::{Demand, Lookup};

/// The time for which a model is expected back after its last engine was removed, in milliseconds. Covers a weekend.
const DEPARTED_MS: u64 = 72 * 3_600_000;
const MAX_DEPARTED: usize = 1_024;
const MAX_ADAPTERS: usize = 16_384;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Catalog {
    pub(in crate::cores::routing) configured: BTreeSet<String>,
    pub(in crate::cores::routing) of_members: BTreeSet<String>,
    /// The time at which an engine with each model was last removed.
    departed: BTreeMap<String, Mono>,
    /// The key of the base model of each adapter that was loaded on demand.
    adapters: BTreeMap<String, u64>,
    /// The entries that were dropped for lack of space, since the start.
    dropped: u64,
}

impl Catalog {
    /// Whether engines with this model are expected to appear.
    pub(in crate::cores::routing) fn expects(&self, model: &str) -> bool {
        self.configured.contains(model) || self.of_members.contains(model) || self.departed.contains_key(model)
    }

    pub(super) fn depart(&mut self, now: Mono, model: String) {
        self.departed.insert(model, now);
        if self.departed.len() > MAX_DEPARTED {
            let oldest = self.departed.iter().min_by_key(|(_, at)| **at).map(|(model, _)| model.clone());
            self.dropped += u64::from(oldest.and_then(|model| self.departed.remove(&model)).is_some());
        }
    }

    /// Forgets the request's adapter, after no engine could load it.
    pub(in crate::cores::routing) fn forget_adapter(&mut self, demand: &Demand) {
        demand.model.as_deref().and_then(|model| self.adapters.remove(model));
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.departed.retain(|_, at| now.ms_since(*at) < DEPARTED_MS);
    }
}

impl Fleet {
    /// Calibrates a new request and sets its model lookup. Returns whether the model is known.
    pub(crate) fn prepare(&self, demand: &mut Demand) -> bool {
        self.calibrate(demand);
        let Some(model) = demand.model.as_deref() else { return false };
        demand.lookup = match self.catalog.adapters.get(model) {
            Some(base) => Lookup::OnDemand(*base),
            None if self.has_model(model) || self.catalog.expects(model) => Lookup::Listed,
            // The engine with this model may not have reported yet.
            None if self.is_starting(self.now) => return false,
            None => Lookup::Unknown,
        };
        demand.lookup != Lookup::Unknown
    }

    /// Records that `target` has loaded an unlisted model on demand, because it has begun to serve the request.
    pub(in crate::cores::routing) fn record_model(&mut self, demand: &Demand, target: &Target) {
        if demand.lookup != Lookup::Unknown {
            return;
        }
        let base = self.engine(target.endpoint.engine).and_then(|engine| engine.base_model());
        if let Some((model, base)) = demand.model.as_deref().zip(base.map(|base| key_of(base.as_bytes()))) {
            if self.catalog.adapters.len() >= MAX_ADAPTERS {
                self.catalog.dropped += u64::from(self.catalog.adapters.pop_first().is_some());
            }
            self.catalog.adapters.insert(model.to_owned(), base);
        }
    }

    /// All engines with the same base model as `target`.
    pub(in crate::cores::routing) fn engines_like(&self, target: &Target) -> impl Iterator<Item = EngineId> {
        let base = self.engine(target.endpoint.engine).and_then(|engine| engine.base_model());
        self.engines.iter().filter(move |engine| engine.base_model() == base).map(|engine| engine.id)
    }

    /// The models that were forgotten for lack of space, since the start.
    pub(crate) fn forgotten_models(&self) -> u64 {
        self.catalog.dropped
    }
}
