//! `seamctl replay`: runs recorded traces or journals through the policies again.

mod classes;
mod comparison;
mod config;
pub(crate) mod dynamo;
mod files;
mod import;
mod journal;
mod paths;
mod post_mortem;
mod price;
mod progress;
pub(crate) mod routing;
mod whatif;

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use seam_io::trace::dynamo::DynamoTrace;
use seam_lab::replay::routing::ClassChanges;
use seam_lab::replay::tally::Chooser;
use seam_lab::replay::{Metrics, Placed, ReplayError, Settings, Sink, Summary};
use seam_lab::timeline::parse_time;
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::Profile;

use crate::exit::{Failure, print, print_json};
use crate::number::integer;
use crate::table::count;
use comparison::Line;
use config::With;
use files::Files;
pub(crate) use journal::{OTHER_FORMATS, find_segments, open_beside};
use progress::Progress;

/// The default for `--seed`.
const DEFAULT_SEED: u64 = 1;
/// The flags that ask for something other than the report on a journal.
const NOT_A_REPORT: [&str; 8] = ["policies", "profile", "config", "set", "explain", "at", "trace", "verify"];

/// The flags of `seamctl replay`.
#[derive(Args)]
pub(crate) struct Replay {
    /// CSV request traces, plain or gzip, read as one sequence; `-` is standard input. Or the journals of agents
    /// and gateways, or the request trace of Dynamo's frontend, as files or directories. The kind is detected from the content.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// A policy to compare; repeatable. For a trace, the default is all: seam, lowest_latency, binary_health_only,
    /// capacity_only, round_robin, p2c_ewma, p2c_slowdown_lease, prequal, rail_monitor, and kv_load if the trace has
    /// prefix_blocks. A gateway's journal takes the first five.
    #[arg(long = "policy", value_name = "NAME")]
    policies: Vec<Policy>,
    /// Seam's policy profile [default: the one in --config, else mesh]. It overrides the profile in --config, but not
    /// the thresholds there.
    #[arg(long)]
    profile: Option<Profile>,
    /// Use the profile, thresholds and class limits of this file's policy table. The file is a whole configuration, or
    /// only that table. Omitted keys have their defaults.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Route a gateway's recorded requests with this key changed, such as gateway.policy=random or
    /// policy.workloads.voice.jitter_limit=80ms; repeatable.
    #[arg(long, value_name = "KEY=VALUE", conflicts_with_all = ["explain", "at", "trace"])]
    set: Vec<String>,
    /// The pools that baseline policies choose from: those that Seam admits, or all that are up (neither quarantined
    /// nor full) [default: admissible; up for a gateway's journal].
    #[arg(long, value_name = "WHICH", value_enum)]
    rivals_see: Option<RivalsSee>,
    /// The random seed [default: 1].
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = integer(0..=u64::MAX))]
    seed: Option<u64>,
    /// Write replay.json, replay.csv and choices.csv to this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print the summary as one JSON object.
    #[arg(long)]
    json: bool,
    /// Replay the journals' inputs, and fail unless every output matches the recorded one.
    #[arg(long, conflicts_with_all = ["policies", "profile", "config", "set", "explain", "at", "trace", "rivals_see", "seed"])]
    verify: bool,
    /// Show this request's recorded decisions, and what would be decided instead. A response's x-request-id
    /// works, and so does the id in its body.
    #[arg(long, value_name = "REQUEST", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    explain: Option<String>,
    /// If that request has several decisions, show the one nearest to this time: a date such as 2026-05-02T09:00:03Z,
    /// or milliseconds since 1970.
    #[arg(long, value_name = "TIME", allow_negative_numbers = true)]
    at: Option<String>,
    /// Begin the report on journals at this time, in the format of --at [default: the first entry].
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = parse_time, conflicts_with_all = NOT_A_REPORT)]
    from: Option<u64>,
    /// End that report at this time [default: the last entry].
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = parse_time, conflicts_with_all = NOT_A_REPORT)]
    to: Option<u64>,
    /// Also count the steps and decisions in each journal.
    #[arg(long, conflicts_with_all = NOT_A_REPORT)]
    verbose: bool,
    /// Name the workers of Dynamo's trace by this file: the frontend's answer to GET /health, or a JSON object of
    /// ids and names [default: their ids].
    #[arg(long, value_name = "FILE")]
    workers: Option<PathBuf>,
    #[command(flatten)]
    requests: import::Requests,
}

