//! What operators have ordered about hosts and their pairs.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// The hosts and pairs that operators have ruled out. Agents apply these too, but an agent may not respond.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    /// The source and the destination of each path that an order has taken out.
    pub taken_out: BTreeSet<(NodeName, NodeName)>,
    /// The pairs in `taken_out` that are out only on some rails, so that their agents may choose another.
    #[serde(default)]
    pub with_open_rails: BTreeSet<(NodeName, NodeName)>,
    /// The `node.compat` of each host that has one.
    pub tags: BTreeMap<NodeName, String>,
    /// The hosts and engines that an order drains.
    #[serde(default)]
    pub drained: BTreeSet<NodeName>,
}
