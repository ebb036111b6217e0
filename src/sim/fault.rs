//! Faults injected on a directed path, and their random effect on each operation.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use seam_types::fault::{self, FaultPattern};

/// A fault that affects a path's operations, on top of the network's own latency. Delays are in milliseconds and drawn
/// from the [`FaultPattern`] of the same name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// 5 % of delays are 4 to 8 times `base_ms`; the others are normally distributed with mean 1.5 × `base_ms` and
    /// standard deviation 0.8.
    Degraded {
        /// The base latency, above 0.
        base_ms: f64,
    },
    /// Delays are normally distributed with mean `base_ms` and standard deviation 1.2 × `base_ms`.
    Jitter {
        /// The base latency, above 0.
        base_ms: f64,
    },
    /// 4 % of operations are lost. Delays are normally distributed with mean 2 × `base_ms` and standard deviation 1.
    Drops {
        /// The base latency, above 0.
        base_ms: f64,
    },
    /// The bandwidth is reduced.
    Collapse {
        /// The remaining bandwidth in gigabits per second, above 0.
        bandwidth_gbps: f64,
    },
    /// Large operations never complete; smaller ones work.
    Stall {
        /// The smallest size that stalls; 0 stalls everything.
        from_bytes: u64,
    },
    /// Everything is refused.
    Refuse,
    /// Some operations are lost, and the others are unaffected.
    Lossy {
        /// The fraction lost, 0 to 1.
        share: f64,
    },
}

/// A fault's effect on one operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Drawn {
    /// Delayed by this long.
    Delay { ms: f64 },
    /// The operation is lost. For a write, the loss is detected after this delay.
    Lost { ms: f64 },
    /// Never completes.
    Stall,
    /// Refused.
    Refuse,
}

impl Fault {
    /// Draws the effect on one operation of `bytes` bytes.
    pub(super) fn draw(self, bytes: u64, rng: &mut ChaCha8Rng) -> Drawn {
        match self {
            Self::Degraded { base_ms } => FaultPattern::Degraded.draw(base_ms, rng).into(),
            Self::Jitter { base_ms } => FaultPattern::Jitter.draw(base_ms, rng).into(),
            Self::Drops { base_ms } => FaultPattern::Drops.draw(base_ms, rng).into(),
            // `Rails` applies the reduced bandwidth.
            Self::Collapse { .. } => Drawn::Delay { ms: 0.0 },
            Self::Stall { from_bytes } if bytes >= from_bytes => Drawn::Stall,
            Self::Lossy { share } if rng.random::<f64>() < share => Drawn::Lost { ms: 0.0 },
            Self::Stall { .. } | Self::Lossy { .. } => Drawn::Delay { ms: 0.0 },
            Self::Refuse => Drawn::Refuse,
        }
    }
}

impl From<fault::Drawn> for Drawn {
    fn from(drawn: fault::Drawn) -> Self {
        let ms = drawn.latency_ms;
        if drawn.dropped { Self::Lost { ms } } else { Self::Delay { ms } }
    }
}

/// Draws from the exponential distribution with this mean.
pub(super) fn exponential(mean: f64, rng: &mut ChaCha8Rng) -> f64 {
    -mean * libm::log(1.0 - rng.random::<f64>())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_stall_by_size_leaves_small_operations_alone() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let fault = Fault::Stall { from_bytes: 1 << 20 };
        assert_eq!(fault.draw(4096, &mut rng), Drawn::Delay { ms: 0.0 });
        assert_eq!(fault.draw(1 << 20, &mut rng), Drawn::Stall);
    }

    #[test]
    fn a_pattern_loses_dropped_operations_and_delays_the_rest() {
        let mut rng = ChaCha8Rng::seed_from_u64(2);
        let mut same = rng.clone();
        for _ in 0..200 {
            let found = Fault::Drops { base_ms: 2.0 }.draw(0, &mut rng);
            let drawn = FaultPattern::Drops.draw(2.0, &mut same);
            let ms = drawn.latency_ms;
            assert_eq!(found, if drawn.dropped { Drawn::Lost { ms } } else { Drawn::Delay { ms } });
        }
    }
}
