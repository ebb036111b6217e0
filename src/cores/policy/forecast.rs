//! What a gateway tells an agent with each request: the class, and its estimate of the transfer to each decode host.

use std::sync::Arc;

use seam_types::model::{NodeName, PathHealth, Reason, Workload};
use serde::{Deserialize, Serialize};

use super::candidate::Verdict;
use super::limits::Limits;

/// Why a gateway cannot use a decode engine, whatever its path's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unavailable {
    /// It has no capacity now.
    Full,
    /// It is drained or removed.
    Draining,
    /// An operator has taken the pair out.
    TakenOut,
    /// The request has already failed on this engine, or an agent has ruled the engine out.
    Tried,
    /// It cannot serve the request with this prefill engine.
    Incompatible,
    /// It has not reported yet, its output has not been checked, or its agent is gone.
    Unknown,
    /// It is down, or its health ranks it behind others. Unknown reasons from later versions are also read as this
    /// variant.
    #[serde(other)]
    Failing,
}

impl Unavailable {
    /// Returns the closest reason code, and a text with the exact reason.
    fn reason(self) -> (Reason, &'static str) {
        match self {
            Self::Full => (Reason::RejectedCapacity, "its engine is full, or has enough requests waiting"),
            Self::Draining => (Reason::RejectedDraining, "its engine is draining"),
            Self::TakenOut => (Reason::RejectedOverride, "an operator has taken the pair out"),
            Self::Tried => {
                (Reason::RejectedPoolState, "it has failed this request, or an agent or a tag has ruled it out")
            }
            Self::Incompatible => {
                (Reason::RejectedIncompatible, "it cannot serve the request with this prefill engine")
            }
            Self::Unknown => (Reason::RejectedUnproven, "the gateway has no report or no check of it yet"),
            Self::Failing => {
                (Reason::RejectedPoolState, "its engine or NIC is down or failing (see `seamctl engines`)")
            }
        }
    }

    pub(super) fn verdict(self) -> Verdict {
        Verdict { code: self.reason().0, observed: None, limit: None }
    }

    pub(super) fn text(self) -> &'static str {
        self.reason().1
    }
}

/// A gateway's figures for one request on one path. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PathEstimate {
    /// The cost of the decode leg if the path is admissible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost_ms: Option<u32>,
    /// The cost of the decode leg if the path is not admissible. It is set only for a gray path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_cost_ms: Option<u32>,
    /// The expected time of the transfer.
    pub predicted_ms: u32,
    /// The health of the path's transfers; `None` if no part of the path is suspect or gray.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<PathHealth>,
    /// The propagation risk score (PRS) that the gateway has computed for a gray path, assuming a criticality of 1.
    /// Multiply it by a class's criticality to get the score for that class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub risk: Option<f64>,
    /// Set if the request cannot go there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<Unavailable>,
}

impl PathEstimate {
    pub fn gray(&self) -> Option<&PathHealth> {
        self.health.as_ref().filter(|health| health.state.is_degraded())
    }

    pub fn cost(&self, is_admissible: bool) -> Option<u32> {
        if self.unavailable.is_some() {
            return None;
        }
        if is_admissible { self.cost_ms } else { self.refused_cost_ms.or(self.cost_ms) }
    }

    /// The cost for a class.
    pub fn cost_for(&self, limits: &Limits, prs_limit: f64) -> Option<u32> {
        let prs = self.risk.unwrap_or(0.0) * limits.criticality;
        self.cost(self.gray().is_none_or(|health| limits.verdict(health, prs, prs_limit).admits()))
    }
}

/// The data that a gateway contributes to an agent's decision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forecast {
    /// The request's class, which need not be defined in the agent's configuration.
    pub workload: Arc<Workload>,
    /// Its `transfer_sla`, in milliseconds.
    pub transfer_sla_ms: f64,
    /// The estimate for each decode host, sorted by host.
    pub hosts: Vec<(NodeName, PathEstimate)>,
    /// The host that the gateway would choose among those that cost the same number of milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred: Option<NodeName>,
}

impl Forecast {
    pub fn limits(&self) -> Limits {
        Limits::of(&self.workload, self.transfer_sla_ms)
    }

    pub(super) fn of(&self, host: Option<&NodeName>) -> Option<&PathEstimate> {
        let at = self.hosts.binary_search_by(|(known, _)| Some(known).cmp(&host)).ok()?;
        self.hosts.get(at).map(|(_, estimate)| estimate)
    }

    /// Returns the cost of each available host, sorted by host. The costs ignore the limit on the propagation risk
    /// score (PRS), because the agent applies its own.
    #[must_use]
    pub fn costs(&self) -> Vec<(NodeName, u32)> {
        let limits = self.limits();
        let costs = self.hosts.iter().filter_map(|(host, it)| Some((host.clone(), it.cost_for(&limits, 1.0)?)));
        costs.collect()
    }

    pub fn is_valid(&self) -> bool {
        self.workload.validate().is_ok()
            && self.transfer_sla_ms > 0.0
            && self.hosts.is_sorted_by_key(|(host, _)| host)
            && self.hosts.iter().filter_map(|(_, it)| it.risk).all(|risk| (0.0..=1.0).contains(&risk))
            && self.hosts.iter().filter_map(|(_, it)| it.health.as_ref()).all(PathHealth::is_valid)
    }
}
