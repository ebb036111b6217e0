//! A fault of the network as a value, so that what several sensors and members see of it can be merged.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

/// Where a fault of the network lies. The wider sites come first. An engine without an agent counts as a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Site {
    /// The paths between most hosts.
    Most,
    /// The paths to and from one host.
    Host(NodeName),
    To(NodeName),
    From(NodeName),
    Pair {
        from: NodeName,
        to: NodeName,
    },
    /// A part of a model's fabric whose hosts are not listed, such as a rack's uplink.
    Area {
        model: u64,
        name: String,
    },
}

impl Site {
    /// The site between these ends, of which `None` stands for any host. At least one has to be known.
    pub fn between(from: Option<&NodeName>, to: Option<&NodeName>) -> Option<Self> {
        match (from.cloned(), to.cloned()) {
            (Some(from), Some(to)) => Some(Self::Pair { from, to }),
            (Some(from), None) => Some(Self::From(from)),
            (None, Some(to)) => Some(Self::To(to)),
            (None, None) => None,
        }
    }

    /// Whether all paths of `other` are known to lie in this site.
    pub fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Most, Self::Host(_)) => false,
            (Self::Most, _) => true,
            (Self::Host(host), _) => other.hosts().contains(&host),
            (Self::To(host), Self::Pair { to, .. }) => host == to,
            (Self::From(host), Self::Pair { from, .. }) => host == from,
            _ => self == other,
        }
    }

    pub fn hosts(&self) -> Vec<&NodeName> {
        match self {
            Self::Most | Self::Area { .. } => Vec::new(),
            Self::Host(host) | Self::To(host) | Self::From(host) => vec![host],
            Self::Pair { from, to } => vec![from, to],
        }
    }
}

/// A phrase that follows "the network".
impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Most => f.write_str("between most hosts"),
            Self::Host(host) => write!(f, "of {host}"),
            Self::To(host) => write!(f, "to {host}"),
            Self::From(host) => write!(f, "from {host}"),
            Self::Pair { from, to } => write!(f, "from {from} to {to}"),
            Self::Area { name, .. } => f.write_str(name),
        }
    }
}

/// What has seen a fault. Those that say most about its cause come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sensor {
    /// The state and the counters of a NIC.
    Nic,
    /// Probes of the engines' KV network. `symptom` is a phrase such as "drops all packets".
    KvProbes { symptom: String },
    /// The health of the paths between agents.
    Paths,
    /// The engines' KV transfers, as a gateway has timed them.
    Transfers,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkFault {
    pub site: Site,
    /// The engine, rank or port at the site that has the fault, if the sensor can tell.
    pub part: String,
    pub sensor: Sensor,
    /// Transfers hang or fail. Otherwise they are only late.
    pub is_lost: bool,
}

impl NetworkFault {
    pub fn new(site: Site, sensor: Sensor, is_lost: bool) -> Self {
        Self { site, part: String::new(), sensor, is_lost }
    }

    /// Whether `other` is a part or an effect of this fault. Delays do not explain lost transfers, unless they come
    /// from a faulty NIC.
    pub fn explains(&self, other: &Self) -> bool {
        self.site.contains(&other.site) && (self.is_lost || !other.is_lost || self.sensor == Sensor::Nic)
    }

    pub fn has_same_sensor(&self, other: &Self) -> bool {
        std::mem::discriminant(&self.sensor) == std::mem::discriminant(&other.sensor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_contains_only_the_paths_that_it_is_known_to_have() {
        let [p0, d0, d1] = ["p0", "d0", "d1"].map(|name| name.parse::<NodeName>().unwrap());
        let pair = Site::Pair { from: p0.clone(), to: d1.clone() };
        let rack = Site::Area { model: 1, name: "into and out of rack a".to_owned() };
        for (wide, narrow, expected) in [
            (Site::To(d1.clone()), &pair, true),
            (Site::From(p0.clone()), &pair, true),
            (Site::Host(d1.clone()), &pair, true),
            (Site::Most, &pair, true),
            (Site::To(d0), &pair, false),
            (Site::From(d1.clone()), &pair, false),
            (rack.clone(), &pair, false),
            (rack.clone(), &rack, true),
            (pair.clone(), &Site::To(d1.clone()), false),
            (Site::From(p0), &Site::To(d1.clone()), false),
            (Site::Most, &Site::Host(d1), false),
        ] {
            assert_eq!(wide.contains(narrow), expected, "{wide}; {narrow}");
        }
    }
}
