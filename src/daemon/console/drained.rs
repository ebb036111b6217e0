//! Decides which faults are on drained hosts and engines, and therefore count as planned maintenance. Both the metrics
//! and the findings use this.

use std::collections::{BTreeMap, BTreeSet};

use seam_router::{Finding, Part};
use seam_types::diagnosis::{Fault, Topic};
use seam_types::model::NodeName;

use super::orders::Orders;
use crate::actors::handles::Cores;

/// The hosts and engines that operators have drained, at one moment.
#[derive(Clone, Default)]
pub(crate) struct Drained {
    /// Maps each drained host or engine to the name that the operator drained. For an engine, that is either its own
    /// name or its host's.
    names: BTreeMap<NodeName, NodeName>,
    /// Whether this gateway only watches the engines, and routes no requests. In that case, clients use another router,
    /// which ignores Seam's drains.
    is_watching: bool,
}

impl Drained {
    pub(crate) fn read(cores: &Cores, orders: &Orders) -> Self {
        let hosts = orders.drained_hosts();
        if hosts.is_empty() {
            return Self::default();
        }
        cores.router.read(|fleet, _| {
            let mut names = BTreeMap::from_iter(hosts.iter().map(|host| (host.clone(), host.clone())));
            names.extend(fleet.engines.engines_named_by(&hosts));
            Self { names, is_watching: fleet.coverage().is_watching }
        })
    }

    pub(crate) fn contains(&self, name: &NodeName) -> bool {
        self.names.contains_key(name)
    }

    pub(crate) fn names(&self) -> BTreeSet<NodeName> {
        self.names.keys().cloned().collect()
    }

    /// Whether a drain prevents this wrong output from reaching any client.
    pub(crate) fn covers(&self, wrong: &Finding) -> bool {
        !self.is_watching && wrong.part != Part::Model && self.names.keys().any(|name| wrong.concerns(name))
    }

    /// Sets [`Fault::drained`]. `wrong` has the findings of the output check.
    pub(crate) fn mark(&self, fault: &mut Fault, wrong: &[Finding]) {
        let mut uncovered = wrong.iter().filter(|it| !self.covers(it));
        let reaches_clients =
            fault.topic == Topic::Output && (self.is_watching || uncovered.any(|it| it.fault().is_like(fault)));
        if !reaches_clients {
            fault.drained = fault.parts.iter().filter_map(|part| self.names.get(part)).cloned().collect();
        }
    }
}
