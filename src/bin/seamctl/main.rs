//! The operator's tool: questions to a running agent, and everything that needs none.

mod ask;
mod certs;
mod compare;
mod decide;
mod decisions;
mod demo;
mod doctor;
mod engines;
mod exit;
mod experiments;
mod files;
mod init;
mod journal;
mod load;
mod mesh;
mod mock_engine;
mod number;
mod orders;
mod output;
mod paint;
mod replay;
mod shell;
mod signals;
mod simulate;
mod table;
mod timeline;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use exit::Failure;

/// Inspects and controls Seam, an OpenAI-compatible gateway for vLLM and SGLang fleets.
/// Try it without a GPU: seamctl demo --gateway
#[derive(Parser)]
#[command(verbatim_doc_comment)]
#[command(name = "seamctl", version = seam::BUILD, max_term_width = 100, arg_required_else_help = true, after_help = exit::STATUSES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a demo on this machine: a KV transfer path turning gray, or with --gateway the gateway in front of mock engines.
    Demo(demo::Demo),
    /// Run a mock vLLM or SGLang engine, to try or test a gateway without a GPU.
    #[command(after_help = mock_engine::EXAMPLES)]
    MockEngine(Box<mock_engine::MockEngine>),
    /// Write this host's configuration and systemd unit, or certificates for a list of hosts.
    #[command(after_help = init::EXAMPLES)]
    Init(init::Init),
    /// The files that come with the programs: alerts, dashboard, unit, Kubernetes manifests.
    Files(files::Files),
    /// What-if: JSON lines that describe pools and their samples in, one decision record a line out.
    Decide(decide::Decide),
    /// Seam beside other policies on a simulated fleet: a request trace, faults, loads.
    Compare(compare::Compare),
    /// The five published experiments: tables, and files with --out.
    Experiments(experiments::Experiments),
    /// Every file of the evidence under outputs/, made again byte for byte.
    Evaluate(experiments::Evaluate),
    /// A recorded request trace, decided again by Seam and its rivals; or journals, played again.
    Replay(replay::Replay),
    /// What agents recorded, read without playing it.
    #[command(subcommand)]
    Journal(journal::Journal),
    /// The published scenarios: what is decided when paths misbehave in a known way.
    Simulate(simulate::Simulate),
    /// The picture of an incident from journals: paths, decisions, members and processes over time.
    Timeline(timeline::Timeline),
    /// What an agent is and does; with --all what is wrong in the mesh, whose fault it is, and what to do.
    Status(mesh::Scope),
    /// The same as `status --all`, kept up to date until interrupted.
    Top(ask::Agent),
    /// List the engines that a gateway routes to, or add or remove one.
    #[command(after_help = engines::EXAMPLES)]
    Engines(engines::Engines),
    /// The members of its mesh.
    Members(ask::Plain),
    /// The paths that it knows, and how well they do.
    Paths(mesh::Scope),
    /// What it decided, the newest first.
    Decisions(decisions::Decisions),
    /// Why a request went where it did, in one line; every host is asked.
    Why(decisions::Explain),
    /// One decision in words: why this path, and why not the others.
    Explain(decisions::Explain),
    /// Ask for a path, as a gateway would.
    Route(decisions::Route),
    /// Leases that an agent granted or holds.
    #[command(subcommand)]
    Lease(ask::Lease),
    /// Send requests to running agents, as gateways and engines would, and count what comes of them.
    Load(load::Load),
    /// Take no new work.
    Drain(orders::Drain),
    /// Take new work again.
    Undrain(orders::Undrain),
    /// Only advise, only observe or enforce for a while, on one host or on all.
    Mode(orders::Mode),
    /// Use a path for nothing for a while.
    TakeOut(orders::TakeOut),
    /// Go by what is measured of a path again.
    PutBack(orders::PutBack),
    /// What this host can do, and what a configuration asks of it that it cannot.
    Doctor(doctor::Doctor),
    /// Print a new cluster secret, with which agents and gateways join one mesh.
    #[command(after_help = certs::SECRET_EXAMPLES)]
    Secret,
    /// A certificate authority and the certificates of agents.
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Completions for a shell, to standard output.
    Completions {
        /// The shell.
        shell: Shell,
    },
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Demo(demo) => on_runtime(demo.run()),
        Command::MockEngine(engine) => on_runtime(engine.run()),
        Command::Init(init) => on_runtime(init.run()),
        Command::Files(files) => files.run(),
        Command::Decide(decide) => decide.run(),
        Command::Compare(compare) => compare.run(),
        Command::Experiments(experiments) => experiments.run(),
        Command::Evaluate(evaluate) => evaluate.run(),
        Command::Replay(replay) => replay.run(),
        Command::Journal(journal) => journal.run(),
        Command::Simulate(simulate) => simulate.run(),
        Command::Timeline(timeline) => timeline.run(),
        Command::Status(mesh::Scope { plain, all: false }) => on_runtime(ask::status(plain)),
        Command::Status(mesh::Scope { plain, all: true }) => on_runtime(mesh::status(plain)),
        Command::Top(agent) => on_runtime(mesh::top(agent)),
        Command::Engines(engines) => on_runtime(engines.run()),
        Command::Members(plain) => on_runtime(ask::members(plain)),
        Command::Paths(mesh::Scope { plain, all: false }) => on_runtime(ask::paths(plain)),
        Command::Paths(mesh::Scope { plain, all: true }) => on_runtime(mesh::paths(plain)),
        Command::Why(which) => on_runtime(which.in_a_line()),
        Command::Decisions(decisions) => on_runtime(decisions.run()),
        Command::Explain(explain) => on_runtime(explain.run()),
        Command::Route(route) => on_runtime(route.run()),
        Command::Lease(lease) => on_runtime(lease.run()),
        Command::Load(load) => on_runtime(load.run()),
        Command::Drain(drain) => on_runtime(drain.run()),
        Command::Undrain(undrain) => on_runtime(undrain.run()),
        Command::Mode(mode) => on_runtime(mode.run()),
        Command::TakeOut(path) => on_runtime(path.run()),
        Command::PutBack(path) => on_runtime(path.run()),
        Command::Doctor(doctor) => on_runtime(doctor.run()),
        Command::Secret => certs::print_secret(),
        Command::Certs(certs) => certs.run(),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "seamctl", &mut script);
            exit::print(&String::from_utf8_lossy(&script))
        }
    }
}

fn on_runtime(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(anyhow::anyhow!("cannot start threads: {error}")))?;
    runtime.block_on(work)
}
