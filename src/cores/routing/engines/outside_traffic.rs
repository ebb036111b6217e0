//! Notices that an endpoint serves requests that came through no gateway of the mesh, so that its output is checked
//! beside another router too.

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;

/// The generated tokens that count as traffic. A check has eight, so gateways that do not know each other cannot keep
/// an idle engine awake with their checks.
const MIN_TOKENS: u64 = 256;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OutsideTraffic {
    /// The engine's count of tokens, as far as they are accounted for.
    baseline: Option<u64>,
    pub(crate) seen_at: Mono,
}

impl OutsideTraffic {
    /// Takes the engine's count of tokens. `is_in_use` says that the mesh has had requests there since the last one.
    pub(super) fn report(&mut self, now: Mono, tokens: u64, is_in_use: bool) {
        if !is_in_use && let Some(added) = self.baseline.and_then(|baseline| tokens.checked_sub(baseline)) {
            if added < MIN_TOKENS {
                return;
            }
            self.seen_at = now;
        }
        self.baseline = Some(tokens);
    }

    /// Counts from the next report, so that the tokens of checks do not add up.
    pub(crate) fn record_check(&mut self) {
        self.baseline = None;
    }
}
