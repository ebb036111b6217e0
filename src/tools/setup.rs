//! Generates a host's first configuration using only the installed binaries: host detection ([`found`]), the generated
//! files ([`Setup`]), and the embedded files ([`Bundle`]). This module writes no files itself.

mod bundle;
pub mod found;
mod setting;
mod text;
mod unit;

use std::path::PathBuf;

use seam_config::EngineUrl;
use seam_engines::EngineKind;
use seam_io::net::Advertised;
use seam_types::model::{NodeName, Role};

pub use bundle::Bundle;
pub use setting::Setting;
pub use unit::is_hidden;

/// The file name of the configuration.
pub const CONFIG_FILE: &str = "agent.toml";
/// The file name of the systemd unit.
pub const UNIT_FILE: &str = "seam-agent.service";

/// The inputs from which one agent's files are generated. Paths are absolute.
#[derive(Clone, Debug, PartialEq)]
pub struct Setup {
    /// The directory of the configuration.
    pub dir: PathBuf,
    /// The agent's state directory.
    pub data_dir: PathBuf,
    /// The agent's name.
    pub name: NodeName,
    /// The agent's roles; `Router` means a gateway.
    pub roles: Vec<Role>,
    /// The address at which other hosts reach this one.
    pub address: Advertised,
    /// The mesh port. The API uses `port - 1`, a gateway uses `port + 4`, and probes use `port + 1000`.
    pub port: u16,
    /// Members to join through, `host` or `host:port`.
    pub seeds: Vec<String>,
    /// The name of the agent's cluster.
    pub cluster: String,
    /// The directory of a development CA shared by the agents of one machine. If this is `None`, the CA certificate and
    /// the agent's certificate and key are in the same directory as the configuration file.
    pub throw_away: Option<PathBuf>,
    /// The agent's local engine.
    pub engine: Option<(EngineUrl, EngineKind)>,
    /// RDMA ports whose networks are measured in addition to the mesh network.
    pub rdma: Vec<found::RdmaPort>,
    /// Keys that are applied last, overriding all of the above.
    pub settings: Vec<Setting>,
}
