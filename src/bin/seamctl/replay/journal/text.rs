//! Formats journal reports as text.

use std::collections::BTreeMap;

use seam_journal::Part;
use seam_lab::replay::journal::{CoreReport, LifeReport, Note, Noted, Overview, Report, StrayReport, utc};
use seam_types::model::{NodeName, Outcome};

use crate::table::{count, grid, numbers, paragraph};

/// Formats the result of `--verify`.
pub(super) fn of_report(report: &Report, gateways: &[&NodeName]) -> String {
    let mut text = String::new();
    for incarnation in &report.lives {
        text.push_str(&heading(&incarnation.overview, gateways));
        let rows = incarnation.cores.iter().map(|core| {
            let counts = [core.turns, core.verified, core.unverifiable(), core.differences];
            [core.part.to_string()].into_iter().chain(counts.map(|count| count.to_string())).collect::<Vec<_>>()
        });
        text.push_str(&numbers(["core", "steps", "verified", "not verifiable", "differ"], rows));
        text.push('\n');
    }
    let mut notable = String::new();
    for incarnation in &report.lives {
        notable.push_str(&notes(&incarnation.overview, |note| {
            if note.noted == Noted::TornEnd { "; verified up to the cut" } else { "" }
        }));
        incarnation.cores.iter().for_each(|core| notable.push_str(&left_out(incarnation, core)));
    }
    notable.push_str(&strays(&report.strays));
    let first =
        report.lives.iter().flat_map(|incarnation| incarnation.cores.iter().map(move |core| (incarnation, core)));
    for (incarnation, core) in first {
        if let Some(difference) = &core.first_difference {
            let more = match core.differences.saturating_sub(1) {
                0 => String::new(),
                more => format!("\n  and {} in later steps of this core", count(more as usize, "difference")),
            };
            notable.push_str(&format!("\nDiffers: {}, {difference}{more}\n", name(&incarnation.overview)));
        }
    }
    if !notable.is_empty() {
        text.push_str(&notable);
        text.push('\n');
    }
    if !report.is_of_this_build() {
        text += "Another build wrote part of the journal; for that part, only the recorded outputs are compared.\n";
    }
    text += &paragraph(&verdict(report), 0);
    text.push_str(&format!("Hash of all outputs: {}\n", report.hash));
    text.push_str(match (report.differences(), report.is_damaged()) {
        (0, false) => "Next: seamctl journal cat FILE --said shows what was decided, one JSON object per line\n",
        (0, true) => "Next: seamctl journal verify names every file that is damaged or missing\n",
        _ => "Next: compare the build that wrote the journal with this one; seamctl journal cat shows the entries\n",
    });
    text
}

fn verdict(report: &Report) -> String {
    let verified = count(report.verified() as usize, "step");
    let lost = format!("{} not verifiable", report.unverifiable());
    let (same, all) = if report.is_of_this_build() {
        ("Identical", "every output as recorded")
    } else {
        ("Matching", "all recorded outputs match")
    };
    match (report.differences(), report.is_damaged()) {
        (0, false) if report.departures() > 0 => {
            let other = count(report.departures() as usize, "step");
            format!("Other rules: {verified} as recorded, {other} where the current rules give other outputs, {lost}.")
        }
        (0, false) if report.unverifiable() == 0 => format!("{same}: {verified} replayed, {all}."),
        (0, false) => format!("{same} where verifiable: {verified} replayed, {lost}."),
        (0, true) => format!("Damaged: {verified} replayed as recorded, {lost}, and more are missing."),
        (differ, false) => format!("Different: {verified} as recorded, {differ} different, {lost}."),
        (differ, true) => {
            format!("Different and damaged: {verified} as recorded, {differ} different, {lost}, and more are missing.")
        }
    }
}

/// Summarises the journals' contents without replaying them.
pub(super) fn of_overviews(lives: &[Overview], unplaced: &[StrayReport], gateways: &[&NodeName]) -> String {
    let mut text = String::new();
    for incarnation in lives {
        text.push_str(&heading(incarnation, gateways));
        let rows = Part::ALL.iter().map(|part| [part.to_string(), incarnation.turns(*part).to_string()]);
        text.push_str(&numbers(["core", "steps"], rows));
        if incarnation.tally.decisions > 0 {
            text.push('\n');
            text.push_str(&decisions(&incarnation.tally.outcomes));
        }
        text.push('\n');
    }
    let notable = notable(lives, unplaced);
    if !notable.is_empty() {
        text.push_str(&notable);
        text.push('\n');
    }
    text
}

