//! Agents that run as separate processes, so that they can be signalled, stopped and killed.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use seam_cores::policy::record::DecisionRecord;
use seam_tools::client::{Client, ClientError};
use seam_types::api::{LeaseLine, MemberLine, PathLine, RouteRequest, Status, TransferReport, TransferRequest};
use seam_types::model::{Checksum, Extent, Lease, LeaseId, PathState};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::common::wait_timeout;
pub(crate) use super::common::{request, until};
use super::ports;

/// A directory and a mesh shared by some agents.
pub(crate) struct Site {
    dir: TempDir,
    seed: SocketAddr,
}

/// The settings that differ between agents.
#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    /// Whether this is the site's first agent, which is the seed for the others.
    pub(crate) first: bool,
    /// Extra lines for the `[decode]` section; `None` for a prefill host.
    pub(crate) decode: Option<&'a str>,
    /// Extra lines for the `[api]` section.
    pub(crate) api: &'a str,
    /// The `[tls]` section, in place of a throwaway CA.
    pub(crate) tls: Option<&'a str>,
    /// Further sections.
    pub(crate) more: &'a str,
    /// Timing settings for the machine's speed.
    pub(crate) pace: Pace,
    /// The rail's backend and its settings.
    pub(crate) rail: &'a str,
    pub(crate) arena_bytes: u64,
}

/// Mesh and probe timing.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// The value of `mesh.size`.
    size: &'static str,
    /// The lines of the `[probe]` section.
    probe: &'static str,
}

impl Pace {
    pub(crate) const DEFAULT: Self = Self { size: "local", probe: "interval = \"50ms\"" };
    /// A few small probes, for tests that need samples but do not depend on a path's health state.
    pub(crate) const SPARSE: Self = Self { size: "local", probe: "interval = \"250ms\"\nbulk = \"0B\"" };
    /// So few probes that a host never considers itself frozen. Set `stale_after_ms` and `fresh_ms` to three hours.
    pub(crate) const UNPROBED: Self = Self { size: "local", probe: "interval = \"1h\"\nbulk = \"0B\"" };
    /// Slow timing for emulated machines. With the usual timing, an emulated machine would declare members dead and do
    /// nothing but probe.
    pub(crate) const EMULATED: Self = Self { size: "wan", probe: "interval = \"250ms\"\nbulk = \"1MiB\"" };
    /// As [`EMULATED`](Self::EMULATED), for three hosts: more probes would overload a slow machine.
    pub(crate) const EMULATED_RARE: Self = Self { size: "wan", probe: "interval = \"1s\"\nbulk = \"1MiB\"" };
    /// As [`EMULATED`](Self::EMULATED), with only small probes.
    pub(crate) const EMULATED_SMALL: Self = Self { size: "wan", probe: "interval = \"250ms\"\nbulk = \"0B\"" };
}

const MOCK: &str = "backend = \"mock\"";

impl Setup<'_> {
    pub(crate) const PREFILL: Self = Self {
        first: false,
        decode: None,
        api: "",
        tls: None,
        more: "",
        pace: Pace::DEFAULT,
        rail: MOCK,
        arena_bytes: 4 << 20,
    };
    pub(crate) const DECODE: Self = Self { first: true, decode: Some("max_sessions = 4"), ..Self::PREFILL };
}

/// One agent; killed when it is dropped.
pub(crate) struct Process {
    pub(crate) name: String,
    pub(crate) api: SocketAddr,
    pub(crate) client: Client,
    pub(crate) config: PathBuf,
    log: PathBuf,
    env: Vec<(String, String)>,
    child: Child,
}

