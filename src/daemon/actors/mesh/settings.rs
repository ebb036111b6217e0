//! The mesh's startup parameters, and their validation against the node's certificate.

use std::net::SocketAddr;
use std::path::PathBuf;

use seam_cores::mesh::{MeshCore, MeshSize};
use seam_io::net::NodeIdentity;
use seam_types::model::{Generation, NodeName};

use super::MeshStartError;
use crate::actors::journal::TapeOf;
use crate::clock::Clock;

/// The mesh's part of the configuration.
#[derive(Clone, Debug)]
pub struct MeshSettings {
    /// This node's name, as in its certificate.
    pub node: NodeName,
    /// The cluster's name.
    pub cluster: String,
    /// The listen address; port 0 picks a free port.
    pub bind: SocketAddr,
    /// The advertised address, if it differs from `bind`; port 0 means the bound port.
    pub advertise: Option<SocketAddr>,
    /// Addresses or host names, with ports, of some other members.
    pub seeds: Vec<String>,
    /// The size preset, which sets the protocol's intervals.
    pub size: MeshSize,
    /// The directory that stores the generation.
    pub data_dir: PathBuf,
    /// Seeds every random choice of the mesh core.
    pub seed: u64,
}

/// State that the mesh core shares with the other cores of one incarnation.
pub(crate) struct Incarnation {
    pub(crate) clock: Clock,
    /// Whether the generation is stored in `data_dir`. If not, it is derived from the clock and from peers.
    pub(crate) is_stored: bool,
    /// Called once the generation is known, before the core's first step.
    pub(crate) tape: Box<dyn FnOnce(Generation) -> std::io::Result<TapeOf<MeshCore>> + Send>,
}

/// Checks that peers can reach the advertised address, and that the certificate names this node and cluster.
pub(super) fn validate(settings: &MeshSettings, identity: &NodeIdentity) -> Result<(), MeshStartError> {
    if settings.advertise.is_none() && settings.bind.ip().is_unspecified() {
        return Err(MeshStartError::NoAddress { bind: settings.bind });
    }
    if let Some(advertise) = settings.advertise.filter(|advertise| advertise.ip().is_unspecified()) {
        return Err(MeshStartError::Unspecified { advertise });
    }
    let same = |field, configured: &str, certificate: &str| {
        if configured == certificate {
            return Ok(());
        }
        let configured = configured.to_owned();
        let certificate = certificate.to_owned();
        Err(MeshStartError::OtherIdentity { field, configured, certificate })
    };
    same("node.name", settings.node.as_str(), identity.node().as_str())?;
    same("node.cluster", &settings.cluster, identity.cluster())
}
