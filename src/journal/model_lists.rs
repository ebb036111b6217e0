//! Stores an engine's list of models only when it changes. Every poll repeats the list, and with many LoRA adapters it
//! would make up nearly all of a routing log.

use std::collections::BTreeMap;

use seam_engines::Model;
use seam_router::{Input, StatusUpdate};
use seam_types::codec::{self, CodecError};
use seam_types::core::Now;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::routing::{RoutingEntry, Snapshot};

/// A shorter list is always stored, because compression leaves little of it.
const MIN_MODELS: usize = 8;

/// The stored form of a step whose input is a status with the engine's previous list of models.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Shortened {
    SameModels { now: Now, update: Box<StatusUpdate> },
}

/// The last long list of each engine in one file.
#[derive(Default)]
pub(super) struct ModelLists(BTreeMap<NodeName, Vec<Model>>);

impl ModelLists {
    /// Appends an entry's stored form to `bytes`.
    pub(super) fn append(&mut self, entry: RoutingEntry, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        match entry {
            RoutingEntry::Step { now, input: Input::Status(mut update), decision: None }
                if self.0.get(&update.name) == Some(&update.status.models) =>
            {
                update.status.models.clear();
                codec::append_named("routing entry", &Shortened::SameModels { now, update }, bytes)
            }
            entry => {
                self.remember(&entry);
                codec::append_named("routing entry", &entry, bytes)
            }
        }
    }

    /// Notes the list in an entry that is stored whole.
    pub(super) fn remember<R>(&mut self, entry: &RoutingEntry<R>) {
        if let RoutingEntry::Step { input: Input::Status(update), .. } = entry
            && update.status.models.len() >= MIN_MODELS
        {
            self.0.insert(update.name.clone(), update.status.models.clone());
        }
    }

    /// Decodes a step that was stored without its list. Returns `None` for any other entry.
    pub(super) fn restore(&self, bytes: &[u8]) -> Option<RoutingEntry<Snapshot>> {
        if self.0.is_empty() {
            return None;
        }
        let Shortened::SameModels { now, mut update } = codec::decode_named("routing entry", bytes).ok()?;
        update.status.models.clone_from(self.0.get(&update.name)?);
        Some(RoutingEntry::Step { now, input: Input::Status(update), decision: None })
    }
}
