//! An observation: what one transfer has shown about its path. It is a plain value, so it can come from this gateway,
//! from another, or from a file.

use std::time::Duration;

pub(crate) use seam_cores::lateness::Reference;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::part::Path;
use super::scales::{HANGS_AFTER_MS, LARGE_TOKENS};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Observation {
    pub transfer: TransferId,
    pub path: Path,
    pub began: Mono,
    pub outcome: Outcome,
}

/// Identifies a transfer uniquely across all gateways, so that no transfer is counted twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransferId {
    pub gateway: u64,
    pub number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Timely {
        tokens: u64,
    },
    Late(Late),
    /// A late transfer has turned out to be of another [kind](Late::kind).
    Revised(Late),
    /// A late transfer's delay has grown, but its kind is unchanged. This is not sent to other gateways.
    Prolonged(Late),
    /// An earlier late observation is retracted, because the path did not cause the delay.
    Withdrawn,
}

/// How a transfer was late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Symptom {
    /// It has ended late.
    Slow,
    /// It has been in flight for far longer than its limit.
    Hanging,
    /// The decode engine could not fetch the KV cache.
    Failed,
    /// It is late, but its final duration is not known.
    #[serde(other)]
    Overdue,
}

/// How far a transfer exceeded its limit. The higher the severity, the less likely it is that noise was the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    Slight,
    Clear,
    Extreme,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Late {
    pub symptom: Symptom,
    /// The tokens that it had to move.
    pub tokens: u64,
    pub took: Duration,
    /// The time limit with the widest margin. Severity is relative to it, because a fleet that is usually quiet may
    /// still have rare long stalls.
    pub limit: Duration,
    /// The limit with the fleet's measured margin, which is at most `limit`.
    #[serde(default)]
    pub(crate) ranked_limit: Option<Duration>,
    /// The time that `reference` gives for it.
    pub usual: Duration,
    pub reference: Reference,
    /// The path is known to have caused the delay. Unconfirmed observations affect routing, but are not enough for a
    /// finding.
    pub is_confirmed: bool,
}

impl Late {
    pub(crate) fn severity(&self) -> Severity {
        if self.is_lost() || self.took / 8 >= self.limit {
            Severity::Extreme
        } else if self.took / 2 >= self.limit {
            Severity::Clear
        } else {
            Severity::Slight
        }
    }

    /// The properties in which a change can immediately change a part's condition.
    pub(crate) fn kind(&self) -> (Symptom, Severity, bool) {
        (self.symptom, self.severity(), self.is_confirmed)
    }

    /// Whether the path has carried nothing, as opposed to being slow.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.symptom, Symptom::Hanging | Symptom::Failed)
    }

    /// How much longer than usual the transfer took. A failure counts as much as a hang, however quickly it happened.
    pub(crate) fn delay(&self) -> Duration {
        let least = Duration::from_millis(if self.is_lost() { HANGS_AFTER_MS } else { 0 });
        self.took.saturating_sub(self.usual).max(least)
    }

    /// The smallest size, in tokens, at which a transfer this slow would be late and so reveal the fault. An overdue
    /// transfer is assumed to be half done.
    pub(crate) fn revealing_tokens(&self) -> u64 {
        if self.symptom == Symptom::Failed {
            return self.tokens.min(LARGE_TOKENS / 4);
        }
        let took = self.took.saturating_mul(if self.symptom == Symptom::Overdue { 2 } else { 1 });
        let least_tokens = if self.tokens < LARGE_TOKENS { LARGE_TOKENS / 4 } else { LARGE_TOKENS };
        let tokens = self.tokens as f64 * self.ranked_limit.unwrap_or(self.limit).div_duration_f64(took);
        (tokens as u64).max(least_tokens).min(self.tokens)
    }
}
