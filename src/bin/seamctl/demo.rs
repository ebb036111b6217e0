//! `seamctl demo`: path selection on one machine, or with `--targets` or `--gateway` the gateway in front of mock
//! engines.

mod chat;
mod client;
mod deployment;
mod gateway;
mod targets;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use seam_io::trace::KvModel;
use seam_tools::demo::noise::Noise;
use seam_tools::demo::run::{Audience, start, summary};
use seam_tools::demo::{DECODE, DemoError, Options, PREFILL, Progress, REQUESTS, SPEEDUP};

use crate::exit::{Failure, print};
use crate::number::{integer, number};
use crate::paint;
use crate::shell;
use crate::signals::stop_on_signals;

const PATH_DEMO_FLAGS: [&str; 8] =
    ["prefill", "decode", "trace", "model", "requests", "speedup", "journal_dir", "verbose"];

/// The flags of `seamctl demo`.
#[derive(Args)]
#[command(group = ArgGroup::new("of_gateway").conflicts_with_all(PATH_DEMO_FLAGS))]
pub(crate) struct Demo {
    /// Show latency targets instead: chats beside a batch job and on a gray KV path, with Seam and with round robin.
    #[arg(long, group = "of_gateway")]
    targets: bool,
    /// Show the gateway instead: mock engines, conversations and faults, with Seam and with round robin.
    #[arg(long, group = "of_gateway")]
    gateway: bool,
    /// Prefill hosts, 1 to 8.
    #[arg(
        long,
        value_name = "N",
        default_value_t = Options::default().prefill,
        allow_negative_numbers = true,
        value_parser = integer(PREFILL)
    )]
    prefill: usize,
    /// Decode hosts, 1 to 16.
    #[arg(
        long,
        value_name = "N",
        default_value_t = Options::default().decode,
        allow_negative_numbers = true,
        value_parser = integer(DECODE)
    )]
    decode: usize,
    /// A request trace (Mooncake, Qwen-Bailian, Azure, BurstGPT, ServeGen or Dynamo) [default: a built-in stream].
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// The model that determines the KV bytes per token.
    #[arg(long, value_name = "NAME", default_value_t = Options::default().model)]
    model: KvModel,
    /// Requests to send, 1 to 100000; fewer if the trace has fewer [default: 500, or fewer on a slow machine].
    #[arg(
        long,
        value_name = "N",
        allow_negative_numbers = true,
        value_parser = integer(REQUESTS)
    )]
    requests: Option<usize>,
    /// Playback speed relative to the trace, 0.1 to 10000 [default: 20, or less on a slow machine].
    #[arg(long, value_name = "X", allow_negative_numbers = true, value_parser = number(SPEEDUP))]
    speedup: Option<f64>,
    /// The random seed.
    #[arg(
        long,
        value_name = "N",
        default_value_t = Options::default().seed,
        allow_negative_numbers = true,
        value_parser = integer(0..=u64::MAX)
    )]
    seed: u64,
    /// Keep each host's journal in a subdirectory of this one, for `seamctl replay` and `seamctl timeline`.
    #[arg(long, value_name = "DIR")]
    journal_dir: Option<PathBuf>,
    /// Keep the demo running for inspection, until interrupted.
    #[arg(long)]
    keep: bool,
    /// Also print the counters of every second, and the tables by class.
    #[arg(long)]
    verbose: bool,
    /// Print the summary as one JSON object; progress goes to standard error.
    #[arg(long)]
    json: bool,
}

/// The flags that apply with `--targets` and `--gateway`.
struct GatewayOptions {
    seed: u64,
    keep: bool,
    json: bool,
}

impl Demo {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if let Ok(filter) = std::env::var("RUST_LOG") {
            let filter = tracing_subscriber::EnvFilter::new(filter);
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
        }
        let stop = stop_on_signals()?;
        let gateway_options = GatewayOptions { seed: self.seed, keep: self.keep, json: self.json };
        if self.targets {
            return targets::run(gateway_options, &stop).await;
        }
        if self.gateway {
            return gateway::run(gateway_options, &stop).await;
        }
        let noise = Noise::measure().await;
        let requests = if self.speedup.is_some() { Options::default().requests } else { noise.requests() };
        let options = Options {
            prefill: self.prefill,
            decode: self.decode,
            trace: self.trace,
            model: self.model,
            requests: self.requests.unwrap_or(requests),
            speedup: self.speedup.unwrap_or_else(|| noise.speedup()),
            seed: self.seed,
            journal_dir: self.journal_dir,
        };
        let journals = options.journal_dir.as_deref().map(shell::quote);
        let on_progress = |step: &Progress| print_progress(step, self.verbose);
        let audience = Audience { on_progress: &on_progress, on_story: &|line| progress(&line, false) };
        let run = start(&options, &stop, audience).await.map_err(|error| {
            clear_progress_line();
            match error {
                DemoError::BadOption { .. } | DemoError::Trace(_) => Failure::usage(error),
                error => Failure::failed(error),
            }
        })?;
        let passed = run.report.passed();
        let text = if self.json {
            serde_json::to_string(&run.report).map_err(Failure::failed)? + "\n"
        } else {
            summary(&run, self.verbose, paint::colour(), self.keep, journals.as_deref())
        };
        clear_progress_line();
        if self.keep {
            // Wait only if the addresses were printed. If standard output is closed, nobody can learn them.
            let mut out = std::io::stdout().lock();
            if out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_ok() {
                drop(out);
                stop.cancelled().await;
            }
            run.shutdown().await;
        } else {
            // Shut down first, because printing to a closed pipe exits the process.
            run.shutdown().await;
            print(&text)?;
        }
        if passed { Ok(()) } else { Err(Failure::failed(anyhow::anyhow!("the demo did not pass; see the summary"))) }
    }
}

/// Clears the transient progress line on a terminal.
fn clear_progress_line() {
    if paint::can_overwrite_line() {
        eprint!("\r\x1b[K");
    }
}

/// Prints a progress event. Unless `verbose` is set, the periodic counters are shown only on a terminal, where the next
/// line overwrites them.
fn print_progress(step: &Progress, verbose: bool) {
    if verbose || !step.is_passing() || paint::can_overwrite_line() {
        progress(step, step.is_passing());
    }
}

/// Writes a line to standard error. On a terminal, a transient line is overwritten by the next.
fn progress(progress: &impl Display, is_transient: bool) {
    let mut out = std::io::stderr().lock();
    // A failure to write progress does not stop the demo.
    let _ = match (paint::can_overwrite_line(), is_transient) {
        (true, true) => write!(out, "\r\x1b[K{progress}"),
        (true, false) => writeln!(out, "\r\x1b[K{progress}"),
        (false, _) => writeln!(out, "{progress}"),
    }
    .and_then(|()| out.flush());
}
