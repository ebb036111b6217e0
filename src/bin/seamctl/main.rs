//! The operator's CLI: commands that query or control a running agent, and offline tools.

mod certs;
mod check;
mod compare;
mod decide;
mod decisions;
mod demo;
mod doctor;
mod engines;
mod exit;
mod experiments;
mod files;
mod findings;
mod help;
mod init;
mod journal;
mod load;
mod mesh;
mod mock_engine;
mod number;
mod orders;
mod output;
mod paint;
mod query;
mod replay;
mod shell;
mod signals;
mod simulate;
mod status;
mod table;
mod targets;
mod timeline;
mod traffic;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use exit::Failure;

/// Inspects and controls Seam, an OpenAI-compatible gateway for vLLM and SGLang fleets.
/// Try it without a GPU: seamctl demo --targets
#[derive(Parser)]
#[command(verbatim_doc_comment)]
#[command(name = "seamctl", version = seam_journal::BUILD, max_term_width = 100, arg_required_else_help = true, after_help = exit::STATUSES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a demo on this machine: a gray failure of a KV transfer path, or with --targets or --gateway the gateway in
    /// front of mock engines.
    Demo(demo::Demo),
    /// Run a mock vLLM or SGLang engine, to try or test a gateway without a GPU.
    #[command(after_help = mock_engine::EXAMPLES)]
    MockEngine(Box<mock_engine::MockEngine>),
    /// Write this host's configuration and systemd unit, or certificates for a list of hosts.
    #[command(after_help = init::EXAMPLES)]
    Init(init::Init),
    /// Write the bundled files: alerts, dashboard, systemd unit, Kubernetes manifests.
    Files(files::Files),
    /// Decide offline: read pools and their samples as JSON lines, and print a decision record for each.
    Decide(decide::Decide),
    /// Compare Seam with other policies on a simulated fleet, given a request trace, faults and loads.
    Compare(compare::Compare),
    /// Run the five published experiments; print tables, and write files with --out.
    Experiments(experiments::Experiments),
    /// Regenerate the evaluation results under outputs/, byte for byte.
    Evaluate(experiments::Evaluate),
    /// Report what happened from journals, or replay them or a trace against other policies.
    Replay(replay::Replay),
    /// Print or verify agents' journals without replaying them.
    #[command(subcommand)]
    Journal(journal::Journal),
    /// Run the published scenarios, which show the decisions for known path faults.
    Simulate(simulate::Simulate),
    /// Draw an incident timeline from journals: paths, decisions, members and processes.
    Timeline(timeline::Timeline),
    /// Show whether a gateway or agent is serving, and what is wrong; with --all, for the whole mesh.
    Status(status::StatusFlags),
    /// Show `status --all`, updated live until interrupted.
    Top(query::Agent),
    /// List the engines that a gateway routes to, or add or remove one.
    #[command(after_help = engines::EXAMPLES)]
    Engines(engines::Engines),
    /// Find engines that are wrong, slow or unlike their peers; or have a running gateway check their output.
    #[command(after_help = check::EXAMPLES)]
    Check(Box<check::Check>),
    /// List the members of the mesh.
    Members(query::QueryFlags),
    /// List the network paths and their health.
    Paths(mesh::Scope),
    /// List recent routing decisions, newest first.
    Decisions(decisions::Decisions),
    /// Say in one sentence where a request went, and what took its time; queries every host.
    Why(decisions::Lookup),
    /// Explain where a request went, where its time went, and what was avoided and why.
    Explain(decisions::Explain),
    /// Ask an agent to choose a KV transfer path, as a gateway would.
    Route(decisions::Route),
    /// List or release the leases that an agent granted or holds.
    #[command(subcommand)]
    Lease(query::Lease),
    /// Send requests to running agents, as gateways and engines would, and summarise the results.
    Load(load::Load),
    /// Stop sending new work to a host.
    Drain(orders::Drain),
    /// Return a drained host to service.
    Undrain(orders::Undrain),
    /// Switch one host or all hosts to observe, advise or enforce mode temporarily.
    Mode(orders::Mode),
    /// Take a path out of service temporarily.
    TakeOut(orders::TakeOut),
    /// Return a path to service, subject to its measured health.
    PutBack(orders::PutBack),
    /// Check this host's capabilities, and whether they meet a configuration's requirements.
    Doctor(doctor::Doctor),
    /// Print a new cluster secret, with which agents and gateways join one mesh.
    #[command(after_help = certs::SECRET_EXAMPLES)]
    Secret,
    /// Create a CA and issue agent certificates.
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Print shell completions to standard output.
    Completions {
        /// The shell.
        shell: Shell,
    },
}

fn main() -> ExitCode {
    let matches =
        help::with_groups(Cli::command()).get_matches_from(query::with_agent_flags_last(std::env::args_os().collect()));
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match run(cli.command, matches.subcommand().map_or(&matches, |(_, of_command)| of_command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn run(command: Command, matches: &ArgMatches) -> Result<(), Failure> {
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
        Command::Status(status) => on_runtime(status.run()),
        Command::Top(agent) => on_runtime(mesh::top(agent)),
        Command::Engines(engines) => on_runtime(engines.run()),
        Command::Check(check) => on_runtime(check.run(matches)),
        Command::Members(flags) => on_runtime(query::members(flags)),
        Command::Paths(mesh::Scope { flags, all: false }) => on_runtime(query::paths(flags)),
        Command::Paths(mesh::Scope { flags, all: true }) => on_runtime(mesh::paths(flags)),
        Command::Why(which) => on_runtime(which.why()),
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
        .map_err(|error| Failure::failed(anyhow::anyhow!("failed to start the runtime: {error}")))?;
    runtime.block_on(work)
}
