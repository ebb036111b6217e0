//! The placement query that a gateway sends to the agent of a prefill host.

use seam_cores::policy::forecast::PathEstimate;
use seam_types::model::NodeName;

/// The input that a prefill host's agent needs to choose a decode host.
#[derive(Clone, Debug, PartialEq)]
pub struct PlacementQuery {
    /// The size of the request's KV cache.
    pub kv_bytes: u64,
    /// The estimate for each decode host's best endpoint. Sorted by host; at most 1,000.
    pub estimates: Vec<(NodeName, PathEstimate)>,
    /// The hosts that have no suitable endpoint, for agents whose profile ignores `estimates`. Sorted.
    pub exclude: Vec<NodeName>,
    /// The available host with the lowest cost. Among equal costs, it is the router's own choice.
    pub cheapest: Option<NodeName>,
}
