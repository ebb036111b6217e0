//! `[policy]`: the profile, its thresholds, and the request classes.

use std::time::Duration;

use seam_cores::health::Thresholds;
use seam_types::model::{Mode, OnNoAdmissible, Profile, STRICT_FROM, Workload, WorkloadName, builtin_workloads};
use serde::{Deserialize, Serialize};

use super::units::{Span, duration};

/// The key of the PRS limit, the only threshold whose default depends on the profile.
pub(super) const PRS_LIMIT: &str = "policy.thresholds.prs_reject_threshold";

/// The default `latency_sla` of a custom class. It equals the loosest limit among the built-in classes.
const DEFAULT_LATENCY_SLA: Duration = Duration::from_millis(200);

/// `[policy]`: the routing policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PolicyConfig {
    /// The rule set.
    pub profile: Profile,
    /// The largest share of a pool that may be excluded; beyond it, candidates are ranked instead of refused. The
    /// reference profile ignores it.
    pub max_excluded_fraction: f64,
    /// Weights and limits of the rules.
    #[serde(deserialize_with = "super::thresholds::deserialize")]
    pub thresholds: Thresholds,
    /// Additional classes. One with the name of a built-in class replaces that class.
    pub workloads: Vec<WorkloadConfig>,
}

impl Default for PolicyConfig {
    fn default() -> Self {
        Self {
            profile: Profile::default(),
            max_excluded_fraction: 0.5,
            thresholds: Thresholds::of(Profile::default()),
            workloads: Vec::new(),
        }
    }
}

impl PolicyConfig {
    /// Returns the built-in classes, followed by the additional configured ones. A configured class replaces a built-in
    /// class of the same name.
    #[must_use]
    pub fn classes(&self) -> Vec<Workload> {
        let mut classes = builtin_workloads();
        for configured in self.workloads.iter().map(WorkloadConfig::workload) {
            match classes.iter_mut().find(|class| class.name == configured.name) {
                Some(class) => *class = configured,
                None => classes.push(configured),
            }
        }
        classes
    }

    /// Sets `prs_reject_threshold` to the default of the chosen profile, unless the file sets it (`has_prs_limit`). No
    /// other default depends on the profile.
    pub(super) fn apply_defaults(&mut self, has_prs_limit: bool) {
        if !has_prs_limit {
            self.thresholds.prs_reject_threshold = Thresholds::of(self.profile).prs_reject_threshold;
        }
    }
}

/// `[[policy.workloads]]`: one class.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "WorkloadEntry")]
pub struct WorkloadConfig {
    /// The class's name.
    pub name: WorkloadName,
    /// The harm that a slow request causes, in [0, 1].
    pub criticality: f64,
    /// The largest acceptable p99 path latency.
    #[serde(serialize_with = "duration::serialize")]
    pub latency_sla: Duration,
    /// The class's tolerance of jitter, in [0, 1].
    pub jitter_tolerance: f64,
    /// Whether the requests release results to users.
    pub is_release_path: bool,
    /// Whether prefill and decode wait for each other.
    pub is_prefill_decode_strict: bool,
    /// The enforcement mode: observe, advise or enforce.
    pub mode: Mode,
    /// The behaviour when no path is admissible.
    pub on_no_admissible: OnNoAdmissible,
}

/// A class as it is written in a file. Only the name is required.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkloadEntry {
    name: WorkloadName,
    criticality: Option<f64>,
    latency_sla: Option<Span>,
    jitter_tolerance: Option<f64>,
    #[serde(default)]
    is_release_path: bool,
    #[serde(default)]
    is_prefill_decode_strict: bool,
    #[serde(default)]
    mode: Mode,
    #[serde(default)]
    on_no_admissible: OnNoAdmissible,
}

impl From<WorkloadEntry> for WorkloadConfig {
    /// Fills in the omitted limits. A built-in class keeps its built-in values. A custom class defaults to being
    /// strict, with the loosest limits on latency and jitter.
    fn from(entry: WorkloadEntry) -> Self {
        let builtin = builtin_workloads().into_iter().find(|class| class.name == entry.name);
        let builtin = builtin.as_ref();
        let latency_sla = builtin.map_or(DEFAULT_LATENCY_SLA, |it| Duration::from_millis(it.latency_sla_ms as u64));
        Self {
            criticality: entry.criticality.unwrap_or(builtin.map_or(STRICT_FROM, |it| it.criticality)),
            latency_sla: entry.latency_sla.map_or(latency_sla, |Span(sla)| sla),
            jitter_tolerance: entry.jitter_tolerance.unwrap_or(builtin.map_or(1.0, |it| it.jitter_tolerance)),
            name: entry.name,
            is_release_path: entry.is_release_path,
            is_prefill_decode_strict: entry.is_prefill_decode_strict,
            mode: entry.mode,
            on_no_admissible: entry.on_no_admissible,
        }
    }
}

impl WorkloadConfig {
    /// Converts this entry to the policy's class type.
    #[must_use]
    pub fn workload(&self) -> Workload {
        Workload {
            name: self.name.clone(),
            criticality: self.criticality,
            latency_sla_ms: self.latency_sla.as_secs_f64() * 1000.0,
            jitter_tolerance: self.jitter_tolerance,
            sync_frequency: 0.0,
            checkpoint_size_mb: 0.0,
            is_release_path: self.is_release_path,
            is_prefill_decode_strict: self.is_prefill_decode_strict,
            mode: self.mode,
            on_no_admissible: self.on_no_admissible,
        }
    }
}
