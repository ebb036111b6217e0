//! The gateways' verdicts of wrong output, as they concern the routes from this host. `POST /v1/route` obeys them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use seam_types::model::NodeName;
use tokio::time::Instant;

use super::pair_reports::{EXPIRY, MAX_GATEWAYS};

/// The decode hosts that each gateway has last ruled out, and when.
type Reports = BTreeMap<NodeName, (Instant, BTreeSet<NodeName>)>;

#[derive(Default)]
pub(crate) struct WrongOutput(Mutex<Reports>);

impl WrongOutput {
    /// Replaces a gateway's report. Returns false if too many gateways have reported.
    pub(super) fn receive(&self, gateway: NodeName, hosts: BTreeSet<NodeName>) -> bool {
        let mut reports = self.current();
        reports.remove(&gateway);
        if reports.len() >= MAX_GATEWAYS {
            return false;
        }
        if !hosts.is_empty() {
            reports.insert(gateway, (Instant::now(), hosts));
        }
        true
    }

    /// The decode hosts that any gateway rules out.
    pub(super) fn hosts(&self) -> BTreeSet<NodeName> {
        self.current().values().flat_map(|(_, hosts)| hosts).cloned().collect()
    }

    fn current(&self) -> MutexGuard<'_, Reports> {
        let mut reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|_, (at, _)| at.elapsed() < EXPIRY);
        reports
    }
}
