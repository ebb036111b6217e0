//! Remembers which engines accept the fields that the gateway adds to requests.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use seam_router::EngineId;
use tokio::time::Instant;

/// How long to remember whether an engine accepts a field. The entry expires because the engine may be upgraded or
/// reconfigured at the same address.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The maximum number of entries, each of which says whether one engine accepts one field. It allows five fields for
/// each of 4,096 engines.
const MAX_REMEMBERED: usize = 20_480;

/// Which optional fields each engine has accepted or rejected, and when.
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

    /// Records whether an engine accepts a field, and returns true if another entry had to be evicted. The evicted
    /// entry belongs to the oldest engine, which is probably gone.
    pub(super) fn record(&self, engine: EngineId, field: &'static str, reaction: Reaction) -> bool {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        known.insert((engine, field), (reaction, Instant::now()));
        known.len() > MAX_REMEMBERED && known.pop_first().is_some()
    }
}
