//! The metrics of a CSV replay, per policy and in total.

use seam_cores::policy::decide::{Candidate, Decision};
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::{PathState, Profile, Workload};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::tally::{Place, Tally};

/// The strict classes of the published trace.
pub const STRICT_CLASSES: [&str; 3] = ["interactive", "release", "strict-online"];
/// The tolerant class of the published trace.
pub const TOLERANT_CLASS: &str = "batch";
/// The upper bound on the effective criticality of the tolerant requests in the published experiments.
pub const TOLERANT_UP_TO: f64 = 0.35;

/// Whether a request counts as strict. For the classes of the published trace, the class name alone decides, even if
/// the trace gives the request its own criticality. For any other class, `Workload::is_strict` decides.
fn is_strict(workload: &Workload) -> bool {
    let is_named = |class: &str| class.eq_ignore_ascii_case(workload.name.as_str());
    STRICT_CLASSES.into_iter().any(is_named) || workload.is_strict() && !is_named(TOLERANT_CLASS)
}

/// One policy's results.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Metrics {
    /// All requests.
    pub requests: u64,
    /// Strict requests that were placed.
    pub strict_choice_count: u64,
    /// The percentage of all strict requests that were placed on a HEALTHY pool, to one decimal.
    pub strict_healthy_pct: Option<f64>,
    /// The percentage of all tolerant requests that were placed on a DEGRADED_USABLE pool, to one decimal.
    pub tolerant_degraded_pct: Option<f64>,
    /// Tolerant requests placed on a pool that is not HEALTHY while an admissible HEALTHY one was
    /// soft saturated.
    pub headroom_preserved_count: u64,
    /// Strict requests placed on a HEALTHY pool while an admissible one was not HEALTHY.
    pub strict_protected_count: u64,
    /// Requests that were not placed.
    pub no_pool_count: u64,
    /// The counts behind these figures.
    #[serde(skip)]
    pub tally: Tally,
}

/// The results of a whole replay.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// The profile that Seam decided by, which also defined the admissible pools.
    pub profile: Profile,
    /// The pools that baseline policies chose from.
    pub rivals_see: Choosable,
    /// The seed of the random policies.
    pub seed: u64,
    /// Each policy's results, in the requested order.
    #[serde(serialize_with = "as_map")]
    pub policy_metrics: Vec<(Policy, Metrics)>,
    /// All requests.
    pub replay_requests: u64,
    /// All rows, one per candidate of a request.
    pub replay_rows: u64,
    /// Distinct pools.
    pub pools: u64,
    /// Strict requests.
    pub strict_requests: u64,
    /// Tolerant requests.
    pub tolerant_requests: u64,
    /// Always 0: a request that is not strict is tolerant.
    pub neither_requests: u64,
    /// Strict requests that Seam placed on a HEALTHY pool while another candidate was not HEALTHY.
    pub strict_workloads_protected_by_seam: u64,
    /// Tolerant requests that Seam placed on a pool that is not HEALTHY although a HEALTHY one was admissible.
    pub headroom_preserved_by_seam: u64,
    /// The mean cost of protecting strict requests: the chosen pool's latency minus that of the fastest admissible
    /// pool, in milliseconds, to two decimals.
    pub strict_protected_extra_ms: Option<f64>,
    /// The mean cost of preserving headroom: the chosen pool's latency minus that of the fastest admissible HEALTHY
    /// pool, in milliseconds. Negative if the degraded pool was faster.
    pub headroom_preserved_extra_ms: Option<f64>,
    /// Requests that Seam did not place.
    pub no_pool_by_seam: u64,
    /// Requests whose `alternate_count` is not their number of rows minus one.
    pub unlisted_alternates: u64,
}

fn as_map<S: Serializer>(metrics: &[(Policy, Metrics)], serializer: S) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(Some(metrics.len()))?;
    metrics.iter().try_for_each(|(policy, metrics)| map.serialize_entry(policy, metrics))?;
    map.end()
}

impl Summary {
    /// Writes one CSV line per policy, with the fields of [`Metrics`] as columns. A percentage is left empty if there
    /// are no requests of its kind.
    ///
    /// # Errors
    /// Any write error.
    pub fn write_csv(&self, out: impl std::io::Write) -> std::io::Result<()> {
        let mut table = csv::Writer::from_writer(out);
        table.write_record([
            "policy",
            "requests",
            "strict_choice_count",
            "strict_healthy_pct",
            "tolerant_degraded_pct",
            "headroom_preserved_count",
            "strict_protected_count",
            "no_pool_count",
        ])?;
        let percent = |share: Option<f64>| share.map(|share| format!("{share:.1}")).unwrap_or_default();
        for (policy, metrics) in &self.policy_metrics {
            table.write_record([
                policy.as_str(),
                &metrics.requests.to_string(),
                &metrics.strict_choice_count.to_string(),
                &percent(metrics.strict_healthy_pct),
                &percent(metrics.tolerant_degraded_pct),
                &metrics.headroom_preserved_count.to_string(),
                &metrics.strict_protected_count.to_string(),
                &metrics.no_pool_count.to_string(),
            ])?;
        }
        table.flush()
    }
}

