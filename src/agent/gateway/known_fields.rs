//! Remembers which engines accept the fields that the gateway adds to requests.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use tokio::time::Instant;

use crate::cores::routing::EngineId;

/// How long an engine's reaction to a field is remembered. It may be upgraded or reconfigured at the same address.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The limit on remembered reactions: five fields for each of 4,096 engines.
const MAX_REMEMBERED: usize = 20_480;

/// What engines have shown about optional fields.
#[derive(Default)]
pub(super) struct KnownFields(RwLock<BTreeMap<EngineField, (Reaction, Instant)>>);

type EngineField = (EngineId, &'static str);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reaction {
    Accepted,
    Rejected,
}

impl KnownFields {
    pub(super) fn reaction(&self, engine: EngineId, field: &'static str) -> Option<Reaction> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.get(&(engine, field)).filter(|(_, at)| at.elapsed() < REMEMBERED_FOR).map(|(reaction, _)| *reaction)
    }

    /// Returns whether another entry had to be dropped. That is one of the oldest engine, which is probably gone.
    pub(super) fn record(&self, engine: EngineId, field: &'static str, reaction: Reaction) -> bool {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        known.insert((engine, field), (reaction, Instant::now()));
        known.len() > MAX_REMEMBERED && known.pop_first().is_some()
    }
}
