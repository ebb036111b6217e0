//! Networking between agents: identities, mutually authenticated QUIC endpoints, and bounded frames.
//!
//! The mesh and the rails both connect through this module. Every connection uses TLS 1.3 with certificates on both
//! sides that chain to the cluster's CA, and carries the peer's name from its certificate.

pub mod certs;
pub(crate) mod device;
mod endpoint;
pub(crate) mod frame;
mod host_port;
pub(crate) mod local;
mod netlink;
mod reset;
pub(crate) mod routes;
pub(crate) mod secret;
pub(crate) mod socket_owner;
pub(crate) mod tcp_sockets;
mod tls;
pub(crate) mod trains;

pub use endpoint::{Connection, Endpoint, EndpointCounters, EndpointOptions, NetError, RenewError, Traffic};
pub use host_port::{Advertised, DEFAULT_MESH_PORT, HostPort, InvalidHostPort};
pub(crate) use host_port::{http_origin, reaches};
pub use reset::ResetSecret;
pub(crate) use secret::Secrets;
pub(crate) use tls::MAX_RENEWAL_INTERVAL;
pub use tls::{NodeIdentity, TlsError};

pub(crate) use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
