//! A first configuration for a host, from the installed programs alone: what the host has ([`found`]), the files
//! that follow from it ([`Setup`]), and those that come with the programs ([`Bundle`]). Nothing here writes a file.

mod bundle;
pub mod found;
mod setting;
mod text;
mod unit;

use std::path::PathBuf;

pub use bundle::Bundle;
pub use setting::Setting;
pub use unit::is_hidden;

use crate::config::{EngineUrl, LocalEngineKind};
use crate::model::{NodeName, Role};
use crate::net::Advertised;

/// The configuration's name in its folder.
pub const CONFIG_FILE: &str = "agent.toml";
/// The systemd unit's.
pub const UNIT_FILE: &str = "seam-agent.service";

/// All that the files of one agent are made of. Paths are absolute.
#[derive(Clone, Debug, PartialEq)]
pub struct Setup {
    /// The folder of the configuration.
    pub dir: PathBuf,
    /// Where the agent keeps its state.
    pub data_dir: PathBuf,
    /// The agent's name.
    pub name: NodeName,
    /// `Router` stands for a gateway.
    pub roles: Vec<Role>,
    /// Where other hosts reach this one.
    pub address: Advertised,
    /// The mesh's port; the API takes the one below it, a gateway the fourth above, and probes the one 1,000 above.
    pub port: u16,
    /// Members to join through, `host` or `host:port`.
    pub seeds: Vec<String>,
    /// Its cluster's name.
    pub cluster: String,
    /// The folder of a throw-away authority that the agents of one machine share. Without one, the agent's three
    /// files lie beside the configuration.
    pub throw_away: Option<PathBuf>,
    /// The engine beside the agent.
    pub engine: Option<(EngineUrl, LocalEngineKind)>,
    /// RDMA ports whose networks are measured beside the mesh's.
    pub rdma: Vec<found::RdmaPort>,
    /// Keys that are set last, over all of the above.
    pub settings: Vec<Setting>,
}
