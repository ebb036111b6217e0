//! `seamctl demo --gateway` and `seamctl engines`, run as a user would. Nothing here asserts a timing.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_router::EngineRole;
use seam_tools::client::Client;
use serde_json::{Value, json};

fn seamctl(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    for name in ["SEAM_AGENT", "SEAM_TOKEN_FILE", "SEAM_CA", "RUST_LOG"] {
        command.env_remove(name);
    }
    command.args(args).stdin(Stdio::null());
    command
}

struct Output {
    status: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Output {
    #[track_caller]
    fn text(self) -> String {
        assert_eq!(self.status, Some(0), "{}{}", self.stdout, self.stderr);
        self.stdout
    }

    #[track_caller]
    fn json(self) -> Value {
        serde_json::from_str(&self.text()).unwrap()
    }

    #[track_caller]
    fn assert_fails(self, status: i32, message: &str) {
        assert_eq!((self.status, &*self.stdout), (Some(status), ""), "{}", self.stderr);
        assert!(self.stderr.contains(message), "{}", self.stderr);
    }
}

/// Runs on another thread, so that the gateway and the engines of this runtime keep serving.
async fn run(args: &[&str]) -> Output {
    let mut command = seamctl(args);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Output { status: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn the_demo_avoids_faults_and_keeps_serving_until_interrupted() {
    let mut command = seamctl(&["demo", "--gateway", "--keep", "--json"]);
    let mut demo = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(demo.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let report: Value = serde_json::from_str(&line).unwrap();

    let phases = report["phases"].as_array().unwrap();
    assert_eq!(Vec::from_iter(phases.iter().map(|phase| &phase["phase"])), ["healthy", "slow", "killed", "garbled"]);
    let served = |side: &Value, engine: &str| side["served_by"][engine].as_u64().unwrap_or(0);
    for phase in phases {
        let (seam, baseline) = (&phase["seam"], &phase["round_robin"]);
        assert_eq!(seam["requests"], baseline["requests"]);
        assert!(seam["requests"].as_u64().unwrap() >= 50, "{phase}");
        assert_eq!(seam["failed"], 0, "{phase}");
        for times in ["first_token_ms", "per_token_ms", "response_ms"] {
            assert!(seam[times]["p95"].is_number() && baseline[times]["p50"].is_number(), "{phase}");
        }
        if phase["phase"] == "healthy" {
            assert!(seam["cache_hit_rate"].as_f64().unwrap() > baseline["cache_hit_rate"].as_f64().unwrap(), "{phase}");
        } else if phase["phase"] == "garbled" {
            assert!(seam["wrong"].is_number() && baseline["wrong"].as_u64().unwrap() > 0, "{phase}");
        } else {
            assert!(served(seam, "engine-2") < served(baseline, "engine-2"), "{phase}");
        }
    }
    assert_eq!(served(&phases[2]["seam"], "engine-3") + served(&phases[2]["round_robin"], "engine-3"), 0);

    assert!(report["evidence"].as_str().unwrap().starts_with("engine-4 gives wrong output"), "{report}");

    let api = report["endpoints"]["api"].as_str().unwrap();
    let explained = run(&["explain", report["explain"]["request_id"].as_str().unwrap(), "--agent", api]).await.text();
    assert!(explained.starts_with(report["explain"]["text"].as_str().unwrap()), "{explained}");
    assert!(Client::new(api, None).unwrap().text("/").await.unwrap().contains("<html"));
    let origin = report["endpoints"]["base_url"].as_str().unwrap().strip_suffix("/v1").unwrap();
    let body = json!({"model": "tiny", "messages": [{"role": "user", "content": "Hello"}]});
    let response: Value = Client::new(origin, None).unwrap().post("/v1/chat/completions", &body).await.unwrap();
    assert_eq!(response["choices"][0]["message"]["content"], seam_mock::expected_text(&body));

    let pid = rustix::process::Pid::from_child(&demo.0);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(demo.0.wait().unwrap().code(), Some(0));
}

#[tokio::test]
async fn options_of_the_other_demo_are_refused() {
    run(&["demo", "--gateway", "--requests", "5"]).await.assert_fails(2, "cannot be used with");
    run(&["demo", "--targets", "--verbose"]).await.assert_fails(2, "cannot be used with");
    run(&["demo", "--targets", "--gateway"]).await.assert_fails(2, "cannot be used with");
}

/// A gateway with one engine, named `first`, and the URL of its control API.
async fn gateway(engine: &seam_mock::Engine) -> (Agent, String) {
    let mut source = ConfigSource::default();
    source.port = Some(0);
    source.set("api.bind=127.0.0.1:0").unwrap();
    source.add_engine(&engine.url().parse().unwrap(), EngineRole::Both, Some("first"), None);
    let agent = Agent::start(source.load().unwrap()).await.unwrap();
    agent.first_statuses(Duration::from_secs(30)).await;
    let api = format!("http://{}", agent.api_addr());
    (agent, api)
}

#[tokio::test]
async fn engines_are_listed_added_and_removed() {
    let first = seam_mock::Engine::start(seam_mock::Options { ranks: 2, ..seam_mock::Options::default() }).unwrap();
    let options = seam_mock::Options {
        role: seam_mock::Role::Decode,
        api_key: Some("secret".into()),
        ..seam_mock::Options::default()
    };
    let second = seam_mock::Engine::start(options).unwrap();
    let (agent, api) = gateway(&first).await;
    let engines = async |args: &[&str]| run(&[&["engines"], args, &["--agent", &api]].concat()).await;

    let table = engines(&[]).await.text();
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..7], ["first", "both", "up", "vllm", "tiny", "2/2", "0"], "{table}");
    assert!(run(&["status", "--agent", &api]).await.text().contains("1 engine: 1 up"));

    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "secret\n").unwrap();
    let key_file = key.path().to_str().unwrap();
    let added = engines(&["add", &second.url(), "--role", "decode", "--key-file", key_file, "--json"]).await.json();
    assert_eq!((&added["role"], &added["state"], &added["models"]), (&json!("decode"), &json!("up"), &json!(["tiny"])));
    assert_eq!(engines(&["--json"]).await.json().as_array().unwrap().len(), 2);

    // Flags also work before the subcommand.
    let removed = run(&["engines", "--agent", &api, "--json", "remove", &second.url()]).await.json();
    assert_eq!(removed["changed"], true);
    assert!(engines(&["remove", "first"]).await.text().contains("first"));
    assert!(engines(&[]).await.text().starts_with("No engines."));
    assert!(run(&["status", "--agent", &api]).await.text().starts_with("Not serving: the gateway has no engines."));

    second.kill().await;
    let added = engines(&["add", &second.url()]).await.text();
    assert!(added.contains("its state is dead") && added.contains("refused"), "{added}");
    agent.shutdown().await;
}

#[tokio::test]
async fn bad_engine_changes_fail_and_change_nothing() {
    let first = seam_mock::Engine::start(seam_mock::Options::default()).unwrap();
    let (agent, api) = gateway(&first).await;
    let engines = async |args: &[&str]| run(&[&["engines"], args, &["--agent", &api]].concat()).await;
    let (url, empty) = (first.url(), tempfile::NamedTempFile::new().unwrap());

    engines(&["add", &url]).await.assert_fails(1, "409");
    engines(&["add", "not a url"]).await.assert_fails(2, "url");
    engines(&["add", &url, "--role", "router"]).await.assert_fails(2, "prefill, decode, both");
    engines(&["add", &url, "--bootstrap-port", "0"]).await.assert_fails(2, "1 to 65535");
    engines(&["add", &url, "--key-file", "no/such/file"]).await.assert_fails(2, "--key-file no/such/file");
    engines(&["add", &url, "--key-file", empty.path().to_str().unwrap()]).await.assert_fails(2, "the file is empty");
    engines(&["remove", "second"]).await.assert_fails(1, "no engine has the name or URL second");
    assert_eq!(engines(&["--json"]).await.json().as_array().unwrap().len(), 1);
    agent.shutdown().await;
}
