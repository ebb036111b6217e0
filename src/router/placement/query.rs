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
    /// For agents older than Seam 0.7: the hosts that have no suitable endpoint, or whose path is in a different
    /// condition from the best path. Sorted.
    pub exclude: Vec<NodeName>,
    /// For agents older than Seam 0.7: the cost on each host that is not in `exclude`, in milliseconds. Sorted by host.
    pub costs: Vec<(NodeName, u32)>,
}