impl Site {
    pub(crate) fn new() -> Self {
        Self { dir: TempDir::new().unwrap(), seed: ports::free() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) async fn start(&self, name: &str, setup: Setup<'_>) -> Process {
        self.start_with(name, setup, &[]).await
    }

    /// Starts an agent with extra environment variables, and waits until its API is reachable.
    pub(crate) async fn start_with(&self, name: &str, setup: Setup<'_>, env: &[(&str, &str)]) -> Process {
        let mut process = self.spawn(name, setup, env);
        process.wait_for_api().await;
        process
    }

    /// Starts an agent without waiting, for one that may fail to start.
    pub(crate) fn spawn(&self, name: &str, setup: Setup<'_>, env: &[(&str, &str)]) -> Process {
        self.spawn_into(name, setup, env, &self.path().join(format!("{name}.log")))
    }

    /// As [`spawn`](Self::spawn), logging to `log`.
    pub(crate) fn spawn_into(&self, name: &str, setup: Setup<'_>, env: &[(&str, &str)], log: &Path) -> Process {
        let api = ports::free();
        let config = self.path().join(format!("{name}.toml"));
        std::fs::write(&config, self.text(name, api, setup)).unwrap();
        let env: Vec<_> = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let child = launch(&config, log, &env);
        let client = Client::new(&format!("http://{api}"), None).unwrap();
        Process { name: name.to_owned(), api, client, config, log: log.to_owned(), env, child }
    }

    fn text(&self, name: &str, api: SocketAddr, setup: Setup<'_>) -> String {
        let dir = self.path().display();
        let (mesh, seeds) = match setup.first {
            true => (self.seed, String::new()),
            false => (ports::free(), format!("\"{}\"", self.seed)),
        };
        let role = if setup.decode.is_some() { "decode" } else { "prefill" };
        let bytes = setup.arena_bytes;
        let decode = setup.decode.map_or(String::new(), |part| {
            format!("[decode]\npool = \"pool-{name}\"\nkv_bytes = \"{bytes}B\"\n{part}\n")
        });
        let tls = setup.tls.map_or(format!("dev = true\ndev_dir = \"{dir}/ca\""), str::to_owned);
        let Setup { api: api_part, more, pace: Pace { size, probe }, rail: backend, .. } = setup;
        let rail = ports::free();
        format!(
            "[node]\nname = \"{name}\"\nroles = [\"{role}\"]\ndata_dir = \"{dir}/{name}\"\n\
             [mesh]\nbind = \"{mesh}\"\nseeds = [{seeds}]\nsize = \"{size}\"\n[tls]\n{tls}\n\
             [api]\nbind = \"{api}\"\n{api_part}\n\
             [[rails]]\nname = \"r0\"\nbind = \"{rail}\"\nbandwidth_gbps = 8\n{backend}\n\
             [probe]\n{probe}\n[arena]\npath = \"{dir}/{name}.arena\"\nsize = \"{bytes}B\"\n{decode}{more}\n"
        )
    }
}

fn launch(config: &Path, log: &Path, env: &[(String, String)]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_seam-agent"))
        .args(["--log-format", "json", "--config"])
        .arg(config)
        .env_remove("NOTIFY_SOCKET")
        .env_remove("RUST_LOG")
        .envs(env.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::options().create(true).append(true).open(log).unwrap())
        .spawn()
        .unwrap()
}

impl Process {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGSTOP and waits until all its threads have stopped.
    pub(crate) async fn stop(&self) {
        self.signal(Signal::STOP);
        let stopped = |task: std::io::Result<std::fs::DirEntry>| {
            let stat = std::fs::read_to_string(task.unwrap().path().join("stat")).unwrap();
            stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'))
        };
        until(&format!("{} has stopped", self.name), async || {
            std::fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap().all(stopped)
        })
        .await;
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Restarts an exited agent with the same name, files and addresses.
    pub(crate) async fn restart(&mut self) {
        self.relaunch();
        self.wait_for_api().await;
    }

    /// As [`restart`](Self::restart), without waiting, for one that may fail to start.
    pub(crate) fn relaunch(&mut self) {
        assert!(!self.is_running(), "{} is still running", self.name);
        self.child = launch(&self.config, &self.log, &self.env);
        self.client = Client::new(&format!("http://{}", self.api), None).unwrap();
    }

    /// Waits until the process has exited.
    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(start.elapsed() < wait_timeout(), "timed out waiting for {} to exit:\n{}", self.name, self.log());
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Whether the process is still running.
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until its API is reachable. Panics if the process exits first.
    pub(crate) async fn wait_for_api(&mut self) {
        until(&format!("{} accepts API connections", self.name), async || {
            let ended = self.child.try_wait().unwrap();
            assert!(ended.is_none(), "{} exited before its API was reachable: {ended:?}", self.name);
            tokio::net::TcpStream::connect(self.api).await.is_ok()
        })
        .await;
    }

    /// The log of all its incarnations.
    pub(crate) fn log(&self) -> String {
        if !self.log.is_file() {
            return "(the log is not a regular file)".to_owned();
        }
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Replaces the first `from` in its configuration file with `to`.
    pub(crate) fn rewrite(&self, from: &str, to: &str) {
        let before = std::fs::read_to_string(&self.config).unwrap();
        assert!(before.contains(from), "{from} is not in\n{before}");
        std::fs::write(&self.config, before.replacen(from, to, 1)).unwrap();
    }

    /// Its anonymous memory in use, in bytes.
    pub(crate) fn rss_anon(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// The number of its open file descriptors.
    pub(crate) fn descriptors(&self) -> u64 {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count() as u64
    }

    pub(crate) async fn status(&self) -> Status {
        self.client.get("/v1/status").await.unwrap()
    }

    pub(crate) async fn leases(&self) -> Vec<LeaseLine> {
        self.client.get("/v1/leases").await.unwrap()
    }

    /// This agent's view of a member, if it considers the member alive.
    pub(crate) async fn alive(&self, node: &str) -> Option<MemberLine> {
        let members: Vec<MemberLine> = self.client.get("/v1/members").await.unwrap();
        members.into_iter().find(|member| member.node.as_str() == node && member.state == "alive")
    }

    /// The current value of a metric series.
    pub(crate) async fn metric(&self, series: &str) -> Option<f64> {
        let text = self.client.text("/metrics").await.unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ').map(str::to_owned))?;
        value.parse().ok()
    }

    /// Waits until this host has a full window of samples of each path and all are healthy.
    pub(crate) async fn settled(&self, paths: usize) {
        until(&format!("{}: {paths} healthy paths", self.name), async || {
            let lines: Vec<PathLine> = self.client.get("/v1/paths").await.unwrap();
            lines.len() == paths
                && lines.iter().all(|l| l.health.sample_count >= 10 && l.health.state == PathState::Healthy)
        })
        .await;
    }

    pub(crate) async fn route(&self, request: &RouteRequest) -> Result<DecisionRecord, ClientError> {
        self.client.post("/v1/route", request).await
    }

    pub(crate) async fn leased(&self, request: &RouteRequest) -> LeaseId {
        self.granted(request).await.id
    }

    /// Routes until a lease is granted. On a slow machine, a decode host may miss the timeout of a lease request.
    pub(crate) async fn granted(&self, request: &RouteRequest) -> Lease {
        let mut lease = None;
        until(&format!("{} is granted a lease", self.name), async || {
            lease = self.route(request).await.unwrap().lease;
            lease.is_some()
        })
        .await;
        lease.unwrap()
    }

    pub(crate) async fn transfer(&self, lease: &LeaseId, bytes: u64) -> Result<TransferReport, ClientError> {
        let blocks = vec![Extent { offset: 0, bytes }];
        self.client
            .post(
                "/v1/transfers",
                &TransferRequest { lease: lease.clone(), blocks, chunk: None, checksum: Some(Checksum::Blake3) },
            )
            .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.name, self.log());
        }
    }
}
