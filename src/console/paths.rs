//! A path with all that is behind its state, and the paths between two hosts as one cell of the matrix.

use std::collections::BTreeMap;
use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::api::OverrideLine;
use crate::health::Thresholds;
use crate::health::state::{BAD_ABOVE, QUARANTINE_ABOVE, RESTRICTED_ABOVE};
use crate::health::window::Point;
use crate::model::{Blame, NodeName, PathHealth, PathId, PathState, coded};

/// A path that loses this share of what is sent is lossy rather than slow.
const LOSSY_FROM: f64 = 0.5;

coded!(
    /// Why nobody can vouch for a path.
    Doubt {
        /// It has too few samples.
        Unproven = "unproven",
        /// Its newest is too old.
        Stale = "stale",
    }
);

/// One path, as its source knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathDetail {
    /// Which.
    pub path: PathId,
    /// What is measured of it.
    pub health: PathHealth,
    /// Why that says little, if so.
    pub doubt: Option<Doubt>,
    /// Since when it is degraded, or else in its state, in milliseconds since the Unix epoch; none if it always was.
    pub since_ms: Option<u64>,
    /// Whose fault its degradation is, where that can be said.
    pub blame: Option<Blame>,
    /// The bandwidth of its rails, in gigabits per second; `health.bandwidth_ratio` is what it reaches of that.
    pub gbps: f64,
    /// An operator's word that decisions read in place of its state.
    pub overridden: Option<OverrideLine>,
    /// Its small samples, the oldest first; only where one pair of hosts is asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<Point>,
    /// What its state follows from, and what each class makes of it now, in words; the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
}

/// What is measured of a path beside the thresholds that its state follows from, in words.
#[must_use]
pub fn reading(path: &PathDetail, thresholds: &Thresholds) -> Vec<String> {
    let PathHealth { gfs, p99_latency_ms, jitter_ms, mean_drop_rate, sample_count, .. } = path.health;
    let Thresholds { latency_quarantine_ms, jitter_restricted_ms, drop_quarantine, .. } = thresholds;
    let mut lines = vec![
        format!(
            "gray failure score {gfs:.2} from {sample_count} samples: bad above {BAD_ABOVE}, restricted above \
             {RESTRICTED_ABOVE}, quarantined above {QUARANTINE_ABOVE}"
        ),
        format!(
            "its terms: latency {p99_latency_ms:.2} ms (full at {latency_quarantine_ms}), jitter {jitter_ms:.2} ms \
             (full at {}), lost {:.1} % (full at {:.1})",
            2.0 * jitter_restricted_ms,
            100.0 * mean_drop_rate,
            100.0 * drop_quarantine
        ),
    ];
    lines.extend(path.health.bandwidth_ratio.map(|ratio| {
        let Thresholds { bandwidth_degraded, bandwidth_restricted, bandwidth_quarantine, .. } = thresholds;
        format!(
            "it reaches {ratio:.2} of the bandwidth that is expected: degraded below {bandwidth_degraded}, \
             restricted below {bandwidth_restricted}, quarantined below {bandwidth_quarantine}"
        )
    }));
    let failed = Some(path.health.failed_bytes).filter(|bytes| *bytes > 0);
    lines.extend(
        failed.map(|bytes| format!("a transfer of {bytes} bytes failed, and none of that size has worked since")),
    );
    lines.extend(
        path.overridden
            .iter()
            .map(|word| format!("it counts as {} by an operator's word: {}", word.state, word.reason)),
    );
    lines
}

/// `GET /v1/mesh/paths`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Paths {
    /// In the order of their names.
    pub paths: Vec<PathDetail>,
    /// Members that do not answer, or are of a release without a console.
    pub not_asked: Vec<NodeName>,
}

/// The paths from one host to another, by the worst of them that is not taken out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    /// Their destination.
    pub to: NodeName,
    /// Its state.
    pub state: PathState,
    /// As in [`PathDetail`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
    /// The same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blame: Option<Blame>,
    /// The same.
    pub gbps: f64,
    /// What it reaches of that, where large samples have shown it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ratio: Option<f64>,
    /// It loses half of what is sent, or more.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub lossy: bool,
    /// All of them are taken out.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub taken_out: bool,
    /// Its rail, where it is degraded and another of them is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_rail: Option<String>,
}

impl Cell {
    /// Those of one source's paths, in the order of their destinations.
    #[must_use]
    pub fn all(paths: &[PathDetail]) -> Vec<Self> {
        let mut pairs: BTreeMap<&NodeName, Vec<&PathDetail>> = BTreeMap::new();
        paths.iter().for_each(|path| pairs.entry(&path.path.destination).or_default().push(path));
        pairs.values().filter_map(|paths| Self::of(paths)).collect()
    }

    fn of(paths: &[&PathDetail]) -> Option<Self> {
        let is_out = |path: &PathDetail| path.overridden.as_ref().is_some_and(|word| !word.state.carries());
        let worst = paths.iter().max_by_key(|path| (!is_out(path), path.health.state, path.doubt))?;
        let health = &worst.health;
        let is_alone = health.state.is_degraded() && paths.iter().any(|path| !path.health.state.is_degraded());
        Some(Self {
            to: worst.path.destination.clone(),
            state: health.state,
            doubt: worst.doubt,
            since_ms: worst.since_ms,
            blame: worst.blame.filter(|_| health.state.is_degraded()),
            gbps: worst.gbps,
            ratio: health.bandwidth_ratio.map(|ratio| libm::round(ratio * 100.0) / 100.0),
            lossy: health.mean_drop_rate >= LOSSY_FROM,
            taken_out: is_out(worst),
            only_rail: is_alone.then(|| worst.path.rail.to_string()),
        })
    }

    /// Whether it is degraded, and nobody has seen to that.
    #[must_use]
    pub fn is_bad(&self) -> bool {
        self.state.is_degraded() && !self.taken_out
    }
}
