//! An endpoint's error rate, and the statistical test for whether it is an outlier. `outliers.rs` acts on the result.

use serde::{Deserialize, Serialize};

/// The threshold for Pearson's chi-squared test. It gives a false alarm in about one comparison in 4,000.
const SIGNIFICANCE: f64 = 12.0;
/// The same false-alarm rate, for a run of consecutive errors.
const CHANCE: f64 = 1.0 / 4_000.0;

/// Decaying counts of an endpoint's recent attempts, and of its error responses of any status.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ErrorRate {
    pub(crate) attempts: f64,
    pub(crate) errors: f64,
    /// The consecutive attempts that each failed before the next began.
    in_a_row: u32,
    /// The attempts since the last error.
    since_error: u32,
}

impl ErrorRate {
    pub(super) fn record_attempt(&mut self) {
        self.attempts += 1.0;
        self.since_error = self.since_error.saturating_add(1);
        self.in_a_row *= u32::from(self.since_error == 1);
    }

    pub(super) fn record_error(&mut self) {
        self.errors += 1.0;
        self.in_a_row = self.in_a_row.saturating_add(std::mem::take(&mut self.since_error).min(1));
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self { attempts: self.attempts + other.attempts, errors: self.errors + other.errors, ..Self::default() }
    }

    pub(crate) fn share(self) -> f64 {
        (self.errors / self.attempts.max(1.0)).min(1.0)
    }

    /// Whether the endpoint has recovered: at its error rate, the attempts since its last error should have included at
    /// least five errors, but there were none.
    pub(crate) fn has_recovered(self) -> bool {
        f64::from(self.since_error) * self.share() >= 5.0
    }

    /// Whether this error rate is significantly higher than the peers'. The test treats the peers as having had at
    /// least as many attempts as this endpoint, because this endpoint may have attracted all the traffic. It subtracts
    /// half an error, which is Yates's continuity correction.
    pub(super) fn stands_out_from(self, peers: Self) -> bool {
        let others = peers.attempts.max(self.attempts);
        let pooled = (self.errors + peers.share() * others) / (self.attempts + others);
        let excess = self.share() - 0.5 / self.attempts - peers.share();
        let variance = pooled * (1.0 - pooled) * (1.0 / self.attempts + 1.0 / others);
        // Also test the current run of errors. Otherwise earlier successes would mask it until a whole backlog had been
        // sent to the endpoint.
        let chance_of_run = libm::pow((peers.errors + 1.0) / (peers.attempts + 2.0), self.in_a_row.into());
        excess > peers.share() / 2.0 && (excess * excess >= SIGNIFICANCE * variance || chance_of_run < CHANCE)
    }
}
