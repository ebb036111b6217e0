//! The headline, the table and the notes in which every replay compares Seam with other policies.

use seam_lab::replay::Chooser;
use seam_lab::replay::tally::Tally;
use seam_sim::baselines::Choosable;
use seam_types::model::{STRICT_FROM, WorkloadName};

use crate::paint::colour;
use crate::table::{count, numbers, or_dash, paragraph};

const HEAD_LINES: usize = 2;
/// The caveat that applies to every replay of a journal.
pub(super) const CANNOT_KNOW: &str = "A replay cannot know how long a request would have taken on another path, or \
     how that would have changed the load, the caches and the measurements. A fault counts only from its detection.";

/// One row of the table.
pub(super) struct Line<'a> {
    pub(super) chooser: Chooser,
    /// The class that the row covers; `None` for all.
    pub(super) class: Option<&'a WorkloadName>,
    pub(super) tally: Tally,
    pub(super) strict_on_healthy_pct: Option<f64>,
    pub(super) tolerant_on_degraded_pct: Option<f64>,
    /// The counts that only this kind of input gives, each with its heading.
    pub(super) more: Vec<(&'static str, u64)>,
}

/// Says what became of the strict requests with `own`, under the changed rules, and with the best baseline. When
/// baselines are ranked, a refusal counts the same as a gray path.
pub(super) fn headline(lines: &[Line<'_>], own: Chooser) -> String {
    let Some(Line { tally, .. }) = lines.iter().find(|line| line.chooser == own) else { return String::new() };
    let mut text = format!(
        "{} sent {} of {} over a gray path, and found no path for {} of all {}.",
        if own == Chooser::Recorded { "The gateway" } else { "Seam" },
        tally.strict.degraded,
        count(tally.strict.total() as usize, "strict request"),
        tally.no_path(),
        count(tally.requests() as usize, "request")
    );
    let changed = lines.iter().find(|line| line.chooser == Chooser::Changed);
    let baselines = lines.iter().filter(|line| matches!(line.chooser, Chooser::Rival(_)));
    let best = baselines.min_by_key(|Line { tally, .. }| (tally.strict.degraded + tally.no_path(), tally.no_path()));
    for Line { chooser, tally, .. } in changed.into_iter().chain(best) {
        let name = match chooser {
            Chooser::Changed => "The changed rules".to_owned(),
            _ => format!("The best baseline, {chooser},"),
        };
        text +=
            &format!(" {name} would have sent {}, and found no path for {}.", tally.strict.degraded, tally.no_path());
    }
    if lines.iter().all(|Line { tally, .. }| tally.strict.degraded + tally.tolerant.degraded == 0) {
        text += " The table shows no use of a gray path: the policies avoided it, or there was no detected fault.";
    }
    paragraph(&text, 0) + "\n"
}

/// On a terminal, the header and Seam's rows are bold.
pub(super) fn table(lines: &[Line<'_>]) -> String {
    let Some(first) = lines.first() else { return String::new() };
    let mut head = vec![
        if first.class.is_some() { "\nclass, policy" } else { "\npolicy" },
        "strict on\nhealthy %",
        "tolerant on\ndegraded %",
        "strict on\ngray",
        "no\npath",
    ];
    head.extend(first.more.iter().map(|(heading, _)| *heading));
    let bold = anstyle::Style::new().bold();
    let mut text = String::new();
    for (number, row) in numbers(head, lines.iter().map(cells)).lines().enumerate() {
        let line = number.checked_sub(HEAD_LINES).and_then(|at| lines.get(at));
        let stands_out = colour() && line.is_none_or(|line| line.chooser == Chooser::Seam);
        text += &if stands_out { format!("{bold}{row}{bold:#}\n") } else { format!("{row}\n") };
    }
    text + "\n"
}

/// Says which requests the table counts, and what its baselines could choose from.
pub(super) fn notes(lines: &[Line<'_>], view: Choosable) -> String {
    let Some(Line { tally, .. }) = lines.first() else { return String::new() };
    let mut text = format!(
        "{} replayed: {} strict, {} tolerant.\n\
         Strict classes have an effective criticality of {STRICT_FROM} or more. All others are tolerant.\n",
        count(tally.requests() as usize, "request"),
        tally.strict.total(),
        tally.tolerant.total()
    );
    if lines.iter().any(|line| matches!(line.chooser, Chooser::Rival(_))) {
        text += match view {
            Choosable::AdmissibleOnly => {
                "The baselines chose from the candidates that Seam admits (--rivals-see admissible).\n"
            }
            Choosable::UpAndNotFull => "The baselines chose from all candidates that are up (--rivals-see up).\n",
        };
    }
    text
}

fn cells(line: &Line<'_>) -> Vec<String> {
    let Line { chooser, class, tally, .. } = line;
    let mut cells = vec![class.map_or_else(|| chooser.to_string(), |class| format!("{class}, {chooser}"))];
    for share in [line.strict_on_healthy_pct, line.tolerant_on_degraded_pct] {
        cells.push(or_dash(share.map(|share| format!("{share:.1}"))));
    }
    cells.extend([tally.strict.degraded, tally.no_path()].map(|count| count.to_string()));
    cells.extend(line.more.iter().map(|(_, count)| count.to_string()));
    cells
}

#[cfg(test)]
mod tests {
    use seam_lab::replay::tally::Places;
    use seam_sim::baselines::Policy::{BinaryHealthOnly, CapacityOnly, LowestLatency};

    use super::*;

    fn line(chooser: Chooser, degraded: u64, no_path: u64) -> Line<'static> {
        let strict = Places { healthy: 10 - degraded - no_path, degraded, no_path, ..Places::default() };
        let tally = Tally { strict, ..Tally::default() };
        Line { chooser, class: None, tally, strict_on_healthy_pct: None, tolerant_on_degraded_pct: None, more: vec![] }
    }

    fn opening(lines: &[Line<'_>]) -> String {
        headline(lines, Chooser::Seam).trim().replace('\n', " ")
    }

    #[test]
    fn the_headline_has_seams_refusals_the_changed_rules_and_the_best_baseline() {
        let lines = [
            line(Chooser::Seam, 1, 6),
            line(Chooser::Changed, 4, 0),
            line(Chooser::Rival(CapacityOnly), 9, 0),
            line(Chooser::Rival(BinaryHealthOnly), 0, 5),
            line(Chooser::Rival(LowestLatency), 2, 0),
        ];
        assert_eq!(
            opening(&lines),
            "Seam sent 1 of 10 strict requests over a gray path, and found no path for 6 of all 10 requests. The \
             changed rules would have sent 4, and found no path for 0. The best baseline, lowest_latency, would have \
             sent 2, and found no path for 0."
        );
    }

    #[test]
    fn tolerant_requests_on_a_gray_path_do_not_count_against_seam_but_show_that_there_was_a_fault() {
        assert!(opening(&[line(Chooser::Seam, 0, 0)]).contains("no detected fault"));
        let mut batch_on_gray = line(Chooser::Seam, 0, 0);
        batch_on_gray.tally.tolerant.degraded = 61;
        assert_eq!(
            opening(&[batch_on_gray]),
            "Seam sent 0 of 10 strict requests over a gray path, and found no path for 0 of all 71 requests."
        );
    }
}
