//! The last error response of each engine, for `seamctl status`. The texts stay out of the router, so that no journal
//! stores them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use seam_engines::error_responses;
use seam_router::EngineId;

/// The maximum number of engines whose last error is kept. Beyond this number, the entry of the oldest engine is
/// dropped. That engine is probably gone; otherwise its next error creates a new entry.
const MAX_ENGINES: usize = 4_096;

#[derive(Default)]
pub(crate) struct LastErrors(Mutex<BTreeMap<EngineId, String>>);

impl LastErrors {
    pub(crate) fn record(&self, engine: EngineId, status: u16, body: &[u8]) {
        let summary = error_responses::summary(status, body);
        let mut errors = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        errors.insert(engine, summary);
        if errors.len() > MAX_ENGINES {
            errors.pop_first();
        }
    }

    pub(crate) fn get(&self, engine: EngineId) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&engine).cloned()
    }
}
