//! The daemon: a gateway, a mesh agent or both, configured by flags, a file or both. It runs until a signal stops it.

mod allocator;
mod banner;
mod cli;
#[cfg(any(feature = "nixl", feature = "ucx"))]
mod foreign;
mod log;
mod notify;
mod reload;

use std::io::{ErrorKind, Write};
use std::num::NonZero;
use std::process::ExitCode;
use std::thread::available_parallelism;

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seam_config::Config;
use seam_daemon::mesh::MeshStartError;
use seam_daemon::reload::files::FileWatcher;
use seam_daemon::{Agent, StartError};
use seam_io::net::NetError;
use seam_types::causes::with_causes;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

use banner::Banner;
use notify::ServiceManager;

fn main() -> ExitCode {
    let mut launch = cli::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    if let Some(pid) = launch.reload {
        return reload::run(pid);
    }
    #[cfg(any(feature = "nixl", feature = "ucx"))]
    foreign::reserve_sighup();
    let config = match launch.source.read_env().and_then(|()| launch.source.load()) {
        Ok(config) => config,
        Err(error) => {
            log::print_line(&error.to_string());
            return ExitCode::from(2);
        }
    };
    if launch.check {
        launch
            .warnings
            .iter()
            .chain(&config.warnings)
            .for_each(|warning| log::print_line(&format!("warning: {warning}")));
        // A closed pipe, as with `| head`, is not an error.
        let _ = std::io::stdout().write_all(config.to_toml().as_bytes());
        return ExitCode::SUCCESS;
    }
    if let Err(error) = allocator::purge_in_background() {
        log::print_line(&format!("seam-agent: failed to start a thread: {error}"));
        return ExitCode::FAILURE;
    }
    if let Err(error) = log::start(launch.log_format, launch.log_level) {
        log::print_line(&format!("seam-agent: {}", with_causes(error.as_ref())));
        return ExitCode::from(2);
    }
    for warning in &launch.warnings {
        tracing::warn!("{warning}");
    }
    raise_fd_limit();
    let banner = Banner::new(&launch.source, &config);
    let status = match run(config, &banner) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!("{}", with_causes(error.as_ref()));
            1
        }
    };
    log::flush();
    seam_daemon::exit(status)
}

fn run(config: Config, banner: &Banner) -> anyhow::Result<()> {
    let runtime = runtime(config.arena.is_some()).context("failed to start the runtime")?;
    let result = runtime.block_on(async {
        // Install all handlers before the agent starts, so that a signal during startup is not lost.
        let mut stop = Stop::listen()?;
        let mut hangup = signal(SignalKind::hangup()).context("failed to install the SIGHUP handler")?;
        let manager = ServiceManager::from_env();
        let name = config.node.name.clone();
        let files = FileWatcher::new(&config);
        let agent = tokio::select! {
            agent = Agent::start_quietly(config) => agent.map_err(with_advice).context("the agent failed to start")?,
            () = stop.requested() => return Ok(()),
        };
        tracing::info!(node = %name, api = %agent.api_addr(), "the agent runs");
        let requests = reload::Listener::from_env();
        manager.ready();
        tokio::select! {
            () = stop.requested() => {}
            () = print_banner(banner, &agent) => {}
            () = reload(&mut hangup, requests, files, &agent, &manager) => {}
            () = feed_watchdog(&agent, &manager) => {}
            () = log::count_lost(agent.metrics()) => {}
        }
        tracing::info!("shutting down once accepted requests have finished; send a second signal to exit immediately");
        tokio::select! {
            () = shut_down(agent, &manager) => Ok(()),
            () = stop.requested() => Err(anyhow::anyhow!("graceful shutdown failed: interrupted by a second signal")),
        }
    });
    // Shut the runtime down with a timeout. Simply dropping it would block forever if a task were reading from a hung
    // file system.
    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
    result
}

/// Shuts the agent down. systemd's timeout is extended only while the gateway finishes its requests, so that systemd
/// still kills the process if a later step hangs.
async fn shut_down(mut agent: Agent, manager: &ServiceManager) {
    manager.stopping();
    tokio::select! {
        biased;
        () = agent.stop_gateway() => {}
        () = manager.keep_extending_timeout() => {}
    }
    agent.shutdown().await;
}

