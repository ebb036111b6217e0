//! A token bucket for probes or their bytes.

use seam_types::core::Mono;

#[derive(Debug)]
pub(super) struct Budget {
    tokens: f64,
    per_s: f64,
    capacity: f64,
    refilled_at: Mono,
}

impl Budget {
    pub(super) fn full(per_s: f64, capacity: f64, now: Mono) -> Self {
        Self { tokens: capacity, per_s, capacity, refilled_at: now }
    }

    pub(super) fn refill(&mut self, now: Mono) {
        let since_s = now.0.saturating_sub(self.refilled_at.0) as f64 / 1e9;
        self.tokens = (self.tokens + since_s * self.per_s).min(self.capacity);
        self.refilled_at = now;
    }

    pub(super) fn has(&self, amount: f64) -> bool {
        self.tokens >= amount
    }

    /// Takes tokens, going into debt if necessary.
    pub(super) fn take(&mut self, amount: f64) {
        self.tokens -= amount;
    }

    /// Milliseconds from the last refill until `amount` is available.
    pub(super) fn until_ms(&self, amount: f64) -> f64 {
        (amount - self.tokens).max(0.0) / self.per_s * 1e3
    }
}
