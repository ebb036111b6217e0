//! Agent-to-agent RPCs, encoded as JSON. For version skew, unknown fields are skipped, missing fields take
//! defaults, and an unknown RPC gets no response.

pub(crate) mod client;
pub(crate) mod gateway_call;
pub(crate) mod gray_pair;
pub(crate) mod kv_ports;

use std::ops::Not;
use std::sync::Arc;
use std::time::Duration;

use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::objections::Objection;
use seam_cores::policy::record::DecisionRecord;
use seam_findings::traffic::TrafficQuery;
use seam_types::api::SampleReport;
use seam_types::model::{
    DecisionId, Generation, LeaseId, ModelName, NodeName, Order, Outcome, RequestId, WorkloadName,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use self::gateway_call::GatewayCall;
use self::gray_pair::GrayPair;
use self::kv_ports::{ConnectRequest, PortsRequest};
use crate::store::DecisionFilter;

/// The heartbeat interval. A receiver treats five seconds of silence as a broken stream.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);

/// An RPC request. Each variant names its response type.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(crate) enum Rpc {
    /// The status of the agent's engines: an [`EngineReport`](super::engine::EngineReport), at once and at each change.
    Engine,
    /// Chooses a decode host for a request of this prefill host: [`RouteResponse`].
    Route(RouteRpc),
    /// Renews leases that this prefill host holds: [`Ack`].
    Renew { leases: Vec<LeaseId>, ttl_ms: u64 },
    /// Releases leases that this host holds or has granted: [`Ack`].
    Release { leases: Vec<LeaseId> },
    /// Cancels a request that this prefill host decided: [`Ack`].
    Cancel { request_id: RequestId },
    /// Reports that the requests of these leases have reached this decode host's engine: [`Ack`].
    Begun { leases: Vec<LeaseId> },
    /// Reports all pairs of this prefill host that a gateway considers gray: [`Ack`].
    GrayPairs { gateway: NodeName, pairs: Vec<GrayPair> },
    /// Reports all decode hosts on which a request from this host may get wrong output: [`Ack`].
    WrongOutput { gateway: NodeName, hosts: Vec<NodeName> },
    /// This decode host's KV ports: [`PortsResponse`](kv_ports::PortsResponse).
    KvPorts(PortsRequest),
    /// A queue pair for RDMA probes: [`ConnectResponse`](kv_ports::ConnectResponse).
    KvConnect(ConnectRequest),
    /// Reports samples of the KV fetches that a decode engine has made from this prefill host. `step_ms` is the
    /// duration of that engine's scheduler step. The response has a [`SampleVerdict`](seam_types::api::SampleVerdict)
    /// for each sample.
    Pulls { reports: Vec<SampleReport>, step_ms: f64 },
    /// Subscribes to this gateway's placements of requests. The response is a stream of
    /// [`PeerUpdate`](seam_router::PeerUpdate), or null if the agent has no gateway. In this RPC and in
    /// `CachedOnRank`, the response leaves out prompts unless the caller has the same `hash_version`.
    News {
        #[serde(default)]
        hash_version: u32,
    },
    /// This gateway's polls of its direct engines, as a stream.
    Polls,
    /// Asks for the prefix index that this gateway keeps for one rank of the engine named `node`. The response lists
    /// each block with its tokens.
    CachedOnRank {
        node: NodeName,
        rank: u16,
        #[serde(default)]
        hash_version: u32,
    },
    /// Looks up requests by request id or attempt name: [`Found`](seam_types::api::Found).
    Requests { names: Vec<String> },
    /// This host's condition: a [`Report`](seam_findings::Report).
    Report,
    /// This host's paths, or those to one host: a [`PathDetail`](seam_findings::PathDetail) for each.
    Paths { to: Option<NodeName> },
    /// This host's newest decisions: a [`Decided`](seam_findings::Decided) for each.
    Decisions(DecisionFilter),
    /// An order that the calling agent has issued: [`Ack`], once it is applied.
    Order { order: Order, left_ms: u64 },
    /// The orders to share with peers, each with its remaining milliseconds.
    Orders,
    /// Announces whether the calling host has a local drain. The response is an [`Ack`], which holds 1 if the
    /// announcement ends such a drain.
    LocalDrain { host: NodeName, generation: Generation, is_on: bool },
    /// Moves the streams of a drained host or engine to other engines: [`Ack`], with 1 if the agent has a gateway and 0
    /// if not.
    Evacuate { host: NodeName },
    /// This gateway's traffic: a [`GatewayTraffic`](seam_findings::traffic::GatewayTraffic), or null if the agent
    /// has no gateway.
    Traffic(TrafficQuery),
    /// This gateway's pairs of engines, or the ranks of one pair: [`Pairs`](seam_findings::pairs::Pairs).
    Pairs { ranks_of: Option<(NodeName, NodeName)> },
    /// A call of this gateway's API: its JSON response, or the text of its error.
    Gateway { call: GatewayCall },
}

