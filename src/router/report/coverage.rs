//! The coverage says how many engines have been measured, and so how much a report of no problems is worth.

use std::collections::BTreeSet;

use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// How many of the engines in service one gateway has recently measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    pub engines: u64,
    /// The engines that have neither had a request nor passed a check.
    pub unmeasured: BTreeSet<NodeName>,
    /// The age of the oldest among the engines' latest passed output checks, in milliseconds. All engines in service
    /// have passed the check within that time. `None` if some engine has not passed it.
    pub passed_within_ms: Option<u64>,
    /// Clients use another router, so a drain would not affect them.
    pub is_watching: bool,
    /// The hosts whose engines serve although their agents are gone.
    pub serving_without_agent: BTreeSet<NodeName>,
}

impl Coverage {
    /// Evidence of good health is valid for this long.
    pub const VALID_MINUTES: u64 = 5;
}
