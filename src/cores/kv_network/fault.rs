//! Describes a link's fault, both as text and as path health.

use std::fmt;

use seam_types::diagnosis::Cause;
use seam_types::model::{PathHealth, PathState};

use crate::health::gfs_of_state;

/// At or above this share of lost packets, transfers hang or fail instead of slowing down.
const SEVERE_LOSS: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fault {
    pub cause: Cause,
    /// The share of a transfer's packets that would be lost.
    pub loss: f64,
}

impl Fault {
    pub fn is_severe(&self) -> bool {
        self.loss >= SEVERE_LOSS
    }

    /// The best health that a path over the link can have.
    pub fn health(&self) -> PathHealth {
        let state = if self.is_severe() { PathState::QuarantineCandidate } else { PathState::DegradedRestricted };
        PathHealth {
            state,
            gfs: gfs_of_state(state),
            mean_drop_rate: self.loss,
            sample_count: 1,
            ..PathHealth::UNKNOWN
        }
    }
}

/// Formats the fault as a phrase that follows the name of a port or a network, such as "drops all packets".
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause.words(self.loss))
    }
}
