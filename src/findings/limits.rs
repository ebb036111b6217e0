//! Diagnoses configured limits and bandwidths that even healthy paths do not meet. No path is at fault in these cases.

use seam_cores::health::live::Noise;
use seam_types::diagnosis::{Diagnosis, Topic};
use seam_types::model::{NodeName, PathState, RailName, Workload};

use super::PathDetail;

/// A rail gets a note if it has not reached this share of its declared bandwidth.
const NOTED_BELOW: f64 = 0.5;

/// Diagnoses a class whose latency limit is too tight for every healthy path from `node`. `is_refused` means that the
/// class's newest request found no decode host.
pub fn unmet_latency_limit(
    node: &NodeName,
    class: &Workload,
    paths: &[PathDetail],
    is_refused: bool,
) -> Option<Diagnosis> {
    let healthy = paths.iter().filter(|path| path.health.state == PathState::Healthy && path.doubt.is_none());
    let best_ms = healthy.map(|path| path.health.p99_latency_ms).reduce(f64::min)?;
    if best_ms <= class.latency_sla_ms {
        return None;
    }
    let line = format!("class {} has a latency limit that no healthy path meets", class.name);
    let effect = if is_refused { ", so its requests are refused" } else { "" };
    let found = Diagnosis::new(Topic::PathScoring, line)
        .with_evidence(format!(
            "it allows {} ms, and the best path from {node} has a p99 of {best_ms:.2} ms{effect}",
            class.latency_sla_ms
        ))
        .with_advice("raise the class's latency_sla, or set its on_no_admissible to least_bad");
    let found = if is_refused { found.with_alert("SeamNoPool") } else { Diagnosis { topic: Topic::Hint, ..found } };
    Some(Diagnosis { class: Some(class.name.clone()), is_critical: is_refused, ..found })
}

/// Returns a hint about a rail whose transfers stay far below its declared bandwidth. The summary line names no host,
/// so that the hints from all hosts on the rail merge into one.
pub fn unreached_bandwidth(
    node: &NodeName,
    rail: &RailName,
    declared_gbps: f64,
    achieved_gbps: f64,
) -> Option<Diagnosis> {
    if achieved_gbps >= declared_gbps * NOTED_BELOW {
        return None;
    }
    let found = Diagnosis::new(Topic::Hint, format!("rail {rail} does not reach its declared {declared_gbps} Gb/s"))
        .with_evidence(format!("recent transfers and bulk probes from {node} had at most {achieved_gbps:.2} Gb/s"))
        .with_advice("this counts against no path; if you expect more, check the rail's backend and the hosts' CPUs");
    Some(found)
}

/// Notes the steady noise that all paths from `node` share.
pub fn steady_noise(node: &NodeName, noise: Noise) -> Diagnosis {
    Diagnosis::new(Topic::Hint, format!("all paths from {node} share a steady delay"))
        .with_evidence(format!("mean {:.1} ms, jitter {:.1} ms", noise.mean_ms(), noise.jitter_ms()))
        .with_advice("this counts against no path; if you expect less, check this host's NIC and its switch")
}
