//! The list of engines, which health, placement and the queue all read.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use super::{Endpoint, EndpointId, Engine, EngineId};

/// The engines, sorted by id. A vector, because every request scans it several times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Engines(Vec<Engine>);

impl Engines {
    pub(super) fn by_id(&self, id: EngineId) -> Option<&Engine> {
        self.0.get(self.position(id)?)
    }

    pub(super) fn by_id_mut(&mut self, id: EngineId) -> Option<&mut Engine> {
        self.position(id).and_then(|at| self.0.get_mut(at))
    }

    fn position(&self, id: EngineId) -> Option<usize> {
        self.0.binary_search_by_key(&id, |engine| engine.id).ok()
    }

    /// The endpoint with this id; `None` if its engine has been removed, or has restarted with fewer ranks.
    pub(super) fn endpoint(&self, id: EndpointId) -> Option<&Endpoint> {
        self.by_id(id.engine)?.endpoints.get(usize::from(id.rank))
    }

    pub(super) fn endpoint_mut(&mut self, id: EndpointId) -> Option<&mut Endpoint> {
        self.by_id_mut(id.engine)?.endpoints.get_mut(usize::from(id.rank))
    }

    pub(super) fn endpoints_mut(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        self.0.iter_mut().flat_map(|engine| &mut engine.endpoints)
    }

    /// The other serving engines with the same base model and a role in common.
    pub(super) fn peers_of<'a>(&'a self, engine: &'a Engine) -> impl Iterator<Item = &'a Engine> {
        self.iter().filter(move |peer| {
            peer.id != engine.id
                && peer.is_serving()
                && peer.base_model() == engine.base_model()
                && engine.status.roles.iter().any(|role| peer.has_role(*role))
        })
    }
}

impl Deref for Engines {
    type Target = Vec<Engine>;

    fn deref(&self) -> &Vec<Engine> {
        &self.0
    }
}

impl DerefMut for Engines {
    fn deref_mut(&mut self) -> &mut Vec<Engine> {
        &mut self.0
    }
}
