//! `seamctl mock-engine` as a process, and its faults over HTTP.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use hyper::Method;
use serde_json::{Value, json};

use crate::engines::expected_text;
use crate::mesh::{PLAIN, plain, with};
use crate::support::common::until;
use crate::support::http::{Reply, get, json_request, open, post};

/// A mock engine process, killed on drop.
struct Process {
    child: Child,
    url: String,
}

impl Process {
    fn start(flags: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
        command.args(["mock-engine", "--port", "0", "--time-scale", "0"]).args(flags.split(' '));
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (mut process, mut line) = (Self { child, url: String::new() }, String::new());
        BufReader::new(process.child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("mock engine "), "{line}");
        process.url = line.split_whitespace().last().unwrap().to_owned();
        process
    }

    async fn post(&self, path: &str, body: &Value) -> Reply {
        post(&self.url, path, body).await.unwrap()
    }

    async fn status(&self, path: &str) -> Option<u16> {
        get(&self.url, path).await.ok().map(|reply| reply.status)
    }

    async fn put_faults(&self, faults: Value) -> Reply {
        let mut request = json_request("/mock/faults", &faults);
        *request.method_mut() = Method::PUT;
        open(&self.url, request).await.unwrap().read_to_end().await.unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        self.child.wait().unwrap();
    }
}

#[tokio::test]
async fn kv_moves_between_processes_and_is_lost_in_a_restart() {
    let (mut prefill, decode) = (Process::start("--role prefill --name p"), Process::start("--role decode --name d"));
    let decode_leg = async || {
        let leg =
            prefill.post(PLAIN, &with(plain(0), &json!({"kv_transfer_params": {"do_remote_decode": true}}))).await;
        with(plain(0), &json!({"kv_transfer_params": leg.json()["kv_transfer_params"]}))
    };
    let reply = decode.post(PLAIN, &decode_leg().await).await;
    assert_eq!((reply.choice(0), &reply.json()["system_fingerprint"]), (expected_text(&plain(0)), &json!("p>d")));
    let stats = get(&prefill.url, "/mock/stats").await.unwrap().json();
    assert_eq!([&stats["kv"]["fetched"], &stats["ranks"][0]["requests"]], [1, 1]);

    let body = decode_leg().await;
    assert_eq!(prefill.post("/mock/restart", &json!({"after": 1})).await.status, 400);
    assert_eq!(prefill.post("/mock/restart", &json!({"after_ms": 20})).await.status, 200);
    until("the engine has restarted", async || prefill.status("/health").await == Some(200)).await;
    assert_eq!(decode.post(PLAIN, &body).await.status, 500);

    assert_eq!(prefill.post("/mock/kill", &json!({})).await.status, 200);
    until("the engine has exited", async || prefill.child.try_wait().unwrap().is_some()).await;
    assert_eq!(prefill.child.wait().unwrap().code(), Some(1));
}

#[tokio::test]
async fn faults_are_set_for_the_engine_or_one_rank_and_bad_ones_change_nothing() {
    let engine = Process::start(r#"--ranks 2 --faults {"loading":true}"#);
    assert_eq!([engine.status("/health").await, engine.status("/v1/models").await], [Some(503); 2]);
    engine.put_faults(json!({})).await;
    let set = engine.put_faults(json!({"rank": 1, "error_status": 429})).await.json();
    for (faults, message) in [
        (json!({"rank": 2}), "rank: found 2, allowed 0 to 1"),
        (json!({"rank": "all"}), "rank: found"),
        (json!({"slow": -1}), "slow: found -1, allowed 0 to 10000"),
        (json!({"stall": "yes"}), "stall: invalid type"),
        (json!({"error_status": 200}), "allowed 400 to 599"),
        (json!({"slow_fetch_ms": {"p": u64::MAX}}), "0 to 3600000 ms"),
        (json!({"slow_link": {"p": 0.5}}), "slow_link: allowed at most 256 engines, with 1 to 10000 each"),
        (json!({"stal": true}), "unknown field `stal`, expected one of `slow`, `stall`"),
        (json!([]), "expected a JSON object"),
    ] {
        let reply = engine.put_faults(faults).await;
        assert!(reply.status == 400 && reply.text().contains(message), "{}", reply.text());
    }
    assert_eq!(get(&engine.url, "/mock/faults").await.unwrap().json(), set);
    assert_eq!([engine.post(PLAIN, &plain(0)).await.status, engine.post(PLAIN, &plain(0)).await.status], [200, 429]);
    assert_eq!(engine.status("/v1/models").await, Some(200));

    engine.put_faults(json!({"hang": true})).await;
    assert_eq!(engine.put_faults(json!({"unhealthy": true})).await.status, 200, "a hung engine can be woken");
    assert_eq!(engine.status("/health").await, Some(503));
}
