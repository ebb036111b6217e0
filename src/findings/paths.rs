//! The details behind a path's state, and the matrix cell that summarises the paths between two hosts.

use std::collections::BTreeMap;
use std::ops::Not;

use seam_cores::health::Thresholds;
use seam_cores::health::state::{BAD_ABOVE, QUARANTINE_ABOVE, RELEASE_BELOW, RESTRICTED_ABOVE};
use seam_cores::health::window::Point;
use seam_types::api::{Doubt, OverrideLine};
use seam_types::model::{Blame, NodeName, PathHealth, PathId, PathState};
use serde::{Deserialize, Serialize};

/// The drop rate from which a path is called lossy rather than slow.
const LOSSY_FROM: f64 = 0.5;

/// One path, as its source knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathDetail {
    /// The path's id.
    pub path: PathId,
    /// The path's measurements.
    pub health: PathHealth,
    /// Set if the measurements cannot be trusted.
    pub doubt: Option<Doubt>,
    /// When the path became degraded or, if it is not degraded, when it entered its current state. The time is in
    /// milliseconds since the Unix epoch, and is `None` if the path never changed state.
    pub since_ms: Option<u64>,
    /// The location of the fault, if the path is degraded and it can be determined.
    pub blame: Option<Blame>,
    /// The bandwidth of its rails, in Gb/s, or 0 between engines.
    pub gbps: f64,
    /// An operator's override, which decisions use instead of the measured state.
    pub overridden: Option<OverrideLine>,
    /// Its latency samples, oldest first. Only set when the query names a destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<Point>,
    /// Text that explains which rules led to the path's state, and gives each class's latest verdict on the path. Like
    /// `samples`, it is set only when the query names a destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
}

/// Describes a path's measurements next to the thresholds that determine its state.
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
            "score terms: latency {p99_latency_ms:.2} ms (capped at {latency_quarantine_ms}), jitter {jitter_ms:.2} ms \
             (capped at {}), loss {:.1} % (capped at {:.1})",
            2.0 * jitter_restricted_ms,
            100.0 * mean_drop_rate,
            100.0 * drop_quarantine
        ),
    ];
    lines.extend(path.health.bandwidth_ratio.map(|ratio| {
        let Thresholds { bandwidth_degraded, bandwidth_restricted, bandwidth_quarantine, .. } = thresholds;
        format!(
            "bandwidth is {ratio:.2} of expected: degraded below {bandwidth_degraded}, \
             restricted below {bandwidth_restricted}, quarantined below {bandwidth_quarantine}"
        )
    }));
    let failed = Some(path.health.failed_bytes).filter(|bytes| *bytes > 0);
    lines.extend(
        failed.map(|bytes| format!("a transfer of {bytes} bytes failed, and none of that size has succeeded since")),
    );
    lines.extend(
        path.overridden
            .iter()
            .map(|forced| format!("overridden to {} by an operator: {}", forced.state, forced.reason)),
    );
    lines
}

/// `GET /v1/mesh/paths`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Paths {
    /// The paths, sorted by id.
    pub paths: Vec<PathDetail>,
    /// Members that did not respond, or whose version has no console.
    pub not_asked: Vec<NodeName>,
}

/// The paths from one host to another, represented by the worst one that is not taken out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    /// The destination host.
    pub to: NodeName,
    /// The state of the worst path.
    pub state: PathState,
    /// As in [`PathDetail`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
    /// As in `PathDetail`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// As in `PathDetail`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blame: Option<Blame>,
    /// As in `PathDetail`.
    pub gbps: f64,
    /// The bandwidth as a fraction of what healthy paths achieve, if large samples have measured it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ratio: Option<f64>,
    /// The drop rate is 50% or more.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub lossy: bool,
    /// All paths of the pair are taken out.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub taken_out: bool,
    /// The rail of the worst path. It is set only if that path is degraded while another path between the same two
    /// hosts is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_rail: Option<String>,
}

impl Cell {
    /// Groups one source's paths into cells, sorted by destination.
    #[must_use]
    pub fn all(paths: &[PathDetail]) -> Vec<Self> {
        by_destination(paths).values().filter_map(|paths| Self::of(paths)).collect()
    }

