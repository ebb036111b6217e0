//! Stand-ins for vLLM engines with NIXL: the same routes, answers and metrics, and the same ways to end.
//!
//! As strict as the real ones at their worst: KV that another request may have overwritten by now always has.
#![allow(dead_code, reason = "each test uses a part")]

mod answer;
mod ask;
mod cache;
pub(crate) mod client;
mod fabric;
mod life;
mod metrics;
mod run;
mod seen;
mod serve;
mod text;
mod typed;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::StatusCode;
use tokio::net::TcpSocket;
use tokio::sync::watch;

#[allow(unused_imports, reason = "each test uses a part")]
pub(crate) use ask::Leg;
#[allow(unused_imports, reason = "each test uses a part")]
pub(crate) use fabric::{Fabric, HELD_FOR};
use life::Life;
#[allow(unused_imports, reason = "each test uses a part")]
pub(crate) use seen::Seen;
#[allow(unused_imports, reason = "each test uses a part")]
pub(crate) use text::{expected_text, expected_texts};

/// What an engine is and how fast.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The first is the one in its metrics.
    pub(crate) models: Vec<String>,
    /// For each 1,000 characters of a prompt.
    pub(crate) prefill: Duration,
    /// For each token of an answer after the first.
    pub(crate) token: Duration,
    /// Of an answer whose request does not say.
    pub(crate) answer_tokens: usize,
    pub(crate) kv_tokens: usize,
    pub(crate) block_tokens: usize,
    pub(crate) kv_bytes_per_token: usize,
    /// Whether the beginning of a prompt takes no time once it was computed. Real engines do so; without it every
    /// request takes as long as the first.
    pub(crate) prefix_cache: bool,
    /// How long a connection may be idle. A real engine closes it after 5 s; the timer is nothing for a paused clock.
    pub(crate) keep_alive: Option<Duration>,
    /// `--api-key`.
    pub(crate) key: Option<String>,
    /// `--kv-transfer-config`: without it what another engine computed is computed again.
    pub(crate) has_connector: bool,
    pub(crate) version: &'static str,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            models: vec!["tiny".to_owned()],
            prefill: Duration::from_millis(2),
            token: Duration::from_millis(1),
            answer_tokens: 16,
            kv_tokens: 65_536,
            block_tokens: 16,
            kv_bytes_per_token: 36_864,
            prefix_cache: false,
            keep_alive: None,
            key: None,
            has_connector: true,
            version: "0.32.0",
        }
    }
}

impl Options {
    fn blocks(&self) -> usize {
        self.kv_tokens / self.block_tokens
    }
}

/// One engine: prefill, decode or alone, as each request wants it. Ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Engine {
    core: Arc<Core>,
    /// Keeps the port while nobody listens there.
    _port: TcpSocket,
}

/// What outlives the engine's process.
#[derive(Debug)]
struct Core {
    address: SocketAddr,
    options: Options,
    fabric: Fabric,
    switches: watch::Sender<Switches>,
    seen: Mutex<seen::Book>,
    life: Mutex<Arc<Life>>,
}

/// What a test has done to an engine.
#[derive(Clone, Debug)]
struct Switches {
    hang: bool,
    refuse: Option<StatusCode>,
    sick: bool,
    stall: bool,
    asleep: bool,
    busy: (u64, u64),
    slow: f64,
    /// Engines from which each fetch takes so long.
    far: BTreeMap<String, Duration>,
}

impl Engine {
    /// An engine at a port of its own, which answers when this returns.
    pub(crate) async fn start(fabric: &Fabric, options: Options) -> Self {
        assert!(options.blocks() > 0 && !options.models.is_empty(), "{options:?}");
        let port = socket(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let address = port.local_addr().unwrap();
        let switches = Switches {
            hang: false,
            refuse: None,
            sick: false,
            stall: false,
            asleep: false,
            busy: (0, 0),
            slow: 1.0,
            far: BTreeMap::new(),
        };
        let life = Mutex::new(Arc::new(Life::new(fabric, &options)));
        let (switches, seen) = (watch::Sender::new(switches), Mutex::default());
        let core = Arc::new(Core { address, options, fabric: fabric.clone(), switches, seen, life });
        serve::listen(&core, socket(address));
        Self { core, _port: port }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.core.address
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.core.address)
    }

