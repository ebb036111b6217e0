//! The name of an endpoint in logs and records.

use std::fmt;

use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// An endpoint as operators name it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointName {
    /// The engine.
    pub engine: NodeName,
    /// The rank, if the engine has several and the gateway selects one.
    pub rank: Option<u32>,
}

impl fmt::Display for EndpointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rank {
            Some(rank) => write!(f, "{} rank {rank}", self.engine),
            None => self.engine.fmt(f),
        }
    }
}
