//! Diagnoses configured limits and bandwidths that even healthy paths do not meet. No path is at fault in these cases.

use seam_cores::health::live::Noise;
use seam_types::diagnosis::{Fault, Site, Symptom, Topic};
use seam_types::model::{NodeName, PathState, RailName, Workload};

use super::PathDetail;

/// A rail gets a note if it has not reached this share of its declared bandwidth.
const NOTED_BELOW: f64 = 0.5;

/// Diagnoses a class whose latency limit is too tight for every healthy path from `node`. `is_refused` means that the
/// class's newest request found no decode host.
pub fn unmet_latency_limit(node: &NodeName, class: &Workload, paths: &[PathDetail], is_refused: bool) -> Option<Fault> {
    let healthy = paths.iter().filter(|path| path.health.state == PathState::Healthy && path.doubt.is_none());
    let best_ms = healthy.map(|path| path.health.p99_latency_ms).reduce(f64::min)?;
    if best_ms <= class.latency_sla_ms {
        return None;
    }
    let found = Fault::new(Topic::Hint, Site::Class(class.name.to_string()), Symptom::LatencyLimitUnmet);
    let figures =
        format!("it allows {} ms, and the best path from {node} has a p99 of {best_ms:.2} ms", class.latency_sla_ms);
    if !is_refused {
        return Some(found.with_figures(figures));
    }
    let figures = figures + ", so its requests are refused";
    Some(Fault { topic: Topic::PathScoring, is_critical: true, figures, ..found.with_alert("SeamNoPool") })
}

/// Returns a hint about a rail whose transfers stay far below its declared bandwidth. Its site is the rail, so
/// that the hints from all hosts on the rail merge into one.
pub fn unreached_bandwidth(node: &NodeName, rail: &RailName, declared_gbps: f64, achieved_gbps: f64) -> Option<Fault> {
    if achieved_gbps >= declared_gbps * NOTED_BELOW {
        return None;
    }
    let figures = format!("recent transfers and bulk probes from {node} had at most {achieved_gbps:.2} Gb/s");
    let found = Fault::new(Topic::Hint, Site::Rail(rail.to_string()), Symptom::UnreachedBandwidth { declared_gbps });
    Some(found.with_figures(figures))
}

/// Notes the steady noise that all paths from `node` share.
pub fn steady_noise(node: &NodeName, noise: Noise) -> Fault {
    Fault::new(Topic::Hint, Site::From(node.clone()), Symptom::SteadyDelay).with_figures(format!(
        "mean {:.1} ms, jitter {:.1} ms",
        noise.mean_ms(),
        noise.jitter_ms()
    ))
}
