//! Where a fault lies.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

/// The sites in the network come first, and the wider before the narrower. There, an engine without an agent counts as
/// a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    /// A part of a model's fabric: one rack's uplink, the paths between two racks, or else all of it.
    Fabric {
        model: u64,
        racks: Vec<String>,
    },
    /// An engine or a member itself.
    Node(NodeName),
    Model(String),
    Class(String),
    Rail(String),
    /// No place in particular.
    #[default]
    Mesh,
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
            Self::Host(host) | Self::To(host) | Self::From(host) | Self::Node(host) => vec![host],
            Self::Pair { from, to } => vec![from, to],
            _ => Vec::new(),
        }
    }
}

/// A phrase that follows "the network", or else the name.
impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Most => f.write_str("between most hosts"),
            Self::Host(host) => write!(f, "of {host}"),
            Self::To(host) => write!(f, "to {host}"),
            Self::From(host) => write!(f, "from {host}"),
            Self::Pair { from, to } => write!(f, "from {from} to {to}"),
            Self::Fabric { racks, .. } => match &racks[..] {
                [rack] => write!(f, "into and out of rack {rack}"),
                [one, other] => write!(f, "between racks {one} and {other}"),
                _ => f.write_str("between many engines"),
            },
            Self::Node(node) => node.fmt(f),
            Self::Model(name) | Self::Class(name) | Self::Rail(name) => name.fmt(f),
            Self::Mesh => f.write_str("the mesh"),
        }
    }
}

/// The sending and the receiving engine, rank or port. `None` stands for any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ends {
    pub from: Option<String>,
    pub to: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_contains_only_the_paths_that_it_is_known_to_have() {
        let [p0, d0, d1] = ["p0", "d0", "d1"].map(|name| name.parse::<NodeName>().unwrap());
        let pair = Site::Pair { from: p0.clone(), to: d1.clone() };
        let rack = Site::Fabric { model: 1, racks: vec!["a".to_owned()] };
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
