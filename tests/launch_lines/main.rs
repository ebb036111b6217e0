//! Gateways that one command starts in front of mock engines: `seam-agent`, and the demo.
#![cfg(feature = "agent")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test fails by panicking")]

mod certificates;
mod demo;
mod secret;
mod stopping;

#[path = "../support"]
#[allow(dead_code, reason = "each crate uses a part of the shared support")]
mod support {
    pub(crate) mod common;
    pub(crate) mod http;
    pub(crate) mod ports;
}

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use seam_mock::{Engine, Faults, Kind, Leg, Options, Role, expected_text};
use serde_json::{Value, json};
use tempfile::TempDir;

use support::common::until;
use support::http::{call_with_key, get, post};
use support::ports;

const FREE_PORTS: &str = "--port 0 --set api.bind=127.0.0.1:0";

/// A `seam-agent` process, killed when it is dropped.
struct Gateway {
    child: Child,
    /// Holds its `stdout` and `stderr`, and the read-only `home` in which it runs.
    dir: TempDir,
}

impl Gateway {
    fn spawn(line: &str) -> Self {
        Self::spawn_with(line, &[])
    }

    fn spawn_with(line: &str, env: &[(&str, &str)]) -> Self {
        let dir = TempDir::new().unwrap();
        let home = dir.path().join("home");
        fs::create_dir(&home).unwrap();
        fs::set_permissions(&home, Permissions::from_mode(0o555)).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seam-agent"));
        command.args(line.split_whitespace()).current_dir(&home).env_clear().env("HOME", &home).env("TMPDIR", &home);
        command.envs(env.iter().copied());
        let output = |name| File::create(dir.path().join(name)).unwrap();
        let child = command.stdin(Stdio::null()).stdout(output("stdout")).stderr(output("stderr")).spawn().unwrap();
        Self { child, dir }
    }

    /// Starts the process and waits until the whole banner is printed.
    async fn start(line: &str) -> Self {
        Self::start_with(line, &[]).await
    }

    async fn start_with(line: &str, env: &[(&str, &str)]) -> Self {
        let mut gateway = Self::spawn_with(line, env);
        until("the banner is printed", async || {
            assert_eq!(gateway.child.try_wait().unwrap(), None, "{}", gateway.log());
            let banner = gateway.banner();
            let Some((_, engines)) = banner.split_once("\nEngines") else { return banner.starts_with("Agent") };
            let count = engines.split_whitespace().nth(2).and_then(|count| count.parse().ok()).unwrap_or(0);
            engines.matches('\n').count() > count
        })
        .await;
        gateway
    }

    fn banner(&self) -> String {
        fs::read_to_string(self.dir.path().join("stdout")).unwrap()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("stderr")).unwrap()
    }

    /// The URL in the banner's line with this label, without `suffix`.
    fn url(&self, label: &str, suffix: &str) -> String {
        let line = only_line(&self.banner(), label);
        line.split_whitespace().find_map(|word| word.strip_suffix(suffix)).unwrap().to_owned()
    }

    fn origin(&self) -> String {
        self.url("Base URL", "/v1")
    }

    fn engine_line(&self, engine: &Engine) -> String {
        only_line(&self.banner(), &format!(" {} ", engine.url()))
    }

    /// Sends a prompt that is long enough to be split, checks the text, and returns which engines served it.
    async fn complete(&self) -> String {
        let body = json!({"model": "tiny", "prompt": "Once upon a time. ".repeat(200), "max_tokens": 4});
        let reply = post(&self.origin(), "/v1/completions", &body).await.unwrap();
        assert_eq!(reply.status, 200, "{}\n{}", reply.text(), self.log());
        assert_eq!(reply.choice(0), expected_text(&body));
        reply.json()["system_fingerprint"].as_str().unwrap().to_owned()
    }

    /// Waits until `count` engines are up. The banner shows only the first poll, which can time out on a busy machine.
    async fn wait_until_up(&self, count: usize) {
        let api = self.url("Console", "/");
        until("the engines are up", async || {
            let engines = get(&api, "/v1/engines").await.unwrap().json();
            engines.as_array().unwrap().iter().filter(|engine| engine["state"] == "up").count() == count
        })
        .await;
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    async fn exit_code(&mut self) -> Option<i32> {
        until("the process exits", async || self.child.try_wait().unwrap().is_some()).await;
        self.child.wait().unwrap().code()
    }

    async fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code().await, Some(0), "{}", self.log());
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

