//! What a prefill host and a decode host tell each other about their KV ports. Later versions may add fields.

use std::net::IpAddr;

use seam_cores::kv_network::ports::Port;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// Asks a decode host for its [`PortsResponse`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PortsRequest {
    pub(crate) from: NodeName,
    /// The caller's addresses, by which the decode host recognises the connections between their engines.
    pub(crate) addresses: Vec<IpAddr>,
    /// The faults that the caller attributes to individual ports of the decode host.
    pub(crate) faults: Vec<PortFault>,
    /// Some link to the decode host is faulty, so requests avoid it.
    pub(crate) has_faulty_link: bool,
    /// Whether the caller probes the decode host's rails. If so, the caller may ask that host whether it has stalled.
    pub(crate) probes_rails: bool,
    /// A counter that increases whenever one of the caller's engines restarts.
    #[serde(default)]
    pub(crate) restarts: u64,
}

/// A decode host's KV ports. Before it responds, the host acknowledges all probe packets that have reached these ports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PortsResponse {
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PortFault {
    pub(crate) port: String,
    /// A description of the fault, worded so that it can follow the port's name.
    pub(crate) text: String,
    pub(crate) is_severe: bool,
}

/// Asks a decode host for a queue pair that receives probes. The new queue pair replaces any earlier one between the
/// same ports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConnectRequest {
    pub(crate) from: NodeName,
    pub(crate) from_port: String,
    pub(crate) to_port: String,
    pub(crate) greeting: Vec<u8>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConnectResponse {
    pub(crate) welcome: Option<Vec<u8>>,
    /// Whether `welcome` is missing because the decode host's port cannot reach the caller's port.
    pub(crate) is_unreachable: bool,
}
