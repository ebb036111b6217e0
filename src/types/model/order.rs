//! Operator orders, which spread through the mesh: a mode change, a drain, or taking a path out of service.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Generation, Mode, NodeName, PathId, RailName, WorkloadName};

/// The action of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Use [`Mode::Observe`], whatever is configured.
    Observe,
    /// Use [`Mode::Advise`], whatever is configured.
    Advise,
    /// Use [`Mode::Enforce`], whatever is configured.
    Enforce,
    /// Return to the configured mode.
    Normal,
    /// Take no new work.
    Drain,
    /// Take work again.
    Undrain,
    /// Take a path out of service.
    TakeOut,
    /// Return a path to its measured state.
    PutBack,
    /// An action of a later version, which is ignored.
    #[serde(other)]
    Unknown,
}

impl Action {
    /// Returns the mode that this action sets, if any.
    #[must_use]
    pub fn mode(self) -> Option<Mode> {
        match self {
            Self::Observe => Some(Mode::Observe),
            Self::Advise => Some(Mode::Advise),
            Self::Enforce => Some(Mode::Enforce),
            Self::Normal | Self::Drain | Self::Undrain | Self::TakeOut | Self::PutBack | Self::Unknown => None,
        }
    }

    /// Returns the action that cancels this one. Two actions with the same result here cannot both be in effect. For
    /// example, `Normal` cancels every mode, so a new mode replaces the previous mode.
    #[must_use]
    pub fn end(self) -> Self {
        match self {
            Self::Observe | Self::Advise | Self::Enforce | Self::Normal => Self::Normal,
            Self::Drain | Self::Undrain => Self::Undrain,
            Self::TakeOut | Self::PutBack => Self::PutBack,
            Self::Unknown => Self::Unknown,
        }
    }

    /// Whether this action only cancels another.
    #[must_use]
    pub fn is_end(self) -> bool {
        self.end() == self
    }
}

/// An operator's order. It is encoded with field names, so later versions may add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The action.
    pub action: Action,
    /// The target host, or a path's source; every host if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<NodeName>,
    /// For a drain: the last incarnation of the host that it applies to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Generation>,
    /// For a mode change: the only class that the mode applies to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<WorkloadName>,
    /// For an order about a path: the path's destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeName>,
    /// For an order about a path: the only rail that the order applies to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rail: Option<RailName>,
    /// The reason that the operator gave.
    pub reason: String,
    /// The agent that received the order.
    pub by: NodeName,
    /// The time of issue, in milliseconds since the Unix epoch. The agent makes it later than that of every order that
    /// it already knows.
    pub given_ms: u64,
    /// The duration, in milliseconds.
    pub for_ms: u64,
    /// The expiry of the order that this one replaced, in milliseconds since the Unix epoch; 0 if none. This order is
    /// gossiped until then, even after its own expiry, so that a partitioned host cannot revive the replaced one.
    #[serde(default)]
    pub replaces_until_ms: u64,
}

impl Order {
    /// Whether this order's scope includes all of `other`'s.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        fn within<T: PartialEq>(wide: &Option<T>, narrow: &Option<T>) -> bool {
            wide.is_none() || wide == narrow
        }
        (self.action.end(), &self.to) == (other.action.end(), &other.to)
            && within(&self.host, &other.host)
            && within(&self.class, &other.class)
            && within(&self.rail, &other.rail)
    }

    /// Whether this order's scope overlaps `other`'s.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        fn meet<T: PartialEq>(one: &Option<T>, other: &Option<T>) -> bool {
            one.is_none() || other.is_none() || one == other
        }
        (self.action.end(), &self.to) == (other.action.end(), &other.to)
            && meet(&self.host, &other.host)
            && meet(&self.class, &other.class)
            && meet(&self.rail, &other.rail)
    }

    /// Whether this order applies to `path`.
    #[must_use]
    pub fn meets(&self, path: &PathId) -> bool {
        (self.host.as_ref(), self.to.as_ref()) == (Some(&path.source), Some(&path.destination))
            && self.rail.as_ref().is_none_or(|rail| *rail == path.rail)
    }

    /// Formats the order's path, if it has one: `source>destination`, plus `/rail` if it is limited to one.
    #[must_use]
    pub fn path(&self) -> Option<String> {
        let rail = self.rail.as_ref().map(|rail| format!("/{rail}")).unwrap_or_default();
        Some(format!("{}>{}{rail}", self.host.as_ref()?, self.to.as_ref()?))
    }
}

/// Describes the order's effect.
impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.host.as_ref().map_or("every host", NodeName::as_str);
        let class = self.class.as_ref().map(|class| format!(" for {class}")).unwrap_or_default();
        let path = self.path().unwrap_or_default();
        match self.action {
            Action::Observe => write!(f, "{host} only observes{class}"),
            Action::Advise => write!(f, "{host} only advises{class}"),
            Action::Enforce => write!(f, "{host} enforces{class}"),
            Action::Normal => write!(f, "{host} decides as configured{class}"),
            Action::Drain => write!(f, "{host} is drained"),
            Action::Undrain => write!(f, "{host} is not drained"),
            Action::TakeOut => write!(f, "{path} is taken out"),
            Action::PutBack => write!(f, "{path} is put back"),
            Action::Unknown => write!(f, "unknown order from a later version for {host}"),
        }
    }
}
