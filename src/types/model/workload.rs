//! Request classes, and their requirements on a path.

use serde::{Deserialize, Serialize};

use super::WorkloadName;

/// How strictly Seam's decisions are enforced for a class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Decide and record, but lease nothing; the caller routes as it would without Seam.
    Observe,
    /// Decide, lease and recommend, using the least bad path if none is admissible.
    Advise,
    /// Decide; only an admissible path is leased.
    #[default]
    Enforce,
}

/// The behaviour when no candidate is admissible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnNoAdmissible {
    /// Refuse the request, and lease nothing.
    #[default]
    Refuse,
    /// Use the least bad candidate, and report that in the outcome.
    LeastBad,
}

/// A class of requests and its requirements.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Workload {
    /// The class's name.
    pub name: WorkloadName,
    /// The harm that a slow request does, in [0, 1].
    pub criticality: f64,
    /// The largest acceptable p99 path latency in milliseconds, above 0.
    pub latency_sla_ms: f64,
    /// The class's tolerance of jitter, in [0, 1].
    pub jitter_tolerance: f64,
    /// The largest acceptable jitter in milliseconds, if the class states one. Its tolerance is then derived from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jitter_limit_ms: Option<f64>,
    /// How often the class synchronises, in [0, 1]. Recorded, but not scored.
    #[serde(default)]
    pub sync_frequency: f64,
    /// The size of a checkpoint in mebibytes, at least 0. Recorded, but not scored.
    #[serde(default)]
    pub checkpoint_size_mb: f64,
    /// Whether the class is on a release path, which means that its results are released externally. If so, its
    /// criticality is raised to at least 0.90.
    #[serde(default)]
    pub is_release_path: bool,
    /// Prefill and decode are tightly synchronised. Raises the criticality to at least 0.60.
    #[serde(default)]
    pub is_prefill_decode_strict: bool,
    /// Whether decisions are enforced, advisory or only observed.
    #[serde(default)]
    pub mode: Mode,
    /// The behaviour when no candidate is admissible.
    #[serde(default)]
    pub on_no_admissible: OnNoAdmissible,
}

impl Workload {
    /// Returns the criticality after applying its minimums: 0.90 for a class on a release path, and 0.60 for a class
    /// with `is_prefill_decode_strict`. The result is at most 1.
    #[must_use]
    pub fn effective_criticality(&self) -> f64 {
        let mut value = self.criticality;
        if self.is_release_path {
            value = value.max(0.90);
        }
        if self.is_prefill_decode_strict {
            value = value.max(0.60);
        }
        value.min(1.0)
    }

    /// Whether the class is strict. All others are tolerant.
    pub fn is_strict(&self) -> bool {
        self.effective_criticality() >= STRICT_FROM
    }

    /// Checks every number against its range.
    ///
    /// # Errors
    /// Names the field, its value and the allowed range.
    pub fn validate(&self) -> Result<(), String> {
        let unit = |field: &str, value: f64| {
            if (0.0..=1.0).contains(&value) { Ok(()) } else { Err(format!("{field}: found {value}, allowed 0 to 1")) }
        };
        unit("criticality", self.criticality)?;
        unit("jitter_tolerance", self.jitter_tolerance)?;
        unit("sync_frequency", self.sync_frequency)?;
        if !(self.latency_sla_ms.is_finite() && self.latency_sla_ms > 0.0) {
            return Err(format!("latency_sla_ms: found {}, allowed a finite number above 0", self.latency_sla_ms));
        }
        if let Some(found) = self.jitter_limit_ms.filter(|ms| !(ms.is_finite() && *ms >= 0.0)) {
            return Err(format!("jitter_limit_ms: found {found}, allowed a finite number of at least 0"));
        }
        if !(self.checkpoint_size_mb.is_finite() && self.checkpoint_size_mb >= 0.0) {
            return Err(format!(
                "checkpoint_size_mb: found {}, allowed a finite number of at least 0",
                self.checkpoint_size_mb
            ));
        }
        Ok(())
    }
}

/// A class is strict if its effective criticality is at least this value, and tolerant otherwise. By default, the mesh
/// profile uses the same threshold to decide which classes rank paths by health first.
pub const STRICT_FROM: f64 = 0.70;

/// Returns the five built-in classes, which come from the published prototype.
#[must_use]
pub fn builtin_workloads() -> Vec<Workload> {
    // name, criticality, SLA ms, sync frequency, jitter tolerance, release path, prefill/decode strict
    const CLASSES: [(&str, f64, f64, f64, f64, bool, bool); 5] = [
        ("batch", 0.2, 200.0, 0.1, 0.9, false, false),
        ("interactive", 0.7, 30.0, 0.6, 0.3, false, true),
        ("release", 0.95, 15.0, 0.9, 0.1, true, true),
        ("interactive-sync", 0.72, 25.0, 0.7, 0.25, false, true),
        ("strict-online", 0.82, 22.0, 0.75, 0.2, false, true),
    ];
    CLASSES
        .into_iter()
        .filter_map(|(name, criticality, sla, sync, tolerance, release, strict)| {
            Some(Workload {
                name: WorkloadName::new(name).ok()?,
                criticality,
                latency_sla_ms: sla,
                jitter_tolerance: tolerance,
                jitter_limit_ms: None,
                sync_frequency: sync,
                checkpoint_size_mb: 0.0,
                is_release_path: release,
                is_prefill_decode_strict: strict,
                mode: Mode::default(),
                on_no_admissible: OnNoAdmissible::default(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effective_criticality_has_its_floors() {
        let find = |name: &str| builtin_workloads().into_iter().find(|w| w.name.as_str() == name).unwrap();
        assert_eq!(builtin_workloads().len(), 5);
        assert_eq!(find("batch").effective_criticality(), 0.2);
        assert_eq!(find("interactive").effective_criticality(), 0.7);
        assert_eq!(find("release").effective_criticality(), 0.95);
        let strict = Workload { criticality: 0.1, ..find("interactive") };
        assert_eq!(strict.effective_criticality(), 0.60);
        let release = Workload { criticality: 0.1, ..find("release") };
        assert_eq!(release.effective_criticality(), 0.90);
    }

    #[test]
    fn a_number_out_of_range_is_named() {
        let base = builtin_workloads().remove(0);
        let bad = Workload { criticality: f64::NAN, ..base.clone() };
        assert!(bad.validate().unwrap_err().starts_with("criticality: found NaN"));
        let bad = Workload { latency_sla_ms: 0.0, ..base };
        assert!(bad.validate().unwrap_err().starts_with("latency_sla_ms: found 0"));
    }
}
