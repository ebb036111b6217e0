//! The metrics of a CSV replay, per policy and in total.

use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::{Profile, Workload};
use serde::{Serialize, Serializer};

use super::choice::{Candidate, Choice};
use super::tally::{Counts, Tally, percent};

/// The strict classes of the published trace.
pub const STRICT_CLASSES: [&str; 3] = ["interactive", "release", "strict-online"];
/// The tolerant class of the published trace.
pub const TOLERANT_CLASS: &str = "batch";

/// Whether a request counts as strict. For the classes of the published trace, the class name alone decides, even if
/// the trace gives the request its own criticality. For any other class, `Workload::is_strict` decides.
pub(super) fn is_strict(workload: &Workload) -> bool {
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
    serializer.collect_map(metrics.iter().copied())
}

impl Summary {
    /// Writes one CSV line per policy, with the fields of [`Metrics`] as columns. A percentage is left empty if there
    /// are no requests of its kind.
    ///
    /// # Errors
    /// Any write error.
    pub fn write_csv(&self, out: impl std::io::Write) -> std::io::Result<()> {
        let mut table = csv::WriterBuilder::new().has_headers(false).from_writer(out);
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
        for line in &self.policy_metrics {
            table.serialize(line)?;
        }
        table.flush()
    }
}

impl Metrics {
    pub(super) fn of(counts: &Counts) -> Self {
        let Tally { strict, tolerant } = counts.tally;
        Self {
            requests: counts.tally.requests(),
            strict_choice_count: strict.total() - strict.no_path,
            strict_healthy_pct: percent(strict.never_degraded(), strict.total()),
            tolerant_degraded_pct: percent(tolerant.usable, tolerant.total()),
            headroom_preserved_count: counts.headroom_preserved,
            strict_protected_count: counts.strict_protected,
            no_pool_count: counts.tally.no_path(),
            tally: counts.tally,
        }
    }
}

/// The requests for which Seam did not simply take the fastest pool, and the latency that this cost them.
#[derive(Default)]
pub(super) struct Detours {
    pub(super) protected: Detour,
    pub(super) preserved: Detour,
}

#[derive(Default)]
pub(super) struct Detour {
    pub(super) requests: u64,
    extra_ms: f64,
}

impl Detours {
    /// Counts a request for which Seam chose `pick`.
    pub(super) fn count<P>(&mut self, choice: &Choice<'_, P>, pick: &Candidate<'_, P>) {
        let admitted = choice.candidates.iter().filter(|it| it.is_admitted);
        if choice.is_strict && pick.is_healthy() && !choice.candidates.iter().all(Candidate::is_healthy) {
            self.protected.count(pick.latency_ms, admitted.map(|it| it.latency_ms));
        } else if !choice.is_strict && !pick.is_healthy() {
            self.preserved.count(pick.latency_ms, admitted.filter(|it| it.is_healthy()).map(|it| it.latency_ms));
        }
    }
}

impl Detour {
    /// Counts a request and its delay against the fastest of its alternatives, unless it had none.
    fn count(&mut self, latency_ms: f64, alternatives_ms: impl Iterator<Item = f64>) {
        if let Some(fastest_ms) = alternatives_ms.reduce(f64::min) {
            self.requests += 1;
            self.extra_ms += latency_ms - fastest_ms;
        }
    }

    /// The mean delay, rounded to two decimals as when printed; `None` without requests.
    pub(super) fn mean_ms(&self) -> Option<f64> {
        if self.requests == 0 {
            return None;
        }
        // Adding 0.0 turns -0.0 into 0.0.
        format!("{:.2}", self.extra_ms / self.requests as f64).parse::<f64>().ok().map(|mean| mean + 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_and_means_are_rounded_and_none_without_data() {
        let mean = |extra_ms, requests| Detour { requests, extra_ms }.mean_ms();
        assert_eq!(percent(0, 0), None);
        assert_eq!((mean(0.0, 0), mean(1.0, 3), mean(-0.001, 1)), (None, Some(0.33), Some(0.0)));
        assert_eq!([percent(1, 3), percent(2, 3), percent(3, 3)], [Some(33.3), Some(66.7), Some(100.0)]);
    }
}
