//! The question that a gateway asks the agent of a prefill host.

use crate::base::model::NodeName;
use crate::cores::policy::forecast::PathEstimate;

/// The input that a prefill host's agent needs to choose a decode host.
#[derive(Clone, Debug, PartialEq)]
pub struct PlacementQuery {
    /// The size of the request's KV cache.
    pub kv_bytes: u64,
    /// The figures of each decode host's best endpoint. Sorted by host; at most 1,000.
    pub estimates: Vec<(NodeName, PathEstimate)>,
    /// For agents before 0.7: the hosts that have no suitable endpoint, or another kind of path than the best. Sorted.
    pub exclude: Vec<NodeName>,
    /// For those agents: the cost on each other host, in milliseconds. Sorted by host.
    pub costs: Vec<(NodeName, u32)>,
}