    /// As SIGKILL: when this returns, its connections are broken, its KV is gone, and the port refuses.
    pub(crate) async fn kill(&self) {
        self.core.life().kill().await;
    }

    /// A new process at the same port, with what [`hang`](Self::hang) and the like have set.
    pub(crate) async fn revive(&self) {
        self.kill().await;
        *self.core.life.lock().unwrap() = Arc::new(Life::new(&self.core.fabric, &self.core.options));
        serve::listen(&self.core, socket(self.core.address));
    }

    /// Whether it was neither killed nor has died of a request.
    pub(crate) fn alive(&self) -> bool {
        !self.core.life().end.is_cancelled()
    }

    /// Returns once the port refuses.
    pub(crate) async fn ended(&self) {
        self.core.life().refuses.cancelled().await;
    }

    /// As SIGSTOP: it accepts, and answers nothing, `/health` included.
    pub(crate) fn hang(&self, hang: bool) {
        self.core.switches.send_modify(|switches| switches.hang = hang);
    }

    /// Answers all of `/v1/` with this status and an error.
    pub(crate) fn refuse(&self, status: Option<u16>) {
        let status = status.map(|status| StatusCode::from_u16(status).unwrap());
        self.core.switches.send_modify(|switches| switches.refuse = status);
    }

    /// `/health` says 503.
    pub(crate) fn sick(&self, sick: bool) {
        self.core.switches.send_modify(|switches| switches.sick = sick);
    }

    /// Requests run, and no token comes of them, nor does a counter of work move. `/health` says 200.
    pub(crate) fn stall(&self, stall: bool) {
        self.core.switches.send_modify(|switches| switches.stall = stall);
    }

    /// Sleeps at level 1: new requests wait, and those that run stand still. `/health` says 200.
    pub(crate) fn asleep(&self, asleep: bool) {
        self.core.switches.send_modify(|switches| switches.asleep = asleep);
    }

    /// Further requests in its metrics.
    pub(crate) fn busy(&self, running: u64, waiting: u64) {
        self.core.switches.send_modify(|switches| switches.busy = (running, waiting));
    }

    /// All work takes so many times as long from now on.
    pub(crate) fn slow(&self, times: f64) {
        self.core.switches.send_modify(|switches| switches.slow = times);
    }

    /// Each fetch of that engine's KV takes so long from now on.
    pub(crate) fn fetches_from(&self, prefill: &Self, time: Duration) {
        self.core.switches.send_modify(|switches| _ = switches.far.insert(prefill.core.life().name.clone(), time));
    }

    /// How many requests have come for a route, whatever became of them.
    pub(crate) fn requests(&self, route: &str) -> u64 {
        self.core.seen.lock().unwrap().requests(route)
    }

    /// How many requests have come for text, by what they were to this engine.
    pub(crate) fn legs(&self, leg: Leg) -> u64 {
        self.core.seen.lock().unwrap().legs(leg)
    }

    /// The newest requests for text, the oldest of them first.
    pub(crate) fn newest(&self) -> Vec<Seen> {
        self.core.seen.lock().unwrap().newest()
    }

    /// Tokens of answers so far.
    pub(crate) fn tokens_made(&self) -> u64 {
        self.core.life().work.lock().unwrap().generation_tokens
    }

    pub(crate) fn connections(&self) -> usize {
        self.core.life().connections()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.core.life().end.cancel();
    }
}

impl Core {
    fn life(&self) -> Arc<Life> {
        Arc::clone(&self.life.lock().unwrap())
    }

    /// Returns once the switches are so.
    async fn until(&self, mut so: impl FnMut(&Switches) -> bool) {
        // The sender is here: it cannot be gone.
        let _ = self.switches.subscribe().wait_for(|switches| so(switches)).await;
    }

    /// Takes the time that work takes, and as much more as the engine stands still.
    async fn work(&self, time: Duration) {
        let time = time.mul_f64(self.switches.borrow().slow);
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        self.until(|switches| !switches.hang && !switches.stall && !switches.asleep).await;
    }
}

/// One that does not listen yet. Several can be bound to an address as long as none of them does.
fn socket(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap();
    socket
}