/// The pools that baseline policies choose from.
#[derive(Clone, Copy, Default, ValueEnum)]
enum RivalsSee {
    #[default]
    Admissible,
    Up,
}

impl From<RivalsSee> for Choosable {
    fn from(see: RivalsSee) -> Self {
        match see {
            RivalsSee::Admissible => Self::AdmissibleOnly,
            RivalsSee::Up => Self::UpAndNotFull,
        }
    }
}

impl Replay {
    /// The values of `--set` that change a limit of a class.
    fn class_settings(&self) -> impl Iterator<Item = &String> {
        self.set.iter().filter(|setting| ClassChanges::accepts(setting))
    }

    pub(crate) fn run(self) -> Result<(), Failure> {
        if let Some(trace) = DynamoTrace::find(&self.files) {
            return self.run_on_dynamo(&trace);
        }
        if self.workers.is_some() {
            return Err(dynamo::workers_without_trace());
        }
        if journal::are_given(&self.files)? {
            return journal::run(&self);
        }
        let journals_only = [
            ("--verify", self.verify),
            ("--set", !self.set.is_empty()),
            ("--explain", self.explain.is_some()),
            ("--at", self.at.is_some()),
            ("--from", self.from.is_some()),
            ("--to", self.to.is_some()),
            ("--trace", self.requests.trace().is_some()),
        ];
        if let Some((option, _)) = journals_only.into_iter().find(|(_, is_given)| *is_given) {
            return Err(Failure::usage(anyhow::anyhow!(
                "{option} applies only to journals, but the inputs are CSV traces"
            )));
        }
        let rules = config::load(&self)?;
        let named = rules.as_ref().map(|rules| rules.named(&self));
        let settings = self.settings(rules);
        self.files.iter().try_for_each(|path| can_open(path))?;
        let inputs: Vec<PathBuf> = self.files.iter().chain(&self.config).cloned().collect();
        let files = self.out.as_deref().map(|dir| Files::begin(dir, &inputs)).transpose()?;
        let mut watch = Watch { files, progress: Progress::of(&self.files) };
        let replayed = self.replay(settings, &mut watch);
        watch.progress.end();
        let summary = replayed?;
        let report = With { config: named.as_ref(), report: &summary };
        let written = match watch.files {
            Some(files) => files.finish(&report)?,
            None => Vec::new(),
        };
        if self.json {
            return print_json(&report);
        }
        print(&self.text(&report, &written))
    }

    fn run_on_dynamo(&self, trace: &DynamoTrace) -> Result<(), Failure> {
        let others = [
            ("--policy", !self.policies.is_empty()),
            ("--profile", self.profile.is_some()),
            ("--config", self.config.is_some()),
            ("--set", !self.set.is_empty()),
            ("--rivals-see", self.rivals_see.is_some()),
            ("--seed", self.seed.is_some()),
            ("--out", self.out.is_some()),
            ("--verify", self.verify),
            ("--at", self.at.is_some()),
            ("--from", self.from.is_some()),
            ("--to", self.to.is_some()),
            ("--trace", self.requests.trace().is_some()),
        ];
        if let Some((option, _)) = others.into_iter().find(|(_, is_given)| *is_given) {
            return Err(Failure::usage(anyhow::anyhow!(
                "{option} does not apply to Dynamo's request trace, which takes --workers, --explain and --json"
            )));
        }
        dynamo::run(trace, self.workers.as_deref(), self.explain.as_deref(), self.json)
    }

    fn settings(&self, rules: Option<config::Rules>) -> Settings {
        let decided = match rules {
            None => Settings::of(self.profile.unwrap_or_default()),
            Some(rules) => Settings { thresholds: rules.policy.thresholds, ..Settings::of(rules.profile) },
        };
        let rivals_see = self.rivals_see();
        let seed = self.seed();
        Settings { policies: self.policies.clone(), rivals_see, seed, ..decided }
    }

    fn rivals_see(&self) -> Choosable {
        self.rivals_see.unwrap_or_default().into()
    }

    fn seed(&self) -> u64 {
        self.seed.unwrap_or(DEFAULT_SEED)
    }

