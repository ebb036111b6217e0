//! `seamctl check --worker-urls`: examines engines directly, with the flags that would start a gateway for them.

// Include `seam-agent`'s own flag parsers, so that both programs read a list of engines in the same way.
#[path = "../../seam-agent/cli/discovery.rs"]
mod discovery;
#[path = "../../seam-agent/cli/engines.rs"]
mod engines;

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::builder::ArgPredicate;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use seam_config::Config;
use seam_config::source::ConfigSource;
use seam_config::{EngineUrl, parse_duration};
use seam_router::EngineRole;
use seam_tools::examine::{Examination, UNKNOWN_TOKEN_BYTES, examine};
use serde::Serialize;

use super::fleet_text;
use crate::exit::{Failure, print, print_json};
use crate::shell::quote;
use crate::table::count;
use discovery::DiscoveryFlags;

const SELECTORS: [&str; 3] = ["selector", "prefill_selector", "decode_selector"];
/// The arguments that apply only to a running gateway, each with the error to show if it is combined with a list of
/// engines.
const GATEWAY_ARGUMENTS: [(&str, &str); 6] = [
    ("engine", "ENGINE is for a running gateway; put its URL after --worker-urls"),
    ("agent", "--agent is for a running gateway; leave out either it or the engines"),
    ("quick", "--quick is for a running gateway; leave it out"),
    ("requests", "--requests is for a running gateway; leave it out"),
    ("token_file", "--token-file is for a running gateway; give the engines' key with --set engine.token_file=FILE"),
    ("ca", "--ca is for a running gateway; give the engines' CA with --set engine.ca=FILE"),
];
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args)]
#[command(next_help_heading = "Without a gateway")]
#[command(mut_arg("service_discovery", |arg| arg.default_value_ifs(SELECTORS.map(|id| (id, ArgPredicate::IsPresent, "true")))))]
pub(super) struct Fleet {
    /// Aggregated engines to examine: their output, their speed and their settings.
    #[arg(long, value_name = "URL", num_args = 1..)]
    worker_urls: Vec<String>,
    /// A prefill engine, and optionally its bootstrap port (SGLang, Mooncake); repeatable.
    #[arg(long, value_names = ["URL", "BOOTSTRAP_PORT"], num_args = 1..)]
    prefill: Vec<String>,
    /// Decode engines; repeatable.
    #[arg(long, value_name = "URL", num_args = 1..)]
    decode: Vec<String>,
    /// vLLM's KV connector [default: nixl].
    #[arg(long, value_name = "NAME")]
    kv_connector: Option<String>,
    /// The engines' API key. Other users of this host can see it; --set engine.token_file=FILE avoids that.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    api_key: Option<String>,
    /// Set a key of the gateway's configuration, such as engine.ca=FILE; repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Report what is known after this time, from 10s to 1h.
    #[arg(long, value_name = "TIME", default_value = "55s", value_parser = time_limit)]
    within: Duration,
    #[command(flatten)]
    discovery: DiscoveryFlags,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    examination: &'a Examination,
    seconds: u64,
    gateway_command: &'a str,
}

impl Fleet {
    pub(super) fn is_given(matches: &ArgMatches) -> bool {
        Self::flags().get_arguments().any(|flag| is_typed(matches, flag.get_id().as_str()))
    }

    fn flags() -> Command {
        Self::augment_args(Command::new("check"))
    }

