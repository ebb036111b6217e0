//! Rechecks open connections when a cluster secret is dropped.
//!
//! TLS checks a certificate only in the handshake, so after a rotation most open connections were authenticated with
//! certificates from the old secret. Closing them all would break transfers. Instead, each such peer is dialled once
//! more: if it shows an accepted certificate for the same key, its connection stays.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use quinn::ConnectionError::ConnectionClosed;
use quinn::TransportErrorCode;
use quinn::crypto::rustls::HandshakeData;
use seam_types::model::NodeName;
use tokio::time::{sleep, timeout};

use super::{CODE_IDENTITY, Connection, Endpoint, HANDSHAKE_TIMEOUT, SERVER_NAME, certificate_of};
use crate::net::NodeIdentity;

/// The ALPN protocol of a recheck. It tells the peer that this connection is opened only to make a handshake, and that
/// the peer must not use the connection for anything else.
pub(super) const ALPN: &[u8] = b"seam-recheck/1";
const MAX_CONCURRENT: usize = 128;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const DROPPED: &str = "its certificate is from a secret that is no longer accepted";

/// Weak references to an endpoint's connections, which do not keep them open.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<Vec<(NodeName, Weak<quinn::Connection>)>>);

impl OpenConnections {
    pub(super) fn insert(&self, connection: &Connection) {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|(_, quinn)| quinn.strong_count() > 0);
        open.push((connection.peer.clone(), Arc::downgrade(&connection.quinn)));
    }

    fn list(&self) -> Vec<Connection> {
        let open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let held =
            open.iter().filter_map(|(peer, quinn)| Some(Connection { peer: peer.clone(), quinn: quinn.upgrade()? }));
        held.filter(Connection::is_open).collect()
    }
}

pub(super) fn is_recheck(quinn: &quinn::Connection) -> bool {
    protocol_of(quinn).as_deref() == Some(ALPN)
}

/// The protocol that the handshake has chosen.
pub(super) fn protocol_of(quinn: &quinn::Connection) -> Option<Vec<u8>> {
    quinn.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Closes a new connection if its peer's secret was removed during the handshake. `before` is the identity that the
/// handshake used, and `now` is the current one.
pub(super) fn refuse_if_dropped(
    connection: &Connection,
    before: &NodeIdentity,
    now: &NodeIdentity,
) -> Result<(), String> {
    if now.accepts_all_cas_of(before) || is_accepted(connection, now) {
        return Ok(());
    }
    connection.quinn.close(CODE_IDENTITY, DROPPED.as_bytes());
    Err(DROPPED.to_owned())
}

fn is_accepted(connection: &Connection, identity: &NodeIdentity) -> bool {
    certificate_of(&connection.quinn).is_some_and(|cert| identity.accepts(&cert))
}

fn public_key(quinn: &quinn::Connection) -> Option<Vec<u8>> {
    let cert = certificate_of(quinn)?;
    Some(webpki::EndEntityCert::try_from(&cert).ok()?.subject_public_key_info().to_vec())
}

impl Endpoint {
    /// Closes each connection whose peer cannot present a certificate that the current identity accepts.
    pub(super) async fn recheck_connections(self) {
        let presented = self.inner.credentials.get();
        let mut connections = self.inner.credentials.open.list();
        connections.retain(|connection| !is_accepted(connection, &presented.identity));
        let endpoint = &self;
        let identity = &presented.identity;
        let recheck = |connection: Connection| async move {
            let key = timeout(HANDSHAKE_TIMEOUT, endpoint.current_key(&connection, identity)).await.ok().flatten();
            if (key.is_none() || key != public_key(&connection.quinn)) && connection.is_open() {
                tracing::warn!(peer = %connection.peer, "closing a connection: {DROPPED}");
                connection.quinn.close(CODE_IDENTITY, DROPPED.as_bytes());
            }
        };
        futures_util::stream::iter(connections).for_each_concurrent(MAX_CONCURRENT, recheck).await;
    }

    /// Makes a new handshake with the peer, and returns the public key of its current certificate.
    async fn current_key(&self, connection: &Connection, identity: &NodeIdentity) -> Option<Vec<u8>> {
        let addr = connection.remote();
        let config = self.client_config(identity, addr, Some(&connection.peer), &[ALPN]).ok()?;
        let quinn = loop {
            match self.inner.quinn.connect_with(config.clone(), addr, SERVER_NAME).ok()?.await {
                // Retry, because all members recheck at about the same time and can exceed a peer's limit on concurrent
                // handshakes.
                Err(ConnectionClosed(close)) if close.error_code == TransportErrorCode::CONNECTION_REFUSED => {
                    sleep(RETRY_INTERVAL).await;
                }
                result => break result.ok()?,
            }
        };
        let key = public_key(&quinn);
        // Let the peer close the connection: if this side closed first, the peer would count a failed handshake.
        tokio::spawn(timeout(HANDSHAKE_TIMEOUT, async move { quinn.closed().await }));
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{NetError, Secrets, Traffic};

    struct Node {
        endpoint: Endpoint,
    }

    impl Node {
        fn start(name: &str, secrets: &str) -> Self {
            let identity = NodeIdentity::from_secrets("c", &name.parse().unwrap(), &secrets.parse().unwrap(), None);
            Self {
                endpoint: Endpoint::bind("127.0.0.1:0".parse().unwrap(), &identity.unwrap(), Traffic::Rail).unwrap(),
            }
        }

        fn set_secrets(&self, secrets: &str, keeps_key: bool) {
            let old = self.endpoint.identity();
            let new = NodeIdentity::from_secrets("c", old.node(), &secrets.parse().unwrap(), keeps_key.then_some(&old));
            self.endpoint.set_identity(&new.unwrap()).unwrap();
        }

        /// Both ends of a new connection.
        async fn connect(&self, to: &Self) -> (Connection, Connection) {
            let dialled = self.endpoint.connect(to.endpoint.local_addr(), None).await.unwrap();
            (dialled, to.endpoint.accept().await.unwrap())
        }
    }

    #[tokio::test]
    async fn dropping_a_secret_closes_only_peers_without_the_new_one() {
        let [old, new] = [(); 2].map(|()| Secrets::generate().unwrap());
        let [a, rotated, left_behind, other_key] = ["a", "b", "c", "d"].map(|name| Node::start(name, &old));
        let kept = [a.connect(&rotated).await, rotated.connect(&a).await];
        let closed = [a.connect(&left_behind).await, left_behind.connect(&a).await, a.connect(&other_key).await];
        rotated.set_secrets(&format!("{new} {old}"), true);
        other_key.set_secrets(&format!("{new} {old}"), false);
        a.set_secrets(&new, true);

        for (one, other) in &closed {
            tokio::join!(one.quinn.closed(), other.quinn.closed());
            assert!([one, other].iter().any(|end| end.quinn.close_reason().unwrap().to_string().contains(DROPPED)));
        }
        // Run a second recheck, because the one that `set_identity` started cannot be awaited.
        a.endpoint.clone().recheck_connections().await;
        assert!(kept.iter().all(|(one, other)| one.is_open() && other.is_open()));
        assert_eq!(rotated.endpoint.counters().accepted, 1, "accept must not return a recheck connection");
        let error = left_behind.endpoint.connect(a.endpoint.local_addr(), None).await.unwrap_err();
        assert!(matches!(&error, NetError::Identity { detail, .. } if detail.starts_with("wrong secret")), "{error}");
    }
}
