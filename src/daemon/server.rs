//! The HTTP server under the API, the gateway and the metrics endpoint: listeners, TLS, HTTP/1.1 and HTTP/2, limits and
//! graceful shutdown. It knows no routes.

mod access;
mod admission;
mod error;
mod handoff;
mod http2;
mod limits;
mod listen;
mod origin;
mod peer;
mod socket;
mod state;
mod token;
pub(crate) mod trace_context;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;

pub use access::Access;
pub use access::gateway_acceptor;
pub use error::ApiError;
pub(crate) use handoff::Handoff;
pub use limits::Limits;
pub(crate) use listen::{HttpService, Protocols};
pub(crate) use origin::refuse_foreign_pages;
pub(crate) use peer::is_from_own_user;
pub(crate) use state::ServerState;
pub(crate) use token::bearer;

/// The number of connections that may wait to be accepted. With the default of 128, some connections of a burst would
/// be dropped, and would have to wait for TCP to retransmit.
const BACKLOG: i32 = 4_096;

/// The sockets of a server, bound but not yet accepting.
pub(crate) struct Sockets {
    tcp: TcpListener,
    address: SocketAddr,
    unix: Option<(UnixListener, PathBuf)>,
}

impl Sockets {
    /// Binds a TCP address. An error names it by the configuration's `key`.
    pub(crate) async fn bind(key: &'static str, bind: SocketAddr) -> Result<Self, ApiError> {
        let unbound = |source| ApiError::Bind { key, place: bind.to_string(), source };
        let tcp = TcpListener::bind(bind).await.map_err(unbound)?;
        socket2::SockRef::from(&tcp).listen(BACKLOG).map_err(unbound)?;
        let address = tcp.local_addr().map_err(unbound)?;
        Ok(Self { tcp, address, unix: None })
    }

    /// Binds a Unix socket as well. An error names it by the configuration's `key`.
    pub(crate) async fn bind_unix(&mut self, key: &'static str, path: &Path) -> Result<(), ApiError> {
        let unbound = |source| ApiError::Bind { key, place: path.display().to_string(), source };
        self.unix = Some((listen::bind_unix(path).await.map_err(unbound)?, path.to_owned()));
        Ok(())
    }

    /// Starts to accept connections. Rejected ones are counted under the metric label `queue`.
    pub(crate) fn serve(
        self,
        service: impl HttpService,
        state: Arc<ServerState>,
        protocols: Protocols,
        queue: &'static str,
    ) -> ApiServer {
        let connections = listen::Connections::new(service, Arc::clone(&state), protocols, queue);
        let mut listeners = JoinSet::new();
        listeners.spawn(listen::accept_tcp(self.tcp, connections.clone()));
        let (unix, socket) = self.unix.unzip();
        if let Some(unix) = unix {
            listeners.spawn(listen::accept_unix(unix, connections));
        }
        ApiServer { address: self.address, socket, state, listeners }
    }
}

/// A running server.
pub struct ApiServer {
    address: SocketAddr,
    socket: Option<PathBuf>,
    state: Arc<ServerState>,
    listeners: JoinSet<()>,
}

impl ApiServer {
    /// The bound TCP address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the token and the certificate. Open connections keep their certificate.
    pub(crate) fn set_access(&self, access: Access) {
        self.state.set_access(access);
    }

    /// Stops accepting connections, ends the event streams, and waits for the requests in flight. If there is a
    /// [`Limits::grace`], it closes those that take longer.
    pub async fn shutdown(mut self) {
        self.state.closing.cancel();
        while self.listeners.join_next().await.is_some() {}
        if let Some(path) = &self.socket {
            // A leftover socket file is replaced at the next start.
            let _ = tokio::fs::remove_file(path).await;
        }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.state.closing.cancel();
    }
}
