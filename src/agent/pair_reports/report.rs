//! What a gateway tells a prefill host's agent about its pairs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::base::model::{NodeName, PathHealth};

/// No transfer is awaited for a day.
const MAX_DELAY_MS: f64 = 86_400_000.0;

/// A decode host to which the transfers are gray.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GrayPair {
    pub(crate) to: NodeName,
    pub(crate) health: PathHealth,
}

impl GrayPair {
    pub(super) fn is_valid(&self) -> bool {
        let PathHealth { gfs, mean_drop_rate, bandwidth_ratio, p99_latency_ms, jitter_ms, .. } = self.health;
        [gfs, mean_drop_rate].iter().chain(&bandwidth_ratio).all(|share| (0.0..=1.0).contains(share))
            && [p99_latency_ms, jitter_ms].iter().all(|ms| (0.0..=MAX_DELAY_MS).contains(ms))
    }
}

/// The latest report of each gateway that has gray pairs.
pub(crate) type Reports = BTreeMap<NodeName, (Instant, Vec<GrayPair>)>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_validated_and_shown_but_limit_no_decision() {
        let probed = PathHealth::UNKNOWN;
        for (ms, is_valid) in [(1_500.0, true), (-1.0, false), (f64::NAN, false), (f64::INFINITY, false)] {
            for health in [PathHealth { p99_latency_ms: ms, ..probed }, PathHealth { jitter_ms: ms, ..probed }] {
                assert_eq!(GrayPair { to: "d0".parse().unwrap(), health }.is_valid(), is_valid, "{ms}");
                assert_eq!(probed.limited_by(&health), probed);
                assert!(!is_valid || probed.shown_with(&health) == health);
            }
        }
    }
}
