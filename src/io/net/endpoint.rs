//! QUIC endpoints that connect only verified nodes of the cluster.

mod error;
mod recheck;
mod refusals;
mod single;
mod tuning;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, ConnectionError, EndpointConfig, ServerConfig, TransportErrorCode, VarInt};
use rustls::pki_types::CertificateDer;
use seam_types::model::{Checksum, NodeName};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::timeout;

use super::NodeIdentity;
use super::device::Binding;
use super::host_port::reaches;
use super::tls::{Expected, refusal_in};
pub use error::{NetError, RenewError};
use recheck::OpenConnections;
use refusals::RefusalLog;
pub use tuning::{EndpointOptions, Traffic};

/// Maximum connections of one endpoint, inbound and outbound together.
const MAX_CONNECTIONS: usize = 4_096;
/// The maximum number of concurrent inbound handshakes. Once more than half of them are in use, a new client must first
/// prove that it owns its source address.
const MAX_HANDSHAKES: usize = 256;
/// Maximum verified connections queued for `accept`.
const MAX_UNACCEPTED: usize = 256;
/// The handshake timeout, including the greeting.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte that the server sends to a verified client. Until it arrives, the client does not know whether
/// its own certificate was accepted.
const GREETING: [u8; 1] = [1];
/// A placeholder TLS server name. Peers are verified by the URI in their certificates instead.
const SERVER_NAME: &str = "seam.invalid";

const CODE_CLOSING: VarInt = VarInt::from_u32(0);
const CODE_FULL: VarInt = VarInt::from_u32(1);
const CODE_IDENTITY: VarInt = VarInt::from_u32(2);

/// Counters of inbound connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndpointCounters {
    /// Connections that were verified and queued for `accept`.
    pub accepted: u64,
    /// Connections that were refused because a limit was reached.
    pub refused: u64,
    /// Handshakes that failed, for example because of a wrong certificate.
    pub failed: u64,
}

/// A connection to a verified node. Clones share it; it closes when the last is dropped.
#[derive(Clone, Debug)]
pub struct Connection {
    peer: NodeName,
    quinn: Arc<quinn::Connection>,
}

impl Connection {
    /// The peer's name, from its certificate.
    #[must_use]
    pub fn peer(&self) -> &NodeName {
        &self.peer
    }

    /// The certificate that the peer presented, DER.
    #[must_use]
    pub fn peer_certificate(&self) -> Option<Vec<u8>> {
        certificate_of(&self.quinn).map(|cert| cert.to_vec())
    }

    /// The checksum to use on this rail connection: `wanted`, or BLAKE3 if the peer knows no other.
    pub(crate) fn checksum(&self, wanted: Checksum) -> Checksum {
        let is_first_version = recheck::protocol_of(&self.quinn).is_none_or(|name| name.ends_with(b"/1"));
        if is_first_version { Checksum::Blake3 } else { wanted }
    }

    /// Whether the connection can still be used.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.quinn.close_reason().is_none()
    }

    /// Whether this connection led to an earlier process of the peer. A stateless reset from the peer shows that it has
    /// restarted. The peer's new process has received nothing that was sent on this connection.
    #[must_use]
    pub fn is_of_earlier_life(&self) -> bool {
        matches!(self.quinn.close_reason(), Some(ConnectionError::Reset))
    }

    /// The peer's address. An IPv4-mapped address from a dual-stack socket is returned as IPv4.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        let remote = self.quinn.remote_address();
        SocketAddr::new(remote.ip().to_canonical(), remote.port())
    }

    /// Closes the connection immediately, and sends `reason` to the peer.
    pub fn close(&self, reason: &str) {
        self.quinn.close(CODE_CLOSING, reason.as_bytes());
    }

    pub fn quinn(&self) -> &quinn::Connection {
        &self.quinn
    }
}

/// A QUIC client and server on one UDP socket. Clones share it; it closes when the last is dropped.
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<Inner>,
}

