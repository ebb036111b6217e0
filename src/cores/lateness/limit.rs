//! Computes a KV transfer's time limit from three references: the pair's own past, the model's other pairs (its
//! *peers*), and the time to compute the prompt.

use serde::{Deserialize, Serialize};

use super::delays::{Margin, SERVER_NOISE_MS};
use super::samples::Size;
use super::{HANGS_AFTER_MS, Lateness};

/// An estimate of an engine's work, such as computing a prompt, may be too low by this factor.
pub const WORK_FACTOR: u64 = 2;
/// A pair may be farther away than its peers, and take up to this multiple of their time.
const PEER_FACTOR: u64 = 3;
/// The lower bound on a time limit that is derived from the time to compute the prompt, in milliseconds.
const MIN_COMPUTE_LIMIT_MS: u64 = 500;

/// The baseline with which a transfer's time is compared: the pair's own past, other pairs, or the time to compute the
/// prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reference {
    Past,
    Peers,
    Compute,
    /// Nothing is known yet, so only a transfer that hangs is late.
    #[serde(other)]
    None,
}

/// The time beyond which a transfer is late, without the allowance for the engine's own work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    pub ms: u64,
    /// The limit that the widest margin would give, in milliseconds.
    #[serde(default)]
    pub widest_ms: u64,
    pub reference: Reference,
    /// The usual time according to `reference`, in milliseconds.
    pub usual_ms: u64,
}

impl Limit {
    /// The limit of a transfer about which nothing is known.
    pub fn unknown() -> Self {
        Self { ms: HANGS_AFTER_MS, widest_ms: HANGS_AFTER_MS, reference: Reference::None, usual_ms: 0 }
    }

    /// The lowest of the limits that are known. All times are in milliseconds.
    pub fn of(own_ms: Option<u64>, peers_ms: Option<u64>, compute_ms: Option<u64>, margin: Margin) -> Self {
        let limit_ms = |reference, usual_ms: u64, margin: Margin| match reference {
            Reference::Past => usual_ms.saturating_add(margin.ms(usual_ms)),
            Reference::Peers => {
                // A distant pair may be slower than its peers. It is not gray as long as its transfers are clearly
                // faster than computing the prompt.
                let far_ms = usual_ms.saturating_mul(PEER_FACTOR).max(compute_ms.unwrap_or(0) / 2);
                far_ms.saturating_add(margin.ms(0))
            }
            Reference::Compute | Reference::None => {
                usual_ms.saturating_mul(WORK_FACTOR).max(MIN_COMPUTE_LIMIT_MS).saturating_add(margin.widest().ms(0))
            }
        };
        // If the pair's own baseline is faster than its healthy peers are now, the baseline is wrong or based on lucky
        // samples. Raise it to the peers' time.
        let own_ms = own_ms.map(|ms| ms.max(peers_ms.unwrap_or(0)));
        let mut lowest = Self { ms: u64::MAX, widest_ms: u64::MAX, ..Self::unknown() };
        for (reference, usual_ms) in
            [(Reference::Past, own_ms), (Reference::Peers, peers_ms), (Reference::Compute, compute_ms)]
        {
            let Some(usual_ms) = usual_ms else { continue };
            let ms = limit_ms(reference, usual_ms, margin);
            if ms < lowest.ms {
                lowest = Self { ms, reference, usual_ms, ..lowest };
            }
            lowest.widest_ms = lowest.widest_ms.min(limit_ms(reference, usual_ms, margin.widest()));
        }
        if lowest.reference == Reference::None { Self::unknown() } else { lowest }
    }

    /// Judges a transfer that has spent between `least_ms` and `most_ms` on its path.
    pub fn judge(&self, least_ms: u64, most_ms: u64) -> Lateness {
        // A result that is close to the limit is no evidence either way. It could otherwise clear a gray path whose
        // other transfers are just above the limit.
        let close_ms = (self.ms.saturating_sub(self.usual_ms) / 4).min(SERVER_NOISE_MS / 2);
        if most_ms <= self.ms.saturating_sub(close_ms) {
            Lateness::Timely
        } else if least_ms > self.ms {
            Lateness::Late
        } else {
            Lateness::Unclear
        }
    }

    /// The limit of a transfer whose load has grown from `size` to `busier`. It needs no search through the samples,
    /// and errs on the long side.
    #[must_use]
    pub fn stretched(self, size: Size, busier: Size) -> Self {
        let factor = size.slowdown_at(busier);
        let [ms, widest_ms, usual_ms] =
            [self.ms, self.widest_ms, self.usual_ms].map(|ms| (ms as f64 * factor).round() as u64);
        if self.reference == Reference::None { self } else { Self { ms, widest_ms, usual_ms, ..self } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_applies() {
        for (own, peers, compute, expected, why) in [
            (Some(100), Some(100), Some(1_000), (200, Reference::Past), "it is like its peers"),
            (Some(900), Some(100), Some(400), (350, Reference::Peers), "it has been slow from the start"),
            (Some(900), Some(100), Some(10_000), (1_400, Reference::Past), "it is only farther away"),
            (Some(900), Some(900), Some(50), (600, Reference::Compute), "all pairs are slow"),
            (Some(10), Some(100), Some(1_000), (200, Reference::Past), "its peers contradict its past"),
            (None, None, None, (4_000, Reference::None), "nothing is known"),
        ] {
            let Limit { ms, reference, .. } = Limit::of(own, peers, compute, Margin::measured(0.5, 0));
            assert_eq!((ms, reference), expected, "{why}");
        }
    }
}
