//! A decode host's session capacity, with its derived limits.

use serde::{Deserialize, Serialize};

/// Sessions in use and the limits on them.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Capacity {
    /// Sessions in use.
    pub active_sessions: u32,
    /// Maximum number of sessions, at least 1.
    pub max_capacity: u32,
    /// The share of `max_capacity` at which the host counts as soft saturated (nearly full), in (0, 1].
    pub soft_fraction: f64,
}

impl Capacity {
    /// The session count at which the host counts as soft saturated (nearly full):
    /// `max(1, max_capacity · soft_fraction rounded half to even)`.
    #[must_use]
    #[inline]
    pub fn soft_limit(&self) -> u32 {
        // Round half to even by adding 2^52. An `f64` that large has no fractional bits, so the addition rounds the
        // product to an integer, which is then read from the low bits of the sum.
        const NO_FRACTION: f64 = (1_u64 << 52) as f64;
        let lifted = f64::from(self.max_capacity) * self.soft_fraction + NO_FRACTION;
        u32::try_from(lifted.to_bits().wrapping_sub(NO_FRACTION.to_bits())).map_or(1, |limit| limit.max(1))
    }

    /// Sessions in use as a fraction of the maximum.
    #[must_use]
    #[inline]
    pub fn utilization(&self) -> f64 {
        f64::from(self.active_sessions) / f64::from(self.max_capacity.max(1))
    }

    /// Free sessions.
    #[must_use]
    pub fn remaining(&self) -> u32 {
        self.max_capacity.saturating_sub(self.active_sessions)
    }

    /// Whether the number of sessions in use has reached the soft limit.
    #[must_use]
    pub fn soft_saturated(&self) -> bool {
        self.active_sessions >= self.soft_limit()
    }

    /// Whether no session is free.
    #[must_use]
    pub fn hard_saturated(&self) -> bool {
        self.active_sessions >= self.max_capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_rounds_half_to_even_and_is_at_least_one() {
        let limit =
            |max_capacity, soft_fraction| Capacity { active_sessions: 0, max_capacity, soft_fraction }.soft_limit();
        assert_eq!(limit(8, 0.75), 6);
        assert_eq!(limit(u32::MAX, 1.0), u32::MAX);
        assert_eq!([-0.5, -1e300, 1.5, f64::INFINITY, f64::NAN].map(|fraction| limit(u32::MAX, fraction)), [1; 5]);
        assert_eq!(limit(10, 0.25), 2);
        assert_eq!(limit(10, 0.35), 4);
        assert_eq!(limit(1, 0.1), 1);
    }
}