struct Inner {
    quinn: quinn::Endpoint,
    runtime: Handle,
    local: SocketAddr,
    credentials: Credentials,
    traffic: Traffic,
    options: EndpointOptions,
    counters: Arc<Counters>,
    accepted: Mutex<mpsc::Receiver<Connection>>,
}

/// The identity for new connections, and the list of open ones.
#[derive(Clone)]
struct Credentials {
    presented: Arc<RwLock<Arc<Presented>>>,
    open: Arc<OpenConnections>,
}

struct Presented {
    identity: NodeIdentity,
    server: ServerConfig,
    servers: tuning::ServerConfigs,
}

impl Credentials {
    fn get(&self) -> Arc<Presented> {
        // A poisoned lock is safe to use: nothing panics under the lock, and the value is replaced as a whole.
        Arc::clone(&self.presented.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn set(&self, presented: Presented) {
        *self.presented.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(presented);
    }

    /// Reads the peer's name from its certificate and registers the connection. The handshake, made with `identity`,
    /// has already verified the certificate.
    fn admit(&self, identity: &NodeIdentity, quinn: quinn::Connection) -> Result<Connection, String> {
        let cert = certificate_of(&quinn).ok_or_else(|| "the peer sent no certificate".to_owned());
        let name = cert.and_then(|cert| identity.member_name(&cert));
        let peer = name.inspect_err(|detail| quinn.close(CODE_IDENTITY, detail.as_bytes()))?;
        let connection = Connection { peer, quinn: Arc::new(quinn) };
        // Register the connection before checking its secret. If that secret is removed during the handshake, the
        // connection is then closed either by the check below or by `recheck_connections`.
        self.open.insert(&connection);
        recheck::refuse_if_dropped(&connection, identity, &self.get().identity)?;
        Ok(connection)
    }
}

#[derive(Default)]
struct Counters {
    accepted: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    refusal_log: RefusalLog,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.quinn.close(CODE_CLOSING, b"endpoint dropped");
    }
}

impl Endpoint {
    /// Listens on `addr` (port 0: any) as `identity`. Must be called within a tokio runtime, which
    /// then drives the endpoint.
    ///
    /// # Errors
    /// [`NetError::Bind`] if the address cannot be bound, [`NetError::Tls`] if the identity is unusable.
    pub fn bind(addr: SocketAddr, identity: &NodeIdentity, traffic: Traffic) -> Result<Self, NetError> {
        Self::bind_with(addr, identity, traffic, EndpointOptions::default())
    }

    /// Like [`bind`](Self::bind), but with an operator's options.
    ///
    /// # Errors
    /// As [`bind`](Self::bind).
    pub fn bind_with(
        addr: SocketAddr,
        identity: &NodeIdentity,
        traffic: Traffic,
        options: EndpointOptions,
    ) -> Result<Self, NetError> {
        Self::bind_as(addr, identity, traffic, options, Binding::Local)
    }

