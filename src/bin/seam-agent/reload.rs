//! A reload that reports its result, for `systemctl reload`.
//!
//! SIGHUP cannot tell its sender that a file was rejected, and neither can systemd's notification protocol. A check in
//! another process is not enough either: only the running agent knows whether new files fit its name, its CA and the
//! keys that need a restart. So under a service manager the agent listens on an abstract Unix socket named after its
//! PID, and `seam-agent --reload PID` connects to it. Each connection triggers one reload and receives the result.

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::log;

/// The response after a successful reload. Any other response is an error message.
const OK: &str = "ok";
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// The timeout for writing a response, so that a client that does not read it cannot block later reloads.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept. Errors such as a full descriptor table persist for a while.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

fn socket_name(pid: u32) -> String {
    format!("\0seam-agent/{pid}/reload")
}

/// The agent's side of the socket.
pub(crate) struct Listener(Option<UnixListener>);

impl Listener {
    /// Opens the reload socket, but only under a service manager. Elsewhere, the socket's name may not be unique: it
    /// contains the PID, and containers that share a network namespace can have the same PID.
    pub(crate) fn from_env() -> Self {
        if std::env::var_os("NOTIFY_SOCKET").is_some() { Self::bind(std::process::id()) } else { Self(None) }
    }

    fn bind(pid: u32) -> Self {
        let warn = |error: &_| tracing::warn!(%error, "failed to listen for `systemctl reload`; SIGHUP still works");
        Self(UnixListener::bind(socket_name(pid)).inspect_err(warn).ok())
    }

    /// Waits for a connection from root or the agent's own user. Cancel safe.
    pub(crate) async fn accept(&self) -> Request {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        let allowed = [0, rustix::process::geteuid().as_raw()];
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            // An abstract socket has no file permissions, so check the peer's user ID.
            if client.peer_cred().is_ok_and(|peer| allowed.contains(&peer.uid())) {
                return Request(client);
            }
            Request(client).respond(Err("permission denied: only root and the agent's user may reload it")).await;
        }
    }
}

/// A client that waits for the result of a reload.
pub(crate) struct Request(UnixStream);

impl Request {
    pub(crate) async fn respond(mut self, result: Result<(), impl Display>) {
        let response = result.map_or_else(|error| error.to_string(), |()| OK.to_owned());
        let _ = tokio::time::timeout(WRITE_TIMEOUT, self.0.write_all(response.as_bytes())).await;
    }
}

/// Runs `seam-agent --reload PID`.
pub(crate) fn run(pid: u32) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    match runtime.context("cannot start the runtime").and_then(|runtime| runtime.block_on(request(pid))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::print_line(&format!("reload failed: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn request(pid: u32) -> anyhow::Result<()> {
    let agent = UnixStream::connect(socket_name(pid))
        .await
        .with_context(|| format!("process {pid} is not an agent that runs under systemd"))?;
    // Any process can bind an abstract name, so check that the listener is the agent.
    let owner = agent.peer_cred()?.pid().and_then(|owner| u32::try_from(owner).ok());
    ensure!(owner == Some(pid), "another process holds the reload socket of process {pid}; send SIGHUP instead");
    let mut response = String::new();
    agent.take(MAX_RESPONSE_BYTES).read_to_string(&mut response).await.context("cannot read the agent's response")?;
    match response.as_str() {
        OK => Ok(()),
        "" => bail!("the agent stopped before it responded"),
        error => bail!("{error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a PID that is above the kernel's limit, and different in each test process.
    fn unused_pid(test: u32) -> u32 {
        (test << 24) + std::process::id()
    }

    #[tokio::test]
    async fn each_request_gets_the_result_of_its_own_reload() {
        let pid = std::process::id();
        let listener = Listener::bind(pid);
        for result in [Err("agent.toml: unknown key".to_owned()), Ok(())] {
            let (received, ()) =
                tokio::join!(request(pid), async { listener.accept().await.respond(result.clone()).await });
            assert_eq!(received.map_err(|error| error.to_string()), result);
        }
    }

    #[tokio::test]
    async fn a_process_without_the_socket_is_an_error() {
        let error = request(unused_pid(1)).await.unwrap_err().to_string();
        assert!(error.contains("is not an agent"), "{error}");
    }

    #[tokio::test]
    async fn a_socket_of_another_process_is_not_trusted() {
        let pid = unused_pid(2);
        let _listener = Listener::bind(pid);
        let error = request(pid).await.unwrap_err().to_string();
        assert!(error.contains("another process holds"), "{error}");
    }
}
