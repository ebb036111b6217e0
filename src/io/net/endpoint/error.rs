//! The errors of binding, connecting and renewing an endpoint's certificate.

use std::io;
use std::net::SocketAddr;

/// A failure to bind an endpoint or to connect.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The address could not be bound.
    #[error("failed to listen on {addr}: {source}")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// The identity does not yield a valid TLS configuration.
    #[error("TLS: {0}")]
    Tls(String),
    /// The peer timed out, closed the connection, or is at its connection limit.
    #[error("failed to connect to {addr}: {detail}")]
    Unreachable {
        /// The address.
        addr: SocketAddr,
        /// The transport's error message.
        detail: String,
    },
    /// One side did not accept the other's certificate.
    #[error("failed to connect to {addr}: identity refused: {detail}")]
    Identity {
        /// The address.
        addr: SocketAddr,
        /// The reason for the refusal.
        detail: String,
    },
    /// This endpoint is at its connection limit.
    #[error("connection limit reached: {limit} are open")]
    Full {
        /// The limit.
        limit: usize,
    },
    /// This endpoint is closed.
    #[error("the endpoint is closed")]
    Closed,
}

/// A failure to renew an endpoint's certificate. The previous one stays in use.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// A running endpoint cannot change its name, cluster or CA.
    #[error("{field}: the new certificate has {found}, but this node uses {expected}; changing it takes a restart")]
    OtherIdentity {
        /// The config key that differs.
        field: &'static str,
        /// The new certificate's value.
        found: String,
        /// The running node's value.
        expected: String,
    },
    /// The identity does not yield a valid TLS configuration.
    #[error(transparent)]
    Unfit(#[from] NetError),
}
