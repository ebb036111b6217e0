//! What operators have ordered about pairs of hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::model::NodeName;

/// The pairs of hosts that operators have ruled out. Agents apply these too, but an agent may not respond.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    /// The source and the destination of each path that an order has taken out.
    pub taken_out: BTreeSet<(NodeName, NodeName)>,
    /// The `node.compat` of each host that has one.
    pub tags: BTreeMap<NodeName, String>,
}
