//! Reports the agent's state to systemd with the sd_notify(3) protocol, if `NOTIFY_SOCKET` is set.
//!
//! The crate `sd-notify` is not used, because its send can block, and it cannot reach an abstract socket.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The time for the steps of a shutdown that follow the gateway's last request.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to this process's service manager. Without one, every method is a no-op.
#[derive(Clone)]
pub(crate) struct ServiceManager {
    socket: Option<OsString>,
    watchdog: Option<Duration>,
}

impl ServiceManager {
    /// Reads `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub(crate) fn from_env() -> Self {
        let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
        let ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watchdog = number("WATCHDOG_USEC").filter(|&us| ours && us > 0).map(Duration::from_micros);
        Self { socket: std::env::var_os("NOTIFY_SOCKET"), watchdog }
    }

    /// Reports that the API is serving.
    pub(crate) fn ready(&self) {
        self.notify("READY=1");
    }

    /// Reports that a config reload has begun; [`ready`](Self::ready) follows.
    pub(crate) fn reloading(&self) {
        let now = clock_gettime(ClockId::Monotonic);
        let now_us = now.tv_sec.saturating_mul(1_000_000).saturating_add(now.tv_nsec / 1_000);
        self.notify(&format!("RELOADING=1\nMONOTONIC_USEC={now_us}"));
    }

    /// Reports that shutdown has begun, and may take [`STOP_TIMEOUT`] regardless of the unit's `TimeoutStopSec`.
    pub(crate) fn stopping(&self) {
        self.notify(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={}", STOP_TIMEOUT.as_micros()));
    }

    /// Keeps the end of the shutdown's timeout [`STOP_TIMEOUT`] ahead. Never returns.
    pub(crate) async fn keep_extending_timeout(&self) {
        loop {
            tokio::time::sleep(EXTENSION_INTERVAL).await;
            self.notify(&format!("EXTEND_TIMEOUT_USEC={}", STOP_TIMEOUT.as_micros()));
        }
    }

    /// Sends a watchdog keep-alive.
    pub(crate) fn alive(&self) {
        self.notify("WATCHDOG=1");
    }

    /// The keep-alive interval: half the watchdog timeout, or `None` without a watchdog.
    pub(crate) fn watchdog_interval(&self) -> Option<Duration> {
        self.socket.as_ref().and(self.watchdog).map(|limit| limit / 2)
    }

    fn notify(&self, state: &str) {
        let Some(name) = &self.socket else { return };
        if let Err(error) = send(name.as_bytes(), state) {
            tracing::warn!(%error, "failed to send {state} to NOTIFY_SOCKET");
        }
    }
}

fn send(name: &[u8], state: &str) -> io::Result<()> {
    let address = match name.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(std::path::Path::new(std::ffi::OsStr::from_bytes(name)))?,
    };
    let socket = UnixDatagram::unbound()?;
    // A service manager that does not read must not block the agent.
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}