/// Builds the tokio runtime. Unless `TOKIO_WORKER_THREADS` is set, it has one worker fewer than there are CPUs, which
/// leaves a CPU for the mesh. With only one worker, a single-threaded runtime is used, because handoffs between threads
/// make up a quarter of a request's cost. If Seam moves KV bytes itself, the default is at least two workers, because a
/// transfer on the only worker would delay probes too much to measure any path.
fn runtime(moves_bytes: bool) -> std::io::Result<Runtime> {
    let least = if moves_bytes { NonZero::<usize>::MIN.saturating_add(1) } else { NonZero::<usize>::MIN };
    let threads = match std::env::var("TOKIO_WORKER_THREADS") {
        Ok(value) => value.trim().parse().map_err(|_| {
            std::io::Error::other(format!("TOKIO_WORKER_THREADS: found {value:?}, allowed a whole number from 1"))
        })?,
        Err(_) => {
            available_parallelism().ok().and_then(|all| NonZero::new(all.get() - 1)).map_or(least, |all| all.max(least))
        }
    };
    let mut builder = if threads.get() == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(threads.get()).on_thread_park(allocator::collect_if_due).enable_all().build()
}

/// The shutdown signals, SIGTERM and SIGINT.
struct Stop {
    term: Signal,
    int: Signal,
}

impl Stop {
    fn listen() -> anyhow::Result<Self> {
        let term = signal(SignalKind::terminate()).context("failed to install the SIGTERM handler")?;
        let int = signal(SignalKind::interrupt()).context("failed to install the SIGINT handler")?;
        Ok(Self { term, int })
    }

    async fn requested(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.int.recv() => {}
        }
    }
}

/// Prints the banner once the engines have been polled; never returns.
async fn print_banner(banner: &Banner, agent: &Agent) {
    banner.print(agent).await;
    std::future::pending().await
}

/// Reloads the configuration at every SIGHUP or request, and certificates when they change; never returns.
async fn reload(
    hangup: &mut Signal,
    requests: reload::Listener,
    mut files: FileWatcher,
    agent: &Agent,
    manager: &ServiceManager,
) {
    loop {
        tokio::select! {
            Some(()) = hangup.recv() => {
                manager.reloading();
                // The agent logs and counts the result.
                let _ = files.reload_all(agent).await;
                manager.ready();
            }
            request = requests.accept() => request.respond(files.reload_all(agent).await.map(drop)).await,
            () = tokio::time::sleep(FileWatcher::INTERVAL) => files.poll(agent).await,
        }
    }
}

/// Adds advice to the errors that are typical of a second agent on the same host.
fn with_advice(error: StartError) -> anyhow::Error {
    let advice = match &error {
        StartError::Mesh(MeshStartError::Net(NetError::Bind { source, .. }))
            if source.kind() == ErrorKind::AddrInUse =>
        {
            "each agent and gateway on a host needs its own port: --set mesh.bind=0.0.0.0:PORT"
        }
        StartError::Mesh(MeshStartError::NameTaken { .. }) => {
            "each agent and gateway needs its own name: --set node.name=NAME"
        }
        _ => return error.into(),
    };
    anyhow::anyhow!("{error}; {advice}")
}

/// Feeds systemd's watchdog as long as every core (state machine) of the agent keeps making progress. Never returns.
async fn feed_watchdog(agent: &Agent, manager: &ServiceManager) {
    let Some(period) = manager.watchdog_interval() else { return std::future::pending().await };
    let mut interval = tokio::time::interval(period);
    loop {
        interval.tick().await;
        if agent.alive().await {
            manager.alive();
        }
    }
}

/// Raises the soft limit on file descriptors to the hard limit. Each connection and event stream needs one, and the
/// default of 1,024 exists only for programs that use select(2).
fn raise_fd_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, ?current, ?maximum, "failed to raise RLIMIT_NOFILE");
    }
}
