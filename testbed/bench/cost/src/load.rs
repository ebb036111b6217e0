//! The load generator. It prints its result as JSON, and fails at the first request that is not served as intended.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Result;
use crate::chat::Chats;
use crate::pool::Pool;

const TIMEOUT: Duration = Duration::from_secs(60);

/// `Workload` in `workloads.py` describes the fields.
#[derive(Clone, Copy, Deserialize)]
pub struct Options {
    port: u16,
    engine_port: u16,
    is_split: bool,
    clients: u64,
    seconds: f64,
    prompt_bytes: usize,
    chunks: usize,
    interval_ms: Option<u64>,
}

/// The times to the first byte, through the gateway and directly from the decode engine.
#[derive(Default)]
struct Times {
    gateway: Vec<Duration>,
    direct: Vec<Duration>,
}

pub async fn run(options: Options) -> Result<()> {
    let chats = Arc::new(Chats::new(options.prompt_bytes, options.chunks));
    let end = Instant::now() + Duration::try_from_secs_f64(options.seconds)?;
    let mut clients = JoinSet::new();
    for number in 0..options.clients {
        clients.spawn(client(number, options, Arc::clone(&chats), end));
    }
    let mut all = Times::default();
    while let Some(times) = clients.join_next().await {
        let times = times??;
        all.gateway.extend(times.gateway);
        all.direct.extend(times.direct);
    }
    let result = serde_json::json!({
        "requests": all.gateway.len(),
        "first_byte_us": median_us(all.gateway),
        "direct_first_byte_us": median_us(all.direct),
    });
    println!("{result}");
    Ok(())
}

/// Sends one request after the other until `end`, and at least one.
async fn client(number: u64, options: Options, chats: Arc<Chats>, end: Instant) -> Result<Times> {
    // A thousand connections at once would overflow a listener's backlog.
    sleep(Duration::from_millis(number)).await;
    let gateway = Pool::new(options.port);
    let engine = Pool::new(options.engine_port);
    let mut times = Times::default();
    let mut due = Instant::now();
    loop {
        let served = timeout(TIMEOUT, chats.send(&gateway)).await??;
        if options.is_split && !served.is_split {
            return Err("a request was served without the prefill engine".into());
        }
        times.gateway.push(served.first_byte);
        if let Some(interval) = options.interval_ms.map(Duration::from_millis) {
            sleep_until(due + interval / 2).await;
            times.direct.push(timeout(TIMEOUT, chats.send(&engine)).await??.first_byte);
            due += interval;
            sleep_until(due).await;
        }
        if Instant::now() >= end {
            return Ok(times);
        }
    }
}

fn median_us(mut times: Vec<Duration>) -> Option<u128> {
    times.sort_unstable();
    times.get(times.len() / 2).map(Duration::as_micros)
}
