//! The report as text, at most 100 columns wide.

use std::fmt::Write as _;

use anstyle::{AnsiColor, Style};
use comfy_table::{CellAlignment, Table, presets};
use seam_types::page::wrap;

use super::SPEEDUP;
use super::plan::Class;
use super::report::{ClassReport, GrayReport, Report, ScaleReport, Share, StateAt};

/// Maximum states shown for one path; the rest are counted.
const MAX_STATES: usize = 12;
/// Maximum other paths shown; the rest are counted.
const MAX_PATHS: usize = 6;
const WIDTH: usize = 100;
const LEGEND: &str = "The classes interactive and release (results that go out to users) are strict: they need a \
    healthy path. Batch is tolerant: it accepts a gray path, which is slow or unsteady but not down.";

/// Applies ANSI colours, if enabled.
#[derive(Clone, Copy)]
struct Paint(bool);

impl Paint {
    fn with(self, style: Style, text: &str) -> String {
        if self.0 { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    fn bold(self, text: &str) -> String {
        self.with(Style::new().bold(), text)
    }

    fn verdict(self, good: bool, text: &str) -> String {
        self.with(if good { AnsiColor::Green.on_default() } else { AnsiColor::Red.on_default().bold() }, text)
    }
}

impl Report {
    /// Formats the report as text. Set `colour` only for a terminal. `kept` means that the mesh is still running, so
    /// the suggested commands can use it. `journals` is the journals' directory, quoted for the shell.
    #[must_use]
    pub fn to_text(&self, colour: bool, kept: bool, journals: Option<&str>) -> String {
        self.to_text_with(&[], colour, kept, journals)
    }

    /// As [`to_text`](Self::to_text), with further paragraphs before the suggested commands.
    pub(super) fn to_text_with(&self, ending: &[String], colour: bool, kept: bool, journals: Option<&str>) -> String {
        let paint = Paint(colour);
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.write(&mut text, paint, ending).and_then(|()| self.write_next(&mut text, paint, kept, journals));
        text
    }

    /// As [`to_text_with`](Self::to_text_with), but shows only the result and any anomalies that cast doubt on it.
    pub(super) fn to_brief_text(&self, ending: &[String], colour: bool, kept: bool, journals: Option<&str>) -> String {
        let paint = Paint(colour);
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self
            .write_surprises(&mut text, paint)
            .and_then(|()| self.write_result(&mut text, paint, ending))
            .and_then(|()| self.write_next(&mut text, paint, kept, journals));
        text
    }

    /// Writes the path states if anything unexpected happened. In the expected case, only the gray path was degraded,
    /// its fault was detected, and it recovered.
    fn write_surprises(&self, out: &mut String, paint: Paint) -> std::fmt::Result {
        let has_recovered =
            self.gray.as_ref().is_some_and(|gray| gray.detected_after_ms.is_some() && gray.healthy_after_ms.is_some());
        if has_recovered && self.other_paths.is_empty() && !self.machine.too_slow {
            return Ok(());
        }
        self.write_paths(out, paint)
    }

    fn write(&self, out: &mut String, paint: Paint, ending: &[String]) -> std::fmt::Result {
        write_head(out, &self.scale, self.requests, self.stream_ms)?;
        writeln!(out)?;
        for line in self.table().to_string().lines() {
            writeln!(out, "{}", line.trim_end())?;
        }
        paragraph(out, LEGEND)?;
        if !self.refusals.is_empty() {
            let words = self.refusals.iter().map(|(code, count)| format!("{code} {count}")).collect::<Vec<_>>();
            write_list(out, "Rejected candidates, by reason: ", &words)?;
        }
        self.write_paths(out, paint)?;
        self.write_result(out, paint, ending)
    }

    fn write_paths(&self, out: &mut String, paint: Paint) -> std::fmt::Result {
        writeln!(out)?;
        match (&self.gray_path, &self.gray) {
            (Some(path), Some(gray)) => write_gray(out, paint, path, gray, self.machine.too_slow)?,
            _ => writeln!(out, "No path turned gray.")?,
        }
        if self.machine.too_slow { self.write_machine(out, paint) } else { self.write_others(out) }
    }

    fn write_result(&self, out: &mut String, paint: Paint, ending: &[String]) -> std::fmt::Result {
        let transfers = &self.transfers;
        let verified = transfers.verified == transfers.ok;
        let line = format!(
            "{} transfers delivered ({}), {} read back with the hash that was written, {} failed",
            transfers.ok,
            bytes(transfers.bytes),
            transfers.verified,
            transfers.failed
        );
        writeln!(out, "\n{}", paint.verdict(verified, &line))?;
        let line = format!("{} over-commits", self.over_commits);
        writeln!(out, "{}", paint.verdict(self.over_commits == 0, &line))?;
        for error in &self.errors {
            let cut: String = error.chars().take(WIDTH - 12).collect();
            writeln!(out, "  error: {cut}")?;
        }
        ending.iter().try_for_each(|text| writeln!(out).and_then(|()| paragraph(out, text)))
    }

    /// A table with one column per class, and one row per outcome or measure.
    fn table(&self) -> Table {
        let classes: Vec<_> =
            Class::ALL.into_iter().filter_map(|class| Some((class, self.classes.get(class.as_str())?))).collect();
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        let names = classes.iter().map(|(class, _)| class.as_str().to_owned());
        table.set_header(row("", names, Some("all".to_owned())));
        let mut count = |name: &str, of: &dyn Fn(&ClassReport) -> u64, all: u64| {
            let cells = classes.iter().map(|(_, report)| of(report).to_string());
            table.add_row(row(name, cells, Some(all.to_string())));
        };
        count("requests", &|report| report.requests, self.requests);
        for (outcome, all) in &self.decisions {
            count(&format!("  {outcome}"), &|report| report.decisions.get(outcome).copied().unwrap_or(0), *all);
        }
        count("transfers delivered", &|report| report.ok, self.transfers.ok);
        count("transfers verified", &|report| report.verified, self.transfers.verified);
        let mut show = |name: &str, of: &dyn Fn(Class, &ClassReport) -> String| {
            table.add_row(row(name, classes.iter().map(|(class, report)| of(*class, report)), None));
        };
        show("strict on healthy", &|class, report| share(class.is_strict(), report.placement));
        show("tolerant on degraded", &|class, report| share(!class.is_strict(), report.placement));
        show("route to delivery, p50 ms", &|_, report| number(report.p50_ms));
        show("route to delivery, p99 ms", &|_, report| number(report.p99_ms));
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    fn write_machine(&self, out: &mut String, paint: Paint) -> std::fmt::Result {
        writeln!(out, "\n{}", paint.verdict(false, "This machine was too slow to judge paths."))?;
        let others = match self.other_paths.len() {
            0 => String::new(),
            1 => " One path without a fault was judged unhealthy as a result.".to_owned(),
            paths => format!(" {paths} paths without a fault were judged unhealthy as a result."),
        };
        let longest = seconds(self.machine.longest_wait_ms);
        let all = seconds(self.machine.held_up_ms);
        let slower = (self.scale.speedup / 2.0).max(*SPEEDUP.start());
        let optimised = if cfg!(dev_profile) { ", or with an optimised build (cargo run --release)" } else { "" };
        paragraph(
            out,
            &format!(
                "Its agents waited for a CPU, up to {longest} at a time and {all} in all, which looks like a slow \
                 path to them.{others} States and times above are unreliable; the counts below are valid. Try again \
                 when the machine is idle, or with --speedup {slower}{optimised}."
            ),
        )
    }

    fn write_others(&self, out: &mut String) -> std::fmt::Result {
        if self.other_paths.is_empty() {
            return writeln!(out, "All other paths stayed healthy.");
        }
        writeln!(out, "Other paths that did not stay healthy:")?;
        for other in self.other_paths.iter().take(MAX_PATHS) {
            write_list(out, &format!("  {}: ", other.path), &timeline(&other.timeline))?;
        }
        match self.other_paths.len().saturating_sub(MAX_PATHS) {
            0 => Ok(()),
            more => writeln!(out, "  and {more} more"),
        }
    }

    fn write_next(&self, out: &mut String, paint: Paint, kept: bool, journals: Option<&str>) -> std::fmt::Result {
        let Some(first) = self.agents.first() else { return Ok(()) };
        if let Some(journals) = journals {
            writeln!(out, "\nThe journal of every host is in {journals}")?;
        }
        if let (false, Some(journals)) = (kept, journals) {
            return writeln!(
                out,
                "Next: seamctl replay {journals}\n      seamctl timeline {journals} --out incident.svg"
            );
        }
        if !kept {
            return writeln!(
                out,
                "\nNext: seamctl demo --keep leaves the agents running, to query with seamctl and curl"
            );
        }
        writeln!(out, "\n{}", paint.bold("The mesh is up until Ctrl-C"))?;
        for agent in &self.agents {
            writeln!(out, "  {:<4} {}", agent.name, agent.api)?;
        }
        writeln!(out, "{}", paint.bold("Try"))?;
        writeln!(out, "  seamctl paths --agent {}", first.api)?;
        writeln!(out, "  seamctl members --agent {}", first.api)?;
        writeln!(out, "  seamctl route release --bytes 1MiB --dry-run --agent {}", first.api)?;
        if let Some(interesting) = &self.interesting {
            writeln!(out, "  seamctl explain {} --agent {}", interesting.decision, interesting.api)?;
            writeln!(out, "      ({})", interesting.why)?;
        }
        writeln!(out, "  curl -s {}/metrics", first.api)?;
        match journals {
            Some(journals) => writeln!(out, "  seamctl replay {journals}"),
            None => Ok(()),
        }
    }
}

fn write_head(out: &mut String, scale: &ScaleReport, requests: u64, stream_ms: f64) -> std::fmt::Result {
    let text = format!(
        "{requests} requests from {} were played at {} times their speed, in {}. KV caches of {} were scaled down by a \
         factor of {:.0} (the largest was {}). Each decode host accepts up to {} sessions; {:.1} are expected on \
         average.",
        scale.source,
        scale.speedup,
        seconds(stream_ms),
        scale.model,
        scale.shrink,
        bytes(scale.largest_true_bytes),
        scale.max_sessions,
        scale.mean_sessions
    );
    paragraph(out, &text)
}

fn paragraph(out: &mut String, text: &str) -> std::fmt::Result {
    out.write_str(&wrap(text, WIDTH, "", 0))
}

fn write_gray(out: &mut String, paint: Paint, path: &str, gray: &GrayReport, is_slow: bool) -> std::fmt::Result {
    writeln!(out, "{} turned gray at {}", paint.bold(path), seconds(gray.at_ms))?;
    match gray.detected_after_ms {
        Some(ms) => writeln!(out, "  detected by the source host after {}", seconds(ms))?,
        None if is_slow => writeln!(out, "  NOT DETECTED: a host that is short of CPU discards its probe samples")?,
        None => writeln!(out, "  NOT DETECTED before the stream ended; raise --requests to allow more time")?,
    }
    match (gray.cleared_at_ms, gray.healthy_after_ms) {
        (Some(at), Some(ms)) => writeln!(out, "  cleared at {}, healthy again after {}", seconds(at), seconds(ms))?,
        (Some(at), None) if gray.detected_after_ms.is_none() => writeln!(out, "  cleared at {}", seconds(at))?,
        (Some(at), None) => writeln!(out, "  cleared at {}, but not healthy again before the demo ended", seconds(at))?,
        (None, _) => {}
    }
    write_list(out, "  states: ", &timeline(&gray.timeline))?;
    let (before, after) = match gray.detected_after_ms {
        Some(_) => ("before detection", "after detection"),
        None => ("before the fault", "since the fault"),
    };
    writeln!(out, "  {:<26} {before:>17} {after:>17}", "requests sent on this path")?;
    for class in Class::ALL {
        let of = |side: &std::collections::BTreeMap<String, Share>| {
            let share = side.get(class.as_str()).copied().unwrap_or_default();
            format!("{} of {}", share.count, share.of)
        };
        writeln!(out, "    {:<24} {:>17} {:>17}", class.as_str(), of(&gray.before), of(&gray.after))?;
    }
    Ok(())
}

fn row(name: &str, cells: impl Iterator<Item = String>, all: Option<String>) -> Vec<String> {
    std::iter::once(name.to_owned()).chain(cells).chain(std::iter::once(all.unwrap_or_default())).collect()
}

fn share(applies: bool, share: Share) -> String {
    match share.percent() {
        Some(percent) if applies => format!("{percent:.1} % ({}/{})", share.count, share.of),
        None if applies => "none".to_owned(),
        _ => "-".to_owned(),
    }
}

fn timeline(states: &[StateAt]) -> Vec<String> {
    let mut words: Vec<_> = states
        .iter()
        .take(MAX_STATES)
        .map(|change| match change.at_ms {
            at if at <= 0.0 => change.state.clone(),
            at => format!("{} at {}", change.state, seconds(at)),
        })
        .collect();
    if states.len() > MAX_STATES {
        words.push(format!("and {} more", states.len() - MAX_STATES));
    }
    words
}

/// Writes `head` and a list, which wraps only between its items and is indented to the end of `head`.
fn write_list(out: &mut String, head: &str, items: &[String]) -> std::fmt::Result {
    const NO_BREAK_SPACE: &str = "\u{a0}";
    let items = Vec::from_iter(items.iter().map(|item| item.replace(' ', NO_BREAK_SPACE)));
    let text = wrap(&items.join(", "), WIDTH, head, head.chars().count().min(WIDTH / 2));
    out.write_str(&text.replace(NO_BREAK_SPACE, " "))
}

fn number(ms: Option<f64>) -> String {
    ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}"))
}

fn seconds(ms: f64) -> String {
    if ms < 1_000.0 { format!("{ms:.0} ms") } else { format!("{:.2} s", ms / 1_000.0) }
}

fn bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests;