    pub(super) async fn run(self, matches: &ArgMatches, is_json: bool) -> Result<(), Failure> {
        let config = self.config(matches).map_err(|problem| Failure::usage(anyhow!(problem)))?;
        let began = Instant::now();
        let shown = Cell::new(("", began));
        let progress = |step, prompts| {
            let (last_step, at) = shown.get();
            if step != last_step || at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("{:>3} s  {step} ({} so far)", began.elapsed().as_secs(), count(prompts, "prompt"));
                shown.set((step, Instant::now()));
            }
        };
        let examination = &examine(config, self.within, &progress).await.map_err(Failure::usage)?;
        let seconds = began.elapsed().as_secs();
        let gateway_command = &gateway_command(matches, examination);
        if is_json {
            print_json(&Json { examination, seconds, gateway_command })?
        } else {
            print(&fleet_text::text(examination, seconds, gateway_command))?
        }
        match examination.problems.len() {
            0 => Ok(()),
            problems => Err(Failure::failed(anyhow!("found {}", count(problems, "problem")))),
        }
    }

    fn config(&self, matches: &ArgMatches) -> Result<Config, String> {
        if let Some((_, problem)) = GATEWAY_ARGUMENTS.iter().find(|(id, _)| is_typed(matches, id)) {
            return Err((*problem).to_owned());
        }
        let listed = engines::parse(&[
            engines::Flag::new("--worker-urls", EngineRole::Both, &self.worker_urls, matches.indices_of("worker_urls")),
            engines::Flag::new("--prefill", EngineRole::Prefill, &self.prefill, matches.indices_of("prefill")),
            engines::Flag::new("--decode", EngineRole::Decode, &self.decode, matches.indices_of("decode")),
        ]);
        // Fail on a malformed entry, although a gateway would skip it. The check must not pass with an engine left out.
        if !listed.problems.is_empty() {
            return Err(listed.problems.join("\n"));
        }
        let mut settings = self.discovery.settings()?;
        if listed.engines.is_empty() && settings.is_empty() {
            return Err("no engines are given; use --worker-urls, --prefill and --decode, or --selector".to_owned());
        }
        if let Some(warning) = self.discovery.warning() {
            eprintln!("seamctl: {warning}");
        }
        let mut source = ConfigSource::default();
        listed.engines.iter().for_each(|it| source.add_engine(&it.url, it.role, None, it.bootstrap_port));
        let key = self.api_key.as_deref().unwrap_or_default();
        source.read_engine_key(key).map_err(|problem| format!("--api-key: {problem}"))?;
        settings.push(format!("engine.kv_bytes_per_token={UNKNOWN_TOKEN_BYTES}"));
        settings.extend(self.kv_connector.iter().map(|connector| format!("engine.connector={connector}")));
        for setting in settings.iter().chain(&self.set).map(String::as_str).chain(["gateway.output_check=observe"]) {
            source.set(setting).map_err(|problem| format!("--set: {problem}"))?;
        }
        source.load().map_err(|error| error.to_string())
    }
}

fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

fn time_limit(text: &str) -> Result<Duration, &'static str> {
    let limit = parse_duration(text).ok().filter(|limit| (10..=3_600).contains(&limit.as_secs()));
    limit.ok_or("allowed 10s to 1h, with its unit")
}

/// Builds the command that starts a gateway for the listed engines. Faulty engines are left out, unless no engine has
/// passed. The command never contains the engines' API key.
fn gateway_command(matches: &ArgMatches, examination: &Examination) -> String {
    let (faulty, sound): (Vec<_>, Vec<_>) = examination.engines.iter().partition(|engine| engine.is_at_fault);
    let faulty: Vec<EngineUrl> = faulty.iter().filter_map(|engine| engine.url.parse().ok()).collect();
    let mut words = vec!["seam-agent".to_owned()];
    for flag in Fleet::flags().get_arguments().filter(|flag| flag.get_id() != "within") {
        let id = flag.get_id().as_str();
        let name = format!("--{}", flag.get_long().unwrap_or_default());
        if !flag.get_action().takes_values() {
            words.extend(matches.get_flag(id).then_some(name));
            continue;
        }
        for values in matches.get_raw_occurrences(id).into_iter().flatten() {
            let mut values = Vec::from_iter(values.map(|value| value.to_string_lossy().into_owned()));
            if id == "api_key" {
                values = vec!["KEY".to_owned()];
            } else if matches!(id, "worker_urls" | "prefill" | "decode") && !sound.is_empty() {
                values = without(&values, &faulty);
            }
            if !values.is_empty() {
                words.push(name.clone());
                words.extend(values.iter().map(|value| quote(Path::new(value))));
            }
        }
    }
    words.join(" ")
}

/// Removes the `faulty` engines and their bootstrap ports from the values of a flag that lists engines.
fn without(values: &[String], faulty: &[EngineUrl]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut is_faulty = false;
    for word in values.iter().flat_map(|value| value.split([',', ' '])).filter(|word| !word.is_empty()) {
        let is_port = word.parse::<u16>().is_ok() || word.eq_ignore_ascii_case("none");
        if !is_port {
            let url = word.parse().or_else(|_| format!("http://{word}").parse());
            is_faulty = url.is_ok_and(|url| faulty.contains(&url));
        }
        if !is_faulty {
            kept.push(word.to_owned());
        }
    }
    kept
}
