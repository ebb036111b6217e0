//! An operator's order to the mesh: what, to whom, why and for how long.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Generation, Mode, NodeName, PathId, RailName, WorkloadName};

/// What is ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Decide as [`Mode::Observe`] says, whatever is configured.
    Observe,
    /// As [`Mode::Advise`] says.
    Advise,
    /// As [`Mode::Enforce`] says.
    Enforce,
    /// As is configured.
    Normal,
    /// Take no new work.
    Drain,
    /// Take work again.
    Undrain,
    /// Use a path for nothing.
    TakeOut,
    /// Go by what is measured of it again.
    PutBack,
    /// One of a later version: nothing is done.
    #[serde(other)]
    Unknown,
}

impl Action {
    /// The mode that it sets, if any.
    #[must_use]
    pub fn mode(self) -> Option<Mode> {
        match self {
            Self::Observe => Some(Mode::Observe),
            Self::Advise => Some(Mode::Advise),
            Self::Enforce => Some(Mode::Enforce),
            Self::Normal | Self::Drain | Self::Undrain | Self::TakeOut | Self::PutBack | Self::Unknown => None,
        }
    }

    /// What ends it early. Actions with the same end replace each other.
    #[must_use]
    pub fn end(self) -> Self {
        match self {
            Self::Observe | Self::Advise | Self::Enforce | Self::Normal => Self::Normal,
            Self::Drain | Self::Undrain => Self::Undrain,
            Self::TakeOut | Self::PutBack => Self::PutBack,
            Self::Unknown => Self::Unknown,
        }
    }

    /// Whether it only ends another.
    #[must_use]
    pub fn is_end(self) -> bool {
        self.end() == self
    }
}

/// One order. It has named fields: later versions may add some.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// What.
    pub action: Action,
    /// The host that is to obey, of a path its source; every host if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<NodeName>,
    /// Of a drain: the life of that host. The next one takes work again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life: Option<Generation>,
    /// Of a mode: only this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<WorkloadName>,
    /// Of a path: its destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeName>,
    /// Of a path: only this rail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rail: Option<RailName>,
    /// Why, in the operator's words.
    pub reason: String,
    /// The agent that it was given to.
    pub by: NodeName,
    /// When, in milliseconds since the Unix epoch; later than every order that this agent knew.
    pub given_ms: u64,
    /// For how long it holds, in milliseconds.
    pub for_ms: u64,
    /// Until when one that it has replaced would have held, in milliseconds since the Unix epoch; 0 if there was none.
    /// It is passed on for so long, also when it is over, so that a host that was cut off does not bring that one back.
    #[serde(default)]
    pub replaces_until_ms: u64,
}

impl Order {
    /// Whether it is about all that `other` is about.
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

    /// Whether it is about something that `other` is about.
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

    /// Whether it is about this path.
    #[must_use]
    pub fn meets(&self, path: &PathId) -> bool {
        (self.host.as_ref(), self.to.as_ref()) == (Some(&path.source), Some(&path.destination))
            && self.rail.as_ref().is_none_or(|rail| *rail == path.rail)
    }

    /// Its path as people write it, if it is about one: `source>destination`, and `/rail` where only one is meant.
    #[must_use]
    pub fn path(&self) -> Option<String> {
        let rail = self.rail.as_ref().map(|rail| format!("/{rail}")).unwrap_or_default();
        Some(format!("{}>{}{rail}", self.host.as_ref()?, self.to.as_ref()?))
    }
}

/// What holds by it, in words.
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
            Action::Unknown => write!(f, "an order of a later version to {host}"),
        }
    }
}
