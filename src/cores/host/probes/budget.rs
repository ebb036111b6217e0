//! A token bucket for probes or their bytes.

use crate::base::core::Mono;

#[derive(Debug)]
pub(super) struct Budget {
    left: f64,
    per_s: f64,
    most: f64,
    filled: Mono,
}

impl Budget {
    pub(super) fn full(per_s: f64, most: f64, now: Mono) -> Self {
        Self { left: most, per_s, most, filled: now }
    }

    pub(super) fn refill(&mut self, now: Mono) {
        let since_s = now.0.saturating_sub(self.filled.0) as f64 / 1e9;
        self.left = (self.left + since_s * self.per_s).min(self.most);
        self.filled = now;
    }

    pub(super) fn has(&self, amount: f64) -> bool {
        self.left >= amount
    }

    /// Takes tokens, going into debt if necessary.
    pub(super) fn take(&mut self, amount: f64) {
        self.left -= amount;
    }

    /// Milliseconds from the last refill until `amount` is available.
    pub(super) fn until_ms(&self, amount: f64) -> f64 {
        (amount - self.left).max(0.0) / self.per_s * 1e3
    }
}
