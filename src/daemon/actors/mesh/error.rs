//! The errors that prevent the mesh from starting.

use std::net::SocketAddr;
use std::path::PathBuf;

use seam_cores::mesh::NotEd25519;
use seam_io::net::{InvalidHostPort, NetError};
use seam_types::model::NodeName;

/// An error that prevents the mesh from starting. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum MeshStartError {
    /// The listen address is a wildcard, and none is advertised.
    #[error("mesh.advertise: missing; mesh.bind = {bind} is not an address that peers can reach")]
    NoAddress {
        /// The listen address.
        bind: SocketAddr,
    },
    /// The advertised address is a wildcard.
    #[error("mesh.advertise: found {advertise}, allowed a concrete address that peers can reach")]
    Unspecified {
        /// The advertised address.
        advertise: SocketAddr,
    },
    /// A seed is neither an address nor a host name.
    #[error("mesh.seeds[{index}]: {source}")]
    Seed {
        /// The seed's index, from 0.
        index: usize,
        /// The cause.
        source: InvalidHostPort,
    },
    /// The certificate does not match the configuration.
    #[error("{field}: configured as {configured:?}, but the node's certificate has {certificate:?}")]
    OtherIdentity {
        /// The config key.
        field: &'static str,
        /// The configured value.
        configured: String,
        /// The certificate's value.
        certificate: String,
    },
    /// The node's key cannot sign records.
    #[error(transparent)]
    Key(#[from] NotEd25519),
    /// The endpoint could not be created.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The generation could not be stored.
    #[error("node.data_dir {}: {detail}", dir.display())]
    DataDir {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        detail: String,
    },
    /// Another process with the same node name is a member of the mesh.
    #[error("node.name: {node} is already a mesh member, at {addr}")]
    NameTaken {
        /// The name.
        node: NodeName,
        /// The other process's address.
        addr: SocketAddr,
    },
    /// The journal failed to start.
    #[error("failed to start the journal's thread: {0}")]
    Journal(std::io::Error),
    /// The mesh's thread or runtime could not be created.
    #[error("failed to start the mesh's thread: {0}")]
    Thread(String),
}
