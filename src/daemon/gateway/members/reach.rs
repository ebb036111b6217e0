//! Tests that this gateway can connect to the engines that agents report. An agent polls over loopback, so its report
//! says nothing about the network route that requests take. The test is a bare TCP connection, which causes no work and
//! no log line in the engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use seam_config::EngineUrl;
use seam_router::Input;
use seam_types::model::NodeName;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::actors::handles::Cores;

/// The interval between rounds. Each round tests the engines that are new or have failed, and every tenth round tests
/// all.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const ROUNDS_PER_SWEEP: u32 = 10;
/// The connect timeout, which is long enough to retransmit one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive failures after which an engine is reported as unreachable. If the engine has simply died,
/// its agent reports the death before this number is reached.
const FAILURES_TO_REPORT: u32 = 3;
const MAX_CONNECTING: usize = 64;

/// Tests the connections in rounds, and reports the unreachable engines. Never returns.
pub(super) async fn watch(cores: Arc<Cores>) {
    let mut failures = BTreeMap::<(NodeName, String), u32>::new();
    let mut reported = BTreeMap::new();
    for round in (0..ROUNDS_PER_SWEEP).cycle() {
        sleep(ROUND_INTERVAL).await;
        let before = std::mem::take(&mut failures);
        let mut due = Vec::new();
        for engine in cores.router.read(|fleet, _| fleet.reported_engines()) {
            if round == 0 || before.get(&engine) != Some(&0) {
                due.push(engine.clone());
            }
            failures.insert(engine, 0);
        }
        let tests = stream::iter(due).map(|engine| async move { (connect(&engine.1).await, engine) });
        let mut unreachable = BTreeMap::new();
        for (result, engine) in tests.buffer_unordered(MAX_CONNECTING).collect::<Vec<_>>().await {
            let Err(error) = result else { continue };
            let count = before.get(&engine).map_or(1, |count| count.saturating_add(1));
            if count >= FAILURES_TO_REPORT {
                if !reported.contains_key(&engine.0) {
                    tracing::warn!(engine = %engine.0, url = engine.1, error, "failed to connect to an engine that is up");
                }
                unreachable.insert(engine.0.clone(), error);
            }
            failures.insert(engine, count);
        }
        if unreachable != reported {
            cores.router.report(Input::Unreachable(unreachable.clone()));
            reported = unreachable;
        }
    }
}

async fn connect(url: &str) -> Result<(), String> {
    let url: EngineUrl = url.parse().map_err(|_| "invalid URL")?;
    match timeout(CONNECT_TIMEOUT, TcpStream::connect((url.host().trim_matches(['[', ']']), url.port()))).await {
        // The gateway's own lack of sockets says nothing about the engine.
        Ok(Err(error))
            if matches!(
                error.raw_os_error(),
                Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::EADDRNOTAVAIL)
            ) =>
        {
            Ok(())
        }
        Ok(result) => result.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err(format!("timeout after {} s", CONNECT_TIMEOUT.as_secs())),
    }
}