/// The properties of a request and its candidates that the metrics need.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub(super) strict: bool,
    pub(super) tolerant: bool,
    any_not_healthy: bool,
    admissible_not_healthy: bool,
    admissible_healthy: bool,
    admissible_healthy_crowded: bool,
    /// The lowest latency of an admissible pool; infinite if there is none.
    fastest_ms: f64,
    /// The lowest latency of an admissible HEALTHY pool; infinite if there is none.
    fastest_healthy_ms: f64,
}

impl Facts {
    pub(super) fn of(workload: &Workload, candidates: &[Candidate], decision: &Decision) -> Self {
        let strict = is_strict(workload);
        let tolerant = !is_strict(workload);
        let none = f64::INFINITY;
        let mut facts = Self { strict, tolerant, fastest_ms: none, fastest_healthy_ms: none, ..Self::default() };
        for (candidate, assessment) in candidates.iter().zip(&decision.assessments) {
            let healthy = candidate.health.state == PathState::Healthy;
            let admissible = assessment.verdict.admits();
            let latency_ms = candidate.health.p99_latency_ms;
            if admissible {
                facts.fastest_ms = facts.fastest_ms.min(latency_ms);
            }
            if admissible && healthy {
                facts.fastest_healthy_ms = facts.fastest_healthy_ms.min(latency_ms);
            }
            facts.any_not_healthy |= !healthy;
            facts.admissible_not_healthy |= admissible && !healthy;
            facts.admissible_healthy |= admissible && healthy;
            facts.admissible_healthy_crowded |= admissible && healthy && assessment.load.soft_saturated;
        }
        facts
    }
}

/// Counters for one policy.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    tally: Tally,
    strict_protected: u64,
    headroom_preserved: u64,
}

impl Counts {
    /// Counts a request. `chosen` is the state of the pool it was placed on, if any.
    pub(super) fn count(&mut self, facts: &Facts, chosen: Option<PathState>) {
        self.tally.count(facts.strict, chosen.map_or(Place::Nowhere, Place::On));
        let Some(state) = chosen else { return };
        let healthy = state == PathState::Healthy;
        self.strict_protected += u64::from(facts.strict && healthy && facts.admissible_not_healthy);
        self.headroom_preserved += u64::from(facts.tolerant && !healthy && facts.admissible_healthy_crowded);
    }

    pub(super) fn metrics(&self) -> Metrics {
        let Tally { strict, tolerant } = self.tally;
        Metrics {
            requests: self.tally.requests(),
            strict_choice_count: strict.total() - strict.no_path,
            strict_healthy_pct: percent(strict.never_degraded(), strict.total()),
            tolerant_degraded_pct: percent(tolerant.usable, tolerant.total()),
            headroom_preserved_count: self.headroom_preserved,
            strict_protected_count: self.strict_protected,
            no_pool_count: self.tally.no_path(),
            tally: self.tally,
        }
    }
}

/// Counters for all requests, and for Seam's own choices.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) requests: u64,
    pub(super) rows: u64,
    pub(super) strict: u64,
    pub(super) tolerant: u64,
    pub(super) protected_by_seam: u64,
    pub(super) preserved_by_seam: u64,
    protected_extra_ms: f64,
    preserved_extra_ms: f64,
    pub(super) not_placed_by_seam: u64,
    pub(super) unlisted_alternates: u64,
}

impl Totals {
    /// Counts a request and the pool that Seam chose, if any.
    pub(super) fn count(&mut self, facts: &Facts, chosen_by_seam: Option<&Candidate>) {
        self.requests += 1;
        self.strict += u64::from(facts.strict);
        self.tolerant += u64::from(facts.tolerant);
        let Some(chosen) = chosen_by_seam else {
            self.not_placed_by_seam += 1;
            return;
        };
        let healthy = chosen.health.state == PathState::Healthy;
        let latency_ms = chosen.health.p99_latency_ms;
        if facts.strict && healthy && facts.any_not_healthy {
            self.protected_by_seam += 1;
            self.protected_extra_ms += latency_ms - facts.fastest_ms;
        }
        if facts.tolerant && !healthy && facts.admissible_healthy {
            self.preserved_by_seam += 1;
            self.preserved_extra_ms += latency_ms - facts.fastest_healthy_ms;
        }
    }

    pub(super) fn protected_extra_ms(&self) -> Option<f64> {
        mean(self.protected_extra_ms, self.protected_by_seam)
    }

    pub(super) fn preserved_extra_ms(&self) -> Option<f64> {
        mean(self.preserved_extra_ms, self.preserved_by_seam)
    }
}

/// A mean, rounded to two decimals as when printed; `None` if `count` is 0.
fn mean(sum: f64, count: u64) -> Option<f64> {
    // Adding 0.0 turns -0.0 into 0.0.
    (count > 0).then(|| format!("{:.2}", sum / count as f64).parse::<f64>().ok().map(|mean| mean + 0.0)).flatten()
}

/// A percentage, rounded to one decimal as when printed; `None` if `whole` is 0.
pub(super) fn percent(part: u64, whole: u64) -> Option<f64> {
    if whole == 0 {
        return None;
    }
    format!("{:.1}", 100.0 * part as f64 / whole as f64).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_and_means_are_rounded_and_none_without_data() {
        assert_eq!(percent(0, 0), None);
        assert_eq!((mean(0.0, 0), mean(1.0, 3), mean(-0.001, 1)), (None, Some(0.33), Some(0.0)));
        assert_eq!([percent(1, 3), percent(2, 3), percent(3, 3)], [Some(33.3), Some(66.7), Some(100.0)]);
    }
}
