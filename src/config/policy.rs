//! `[policy]`: the profile, its thresholds, and the request classes.

use std::time::Duration;

use seam_cores::health::Thresholds;
use seam_cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};
use seam_router::Targets;
use seam_types::model::{Mode, OnNoAdmissible, Profile, STRICT_FROM, Workload, WorkloadName, builtin_workloads};
use serde::{Deserialize, Serialize};

use super::Config;
use super::units::Span;

/// The key of the PRS limit, the only threshold whose default depends on the profile.
pub(super) const PRS_LIMIT: &str = "policy.thresholds.prs_reject_threshold";

/// The default `latency_sla` of a custom class. It equals the loosest limit among the built-in classes.
const DEFAULT_LATENCY_SLA: Duration = Duration::from_millis(200);

/// The default of `target_share`.
const DEFAULT_TARGET_SHARE: f64 = 0.99;
/// Unless they are set, `transfer_sla` and `jitter_limit` are these parts of `ttft_target`. The rest of that time is for
/// the prompt and its wait.
const TRANSFER_SLAS_PER_TARGET: u32 = 4;
const JITTER_LIMITS_PER_TARGET: u32 = 2;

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

    /// Fills in the defaults that depend on the profile or on the name of a class.
    pub(super) fn apply_defaults(&mut self, has_prs_limit: bool) {
        self.apply_profile(has_prs_limit);
        for class in &mut self.workloads {
            class.apply_defaults();
        }
    }

    /// Sets `prs_reject_threshold` to the default of the chosen profile, unless the file sets it (`has_prs_limit`). No
    /// other default depends on the profile.
    pub(super) fn apply_profile(&mut self, has_prs_limit: bool) {
        if !has_prs_limit {
            self.thresholds.prs_reject_threshold = Thresholds::of(self.profile).prs_reject_threshold;
        }
    }

    fn configured(&self, class: &WorkloadName) -> Option<&WorkloadConfig> {
        self.workloads.iter().find(|configured| configured.name == *class)
    }
}

impl Config {
    /// The limits by which a gateway judges paths for this class.
    pub fn limits(&self, class: &Workload) -> Limits {
        let transfer_sla_ms = match self.policy.configured(&class.name) {
            Some(configured) => configured.transfer_sla_ms(),
            None if class.name.as_str() == "batch" => BATCH_TRANSFER_SLA_MS,
            None => class.latency_sla_ms,
        };
        Limits::of(class, transfer_sla_ms)
    }

    /// What the class promises its requests.
    pub fn class_targets(&self, class: &WorkloadName) -> Targets {
        self.policy.configured(class).map_or(Targets::NONE, WorkloadConfig::targets)
    }

    /// The share of the class's requests that should meet its targets; `None` if it has no target.
    pub fn target_share(&self, class: &WorkloadName) -> Option<f64> {
        self.policy.configured(class)?.target_share()
    }

    /// The highest such share of any class, or the default if no class has a target.
    pub fn highest_target_share(&self) -> f64 {
        let shares = self.policy.workloads.iter().filter_map(WorkloadConfig::target_share);
        shares.reduce(f64::max).unwrap_or(DEFAULT_TARGET_SHARE)
    }

    /// The class's own queue timeout, in milliseconds.
    pub fn class_wait_ms(&self, class: &WorkloadName) -> Option<u64> {
        let Span(wait) = self.policy.configured(class)?.wait?;
        Some(wait.as_millis() as u64)
    }
}

/// `[[policy.workloads]]`: one class. Only the name is required. A built-in class keeps its built-in limits, and a
/// custom class defaults to being strict, with the loosest limits on latency and jitter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadConfig {
    /// The class's name.
    pub name: WorkloadName,
    /// The harm that a slow request causes, in [0, 1].
    pub criticality: Option<f64>,
    /// The largest acceptable p99 path latency.
    pub(super) latency_sla: Option<Span>,
    /// The class's tolerance of jitter, in [0, 1].
    pub jitter_tolerance: Option<f64>,
    /// Whether the requests release results to users.
    #[serde(default)]
    pub is_release_path: bool,
    /// Whether prefill and decode wait for each other.
    #[serde(default)]
    pub is_prefill_decode_strict: bool,
    /// The enforcement mode: observe, advise or enforce.
    #[serde(default)]
    pub mode: Mode,
    /// The behaviour when no path is admissible.
    #[serde(default)]
    pub on_no_admissible: OnNoAdmissible,
    /// The largest acceptable p99 delay of an engine's transfer. Defaults to `latency_sla`, if that is set.
    pub(super) transfer_sla: Option<Span>,
    /// The largest acceptable jitter, as an alternative to `jitter_tolerance`.
    pub(super) jitter_limit: Option<Span>,
    /// The class's own queue timeout.
    pub(super) wait: Option<Span>,
    /// The time from a request's arrival to its first token.
    pub(super) ttft_target: Option<Span>,
    /// The mean time between a response's tokens.
    pub(super) tpot_target: Option<Span>,
    /// The share of requests that should meet the targets.
    pub(super) target_share: Option<f64>,
}