fn engine(kind: Kind, role: Role) -> Engine {
    Engine::start(Options { kind, role, ..Options::default() }.scale_time(0.0)).unwrap()
}

fn worker() -> Engine {
    engine(Kind::Vllm, Role::Both)
}

#[track_caller]
fn only_line(text: &str, part: &str) -> String {
    let lines: Vec<_> = text.lines().filter(|line| line.contains(part)).collect();
    assert_eq!(lines.len(), 1, "lines with {part:?} in:\n{text}");
    lines[0].to_owned()
}

#[tokio::test]
async fn worker_urls_serve_the_first_request() {
    let ranked = Engine::start(Options { ranks: 4, ..Options::default() }.scale_time(0.0)).unwrap();
    let sglang = engine(Kind::Sglang, Role::Both);
    let gateway = Gateway::start(&format!("{FREE_PORTS} --worker-urls {}/v1 {}", ranked.url(), sglang.address())).await;
    gateway.complete().await;
    assert!(gateway.engine_line(&ranked).ends_with("both  up  vllm, 4 ranks, tiny"), "{}", gateway.banner());
    assert!(gateway.engine_line(&sglang).ends_with("both  up  sglang, 1 rank, tiny"), "{}", gateway.banner());
    assert_eq!(get(&gateway.url("Console", "/"), "/").await.unwrap().status, 200);
}

#[tokio::test]
async fn prefill_and_decode_split_the_first_request() {
    for kind in [Kind::Vllm, Kind::Sglang] {
        let (prefill, decode) = (engine(kind, Role::Prefill), engine(kind, Role::Decode));
        let engines = format!("--prefill {} {} --decode {}", prefill.url(), prefill.address().port(), decode.url());
        let gateway = Gateway::start(&format!("{FREE_PORTS} --pd-disaggregation {engines}")).await;
        gateway.wait_until_up(2).await;
        assert_eq!(gateway.complete().await, format!("{}>{}", prefill.name(), decode.name()), "{kind:?}");
    }
}

#[tokio::test]
async fn a_second_gateway_needs_only_another_port() {
    let worker = worker();
    let line = format!("--port 0 --worker-urls {}", worker.url());
    let (first, second) = (Gateway::start(&line).await, Gateway::start(&line).await);
    first.complete().await;
    second.complete().await;
    let api = second.url("Console", "/");
    assert_ne!(api, first.url("Console", "/"));
    only_line(&second.banner(), &format!("seamctl status --agent {api}"));
    assert_eq!(get(&api, "/v1/status").await.unwrap().status, 200);
}

#[tokio::test]
async fn a_port_in_use_is_a_failure() {
    let first = Gateway::start(FREE_PORTS).await;
    let port = first.origin().rsplit(':').next().unwrap().to_owned();
    let mut second = Gateway::spawn(&format!("{FREE_PORTS} --port {port}"));
    assert_eq!(second.exit_code().await, Some(1));
    assert!(only_line(&second.log(), "the agent failed to start").contains(&port), "{}", second.log());
}

#[tokio::test]
async fn a_gateway_started_by_flags_writes_no_file() {
    let worker = worker();
    let mut gateway = Gateway::start(&format!("{FREE_PORTS} --worker-urls {}", worker.url())).await;
    gateway.complete().await;
    gateway.stop().await;
    // Check the directory too, because root could write to it although it is read-only.
    assert_eq!(fs::read_dir(gateway.dir.path().join("home")).unwrap().count(), 0);
    assert!(!gateway.log().contains("WARN") && !gateway.log().contains("ERROR"), "{}", gateway.log());
}

