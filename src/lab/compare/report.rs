//! Renders comparison results as tables, a chart and CSV.

use seam_config::plan::{Contender, FaultName, GROUPS, Plan};
use serde_json::Value;

use super::cells::{BASELINES, BySeed, CaseRuns, DEPLOYED, Results, minus, pooled};
use super::measure::Measure;
use super::stats::Mean;
use super::tally::groups;
use crate::eval::chart::{Axis, BarChart, BarSeries, ChartError};
use crate::eval::sheet::{Column, Sheet};

/// The faults of paths and NICs.
const OF_PATHS: [FaultName; 8] = [
    FaultName::Jitter,
    FaultName::SlowPath,
    FaultName::DecodeNic,
    FaultName::PrefillNic,
    FaultName::Stuck,
    FaultName::Drops,
    FaultName::DeadRail,
    FaultName::Flapping,
];

/// The cases of one trace, model and link speed.
pub struct Part<'a> {
    plan: &'a Plan,
    cases: &'a [CaseRuns<'a>],
    /// The index of the group of classes that the headline figures cover. It is the group of strict classes, if the
    /// plan has any.
    group: usize,
}

impl Results<'_> {
    /// Splits the results into one part per trace, model and link speed, in the plan's order.
    pub fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let plan = self.plan;
        let group = groups(plan).iter().position(|(name, _)| GROUPS.contains(name)).unwrap_or(0);
        self.cases.chunks(plan.faults.len() * plan.loads.len()).map(move |cases| Part { plan, cases, group })
    }

    /// Renders a header and one CSV line per cell. No name contains a comma or a quote, so none is quoted.
    #[must_use]
    pub fn to_csv(&self) -> String {
        let text = |(_, value): (String, Value)| match value {
            Value::String(text) => seam_io::trace::cell::escape(&text).into_owned(),
            other => other.as_f64().map(|number| number.to_string()).unwrap_or_default(),
        };
        let keys = self.cells().take(1).map(|cell| cell.into_iter().map(|(key, _)| key).collect::<Vec<_>>());
        keys.chain(self.cells().map(|cell| cell.into_iter().map(text).collect()))
            .map(|line| line.join(",") + "\n")
            .collect()
    }
}

