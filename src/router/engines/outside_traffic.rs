//! Detects requests that reach an endpoint without passing through a gateway of the mesh. This lets the output check
//! run even when another router carries the traffic.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

/// The number of generated tokens that counts as traffic. An output check generates only eight, so gateways that are
/// unaware of each other do not mistake each other's checks for traffic and keep an idle engine busy.
const MIN_TOKENS: u64 = 256;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OutsideTraffic {
    /// The value of the engine's token counter up to which all tokens are accounted for.
    baseline: Option<u64>,
    pub(crate) seen_at: Mono,
}

impl OutsideTraffic {
    /// Records the engine's token counter. `is_in_use` is set if the mesh has had requests on the endpoint since the
    /// last report.
    pub(super) fn report(&mut self, now: Mono, tokens: u64, is_in_use: bool) {
        if !is_in_use && let Some(added) = self.baseline.and_then(|baseline| tokens.checked_sub(baseline)) {
            if added < MIN_TOKENS {
                return;
            }
            self.seen_at = now;
        }
        self.baseline = Some(tokens);
    }

    /// Restarts the count at the next report, so that tokens from output checks do not accumulate and look like
    /// traffic.
    pub(crate) fn record_check(&mut self) {
        self.baseline = None;
    }
}
