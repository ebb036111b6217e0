//! An endpoint's share of errors, and the test of whether that stands out. `outliers.rs` acts on it.

use serde::{Deserialize, Serialize};

/// Equal endpoints reach this value of Pearson's chi-squared in about one comparison of 4,000.
const SIGNIFICANCE: f64 = 12.0;
/// The same false-alarm rate, for a run of consecutive errors.
const CHANCE: f64 = 1.0 / 4_000.0;

/// The recent attempts on an endpoint, and those that it has answered with an error of any status.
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

    /// Whether its latest attempts have had no error, where its share would lead one to expect five.
    pub(crate) fn has_recovered(self) -> bool {
        f64::from(self.since_error) * self.share() >= 5.0
    }

    /// Peers may have had few attempts just because this endpoint has taken them all, so they count as having had as
    /// many. The half error is Yates's correction.
    pub(super) fn stands_out_from(self, peers: Self) -> bool {
        let others = peers.attempts.max(self.attempts);
        let pooled = (self.errors + peers.share() * others) / (self.attempts + others);
        let excess = self.share() - 0.5 / self.attempts - peers.share();
        let variance = pooled * (1.0 - pooled) * (1.0 / self.attempts + 1.0 / others);
        // Earlier successes would hide a run of errors until a whole backlog had been sent into it.
        let chance_of_run = libm::pow((peers.errors + 1.0) / (peers.attempts + 2.0), self.in_a_row.into());
        excess > peers.share() / 2.0 && (excess * excess >= SIGNIFICANCE * variance || chance_of_run < CHANCE)
    }
}