impl Rpc {
    /// Whether the RPC has a single short response, and so causes no head-of-line blocking on a shared stream.
    pub(crate) fn is_brief(&self) -> bool {
        match self {
            Self::Route(rpc) => !rpc.with_record,
            Self::Renew { .. } | Self::Release { .. } | Self::Cancel { .. } | Self::Begun { .. } => true,
            Self::Engine
            | Self::GrayPairs { .. }
            | Self::WrongOutput { .. }
            | Self::KvPorts(_)
            | Self::KvConnect(_)
            | Self::Pulls { .. }
            | Self::News { .. }
            | Self::Polls
            | Self::CachedOnRank { .. }
            | Self::Requests { .. }
            | Self::Report
            | Self::Paths { .. }
            | Self::Pairs { .. }
            | Self::Gateway { .. }
            | Self::Decisions(_)
            | Self::Order { .. }
            | Self::Orders
            | Self::LocalDrain { .. }
            | Self::Evacuate { .. }
            | Self::Traffic(_) => false,
        }
    }
}

/// See [`Rpc::Route`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RouteRpc {
    pub(crate) workload: WorkloadName,
    pub(crate) kv_bytes: u64,
    pub(crate) request_id: RequestId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) model: Option<ModelName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) exclude: Vec<NodeName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) transfer_budget_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) dry_run: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) traceparent: Option<Arc<str>>,
    /// If no path is admissible, use the least bad, regardless of the class's mode.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) in_any_case: bool,
    /// Include the full decision record in the response.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) with_record: bool,
    /// The gateway's forecast for the request. An agent with the profile `mesh` uses it instead of `exclude`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) forecast: Option<Forecast>,
}

/// The response to [`Rpc::Route`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RouteResponse {
    pub(crate) decision: Option<DecisionId>,
    pub(crate) outcome: Option<Outcome>,
    pub(crate) node: Option<NodeName>,
    pub(crate) lease: Option<LeaseId>,
    pub(crate) ttl_ms: u64,
    /// The agent's objections to decode hosts. They are set if the agent chose no host, or chose one that is not the
    /// cheapest by the gateway's costs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) objections: Option<Vec<(NodeName, Objection)>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) record: Option<Arc<DecisionRecord>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<RouteError>,
}

/// The error of a failed route RPC.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RouteError {
    pub(crate) field: Option<String>,
    pub(crate) detail: String,
    /// Whether the caller may retry on another host. It is set if this agent is overloaded or shutting down, so that
    /// the request itself is not at fault.
    pub(crate) ask_another: bool,
}

/// An acknowledgement.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ack {
    /// The number of leases, requests or orders affected.
    pub(crate) changed: usize,
}

/// Sends one response. Returns false if the caller has disconnected.
pub(crate) async fn respond(responses: &mpsc::Sender<Vec<u8>>, response: &impl Serialize) -> bool {
    // Serialisation cannot fail, since all maps have string keys.
    match serde_json::to_vec(response) {
        Ok(bytes) => responses.send(bytes).await.is_ok(),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_fields_stay_absent_and_unknown_fields_are_skipped() {
        let again = |more: &str| {
            let text = format!(r#"{{"ask":"route","workload":"batch","kv_bytes":1,"request_id":"r"{more}}}"#);
            (serde_json::to_string(&serde_json::from_str::<Rpc>(&text).unwrap()).unwrap(), text)
        };
        for more in ["", r#","exclude":["d0","d1"]"#] {
            let (written, read) = again(more);
            assert_eq!(written, read);
        }
        assert_eq!(again(r#","later":[["d0",80]]"#).0, again("").0);
    }
}