/// Formats the notes of all incarnations and the stray files, one per line.
pub(in crate::replay) fn notable(lives: &[Overview], unplaced: &[StrayReport]) -> String {
    lives.iter().map(|incarnation| notes(incarnation, |_| "")).collect::<String>() + &strays(unplaced)
}

/// A table with one row per outcome, because outcomes would not fit as columns.
fn decisions(classes: &BTreeMap<String, BTreeMap<Outcome, u64>>) -> String {
    let met = |outcome: &&Outcome| classes.values().any(|outcomes| outcomes.contains_key(outcome));
    let mut heads = vec!["outcome"];
    heads.extend(classes.keys().map(String::as_str));
    let rows = Outcome::ALL.iter().filter(met).map(|outcome| {
        let cells = classes.values().map(|counts| counts.get(outcome).copied().unwrap_or_default().to_string());
        std::iter::once(outcome.to_string()).chain(cells).collect()
    });
    grid(&heads, rows)
}

fn name(incarnation: &Overview) -> String {
    format!("{}, incarnation {}", incarnation.node, incarnation.generation)
}

/// Formats the heading of an incarnation. For a node in `gateways`, a count of zero decisions is left out, because a
/// gateway's decisions are counted in its routing log.
fn heading(incarnation: &Overview, gateways: &[&NodeName]) -> String {
    let tally = &incarnation.tally;
    let segments = match (tally.first_segment, tally.last_segment) {
        (Some(first), Some(last)) if first < last => format!("segments {first} to {last}"),
        (Some(first), _) => format!("segment {first}"),
        (None, _) => "no segment that can be read".to_owned(),
    };
    let time = match (tally.from_ms, tally.to_ms) {
        (Some(from), Some(to)) => format!(", {} to {}", utc(from), utc(to)),
        _ => String::new(),
    };
    let gaps = match tally.gaps {
        0 => "no gaps".to_owned(),
        gaps => format!("{} ({} lost)", count(gaps as usize, "gap"), count(tally.lost_turns as usize, "step")),
    };
    let end = if tally.closed { "clean shutdown" } else { "no end recorded" };
    let decisions = match tally.decisions {
        0 if gateways.contains(&&incarnation.node) => String::new(),
        decisions => format!("{}, ", count(decisions as usize, "decision")),
    };
    let build = tally.builds.join(", ");
    format!("{}: {segments}{time}\n{decisions}{gaps}, {end}; written by Seam {build}\n", name(incarnation))
}

fn notes(incarnation: &Overview, beside: impl Fn(&Note) -> &'static str) -> String {
    let line = |note: &Note| {
        format!(
            "Note, {}: {}, byte {}: {}{}\n",
            name(incarnation),
            note.file.display(),
            note.at,
            note.text,
            beside(note)
        )
    };
    let mut text: String = incarnation.notes.iter().map(line).collect();
    if incarnation.notes_left_out > 0 {
        text.push_str(&format!("Note, {}: {} more notes\n", name(incarnation), incarnation.notes_left_out));
    }
    text
}

/// Explains why some of a core's steps cannot be verified.
fn left_out(incarnation: &LifeReport, core: &CoreReport) -> String {
    if core.not_verifiable.is_empty() {
        return String::new();
    }
    let reasons: Vec<String> = core.not_verifiable.iter().map(|(why, turns)| format!("{why} {turns}")).collect();
    let turns = count(core.unverifiable() as usize, "step");
    format!(
        "Note, {}: {turns} of the {} core not verifiable: {}\n",
        name(&incarnation.overview),
        core.part,
        reasons.join(", ")
    )
}

fn strays(strays: &[StrayReport]) -> String {
    strays.iter().map(|stray| format!("Note: {}: {}\n", stray.file.display(), stray.error)).collect()
}