impl Part<'_> {
    /// A one-line description of the scenario.
    #[must_use]
    pub fn title(&self) -> String {
        let Some(CaseRuns { case, .. }) = self.cases.first() else { return String::new() };
        let fleet = self.plan.fleet;
        let seeds = self.plan.seeds;
        format!(
            "{}, {}, {} Gb/s, {} prefill and {} decode hosts of {} sessions, seeds 1 to {seeds}",
            case.trace.name, case.model, case.link_gbps, fleet.prefill, fleet.decode, fleet.max_sessions
        )
    }

    /// Builds the result tables. The tables about Seam are included only if Seam is among the plan's policies.
    #[must_use]
    pub fn sheets(&self) -> Vec<Sheet> {
        let mut sheets = vec![self.by_class(), self.times()];
        if self.plan.policies.contains(&Contender::Seam) {
            sheets.extend([self.detection(), self.in_time(), self.together()]);
        }
        sheets
    }

    /// Draws the percentage of late first tokens for each fault, averaged over all loads, as SVG.
    ///
    /// # Errors
    /// The title is too long to be drawn.
    pub fn chart(&self) -> Result<String, ChartError> {
        let mut chart = BarChart::new("Late first tokens during a fault: lower is better", Axis::new("late (%)"))
            .subtitle(self.title())
            .groups(self.plan.faults.iter().map(|fault| fault.as_str().replace('_', " ")))
            .footnote("Simulated. Strict classes, where there are any; the mean of the loads.");
        let bars = [
            ("Seam", &[Contender::Seam][..]),
            ("best rival of each case", BASELINES),
            ("round robin", &[Contender::RoundRobin]),
            ("oracle", &[Contender::Oracle]),
        ];
        for (style, (name, among)) in bars.into_iter().enumerate() {
            let late =
                |&fault| Mean::of(self.over(&[fault], |runs| self.best(runs, among))).map(|mean| 100.0 - mean.value);
            chart = chart.series(BarSeries::new(name, style, self.plan.faults.iter().map(late)));
        }
        chart.to_svg()
    }

    fn best(&self, runs: &CaseRuns<'_>, among: &[Contender]) -> BySeed {
        match among {
            [only] => runs.values(*only, self.group, Measure::InTimePct),
            _ => runs.best(among, self.group),
        }
    }

    /// For each seed, averages the value of `of` over the cases with one of `faults`, at all loads.
    fn over(&self, faults: &[FaultName], of: impl Fn(&CaseRuns<'_>) -> BySeed) -> BySeed {
        pooled(self.cases.iter().filter(|runs| faults.contains(&runs.case.fault)).map(of))
    }

    fn in_time(&self) -> Sheet {
        let row = |runs: &CaseRuns<'_>| {
            let [seam, baseline, oracle] =
                [&[Contender::Seam], BASELINES, &[Contender::Oracle]].map(|among| self.best(runs, among));
            let fault = runs.case.fault.to_string();
            let load = runs.case.load.to_string();
            vec![
                fault,
                load,
                with_interval(&seam),
                mean_only(&baseline, 1),
                mean_only(&oracle, 1),
                with_interval(&minus(&seam, &baseline)),
            ]
        };
        sheet(
            "First tokens in time",
            "Per cent of the strict classes during the fault (of all, where none is strict). The best rival is chosen \
             for each row, on other seeds than it is judged by: that takes two at least. ± is the 95 % interval over \
             seeds.",
            &["fault", "load %", "seam", "best rival", "oracle", "seam ahead by"],
            self.cases.iter().map(row),
        )
    }

    fn together(&self) -> Sheet {
        let row = |(name, faults): (&str, &[FaultName])| {
            let best = |among: &[Contender]| self.over(faults, |runs| self.best(runs, among));
            let [seam, baseline, oracle] = [&[Contender::Seam], BASELINES, &[Contender::Oracle]].map(best);
            let deployed = pooled(DEPLOYED.iter().map(|policy| best(&[*policy])));
            let [gained, possible] = [&seam, &oracle].map(|its| Mean::of(minus(its, &deployed)).map(|mean| mean.value));
            // Report how much of the gap to the oracle Seam closes, but only if the gap is at least one percentage
            // point. For a smaller gap, the ratio would be noise.
            let closed = gained.zip(possible.filter(|points| *points >= 1.0)).map(|(gained, all)| 100.0 * gained / all);
            let shares = [&seam, &baseline, &deployed, &oracle].map(|its| mean_only(its, 1));
            let differences = [with_interval(&minus(&seam, &baseline)), mean_only(&vec![closed], 0)];
            (!seam.is_empty()).then(|| [name.to_owned()].into_iter().chain(shares).chain(differences).collect())
        };
        sheet(
            "All loads together",
            "The same. Deployed is the mean of round_robin, least_loaded and p2c_ewma, as far as they played; closed \
             is Seam's part of the way from there to the oracle.",
            &["faults", "seam", "best rival", "deployed", "oracle", "seam ahead by", "closed %"],
            [("none", &[FaultName::None][..]), ("of paths", &OF_PATHS), ("all", FaultName::ALL)]
                .into_iter()
                .filter_map(row),
        )
    }

    fn by_class(&self) -> Sheet {
        use Measure::{Failed, GoodputPerS, InTimePct, OnFaulty, Refused};
        sheet(
            "Each class",
            "Means of all faults and loads; counts are of one run.",
            &["class", "policy", "in time %", "goodput /s", "on faulty", "refused", "failed"],
            self.of_each_class(&[(InTimePct, 1), (GoodputPerS, 2), (OnFaulty, 1), (Refused, 2), (Failed, 2)]),
        )
    }

    fn times(&self) -> Sheet {
        use Measure::{FirstTokenP50Ms, FirstTokenP99Ms, HandoverP50Ms, HandoverP99Ms, OverCommits};
        sheet(
            "Times",
            "In milliseconds, means of each run's quantiles. Over-commits are of all classes and the whole run.",
            &["class", "policy", "first token p50", "p99", "handover p50", "p99", "over-commits"],
            self.of_each_class(&[
                (FirstTokenP50Ms, 0),
                (FirstTokenP99Ms, 0),
                (HandoverP50Ms, 0),
                (HandoverP99Ms, 0),
                (OverCommits, 1),
            ]),
        )
    }

    /// One row per class and policy, with the given measures and their numbers of decimals.
    fn of_each_class(&self, measures: &[(Measure, usize)]) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        for (group, class) in self.plan.classes.iter().enumerate() {
            for &policy in &self.plan.policies {
                let cell = |&(measure, decimals)| {
                    mean_only(&self.over(FaultName::ALL, |runs| runs.values(policy, group, measure)), decimals)
                };
                rows.push(
                    [class.name.to_string(), policy.to_string()].into_iter().chain(measures.iter().map(cell)).collect(),
                );
            }
        }
        rows
    }

    fn detection(&self) -> Sheet {
        use Measure::{AfterFailureMs, DetectedPct, DetectionMs, FalseExclusions, Flaps, RightBlamePct};
        let measures = [
            (DetectedPct, 0),
            (DetectionMs, 0),
            (AfterFailureMs, 0),
            (FalseExclusions, 2),
            (RightBlamePct, 0),
            (Flaps, 2),
        ];
        let row = |&fault: &FaultName| {
            let cell = |(measure, decimals)| {
                mean_only(&self.over(&[fault], |runs| runs.values(Contender::Seam, 0, measure)), decimals)
            };
            [fault.to_string()].into_iter().chain(measures.map(cell)).collect()
        };
        sheet(
            "What Seam saw",
            "Means of a run. Seen: a faulty path left HEALTHY, or a decision took a slow engine for one.",
            &["fault", "seen %", "after ms", "ms after a failure", "false exclusions", "right blame %", "flaps"],
            self.plan.faults.iter().map(row),
        )
    }
}

fn sheet(
    title: &'static str,
    about: &'static str,
    heads: &[&'static str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Sheet {
    let columns = heads.iter().map(|head| Column::new(head, head)).collect();
    Sheet { name: title, title, about, columns, rows: rows.into_iter().collect() }
}

fn with_interval(values: &BySeed) -> String {
    Mean::of(values.iter().copied()).map_or_else(|| "-".to_owned(), |mean| mean.to_string())
}

fn mean_only(values: &BySeed, decimals: usize) -> String {
    Mean::of(values.iter().copied()).map_or_else(|| "-".to_owned(), |mean| format!("{:.decimals$}", mean.value))
}