    pub fn bind_as(
        addr: SocketAddr,
        identity: &NodeIdentity,
        traffic: Traffic,
        options: EndpointOptions,
        binding: Binding,
    ) -> Result<Self, NetError> {
        let mut server = ServerConfig::with_crypto(server_crypto(identity, traffic)?);
        server.migration(false).max_incoming(MAX_HANDSHAKES);
        let servers = tuning::ServerConfigs::new(&server, traffic, options);
        let presented = Presented { identity: identity.clone(), server: server.clone(), servers };
        let credentials = Credentials { presented: Arc::new(RwLock::new(Arc::new(presented))), open: Arc::default() };

        let bind = |source| NetError::Bind { addr, source };
        let socket = traffic.socket(addr, binding).map_err(bind)?;
        let runtime = quinn::default_runtime().ok_or_else(|| bind(io::Error::other("no tokio runtime")))?;
        let mut config = EndpointConfig::default();
        config
            .max_udp_payload_size(traffic.max_payload())
            .map_err(|error| bind(io::Error::other(error.to_string())))?;
        let local = socket.local_addr().map_err(bind)?;
        if let Some(secret) = identity.reset_secret() {
            secret.apply(&mut config, traffic.alpn(), local);
        }
        let socket = match traffic {
            Traffic::Mesh | Traffic::Fabric => single::wrap(&*runtime, socket),
            Traffic::Rail => runtime.wrap_udp_socket(socket),
        };
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket.map_err(bind)?, runtime);
        let quinn = quinn.map_err(bind)?;
        let counters = Arc::new(Counters::default());
        let (sender, receiver) = mpsc::channel(MAX_UNACCEPTED);
        tokio::spawn(accept_loop(quinn.clone(), credentials.clone(), Arc::clone(&counters), sender));
        let accepted = Mutex::new(receiver);
        let inner =
            Inner { quinn, runtime: Handle::current(), local, credentials, traffic, options, counters, accepted };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Presents `identity` in all further handshakes. It must be a renewed certificate of the same node. The CA must
    /// not change, unless both the old and the new certificate come from cluster secrets. Open connections stay open,
    /// unless the peer's secret was dropped. May be called from any thread, even outside a runtime.
    ///
    /// # Errors
    /// See [`RenewError`]; the identity is then unchanged.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), RenewError> {
        let Inner { credentials, traffic, options, .. } = &*self.inner;
        let current = credentials.get();
        same_node(&current.identity, identity)?;
        let mut server = current.server.clone();
        server.crypto = server_crypto(identity, *traffic)?;
        let servers = tuning::ServerConfigs::new(&server, *traffic, *options);
        credentials.set(Presented { identity: identity.clone(), server, servers });
        if !identity.accepts_all_cas_of(&current.identity) {
            self.inner.runtime.spawn(self.clone().recheck_connections());
        }
        Ok(())
    }

    /// The current identity.
    pub fn identity(&self) -> NodeIdentity {
        self.inner.credentials.get().identity.clone()
    }