    fn of(paths: &[&PathDetail]) -> Option<Self> {
        let worst = worst(paths)?;
        let health = &worst.health;
        let is_only_bad_rail = health.state.is_degraded() && paths.iter().any(|path| !path.health.state.is_degraded());
        Some(Self {
            to: worst.path.destination.clone(),
            state: health.state,
            doubt: worst.doubt,
            since_ms: worst.since_ms,
            blame: if health.state.is_degraded() { worst.blame } else { None },
            gbps: worst.gbps,
            ratio: health.bandwidth_ratio.map(|ratio| libm::round(ratio * 100.0) / 100.0),
            lossy: health.mean_drop_rate >= LOSSY_FROM,
            taken_out: is_out(worst),
            only_rail: is_only_bad_rail.then(|| worst.path.rail.to_string()),
        })
    }

    /// Whether the pair is degraded and has not been taken out.
    #[must_use]
    pub(crate) fn is_bad(&self) -> bool {
        self.state.is_degraded() && !self.taken_out
    }
}

fn by_destination(paths: &[PathDetail]) -> BTreeMap<&NodeName, Vec<&PathDetail>> {
    let mut pairs: BTreeMap<&NodeName, Vec<&PathDetail>> = BTreeMap::new();
    paths.iter().for_each(|path| pairs.entry(&path.path.destination).or_default().push(path));
    pairs
}

fn is_out(path: &PathDetail) -> bool {
    path.overridden.as_ref().is_some_and(|forced| !forced.state.carries())
}

fn worst<'a>(paths: &[&'a PathDetail]) -> Option<&'a PathDetail> {
    paths.iter().copied().max_by_key(|path| (!is_out(path), path.health.state, path.doubt))
}

/// The readings of all cells, by source and destination.
pub type Readings = BTreeMap<NodeName, BTreeMap<NodeName, CellReading>>;

/// The figures behind the state of a [`Cell`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CellReading {
    pub gfs: f64,
    /// What was measured on a degraded path. A good bandwidth is left out, because it may predate the fault.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The path is still degraded, but its measurements are good again.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_recovering: bool,
    /// A gateway's report on the engines' transfers explains the state.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_reported: bool,
}

impl CellReading {
    /// Returns the reading for each destination of `paths`. `reported` holds the gateways' reports on the transfers to
    /// each host.
    pub fn all(
        paths: &[PathDetail],
        reported: &BTreeMap<NodeName, PathHealth>,
        thresholds: &Thresholds,
    ) -> BTreeMap<NodeName, Self> {
        let worst = by_destination(paths).into_values().filter_map(|paths| worst(&paths));
        worst
            .map(|path| {
                (path.path.destination.clone(), Self::of(path, reported.get(&path.path.destination), thresholds))
            })
            .collect()
    }

    fn of(path: &PathDetail, report: Option<&PathHealth>, thresholds: &Thresholds) -> Self {
        let health = &path.health;
        let gfs = libm::round(health.gfs * 100.0) / 100.0;
        if !health.state.is_degraded() {
            return Self { gfs, ..Self::default() };
        }
        let mut causes = Vec::new();
        if let Some(ratio) = health.bandwidth_ratio.filter(|ratio| *ratio < thresholds.bandwidth_degraded) {
            causes.push(format!("{:.0} % of the expected bandwidth", 100.0 * ratio));
        }
        if health.failed_bytes > 0 {
            causes.push(format!("a transfer of {} bytes failed", health.failed_bytes));
        }
        if health.mean_drop_rate > 0.0 {
            causes.push(format!("{:.1} % loss", 100.0 * health.mean_drop_rate));
        }
        // Attribute the path's state to a gateway's report, if there is one. The exception is a path that probes have
        // found unusable while the gateway reports only late transfers, because that report does not explain the state.
        let is_reported = report.is_some_and(|it| health.state.carries() || !it.state.carries());
        let is_recovering = report.is_none() && causes.is_empty() && health.gfs < RELEASE_BELOW && path.doubt.is_none();
        if health.mean_drop_rate < 1.0 && health.p99_latency_ms > 0.0 {
            causes.push(format!("p99 {:.1} ms, jitter {:.1} ms", health.p99_latency_ms, health.jitter_ms));
        }
        Self { gfs, cause: causes.join(", "), is_recovering, is_reported }
    }
}
