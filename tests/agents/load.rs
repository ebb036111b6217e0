//! `seamctl load` against agents that run as separate processes.

use std::process::{Child, Command, Stdio};

use seam_types::api::Done;

use crate::support::process::{Process, Setup, Site, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn load(agents: &[&Process], more: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(["load", "--json", "--kv-scale", "0.0001"]).args(more);
    for agent in agents {
        command.args(["--agent", &format!("http://{}", agent.api)]);
    }
    for name in ["SEAM_AGENT", "SEAM_TOKEN_FILE"] {
        command.env_remove(name);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits for the process to exit. Returns its exit code, its summary and its stderr.
async fn wait_for_exit(child: Child) -> (Option<i32>, Value, String) {
    let output = tokio::task::spawn_blocking(|| child.wait_with_output().unwrap()).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default(), stderr)
}

fn number(summary: &Value, field: &str) -> u64 {
    summary[field].as_u64().unwrap_or_else(|| panic!("no {field} in {summary}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn load_releases_every_delivery_and_prints_its_summary_on_a_signal() {
    let site = Site::new();
    let d0 =
        site.start("d0", Setup { decode: Some("max_sessions = 64\nengine.kind = \"static\""), ..Setup::DECODE }).await;
    let p0 = site.start("p0", Setup::PREFILL).await;
    p0.settled(1).await;

    let (status, summary, stderr) =
        wait_for_exit(load(&[&p0, &d0], &["--rate", "40", "--duration", "1s", "--hold", "50ms", "--mix", "batch=1"]))
            .await;
    assert_eq!((status, stderr.as_str()), (Some(0), ""), "{summary}");
    assert_eq!(number(&summary, "requests"), 40, "{summary}");
    for field in ["shed", "unanswered", "failed", "left"] {
        assert_eq!(number(&summary, field), 0, "{field}: {summary}");
    }
    assert_eq!(number(&summary, "refused") + number(&summary, "delivered"), 40, "{summary}");
    assert!(number(&summary, "delivered") > 0, "{summary}");
    assert_eq!(number(&summary, "released"), number(&summary, "delivered"), "{summary}");
    assert_eq!(summary["classes"]["batch"]["requests"], 40, "{summary}");

    let endless = load(&[&p0, &d0], &["--speedup", "20", "--hold", "1h", "--mix", "batch=1"]);
    until("a session is held", async || d0.leases().await.iter().any(|lease| lease.state == "delivered")).await;
    kill_process(Pid::from_child(&endless), Signal::TERM).unwrap();
    let (status, summary, stderr) = wait_for_exit(endless).await;
    assert_eq!((status, stderr.as_str()), (Some(0), ""), "{summary}");
    assert_eq!(number(&summary, "released"), number(&summary, "delivered"), "{summary}");
    until("no lease is left", async || d0.leases().await.is_empty() && p0.leases().await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn load_ends_the_sessions_left_by_unanswered_attempts() {
    let site = Site::new();
    // With a static engine, nothing else ends a session.
    let d0 =
        site.start("d0", Setup { decode: Some("max_sessions = 64\nengine.kind = \"static\""), ..Setup::DECODE }).await;
    let p0 = site.start("p0", Setup { more: "[transfer]\nbudget = \"2s\"\n", ..Setup::PREFILL }).await;
    p0.settled(1).await;
    let _: Done = p0.client.put("/v1/faults", &json!({"rail": "r0", "mode": "unanswered"})).await.unwrap();

    let endless = load(&[&p0, &d0], &["--rate", "4", "--duration", "1s", "--hold", "1h", "--mix", "batch=1"]);
    until("bytes have arrived", async || d0.leases().await.iter().any(|lease| lease.state == "delivered")).await;
    let (_, summary, _) = wait_for_exit(endless).await;
    assert_eq!((number(&summary, "delivered"), number(&summary, "left")), (0, 0), "{summary}");
    assert!(number(&summary, "failed") > 0, "{summary}");
    until("no lease is left", async || d0.leases().await.is_empty() && p0.leases().await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_needs_a_prefill_host_and_a_trace_that_can_be_read() {
    let site = Site::new();
    let d0 = site.start("d0", Setup::DECODE).await;
    let (status, _, stderr) = wait_for_exit(load(&[&d0], &[])).await;
    assert_eq!(status, Some(2));
    assert!(stderr.contains("found no prefill host"), "{stderr}");
    let p0 = site.start("p0", Setup::PREFILL).await;
    let (status, _, stderr) = wait_for_exit(load(&[&p0], &["--trace", "no-such-trace"])).await;
    assert_eq!(status, Some(2));
    assert!(stderr.contains("no-such-trace"), "{stderr}");
}
