//! What the evidence says about one part that is not clear.

use seam_cores::health::state::BAD_ABOVE;
use seam_types::core::Mono;
use seam_types::model::PathHealth;
use serde::{Deserialize, Serialize};

use super::harm::Harm;
use crate::paths::observation::Late;
use crate::paths::part::{Part, Path};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PathCondition {
    Clear,
    Suspect,
    Gray,
}

/// A part that is suspect or gray.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Suspect {
    pub condition: PathCondition,
    pub(crate) probability: f64,
    pub(crate) harm: Harm,
    /// The health that the part has if its fault is real.
    pub(crate) if_gray: PathHealth,
    /// The start time of the first late transfer.
    pub since: Mono,
    /// The last time that a transfer was seen to be late.
    pub(crate) late_at: Mono,
    /// The number of timely transfers since the last late one.
    pub(crate) timely_since: u64,
    /// The paths of its late transfers, oldest first.
    pub paths: Vec<Path>,
    /// The paths of the late transfers whose delay is confirmed to be the path's fault. A finding names only these.
    pub(crate) confirmed_paths: Vec<Path>,
    /// A typical recent late transfer.
    pub example: Late,
    /// See [`Late::revealing_tokens`].
    pub(crate) revealing_tokens: u64,
    /// The fault may affect only some pairs of the fabric, or only some ranks of the engine.
    pub(crate) is_partial: bool,
    /// Its finding says that transfers stall, rather than that they are slow.
    pub(crate) is_intermittent: bool,
}

impl Suspect {
    pub(crate) fn was_late_on(&self, path: Path) -> bool {
        self.paths.contains(&path)
    }

    pub(crate) fn has_several_pairs(&self) -> bool {
        self.confirmed_paths.array_windows().any(|[one, next]| one.pair() != next.pair())
    }

    /// Whether at least two thirds of the part's transfers were late, ignoring those after the last late one.
    pub(crate) fn is_steady(&self) -> bool {
        3 * self.paths.len() as u64 >= 2 * self.harm.transfers.saturating_sub(self.timely_since)
    }

    /// Whether a timely transfer of this size is evidence against the part's fault. This is never true for the fabric,
    /// because one pair does not represent all of it.
    pub(crate) fn is_revealed_by(&self, part: Part, tokens: u64) -> bool {
        !part.is_fabric() && tokens >= self.revealing_tokens
    }

    /// Whether transfers to the receiver of `path` may cross the part, from that path's sender or another.
    pub(super) fn reaches_receiver(&self, part: Part, path: Path) -> bool {
        self.paths.iter().any(|late| late.model == path.model && Path { to: path.to, ..*late }.crosses(part))
    }

    /// The health to report for the part. It is degraded if and only if `condition` is gray. A mere suspicion raises
    /// the score, but keeps it within the healthy range.
    pub(crate) fn health(&self, condition: PathCondition) -> PathHealth {
        let round = |value: f64| (value.min(1.0) * 100.0).round() / 100.0;
        if condition != PathCondition::Gray {
            return self.harm.health(round(BAD_ABOVE * self.probability * self.harm.gfs()));
        }
        let ratio = if self.harm.is_losing { 0.0 } else { self.example.usual.div_duration_f64(self.example.took) };
        PathHealth { bandwidth_ratio: if self.is_steady() { Some(round(ratio)) } else { None }, ..self.if_gray }
    }
}