    /// Connects to `addr` and waits until both sides have accepted each other. With `expected`, the peer must be that
    /// node; otherwise it may be any node of the cluster. Times out after five seconds; dropping the future cancels it.
    ///
    /// # Errors
    /// [`NetError::Identity`] if a certificate was refused, [`NetError::Unreachable`] on a timeout or transport error,
    /// and [`NetError::Full`] or [`NetError::Closed`] for this endpoint's own state.
    pub async fn connect(&self, addr: SocketAddr, expected: Option<&NodeName>) -> Result<Connection, NetError> {
        if self.inner.quinn.open_connections() >= MAX_CONNECTIONS {
            return Err(NetError::Full { limit: MAX_CONNECTIONS });
        }
        if !reaches(self.inner.local.ip(), addr.ip()) {
            let detail = format!(
                "the local address {} is of another IP version; bind to [::] to reach both IPv4 and IPv6",
                self.inner.local
            );
            return Err(NetError::Unreachable { addr, detail });
        }
        let identity = &self.inner.credentials.get().identity;
        let config = self.client_config(identity, addr, expected, &self.inner.traffic.protocols())?;
        let dial = async {
            let connecting = self.inner.quinn.connect_with(config, addr, SERVER_NAME).map_err(|error| match error {
                quinn::ConnectError::EndpointStopping => NetError::Closed,
                other => NetError::Unreachable { addr, detail: other.to_string() },
            })?;
            let quinn = connecting.await.map_err(|error| connect_error(addr, error))?;
            let mut greeting = [0; GREETING.len()];
            let mut stream = quinn.accept_uni().await.map_err(|error| connect_error(addr, error))?;
            stream.read_exact(&mut greeting).await.map_err(|error| match error {
                quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error)) => connect_error(addr, error),
                other => NetError::Unreachable { addr, detail: other.to_string() },
            })?;
            self.inner.credentials.admit(identity, quinn).map_err(|detail| NetError::Identity { addr, detail })
        };
        let result = timeout(HANDSHAKE_TIMEOUT, dial).await.unwrap_or_else(|_| {
            Err(NetError::Unreachable { addr, detail: format!("timeout after {} s", HANDSHAKE_TIMEOUT.as_secs()) })
        });
        // Log a refused certificate only if a particular node was expected. Otherwise the peer is a seed (an address
        // for joining the mesh), and the caller logs the failure.
        if let (Err(NetError::Identity { detail, .. }), Some(_)) = (&result, expected) {
            self.inner.counters.refusal_log.report(addr, detail);
        }
        result
    }

    /// The next verified incoming connection; `None` once the endpoint is closed.
    pub async fn accept(&self) -> Option<Connection> {
        self.inner.accepted.lock().await.recv().await
    }

    /// The listen address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local
    }

    /// Counters of inbound connections.
    #[must_use]
    pub fn counters(&self) -> EndpointCounters {
        let counters = &self.inner.counters;
        EndpointCounters {
            accepted: counters.accepted.load(Ordering::Relaxed),
            refused: counters.refused.load(Ordering::Relaxed),
            failed: counters.failed.load(Ordering::Relaxed),
        }
    }

    /// Closes every connection, stops accepting, and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        self.close_now();
        // Peers that miss the notification rely on their idle timeout.
        let _ = timeout(Duration::from_secs(1), self.inner.quinn.wait_idle()).await;
    }

    /// Closes every connection and accepts no more, without waiting.
    pub(crate) fn close_now(&self) {
        self.inner.quinn.close(CODE_CLOSING, b"closing");
    }

    fn client_config(
        &self,
        identity: &NodeIdentity,
        addr: SocketAddr,
        expected: Option<&NodeName>,
        alpns: &[&[u8]],
    ) -> Result<ClientConfig, NetError> {
        let expected = expected.map_or(Expected::AnyMember, |node| Expected::Node(node.clone()));
        let Inner { traffic, options, .. } = &*self.inner;
        let tls = identity.client_config(alpns, expected).map_err(|error| NetError::Tls(error.to_string()))?;
        let crypto = QuicClientConfig::try_from(tls).map_err(|error| NetError::Tls(error.to_string()))?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(traffic.transport(addr.ip(), *options)));
        Ok(config)
    }
}

fn server_crypto(identity: &NodeIdentity, traffic: Traffic) -> Result<Arc<QuicServerConfig>, NetError> {
    let mut alpns = traffic.protocols();
    alpns.push(recheck::ALPN);
    let tls = identity.server_config(&alpns).map_err(|error| NetError::Tls(error.to_string()))?;
    QuicServerConfig::try_from(tls).map(Arc::new).map_err(|error| NetError::Tls(error.to_string()))
}

/// Checks that `new` is another certificate of the same node.
fn same_node(current: &NodeIdentity, new: &NodeIdentity) -> Result<(), RenewError> {
    let same = |field, found: &str, expected: &str| {
        if found == expected {
            return Ok(());
        }
        Err(RenewError::OtherIdentity { field, found: format!("{found:?}"), expected: format!("{expected:?}") })
    };
    same("node.cluster", new.cluster(), current.cluster())?;
    same("node.name", new.node().as_str(), current.node().as_str())?;
    if new.accepts_all_cas_of(current) || new.secrets().is_some() && current.secrets().is_some() {
        return Ok(());
    }
    let found = "another CA (its name or key differs)".to_owned();
    let expected = "the CA that it loaded at startup".to_owned();
    Err(RenewError::OtherIdentity { field: "tls.ca", found, expected })
}

