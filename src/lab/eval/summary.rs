//! Renders `summary.md`, the one-page overview of the evaluation.

use std::fmt::Write as _;

use seam_sim::baselines::Policy;
use seam_types::model::Profile;

use super::experiments::{Report, Standing, sheets};
use super::history::Histories;
use crate::replay::STRICT_CLASSES;

/// Renders the page as Markdown. Every number on the page also appears in the evaluation's other output files.
pub(super) fn markdown(reports: &[(Profile, Report)], histories: &Histories) -> String {
    let mut page = String::from(HEAD);
    page += &headline(reports);
    page += &replayed(histories);
    page += "\n## The experiments one by one\n";
    for sheet in sheets(reports) {
        // Writing to a string cannot fail.
        let _ = write!(
            page,
            "\n### {}\n\n{}\n\n{}\n![{}](experiments/{}.svg)\n",
            sheet.title,
            sheet.about,
            sheet.to_markdown(),
            sheet.title,
            sheet.name
        );
    }
    page + FOOT
}

const HEAD: &str = "\
# The published prototype's experiments

Made by `seamctl evaluate`, the same bytes on every run; every number is in the files beside this page. The episodes
are those of the published prototype: drawn numbers, no network. They show that Seam decides as published
(`reference`) and where its own profile (`mesh`) decides otherwise. They are no benchmark:
[docs/evidence/evaluation.md](../docs/evidence/evaluation.md) compares policies on real traces.

## In one minute

90 requests, each with one degraded path and one or two healthy ones. *Strict*: requests from criticality 0.7 on that a
HEALTHY path got. *Tolerant*: the other requests that were put on a degraded but usable path. *Headroom*: of the
tolerant requests beside a crowded healthy pool, those that left it alone. *Mean p99*: of the paths that they were given.
Policies that draw (p2c, prequal) are shown over 20 seeds.

";

const FOOT: &str = "
## Where to look next

- `scenarios/scenario-e.jsonl`, `scenarios/scenario-f.jsonl`: whole decision records, every refused candidate with the
  numbers compared.
- `docs/evidence/prototype.md`, `docs/design/decision-model.md`: what was measured, how, and what it does not show.
- `seamctl replay FILE`: the same comparison on your own request trace.
";

fn headline(reports: &[(Profile, Report)]) -> String {
    let mut table =
        "| policy | strict % | tolerant % | headroom % | strict mean p99 ms | tolerant mean p99 ms |\n".to_owned();
    table += "| --- | --- | --- | --- | --- | --- |\n";
    let mut row = |name: String, found: &Standing| {
        let _ = writeln!(
            table,
            "| {name} | {:.1} | {:.1} | {:.1} | {:.1} | {:.1} |",
            found.strict_workload_success_rate_pct,
            found.tolerant_degraded_utilization_rate_pct,
            found.healthy_headroom_preservation_rate_pct,
            found.strict_mean_p99_ms,
            found.tolerant_mean_p99_ms
        );
    };
    for (profile, report) in reports.iter().rev() {
        if let Some(found) = report.baseline_comparison.of(Policy::Seam) {
            row(format!("**seam**, {profile} profile"), found);
        }
    }
    // Baselines have no profile, so take their results from the first report, which uses the prototype's profile.
    if let Some((_, report)) = reports.first() {
        for (policy, found) in report.baseline_comparison.standings.iter().filter(|(policy, _)| *policy != Policy::Seam)
        {
            row(policy.to_string(), found);
        }
    }
    table
}

fn replayed(histories: &Histories) -> String {
    let Some(first) = histories.summaries.first() else { return String::new() };
    let mut text = format!(
        "
## The published trace, replayed

Ten requests, in the published view: the other policies choose among what Seam's rules admit, so that Seam's judgement
is lent to them. Shares of the {} strict requests on healthy and of the {} tolerant ones on degraded pools, in percent;
strict is a matter of the class here: {}. What draws, draws from seed {}.

| policy | strict %, reference | tolerant %, reference | strict %, mesh | tolerant %, mesh |
| --- | --- | --- | --- | --- |
",
        first.strict_requests,
        first.tolerant_requests,
        STRICT_CLASSES.join(", "),
        first.seed
    );
    let pct = |share: Option<f64>| share.map_or_else(|| "-".to_owned(), |share| format!("{share:.1}"));
    for policy in Policy::ALL {
        let found = |profile| histories.of(profile, *policy);
        if let (Some(published), Some(mesh)) = (found(Profile::Reference), found(Profile::Mesh)) {
            let _ = writeln!(
                text,
                "| {policy} | {} | {} | {} | {} |",
                pct(published.0),
                pct(published.1),
                pct(mesh.0),
                pct(mesh.1)
            );
        }
    }
    text + "\n![Replay of the published trace](replay/comparison.svg)\n"
}
