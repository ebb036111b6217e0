//! Makes the notes about engines, and applies those from peers and from disk.

use seam_types::model::NodeName;

use super::engine::Engine;
use super::notes::{EngineNote, EngineNotes, ReceivedNotes};
use super::registry::Engines;
use super::target::EngineId;

impl Engine {
    /// The names under which other gateways may know the engine.
    fn shared_names(&self) -> impl Iterator<Item = &NodeName> {
        self.direct_name.iter().chain([&self.contact.name])
    }

    fn adopt(&mut self, note: &EngineNote) {
        if self.last_host.is_none() {
            self.last_host.clone_from(&note.drained_host);
        }
        if note.process == self.contact.process && note.cache_epoch > self.cache_epoch {
            self.enter_cache_epoch(note.cache_epoch);
        }
    }
}

impl Engines {
    /// The notes to share and to store. Most engines need none.
    pub fn notes(&self) -> EngineNotes {
        // Pass a stored note on only while it can matter, so that the notes of engines that never return do not pile up.
        let mut notes = self.received_notes.stored.clone();
        notes.retain(|name, note| {
            self.id_of(name).is_some()
                || note.drained_host.as_ref().is_some_and(|host| self.restrictions.drained.contains(host))
        });
        for engine in self.iter() {
            let is_drained = engine.last_host.as_ref().is_some_and(|host| self.restrictions.drained.contains(host));
            if !is_drained && engine.cache_epoch == 0 {
                continue;
            }
            let drained_host = if is_drained { engine.last_host.clone() } else { None };
            let note = EngineNote { drained_host, process: engine.contact.process, cache_epoch: engine.cache_epoch };
            for name in engine.shared_names() {
                notes.entry(name.clone()).or_insert_with(|| note.clone());
            }
        }
        notes
    }

    pub(crate) fn set_stored_notes(&mut self, notes: EngineNotes) {
        self.received_notes.stored = notes;
        self.adopt_all_notes();
    }

    pub(crate) fn set_peer_notes(&mut self, gateway: &NodeName, notes: &EngineNotes) {
        let of_peers = &mut self.received_notes.of_peers;
        if notes.is_empty() {
            of_peers.remove(gateway);
        } else if of_peers.get(gateway) != Some(notes) {
            of_peers.insert(gateway.clone(), notes.clone());
            self.adopt_all_notes();
        }
    }

    fn adopt_all_notes(&mut self) {
        for id in Vec::from_iter(self.iter().map(|engine| engine.id)) {
            self.adopt_notes(id);
        }
    }

    /// Applies the notes about one engine. A note may arrive before its engine's first status, so this runs after both
    /// events.
    pub(crate) fn adopt_notes(&mut self, id: EngineId) {
        if self.received_notes.stored.is_empty() && self.received_notes.of_peers.is_empty() {
            return;
        }
        let Some(engine) = self.position(id).and_then(|at| self.all.get_mut(at)) else { return };
        let ReceivedNotes { stored, of_peers } = &mut self.received_notes;
        for name in Vec::from_iter(engine.shared_names().cloned()) {
            for note in of_peers.values().chain([&*stored]).filter_map(|notes| notes.get(&name)) {
                engine.adopt(note);
            }
            if engine.is_up() {
                stored.remove(&name);
            }
        }
        engine.status.draining |= self.restrictions.drains(engine);
    }
}
