//! The classes' attainment and the models' capacity, as `status` and `top` show them.

use seam_findings::Overview;
use seam_findings::attainment::{Attainment, Goal, Tally};

use crate::paint::one_line;
use crate::table::{or_dash, unwrapped};

/// The maximum number of capacity lines. `--json` has all of them.
const MAX_MODELS: usize = 10;

/// A table of the classes that have targets and traffic, and a line for each model that has traffic.
pub(crate) fn text(mesh: &Overview) -> String {
    let mut rows = Vec::new();
    for class in &mesh.attainment {
        if let Some(goal) = class.goal {
            let cause = or_dash(class.hour.commonest_cause().map(|(cause, _)| cause.words()));
            let minute = met(&class.minute, goal.share);
            let hour = met(&class.hour, goal.share);
            rows.push([class.class.to_string(), targets(goal), minute, hour, cause]);
        }
    }
    let mut text = String::new();
    if !rows.is_empty() {
        text = unwrapped(["class", "targets", "met, last minute", "met, last hour", "commonest miss"], rows) + "\n";
    }
    for found in mesh.attainment.iter().filter_map(Attainment::minor_misses) {
        text += &format!("{}.\n", one_line(&found.to_string()));
    }
    for model in mesh.capacity.iter().take(MAX_MODELS) {
        text += &format!("Capacity of {}\n", one_line(&model.line));
    }
    if !mesh.capacity.is_empty() {
        text.push('\n');
    }
    text
}

fn targets(goal: Goal) -> String {
    let ttft = goal.ttft_ms.map(|ms| format!("{ms} ms"));
    let tpot = goal.tpot_ms.map(|ms| format!("{ms} ms/token"));
    format!("{} in {}", percent(goal.share), Vec::from_iter(ttft.into_iter().chain(tpot)).join(", "))
}

/// A target share, such as `99.9 %`.
pub(crate) fn percent(share: f64) -> String {
    format!("{} %", (share * 1e6).round() / 1e4)
}

/// The share of requests that have met their targets, their number, and whether that is less than `share`.
pub(crate) fn met(tally: &Tally, share: f64) -> String {
    let verdict = if tally.is_below(Some(share)) { ", below target" } else { "" };
    or_dash(tally.percent().map(|percent| format!("{percent} of {}{verdict}", tally.requests)))
}

#[cfg(test)]
mod tests {
    use seam_router::MissCause;

    use super::*;

    #[test]
    fn a_share_below_its_target_is_marked() {
        let tally = Tally { requests: 1_000, misses: [(MissCause::PrefillWait, 18)].into(), ..Tally::default() };
        assert_eq!([met(&tally, 0.99), met(&tally, 0.98)], ["98.2 % of 1000, below target", "98.2 % of 1000"]);
    }
}
