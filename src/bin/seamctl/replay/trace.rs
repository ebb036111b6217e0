//! `seamctl replay` on CSV traces.

use std::fs::File;
use std::io::{BufRead, Read};
use std::path::PathBuf;

use seam_cores::health::Thresholds;
use seam_lab::replay::files::MAGIC;
use seam_lab::replay::retrial::ThresholdChange;
use seam_lab::replay::{
    Chooser, Metrics, Placed, ReplayError, STRICT_CLASSES, Settings, Sink, Summary, TOLERANT_CLASS,
};
use seam_sim::baselines::{Choosable, Policy};
use serde::Serialize;
use serde_json::{Value, json};

use super::comparison::{Line, headline, notes, table};
use super::files::Files;
use super::progress::Progress;
use super::{Replay, cannot_open, price, usage};
use crate::exit::{Failure, print, print_json};
use crate::table::count;

#[derive(Serialize)]
struct Report<'a> {
    /// The file of `--config`, and its thresholds that differ from the profile's defaults.
    config: Option<Value>,
    #[serde(flatten)]
    summary: &'a Summary,
}

/// Receives a replay's results, for the progress line and the output files.
struct Watch {
    files: Option<Files>,
    progress: Progress,
}

impl Sink for Watch {
    fn placed(&mut self, placed: &Placed<'_>) -> std::io::Result<()> {
        self.progress.advance(placed.rows);
        self.files.as_mut().map_or(Ok(()), |files| files.choices.placed(placed))
    }
}

pub(super) fn run(replay: &Replay) -> Result<(), Failure> {
    let rules = replay.rules()?;
    let defaults = Settings::of(rules.profile.unwrap_or_default());
    let settings = Settings {
        thresholds: rules.file.map_or(defaults.thresholds, |file| file.policy.thresholds),
        policies: replay.policies.clone(),
        rivals_see: replay.rivals_see(defaults.rivals_see),
        seed: replay.seed(),
        profile: defaults.profile,
    };
    let changes = ThresholdChange::between(&Thresholds::of(settings.profile), &settings.thresholds);
    let inputs = Vec::from_iter(replay.files.iter().chain(&replay.config).cloned());
    let files = replay.out.as_deref().map(|dir| Files::begin(dir, &inputs)).transpose()?;
    let mut watch = Watch { files, progress: Progress::of(&replay.files) };
    let summary = feed(&replay.files, settings, &mut watch)?;
    drop(watch.progress);
    let changed = changes.iter().map(|it| (it.name, json!({ "default": it.recorded, "found": it.changed })));
    let changed = Value::from_iter(changed);
    let config = replay.config.as_ref().map(|file| file.display().to_string());
    let config = config.map(|file| json!({ "file": file, "thresholds_changed": changed }));
    let report = Report { config, summary: &summary };
    let written = watch.files.map(|files| files.finish(&report, &summary)).transpose()?;
    if replay.json {
        return print_json(&report);
    }
    print(&text(&summary, &config_text(replay, &summary, &changes), &written.unwrap_or_default()))
}

fn feed(files: &[PathBuf], settings: Settings, watch: &mut Watch) -> Result<Summary, Failure> {
    let mut replay = seam_lab::replay::Replay::new(settings).map_err(Failure::usage)?;
    for path in files {
        let (name, input): (String, Box<dyn Read + Send>) = if path.as_os_str() == "-" {
            if std::io::stdin().lock().fill_buf().is_ok_and(|head| head.starts_with(MAGIC)) {
                return Err(usage("standard input has a journal, which is read more than once; give its file instead"));
            }
            ("standard input".to_owned(), Box::new(std::io::stdin()))
        } else {
            (path.display().to_string(), Box::new(File::open(path).map_err(|error| cannot_open(path, error))?))
        };
        replay.feed(&name, watch.progress.track(input), watch).map_err(|error| match error {
            ReplayError::Sink(error) => Failure::failed(anyhow::anyhow!("choices.csv: {error}")),
            error => Failure::usage(error),
        })?;
    }
    Ok(replay.finish())
}

/// Names the file of `--config`, with a line for each threshold that it changes.
fn config_text(replay: &Replay, summary: &Summary, changes: &[ThresholdChange]) -> String {
    let Some(file) = &replay.config else { return String::new() };
    let effect = match changes {
        [] => "with the thresholds of the profile.",
        _ => "which changes these thresholds of the profile:",
    };
    let mut text = format!("Rules: --config {}, {effect}\n", file.display());
    for ThresholdChange { name, recorded, changed } in changes {
        text += &format!("  {name} {changed} ({recorded} in {})\n", summary.profile);
    }
    text
}

fn text(summary: &Summary, config: &str, written: &[PathBuf]) -> String {
    let lines = Vec::from_iter(summary.policy_metrics.iter().map(line));
    let mut text = headline(&lines, Chooser::Seam) + &table(&lines);
    let rows = count(summary.replay_rows as usize, "row");
    text += &format!("{rows} in {}; profile {}.\n{config}", count(summary.pools as usize, "pool"), summary.profile);
    text += &notes(&lines, summary.rivals_see);
    let strict = STRICT_CLASSES.join(", ");
    text += &format!("In a trace, {TOLERANT_CLASS} is always tolerant, and these are strict: {strict}.\n");
    text += &price::text(summary);
    if summary.strict_requests == 0 && summary.tolerant_requests > 0 {
        text += "Warning: no workload_type is a strict class, so there are no strict figures.\n";
    }
    if summary.unlisted_alternates > 0 {
        text += &format!(
            "Note: in {}, alternate_count differs from the number of other rows; the rows were used.\n",
            count(summary.unlisted_alternates as usize, "request")
        );
    }
    for path in written {
        text += &format!("wrote {}\n", path.display());
    }
    text + match (written, summary.rivals_see) {
        ([], Choosable::AdmissibleOnly) => {
            "Next: --out DIR writes every choice; --rivals-see up lets baselines use pools that Seam rejects\n"
        }
        ([], Choosable::UpAndNotFull) => "Next: --out DIR writes every choice\n",
        _ => "Next: choices.csv shows which pool each policy chose for a request\n",
    }
}

fn line((policy, metrics): &(Policy, Metrics)) -> Line<'static> {
    Line {
        chooser: Chooser::from(*policy),
        class: None,
        tally: metrics.tally,
        strict_on_healthy_pct: metrics.strict_healthy_pct,
        tolerant_on_degraded_pct: metrics.tolerant_degraded_pct,
        more: vec![
            ("strict\nplaced", metrics.strict_choice_count),
            ("strict\nprotected", metrics.strict_protected_count),
            ("headroom\npreserved", metrics.headroom_preserved_count),
        ],
    }
}
