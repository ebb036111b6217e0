//! The faults that the router knew of when it chose the endpoints of an attempt.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::engines::EndpointName;

/// An endpoint, and what is wrong with it or with its KV path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointFault {
    /// The engine, or one of its ranks.
    #[serde(flatten)]
    pub endpoint: EndpointName,
    /// The fault, as text.
    pub fault: String,
}

/// The faults that have mattered to a choice. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownFaults {
    /// The endpoints that were chosen although they had a fault.
    pub accepted: Vec<EndpointFault>,
    /// The first few endpoints that a fault has ruled out, or has made costlier than the chosen one.
    pub avoided: Vec<EndpointFault>,
    /// The number of avoided endpoints that are not listed in `avoided`.
    pub more_avoided: u32,
}

impl KnownFaults {
    pub fn is_empty(&self) -> bool {
        self.accepted.is_empty() && self.avoided.is_empty()
    }

    /// Adds the faults of the attempt's other leg.
    pub fn extend(&mut self, other: Self) {
        if !other.is_empty() {
            self.accepted.extend(other.accepted);
            self.avoided.extend(other.avoided);
            self.more_avoided += other.more_avoided;
        }
    }
}

impl fmt::Display for EndpointFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.endpoint, self.fault)
    }
}
