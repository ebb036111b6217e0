//! Aggregates a plan's runs into cells, one for each combination of case, class and policy. It computes each cell's
//! means, and compares two policies by the differences between their runs with the same seed.

use std::collections::BTreeMap;

use seam_config::plan::{Contender, Plan};
use serde_json::{Value, json};

use super::case::Case;
use super::measure::Measure;
use super::stats::{Mean, rounded};
use super::tally::{Tally, groups};

/// The widely deployed balancers.
pub(super) const DEPLOYED: &[Contender] = &[Contender::RoundRobin, Contender::LeastLoaded, Contender::P2cEwma];
/// All baselines that Seam is compared with.
pub(super) const BASELINES: &[Contender] = &[
    Contender::RoundRobin,
    Contender::LeastLoaded,
    Contender::P2cEwma,
    Contender::P2cSlowdownLease,
    Contender::Prequal,
    Contender::RailMonitor,
];

/// One value per seed, or `None` for a seed where the value could not be measured.
pub(super) type BySeed = Vec<Option<f64>>;

/// The results of every run of a plan.
pub struct Results<'a> {
    pub(super) plan: &'a Plan,
    pub(super) cases: Vec<CaseRuns<'a>>,
}

/// The runs of one case.
pub(super) struct CaseRuns<'a> {
    pub(super) case: Case<'a>,
    pub(super) seeds: Vec<BTreeMap<Contender, Tally>>,
}

impl<'a> Results<'a> {
    /// Groups `tallies` by case. They must be ordered by case, then by seed.
    pub(super) fn new(plan: &'a Plan, cases: &[Case<'a>], tallies: Vec<BTreeMap<Contender, Tally>>) -> Self {
        let mut tallies = tallies.into_iter();
        let runs = |&case| CaseRuns { case, seeds: tallies.by_ref().take(plan.seeds as usize).collect() };
        Self { plan, cases: cases.iter().map(runs).collect() }
    }

    /// Yields one row of key-value pairs for each combination of case, class and policy. All rows have the same keys in
    /// the same order; a value is null if it was not measured. `docs/evidence/evaluation.md` explains the keys.
    pub fn cells(&self) -> impl Iterator<Item = Vec<(String, Value)>> {
        self.cases.iter().flat_map(move |runs| {
            groups(self.plan).into_iter().enumerate().flat_map(move |(group, (class, _))| {
                self.plan.policies.iter().map(move |&policy| runs.cell(policy, group, class))
            })
        })
    }
}

impl CaseRuns<'_> {
    pub(super) fn values(&self, policy: Contender, group: usize, measure: Measure) -> BySeed {
        self.seeds.iter().map(|seed| seed.get(&policy)?.get(group)?.get(&measure).copied()).collect()
    }

    /// Returns, for each seed, the percentage of first tokens that the best policy in `among` delivered in time. The
    /// best policy is selected by two-fold cross-validation: the winner on the even seeds is scored on the odd seeds,
    /// and vice versa. Without that, a policy could look best through luck alone.
    pub(super) fn best(&self, among: &[Contender], group: usize) -> BySeed {
        let all: Vec<BySeed> = among.iter().map(|&policy| self.values(policy, group, Measure::InTimePct)).collect();
        let [even, odd] = [1, 0].map(|other| {
            let means =
                all.iter().filter_map(|its| Some((Mean::of(its.iter().copied().skip(other).step_by(2))?.value, its)));
            means.max_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, its)| its)
        });
        (0..self.seeds.len()).map(|seed| *if seed % 2 == 0 { even } else { odd }?.get(seed)?).collect()
    }

    fn cell(&self, policy: Contender, group: usize, class: &str) -> Vec<(String, Value)> {
        let number = |value: Option<f64>, parts| json!(value.map(|value| rounded(value, parts)));
        let in_time = self.values(policy, group, Measure::InTimePct);
        let mean = Mean::of(in_time.clone());
        let bound = |side: f64| mean.and_then(|mean| Some((mean.value + side * mean.within?).clamp(0.0, 100.0)));
        let Case { trace, model, link_gbps, fault, load, .. } = self.case;
        let head = [
            ("trace", json!(trace.name)),
            ("model", json!(model.name)),
            ("link_gbps", json!(link_gbps)),
            ("fault", json!(fault)),
            ("load", json!(load)),
            ("class", json!(class)),
            ("policy", json!(policy)),
            ("seeds", json!(self.seeds.len())),
            (Measure::InTimePct.as_str(), number(mean.map(|mean| mean.value), 100.0)),
            ("low", number(bound(-1.0), 100.0)),
            ("high", number(bound(1.0), 100.0)),
        ];
        let differences = [
            ("behind_oracle", minus(&self.values(Contender::Oracle, group, Measure::InTimePct), &in_time)),
            ("ahead_of_rival", minus(&in_time, &self.best(BASELINES, group))),
        ];
        let others = Measure::ALL.iter().filter(|measure| **measure != Measure::InTimePct);
        let mut cell: Vec<_> = head.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        for (key, values) in
            differences.into_iter().chain(others.map(|&its| (its.as_str(), self.values(policy, group, its))))
        {
            let mean = Mean::of(values);
            let parts = if key.ends_with("_ms") { 1.0 } else { 100.0 };
            cell.push((key.to_owned(), number(mean.map(|mean| mean.value), parts)));
            cell.push((format!("{key}_ci"), number(mean.and_then(|mean| mean.within), parts)));
        }
        cell
    }
}

pub(super) fn minus(one: &BySeed, other: &BySeed) -> BySeed {
    one.iter().zip(other).map(|(one, other)| Some((*one)? - (*other)?)).collect()
}

/// Averages several cases, separately for each seed. Runs with the same seed belong together, because they use the same
/// part of the trace.
pub(super) fn pooled(cases: impl Iterator<Item = BySeed>) -> BySeed {
    let cases: Vec<BySeed> = cases.collect();
    let of = |seed| Mean::of(cases.iter().map(|case| *case.get(seed)?)).map(|mean| mean.value);
    (0..cases.first().map_or(0, Vec::len)).map(|seed: usize| of(seed)).collect()
}
