//! What a gateway tells a prefill host's agent about its pairs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::base::model::{NodeName, PathHealth};

/// A decode host to which the transfers are gray.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GrayPair {
    pub(crate) to: NodeName,
    pub(crate) health: PathHealth,
}

/// The latest report of each gateway that has gray pairs.
pub(crate) type Reports = BTreeMap<NodeName, (Instant, Vec<GrayPair>)>;