impl WorkloadConfig {
    pub(super) fn targets(&self) -> Targets {
        let in_us = |target: Option<Span>| target.map(|Span(time)| time.as_micros() as u64);
        Targets { ttft_us: in_us(self.ttft_target), tpot_us: in_us(self.tpot_target) }
    }

    /// The share of requests that should meet the targets; `None` if the class has no target.
    pub fn target_share(&self) -> Option<f64> {
        self.ttft_target.or(self.tpot_target)?;
        Some(self.target_share.unwrap_or(DEFAULT_TARGET_SHARE))
    }

    /// A part of `ttft_target`, in whole milliseconds.
    fn part_of_target(&self, parts: u32) -> Option<Span> {
        let Span(target) = self.ttft_target?;
        Some(Span(Duration::from_millis(((target / parts).as_millis() as u64).max(1))))
    }

    fn jitter_limit(&self) -> Option<Span> {
        if self.jitter_tolerance.is_some() {
            return self.jitter_limit;
        }
        self.jitter_limit.or(self.part_of_target(JITTER_LIMITS_PER_TARGET))
    }

    /// Converts this entry to the policy's class type.
    #[must_use]
    pub fn workload(&self) -> Workload {
        let builtin = self.builtin();
        let jitter_limit_ms = self.jitter_limit().map(|Span(limit)| limit.as_secs_f64() * 1e3);
        let jitter_tolerance = match jitter_limit_ms {
            Some(limit_ms) => Limits::tolerance_for(limit_ms),
            None => self.jitter_tolerance.or(builtin.as_ref().map(|it| it.jitter_tolerance)).unwrap_or(1.0),
        };
        Workload {
            name: self.name.clone(),
            criticality: self.criticality.or(builtin.map(|it| it.criticality)).unwrap_or(STRICT_FROM),
            latency_sla_ms: self.latency_sla().as_secs_f64() * 1000.0,
            jitter_tolerance,
            jitter_limit_ms,
            sync_frequency: 0.0,
            checkpoint_size_mb: 0.0,
            is_release_path: self.is_release_path,
            is_prefill_decode_strict: self.is_prefill_decode_strict,
            mode: self.mode,
            on_no_admissible: self.on_no_admissible,
        }
    }

    pub(super) fn transfer_sla_ms(&self) -> f64 {
        match self.transfer_sla.or(self.latency_sla).or(self.part_of_target(TRANSFER_SLAS_PER_TARGET)) {
            Some(Span(sla)) => sla.as_secs_f64() * 1e3,
            None => Limits::builtin(self.name.as_str()).map_or(BATCH_TRANSFER_SLA_MS, |(_, it)| it.transfer_sla_ms),
        }
    }

    fn latency_sla(&self) -> Duration {
        match self.latency_sla {
            Some(Span(sla)) => sla,
            None => self.builtin().map_or(DEFAULT_LATENCY_SLA, |it| Duration::from_millis(it.latency_sla_ms as u64)),
        }
    }

    fn builtin(&self) -> Option<Workload> {
        builtin_workloads().into_iter().find(|class| class.name == self.name)
    }

    /// Writes the default limits into the fields, so that the effective configuration shows them.
    fn apply_defaults(&mut self) {
        if self.transfer_sla.is_none() && self.latency_sla.is_none() {
            self.transfer_sla = Some(Span(Duration::from_millis(self.transfer_sla_ms() as u64)));
        }
        self.jitter_limit = self.jitter_limit();
        self.target_share = self.target_share().or(self.target_share);
        let class = self.workload();
        self.criticality = Some(class.criticality);
        self.latency_sla = Some(Span(self.latency_sla()));
        if self.jitter_limit.is_none() {
            self.jitter_tolerance = Some(class.jitter_tolerance);
        }
    }
}

#[cfg(test)]
mod tests;