    fn replay(&self, settings: Settings, watch: &mut Watch) -> Result<Summary, Failure> {
        let mut replay = seam_lab::replay::Replay::new(settings).map_err(failure)?;
        for path in &self.files {
            let (name, input): (String, Box<dyn Read + Send>) = if path.as_os_str() == "-" {
                ("standard input".to_owned(), Box::new(std::io::stdin()))
            } else {
                let name = path.display().to_string();
                let file = File::open(path).map_err(|error| cannot_open(path, error))?;
                (name, Box::new(file))
            };
            replay.feed(&name, watch.progress.track(input), watch).map_err(failure)?;
        }
        Ok(replay.finish())
    }

    fn text(&self, report: &With<'_, Summary>, written: &[PathBuf]) -> String {
        let summary = report.report;
        let lines = Vec::from_iter(summary.policy_metrics.iter().map(line));
        let mut text = comparison::headline(&lines, Chooser::Seam);
        if !text.is_empty() {
            text.push('\n');
        }
        text += &comparison::table(&lines);
        let others = match self.rivals_see.unwrap_or_default() {
            _ if summary.policy_metrics.iter().all(|(policy, _)| *policy == Policy::Seam) => "",
            RivalsSee::Admissible => "The baselines chose from the pools that Seam admits (--rivals-see admissible).\n",
            RivalsSee::Up => {
                "The baselines chose from all pools that are neither quarantined nor full (--rivals-see up).\n"
            }
        };
        text.push_str(&format!(
            "\n{} ({}), {} in {}; profile {}.\n{}{}{others}{}",
            count(summary.replay_requests as usize, "request"),
            classes::counts(summary.strict_requests, summary.tolerant_requests),
            count(summary.replay_rows as usize, "row"),
            count(summary.pools as usize, "pool"),
            summary.profile,
            report.config.map(|config| config.text(summary.profile)).unwrap_or_default(),
            classes::note_for_traces(),
            price::text(summary),
        ));
        if summary.strict_requests == 0 && summary.tolerant_requests > 0 {
            text.push_str("Warning: no workload_type is a strict class, so there are no strict figures.\n");
        }
        if summary.unlisted_alternates > 0 {
            text.push_str(&format!(
                "Note: in {}, alternate_count differs from the number of other rows; the rows were used.\n",
                count(summary.unlisted_alternates as usize, "request")
            ));
        }
        for path in written {
            text.push_str(&format!("wrote {}\n", path.display()));
        }
        text.push_str(match (written.is_empty(), self.rivals_see.unwrap_or_default()) {
            (false, _) => "Next: choices.csv shows which pool each policy chose for a request\n",
            (true, RivalsSee::Admissible) => {
                "Next: --out DIR writes every choice; --rivals-see up lets baselines use pools that Seam rejects\n"
            }
            (true, RivalsSee::Up) => "Next: --out DIR writes every choice\n",
        });
        text
    }
}

fn line((policy, metrics): &(Policy, Metrics)) -> Line<'static> {
    Line {
        chooser: if *policy == Policy::Seam { Chooser::Seam } else { Chooser::Rival(*policy) },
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

/// Checks that a trace can be opened, before any output is written. Skips pipes and other special files, which cannot
/// be opened twice.
fn can_open(path: &Path) -> Result<(), Failure> {
    if path.as_os_str() == "-" {
        return Ok(());
    }
    let found = path.metadata().map_err(|error| cannot_open(path, error))?;
    if found.is_dir() {
        return Err(cannot_open(path, ErrorKind::IsADirectory.into()));
    }
    if found.is_file() {
        File::open(path).map_err(|error| cannot_open(path, error))?;
    }
    Ok(())
}

fn cannot_open(path: &Path, error: std::io::Error) -> Failure {
    Failure::usage(anyhow::anyhow!("{}: {error}", path.display()))
}

fn failure(error: ReplayError) -> Failure {
    match error {
        ReplayError::Sink(error) => Failure::failed(anyhow::anyhow!("choices.csv: {error}")),
        error => Failure::usage(error),
    }
}

/// Receives a replay's results, for the progress line and the output files.
struct Watch {
    files: Option<Files>,
    progress: Progress,
}

impl Sink for Watch {
    fn placed(&mut self, placed: &Placed<'_>) -> std::io::Result<()> {
        self.progress.advance(placed.rows);
        self.files.as_mut().map_or(Ok(()), |files| files.placed(placed))
    }
}
