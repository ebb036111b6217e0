//! Measures the delay that a gateway adds to many slow streams. A mock engine sends each client one token per second.
//!
//! `cargo bench --bench streams -- [--streams N] [--seconds S] [--direct]`
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

mod agents;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use seam_mock::{Engine, Options, Role};
use seam_types::stats::quantile;

use agents::{Agent, Mesh, load, until};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// Streams started per second.
const RATE: u64 = 500;
const TIME_PER_TOKEN: Duration = Duration::from_secs(1);

/// State shared by all streams.
#[derive(Default)]
struct Shared {
    open: AtomicUsize,
    is_measuring: AtomicBool,
    /// Token delays in milliseconds.
    delays: Mutex<Vec<f64>>,
    broken: AtomicUsize,
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let number = |name: &str, default: u64| {
        let at = arguments.iter().position(|argument| argument == name);
        at.map_or(default, |at| arguments[at + 1].parse().unwrap())
    };
    let (streams, seconds) = (number("--streams", 9_900), number("--seconds", 30));
    let is_direct = arguments.iter().any(|argument| argument == "--direct");

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mock = runtime.block_on(async { engine() });
    let engine = mock.address();
    let (mesh, gateway) = (Mesh::new("local"), agents::ports::free());
    let more = format!(
        "[engine]\nurl = \"http://{engine}\"\n[decode]\nmax_sessions = 60000\n[gateway]\nbind = \"{gateway}\"\n"
    );
    let agent = mesh.agent("g0", "decode", true, &more);
    until("the gateway knows its engine", || agent.get("/metrics").contains("seam_gateway_engines{state=\"up\"} 1"));
    println!("load {}, the idle gateway: {:.1} MB", load(), megabytes(&agent));

    let shared = Arc::new(Shared::default());
    let target = if is_direct { engine } else { gateway };
    runtime.block_on(async {
        let mut begin = tokio::time::interval(Duration::from_secs(1) / RATE as u32);
        for _ in 0..streams {
            begin.tick().await;
            let shared = shared.clone();
            tokio::spawn(async move {
                if listen(target, &shared).await.is_none() {
                    shared.broken.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        while shared.open.load(Ordering::Relaxed) + shared.broken.load(Ordering::Relaxed) < streams as usize {
            sleep(Duration::from_millis(50)).await;
        }
        sleep(2 * TIME_PER_TOKEN).await;
        let (cpu, memory) = (agent.cpu_s(), megabytes(&agent));
        shared.is_measuring.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(seconds)).await;
        shared.is_measuring.store(false, Ordering::Relaxed);
        let busy = (agent.cpu_s() - cpu) / seconds as f64;
        let mut delays = std::mem::take(&mut *shared.delays.lock().unwrap());
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| quantile(&mut delays, share).unwrap());
        println!(
            "{} streams, {} broken, {} tokens in {seconds} s; \
             token delay in ms: p50 {p50:.1}, p99 {p99:.1}, max {max:.1}",
            shared.open.load(Ordering::Relaxed),
            shared.broken.load(Ordering::Relaxed),
            delays.len(),
        );
        println!(
            "the gateway: {:.0} % of a core, {memory:.0} MB, {:.0} MB at the end",
            busy * 100.0,
            megabytes(&agent)
        );
    });
}

fn megabytes(agent: &Agent) -> f64 {
    agent.rss_anon() as f64 / 1e6
}

/// Reads a stream to its end. Returns `None` if it breaks.
async fn listen(target: SocketAddr, shared: &Shared) -> Option<()> {
    let stream = TcpStream::connect(target).await.ok()?;
    let handshake = hyper::client::conn::http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.ok()?;
    tokio::spawn(connection);
    let body = br#"{"model": "tiny", "prompt": "Once", "stream": true}"#;
    let request = Request::post("/v1/completions").header("host", "gateway");
    let request = request.header("content-type", "application/json").body(Full::from(Bytes::from_static(body)));
    let mut response = sender.send_request(request.unwrap()).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    shared.open.fetch_add(1, Ordering::Relaxed);
    while let Some(frame) = response.frame().await {
        let data = frame.ok()?.into_data().ok()?;
        let now = UNIX_EPOCH.elapsed().ok()?.as_micros() as u64;
        if shared.is_measuring.load(Ordering::Relaxed) {
            let text = std::str::from_utf8(&data).unwrap();
            let sent: u64 = text.split_once("\"sent_us\":")?.1.split_once('}')?.0.parse().ok()?;
            shared.delays.lock().unwrap().push(now.saturating_sub(sent) as f64 / 1e3);
        }
    }
    None
}

/// A mock engine with capacity for all streams, which stamps each token with the time at which it was sent.
fn engine() -> Engine {
    let options = Options {
        role: Role::Decode,
        token_time: TIME_PER_TOKEN,
        // Longer than any run.
        output_tokens: 4_000,
        max_seqs: 65_536,
        kv_tokens: 1 << 28,
        timestamps: true,
        ..Options::default().scale_time(0.0)
    };
    Engine::start(options).unwrap()
}
