//! Who is at the other end of a connection.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::http::Request;
use seam_io::net::socket_owner;
use tokio::net::{TcpStream, UnixStream};

const ROOT: u32 = 0;

/// The client's end of a connection. The server attaches it to each request as an extension.
#[derive(Clone)]
pub(super) struct Peer(Arc<Connection>);

struct Connection {
    /// The local and the remote address of a TCP connection.
    addresses: Option<(SocketAddr, SocketAddr)>,
    /// The Unix user who owns the client's socket, or `None` if that socket is not on this host. It is looked up when a
    /// request first needs it, which inference requests never do.
    user: OnceLock<Option<u32>>,
}

impl Peer {
    pub(super) fn of_tcp(stream: &TcpStream, remote: SocketAddr) -> Self {
        let addresses = stream.local_addr().ok().map(|local| (local, remote));
        Self(Arc::new(Connection { addresses, user: OnceLock::new() }))
    }

    pub(super) fn of_unix(stream: &UnixStream) -> Self {
        let user = stream.peer_cred().ok().map(|credentials| credentials.uid());
        Self(Arc::new(Connection { addresses: None, user: user.into() }))
    }

    fn user(&self) -> Option<u32> {
        if let Some(user) = self.0.user.get() {
            return *user;
        }
        let (local, remote) = self.0.addresses?;
        match socket_owner::of_peer(local, remote) {
            Ok(user) => *self.0.user.get_or_init(|| user),
            Err(error) => {
                tracing::warn!(%error, %remote, "failed to identify the caller's Unix user; treating it as another user");
                None
            }
        }
    }
}

/// Whether a request comes from a local process of this agent's Unix user, or of root. An unknown user is neither.
pub(crate) fn is_from_own_user<B>(request: &Request<B>) -> bool {
    let Some(user) = request.extensions().get::<Peer>().and_then(Peer::user) else { return false };
    user == ROOT || user == rustix::process::geteuid().as_raw()
}
