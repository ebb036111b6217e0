//! What a gateway tells a prefill host's agent about its pairs.

use seam_types::model::{Blame, NodeName, PathHealth};
use serde::{Deserialize, Serialize};

/// A decode host to which the transfers are gray.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GrayPair {
    pub(crate) to: NodeName,
    pub(crate) health: PathHealth,
    /// The part that the gateway blames.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blame: Option<Blame>,
}

impl GrayPair {
    pub(crate) fn is_valid(&self) -> bool {
        self.health.is_valid()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_validated_and_shown_but_limit_no_decision() {
        let probed = PathHealth::UNKNOWN;
        for (ms, is_valid) in [(1_500.0, true), (-1.0, false), (f64::NAN, false), (f64::INFINITY, false)] {
            for health in [PathHealth { p99_latency_ms: ms, ..probed }, PathHealth { jitter_ms: ms, ..probed }] {
                assert_eq!(GrayPair { to: "d0".parse().unwrap(), health, blame: None }.is_valid(), is_valid, "{ms}");
                assert_eq!(probed.limited_by(&health), probed);
                assert!(!is_valid || probed.shown_with(&health) == health);
            }
        }
    }
}
