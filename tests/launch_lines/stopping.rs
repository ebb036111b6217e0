//! Signals, and what a gateway remembers after them.

use std::os::unix::net::UnixDatagram;

use rustix::process::Signal;
use seam_mock::{Engine, Leg};
use serde_json::json;
use tempfile::TempDir;

use crate::support::common::{until, wait_timeout};
use crate::support::http::{get, post};
use crate::support::ports;
use crate::{FREE_PORTS, Gateway, worker};

/// A gateway with one request that its engine does not answer.
async fn stalled(flags: &str, env: &[(&str, &str)]) -> (Gateway, Engine) {
    let engine = worker();
    let line = format!("{FREE_PORTS} --worker-urls {} --set gateway.output_check=off {flags}", engine.url());
    let gateway = Gateway::start_with(&line, env).await;
    gateway.wait_until_up(1).await;
    engine.set_faults(|faults| faults.stall = true);
    let origin = gateway.origin();
    tokio::spawn(async move { post(&origin, "/v1/completions", &json!({"model": "tiny", "prompt": "Once"})).await });
    until("the engine has the request", async || engine.legs(Leg::Aggregated) == 1).await;
    (gateway, engine)
}

#[tokio::test]
async fn systemds_timeout_is_extended_until_a_second_signal_ends_the_wait() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(wait_timeout())).unwrap();
    let (mut gateway, _engine) = stalled("", &[("NOTIFY_SOCKET", path.to_str().unwrap())]).await;
    gateway.signal(Signal::TERM);
    let extension = "EXTEND_TIMEOUT_USEC=30000000";
    for expected in ["READY=1", &format!("STOPPING=1\n{extension}"), extension, extension] {
        let mut buffer = [0; 200];
        let count = socket.recv(&mut buffer).unwrap();
        assert_eq!(String::from_utf8_lossy(&buffer[..count]), expected);
    }
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.exit_code().await, Some(1));
}

#[tokio::test]
async fn the_other_routers_grace_period_limits_the_wait() {
    let (mut gateway, _engine) = stalled("--shutdown-grace-period-secs 1", &[]).await;
    gateway.stop().await;
}

#[tokio::test]
async fn a_lone_gateway_remembers_its_own_drain_and_no_other() {
    let engine = worker();
    let home = TempDir::new().unwrap();
    let start = async |port: u16| {
        let line = format!("--port {port} --set api.bind=127.0.0.1:0 --worker-urls {}", engine.url());
        Gateway::start_with(&line, &[("HOME", home.path().to_str().unwrap())]).await
    };
    let port = ports::free().port();
    let mut gateway = start(port).await;
    assert_eq!(home.path().read_dir().unwrap().count(), 0, "nothing is written before the first order");
    for (action, ttl, is_drained) in [("drain", Some("1h"), true), ("undrain", None, false)] {
        let host = format!("127.0.0.1-{}", engine.address().port());
        let order = json!({"action": action, "host": host, "ttl": ttl, "reason": "new fans"});
        let reply = post(&gateway.url("Console", "/"), "/v1/orders", &order).await.unwrap();
        assert!(reply.status == 200 && reply.json().get("warnings").is_none(), "{}", reply.text());
        gateway.signal(Signal::KILL);
        gateway.exit_code().await;
        assert!(!is_draining(&start(ports::free().port()).await).await);
        gateway = start(port).await;
        assert_eq!(is_draining(&gateway).await, is_drained);
    }
    assert!(home.path().join(".local/state/seam/gateways").is_dir());
}

async fn is_draining(gateway: &Gateway) -> bool {
    get(&gateway.url("Console", "/"), "/v1/engines").await.unwrap().json()[0]["draining"] == true
}
