//! Networking between agents: identities, mutually authenticated QUIC endpoints, and bounded frames.
//!
//! The mesh and the rails both connect through this module. Every connection uses TLS 1.3 with certificates on both
//! sides that chain to the cluster's CA, and carries the peer's name from its certificate.

pub mod certs;
pub mod device;
mod endpoint;
pub mod frame;
mod host_port;
pub mod local;
mod netlink;
mod reset;
pub mod routes;
pub mod secret;
pub mod socket_owner;
pub mod tcp_sockets;
mod tls;
pub mod trains;

pub use endpoint::{Connection, Endpoint, EndpointCounters, EndpointOptions, NetError, RenewError, Traffic};
pub use host_port::{Advertised, DEFAULT_MESH_PORT, HostPort, InvalidHostPort};
pub use host_port::{http_origin, reaches};
pub use reset::ResetSecret;
pub use secret::Secrets;
pub use tls::MAX_RENEWAL_INTERVAL;
pub use tls::{NodeIdentity, TlsError, crypto_provider};

pub(crate) use quinn::{ConnectionError, ReadError, VarInt, WriteError};
pub use quinn::{RecvStream, SendStream};
