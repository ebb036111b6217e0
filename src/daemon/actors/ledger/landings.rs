//! Lets the ledger cancel a write to a lease that it has voided.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use seam_types::model::LeaseId;
use tokio_util::sync::CancellationToken;

/// Cancellation tokens for in-flight writes to this host's leases, one per open lease.
#[derive(Default)]
pub(crate) struct Landings(Mutex<BTreeMap<LeaseId, CancellationToken>>);

impl Landings {
    pub(crate) fn begin(&self, lease: &LeaseId) {
        self.all().insert(lease.clone(), CancellationToken::new());
    }

    pub(super) fn end(&self, lease: &LeaseId) {
        self.all().remove(lease);
    }

    pub(crate) fn stop(&self, lease: &LeaseId) {
        if let Some(token) = self.all().get(lease) {
            token.cancel();
        }
    }

    pub(super) fn token(&self, lease: &LeaseId) -> Option<CancellationToken> {
        self.all().get(lease).cloned()
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<LeaseId, CancellationToken>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