#[tokio::test]
async fn each_bad_engine_gets_one_line_and_the_others_serve() {
    let (good, loading, dead, not_engine) = (worker(), worker(), worker(), worker());
    let wrong_role = engine(Kind::Sglang, Role::Prefill);
    loading.set_faults(|faults| faults.loading = true);
    dead.kill().await;
    let wrong_path = format!("{}/nothing", not_engine.url());
    let urls = [good.url(), good.url() + "/", loading.url(), dead.url(), wrong_role.url(), wrong_path.clone()];
    let mut gateway = Gateway::start(&format!("{FREE_PORTS} --worker-urls {} htp://typo:1", urls.join(" "))).await;
    assert_eq!(gateway.complete().await, good.name());

    let banner = gateway.banner();
    gateway.engine_line(&good);
    assert!(gateway.engine_line(&loading).contains("still loading"), "{banner}");
    assert!(gateway.engine_line(&dead).contains("the URL is wrong"), "{banner}");
    assert!(gateway.engine_line(&wrong_role).contains("wrong role"), "{banner}");
    assert!(only_line(&banner, &wrong_path).contains("wrong URL"), "{banner}");

    loading.clear_faults();
    gateway.wait_until_up(2).await;
    gateway.stop().await;
    let output = banner + &gateway.log();
    for part in ["duplicate engine", "htp://typo:1", "wrong role", "wrong URL", "the URL is wrong"] {
        only_line(&output, part);
    }
}

#[tokio::test]
async fn round_robin_is_honoured() {
    let workers = [worker(), worker(), worker()];
    let urls = workers.each_ref().map(Engine::url).join(",");
    // Round robin would skip an engine whose first output check is still running.
    let flags = "--policy round_robin --set gateway.output_check=off";
    let gateway = Gateway::start(&format!("{FREE_PORTS} {flags} --worker-urls {urls}")).await;
    gateway.wait_until_up(3).await;
    // Seam's own policy would keep this prompt on the engine that has cached it.
    for _ in 0..9 {
        gateway.complete().await;
    }
    assert_eq!(workers.each_ref().map(|worker| worker.legs(Leg::Aggregated)), [3, 3, 3]);
}

#[tokio::test]
async fn flags_of_other_routers_are_honoured_or_logged() {
    let worker = worker();
    let flags = "--policy cache_aware --cb-failure-threshold 3 --disable-circuit-breaker --prometheus-port 0";
    let mut gateway = Gateway::start(&format!("{FREE_PORTS} {flags} --log-level warn --decode {}", worker.url())).await;
    assert_eq!(get(&gateway.url("Metrics", "/metrics"), "/metrics").await.unwrap().status, 200);
    gateway.stop().await;
    only_line(&gateway.log(), "cached prefixes");
    only_line(&gateway.log(), "circuit breaker");
    assert!(!gateway.log().contains("INFO"), "{}", gateway.log());
}

#[tokio::test]
async fn an_unsupported_flag_is_a_usage_error() {
    let mut gateway = Gateway::spawn(&format!("{FREE_PORTS} --tenant-api-key hunter2"));
    assert_eq!(gateway.exit_code().await, Some(2));
    assert!(!only_line(&gateway.log(), "gateway.token_file").contains("hunter2"));
    assert_eq!(gateway.banner(), "");
}

#[tokio::test]
async fn the_api_key_may_come_from_the_environment_and_the_flag_wins() {
    for (flag, key, other) in [("", "one", "two"), ("--api-key two", "two", "one")] {
        let gateway = Gateway::start_with(&format!("{FREE_PORTS} {flag}"), &[("SEAM_API_KEY", "one")]).await;
        for (sent, status) in [("", 401), (other, 401), (key, 200)] {
            let reply = call_with_key(&gateway.origin(), hyper::Method::GET, "/workers", sent).await.unwrap();
            assert_eq!(reply.status, status, "{flag} {sent}");
        }
    }
}

