//! `seamctl replay`: runs recorded traces or journals through the policies again.

mod agents;
mod comparison;
pub(crate) mod dynamo;
mod files;
mod import;
mod journal;
mod paths;
mod post_mortem;
mod price;
mod progress;
pub(crate) mod routing;
mod trace;
mod whatif;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use seam_config::PolicyConfig;
use seam_io::trace::dynamo::DynamoTrace;
use seam_lab::replay::files::has_journals;
use seam_lab::replay::retrial::Rules;
use seam_lab::replay::routing::ClassChanges;
use seam_lab::timeline::parse_time;
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::Profile;

use crate::exit::Failure;
use crate::number::integer;
pub(crate) use journal::{OTHER_FORMATS, open_beside};

/// The default for `--seed`.
const DEFAULT_SEED: u64 = 1;
/// The flags that ask for something other than the report on a journal.
const NOT_A_REPORT: [&str; 8] = ["policies", "profile", "config", "set", "explain", "at", "trace", "verify"];

/// The flags of `seamctl replay`.
#[derive(Args)]
pub(crate) struct Replay {
    /// CSV request traces, read as one sequence; `-` is standard input. Or the journals of agents and gateways, or the
    /// request trace of Dynamo's frontend, as files or directories. The kind, and gzip, are detected from the content.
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
#[derive(Clone, Copy, ValueEnum)]
enum RivalsSee {
    Admissible,
    Up,
}

impl Replay {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if let Some(trace) = DynamoTrace::find(&self.files) {
            let why = "does not apply to Dynamo's request trace, which takes --workers, --explain and --json";
            self.refuse(|flag| flag != "--explain", why)?;
            return dynamo::run(&trace, self.workers.as_deref(), self.explain.as_deref(), self.json);
        }
        if self.workers.is_some() {
            return Err(dynamo::workers_without_trace());
        }
        if self.reads_journals()? {
            self.refuse(|flag| flag == "--out", "applies only to CSV traces, but the inputs are journals")?;
            return journal::run(&self);
        }
        let of_traces = ["--policy", "--profile", "--config", "--rivals-see", "--seed", "--out"];
        self.refuse(|flag| !of_traces.contains(&flag), "applies only to journals, but the inputs are CSV traces")?;
        trace::run(&self)
    }

    /// Fails if a flag is given for which `is_wrong` is true. `why` follows the flag's name in the message.
    fn refuse(&self, is_wrong: impl Fn(&str) -> bool, why: &str) -> Result<(), Failure> {
        let flags = [
            ("--policy", !self.policies.is_empty()),
            ("--profile", self.profile.is_some()),
            ("--config", self.config.is_some()),
            ("--set", !self.set.is_empty()),
            ("--rivals-see", self.rivals_see.is_some()),
            ("--seed", self.seed.is_some()),
            ("--out", self.out.is_some()),
            ("--verify", self.verify),
            ("--explain", self.explain.is_some()),
            ("--at", self.at.is_some()),
            ("--from", self.from.is_some()),
            ("--to", self.to.is_some()),
            ("--trace", self.requests.trace().is_some()),
        ];
        match flags.into_iter().find(|(flag, is_given)| *is_given && is_wrong(flag)) {
            Some((flag, _)) => Err(usage(format!("{flag} {why}"))),
            None => Ok(()),
        }
    }

    /// Whether the files are journals rather than CSV traces. A mix of both is an error, and so is a file that cannot
    /// be opened.
    fn reads_journals(&self) -> Result<bool, Failure> {
        let mut journal = None;
        let mut trace = None;
        for path in &self.files {
            let is_journal = path.as_os_str() != "-" && has_journals(path).map_err(|error| cannot_open(path, error))?;
            if is_journal { &mut journal } else { &mut trace }.get_or_insert(path.display());
        }
        if let (Some(journal), Some(trace)) = (&journal, trace) {
            let advice = "give either journals or CSV traces";
            return Err(usage(format!("{journal} contains journals but {trace} does not; {advice}")));
        }
        Ok(journal.is_some())
    }

    /// The rules of `--profile` and `--config`, and the class limits of `--set`.
    fn rules(&self) -> Result<Rules, Failure> {
        let file = self.config.as_deref().map(PolicyConfig::load).transpose();
        let mut rules = Rules::new(self.profile, file.map_err(|error| usage(format!("--config {error}")))?);
        for setting in self.class_settings() {
            rules.classes.set(setting).map_err(|why| usage(format!("--set: {why}")))?;
        }
        Ok(rules)
    }

    /// The values of `--set` that change a limit of a class.
    fn class_settings(&self) -> impl Iterator<Item = &String> {
        self.set.iter().filter(|setting| ClassChanges::accepts(setting))
    }

    fn rivals_see(&self, default: Choosable) -> Choosable {
        match self.rivals_see {
            Some(RivalsSee::Admissible) => Choosable::AdmissibleOnly,
            Some(RivalsSee::Up) => Choosable::UpAndNotFull,
            None => default,
        }
    }

    fn seed(&self) -> u64 {
        self.seed.unwrap_or(DEFAULT_SEED)
    }
}

fn usage(message: impl Into<String>) -> Failure {
    Failure::usage(anyhow::anyhow!(message.into()))
}

fn cannot_open(path: &Path, error: std::io::Error) -> Failure {
    usage(format!("{}: {error}", path.display()))
}
