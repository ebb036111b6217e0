//! An endpoint's share of errors, and the test of whether that stands out. `outliers.rs` acts on it.

use serde::{Deserialize, Serialize};

/// Equal endpoints reach this value of Pearson's chi-squared in about one comparison of 4,000.
const SIGNIFICANCE: f64 = 12.0;

/// The recent attempts on an endpoint, and those that it has answered with an error of any status.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ErrorRate {
    pub(crate) attempts: f64,
    pub(crate) errors: f64,
}

impl ErrorRate {
    pub(crate) fn share(self) -> f64 {
        (self.errors / self.attempts.max(1.0)).min(1.0)
    }

    /// Peers may have had few attempts just because this endpoint has taken them all, so they count as having had as
    /// many. The half error is Yates's correction.
    pub(super) fn stands_out_from(self, peers: Self) -> bool {
        let others = peers.attempts.max(self.attempts);
        let pooled = (self.errors + peers.share() * others) / (self.attempts + others);
        let excess = self.share() - 0.5 / self.attempts - peers.share();
        let variance = pooled * (1.0 - pooled) * (1.0 / self.attempts + 1.0 / others);
        excess > peers.share() / 2.0 && excess * excess >= SIGNIFICANCE * variance
    }
}