/// Accepts inbound connections until the endpoint closes. Handshakes run concurrently.
async fn accept_loop(
    endpoint: quinn::Endpoint,
    credentials: Credentials,
    counters: Arc<Counters>,
    accepted: mpsc::Sender<Connection>,
) {
    let slots = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Some(incoming) = endpoint.accept().await {
        let slot = Arc::clone(&slots).try_acquire_owned();
        let Ok(slot) = slot else {
            counters.refused.fetch_add(1, Ordering::Relaxed);
            incoming.refuse();
            continue;
        };
        if endpoint.open_connections() >= MAX_CONNECTIONS {
            counters.refused.fetch_add(1, Ordering::Relaxed);
            incoming.refuse();
            continue;
        }
        if !incoming.remote_address_validated() && slots.available_permits() < MAX_HANDSHAKES / 2 {
            // Many handshakes are in progress, so make the client prove its address with a QUIC Retry. That costs a
            // real client one round trip, and stops a client with a spoofed address. `retry` fails only for an address
            // that is already validated, so its result can be ignored.
            let _ = incoming.retry();
            continue;
        }
        let credentials = credentials.clone();
        let counters = Arc::clone(&counters);
        let accepted = accepted.clone();
        tokio::spawn(async move {
            let _slot = slot;
            let peer = incoming.remote_address();
            match timeout(HANDSHAKE_TIMEOUT, greet(incoming, &credentials)).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(connection))) => match accepted.try_reserve() {
                    Ok(permit) => {
                        counters.accepted.fetch_add(1, Ordering::Relaxed);
                        permit.send(connection);
                    }
                    Err(_) => {
                        counters.refused.fetch_add(1, Ordering::Relaxed);
                        connection.quinn.close(CODE_FULL, b"the accept queue is full");
                    }
                },
                Ok(Err(detail)) => {
                    counters.failed.fetch_add(1, Ordering::Relaxed);
                    match refusal_in(&detail) {
                        Some(reason) => counters.refusal_log.report(peer, &reason),
                        None => tracing::debug!(%detail, "incoming connection failed"),
                    }
                }
                Err(_) => _ = counters.failed.fetch_add(1, Ordering::Relaxed),
            }
        });
    }
}

/// Completes an inbound handshake and sends the greeting. Returns `None` for a recheck, in which the peer only fetches
/// this node's current certificate.
async fn greet(incoming: quinn::Incoming, credentials: &Credentials) -> Result<Option<Connection>, String> {
    let presented = credentials.get();
    let server = presented.servers.for_peer(incoming.remote_address().ip());
    let quinn =
        incoming.accept_with(server).map_err(|error| error.to_string())?.await.map_err(|error| error.to_string())?;
    if recheck::is_recheck(&quinn) {
        return Ok(None);
    }
    let connection = credentials.admit(&presented.identity, quinn)?;
    let mut stream = connection.quinn.open_uni().await.map_err(|error| error.to_string())?;
    stream.write_all(&GREETING).await.map_err(|error| error.to_string())?;
    // This fails only on a stream that was reset, which this one was not.
    let _ = stream.finish();
    Ok(Some(connection))
}

fn certificate_of(quinn: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = quinn.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

fn connect_error(addr: SocketAddr, error: ConnectionError) -> NetError {
    match error {
        ConnectionError::TransportError(error) if is_tls(error.code) => {
            NetError::Identity { addr, detail: refusal_in(&error.reason).unwrap_or(error.reason) }
        }
        ConnectionError::ConnectionClosed(close) if is_tls(close.error_code) => {
            let reason = String::from_utf8_lossy(&close.reason);
            let reason = refusal_in(&reason).unwrap_or_else(|| reason.escape_debug().collect());
            NetError::Identity { addr, detail: format!("the peer did not accept this node ({reason})") }
        }
        ConnectionError::LocallyClosed => NetError::Closed,
        other => NetError::Unreachable { addr, detail: other.to_string() },
    }
}

/// TLS alerts are the transport error codes 0x100 to 0x1ff.
fn is_tls(code: TransportErrorCode) -> bool {
    (0x100..=0x1ff).contains(&u64::from(code))
}

#[cfg(test)]
mod tests;
