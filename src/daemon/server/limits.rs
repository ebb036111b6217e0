//! A server's limits on connections, sizes and time.

use std::time::Duration;

/// Maximum size of a request's headers, and of hyper's read buffer, in bytes.
pub(super) const HEAD_BYTES: usize = 64 * 1024;

/// A peer is considered dead when sent bytes stay unacknowledged this long (`TCP_USER_TIMEOUT`).
pub(super) const DEAD_PEER: Duration = Duration::from_secs(60);

/// The resource limits of one server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum open connections, until the server is given another limit.
    pub connections: usize,
    /// Maximum concurrent requests; further ones get 503.
    pub requests: usize,
    /// Maximum concurrent event streams of all kinds.
    pub streams: usize,
    /// Maximum number of large bodies (samples, transfers) read concurrently.
    pub large_bodies: usize,
    /// Maximum size of a body, in bytes.
    pub body_bytes: usize,
    /// Maximum size of a large body, in bytes.
    pub large_body_bytes: usize,
    /// Maximum samples in one report.
    pub samples: usize,
    /// Maximum blocks in one transfer.
    pub blocks: usize,
    /// Maximum entries in any other list.
    pub entries: usize,
    /// The timeout for an idle connection and for reading a request's headers. It must exceed the idle timeout of
    /// gateways and load balancers: closing a connection just as they reuse it fails their request.
    pub head_timeout: Duration,
    /// The timeout for reading a request's body, and for a TLS handshake.
    pub body_timeout: Duration,
    /// The time that requests in flight get to finish at shutdown. `None` means no limit.
    pub grace: Option<Duration>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 4096,
            requests: 1024,
            streams: 64,
            large_bodies: 32,
            body_bytes: 1 << 20,
            large_body_bytes: 16 << 20,
            samples: 10_000,
            blocks: 100_000,
            entries: 1_000,
            head_timeout: Duration::from_secs(150),
            body_timeout: Duration::from_secs(30),
            grace: Some(Duration::from_secs(10)),
        }
    }
}