#[tokio::test]
async fn an_empty_gateway_takes_workers_only_if_allowed() {
    let worker = worker();
    let add =
        async |gateway: &Gateway| post(&gateway.origin(), "/workers", &json!({"url": worker.url()})).await.unwrap();
    let closed = Gateway::start(FREE_PORTS).await;
    assert!(matches!(add(&closed).await.status, 401 | 403));

    let open = Gateway::start(&format!("{FREE_PORTS} --allow-worker-changes")).await;
    let reply = add(&open).await;
    assert!((200..300).contains(&reply.status), "{}", reply.text());
    open.wait_until_up(1).await;
    assert_eq!(open.complete().await, worker.name());
}

#[tokio::test]
async fn sighup_reloads_the_file_and_keeps_the_flags() {
    let (in_flags, in_file, dir) = (worker(), worker(), TempDir::new().unwrap());
    let (path, base) = (dir.path().join("seam.toml"), mesh_config(&dir));
    fs::write(&path, &base).unwrap();
    let gateway = Gateway::start(&format!("--config {} --worker-urls {}", path.display(), in_flags.url())).await;
    gateway.wait_until_up(1).await;

    fs::write(&path, format!("{base}[[engines]]\nurl = \"{}\"\n", in_file.url())).unwrap();
    gateway.signal(Signal::HUP);
    gateway.wait_until_up(2).await;
    gateway.complete().await;
}

#[tokio::test]
async fn sighup_without_a_file_reloads_the_keys() {
    let (worker, dir) = (worker(), TempDir::new().unwrap());
    let keys = dir.path().join("keys");
    fs::write(&keys, "alice first-key-0123456789\n").unwrap();
    let flags = format!("--set gateway.token_file={} --worker-urls {}", keys.display(), worker.url());
    let gateway = Gateway::start(&format!("{FREE_PORTS} {flags}")).await;
    let status = async || {
        let request = hyper::Request::get("/v1/models").header("authorization", "Bearer second-key-0123456789");
        support::http::open(&gateway.origin(), request.body(Default::default()).unwrap()).await.unwrap().status()
    };
    assert_eq!(status().await, 401);

    fs::write(&keys, "alice second-key-0123456789\n").unwrap();
    gateway.signal(Signal::HUP);
    until("the new key works", async || status().await == 200).await;
}

#[tokio::test]
async fn a_file_without_direct_engines_prints_nothing() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("seam.toml");
    fs::write(&path, mesh_config(&dir)).unwrap();
    let mut gateway = Gateway::spawn(&format!("--config {}", path.display()));
    until("the agent is running", async || gateway.log().contains("the agent runs")).await;
    gateway.stop().await;
    assert_eq!(gateway.banner(), "");
}

#[tokio::test]
async fn sigterm_works_while_the_first_poll_hangs() {
    let faults = Faults { hang: true, ..Faults::default() };
    let hung = Engine::start(Options { faults, ..Options::default() }).unwrap();
    let mut gateway = Gateway::spawn(&format!("{FREE_PORTS} --worker-urls {}", hung.url()));
    until("the engine is polled", async || hung.connections() > 0).await;
    gateway.stop().await;
}

/// A gateway that is the only member of its mesh.
fn mesh_config(dir: &TempDir) -> String {
    format!(
        "[node]\nname = \"g0\"\nroles = [\"router\"]\ndata_dir = \"{}/data\"\n[mesh]\nbind = \"127.0.0.1:0\"\n\
         [tls]\ndev = true\n[api]\nbind = \"127.0.0.1:0\"\n[gateway]\nbind = \"127.0.0.1:0\"\nnotice = \"0s\"\n",
        dir.path().display()
    )
}
