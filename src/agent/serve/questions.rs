//! What agents have come to ask of each other since the first release, in JSON: fields that a later version
//! adds are skipped, those that an earlier one lacks take defaults, and a question that is not known has no
//! answer.

mod answer;

use std::ops::Not;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::agent::serve::store::DecisionFilter;
use crate::api::SampleReport;
use crate::health::Handover;
use crate::model::{DecisionId, LeaseId, ModelName, NodeName, Order, Outcome, RequestId, WorkloadName};
use crate::policy::Costs;
use crate::policy::record::DecisionRecord;
pub(crate) use answer::{HEARTBEAT, say};

/// A question.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(crate) enum Question {
    /// The status of the agent's engines: an [`EngineReport`](super::engine::EngineReport), at once and at each change.
    Engine,
    /// Where a request of this prefill host may decode: [`Routed`].
    Route(RouteQuestion),
    /// Leases that this prefill host holds are needed for longer: [`Heard`].
    Renew { leases: Vec<LeaseId>, ttl_ms: u64 },
    /// Leases that this host holds, or has granted, are not needed: [`Heard`].
    Release { leases: Vec<LeaseId> },
    /// A request that this prefill host decided is over: [`Heard`].
    Cancel { request_id: RequestId },
    /// The requests of these leases are with this decode host's engine: [`Heard`].
    Begun { leases: Vec<LeaseId> },
    /// What this prefill host's KV took to decode hosts: [`Heard`].
    Handovers { to: Vec<(NodeName, Handover)> },
    /// What an engine whose steps take `step_ms` says of its fetches from this prefill host: a
    /// [`SampleVerdict`](crate::api::SampleVerdict) for each.
    Pulls { reports: Vec<SampleReport>, step_ms: f64 },
    /// What this gateway sends where: a [`PeerUpdate`](crate::routing::PeerUpdate), again and again; null where there is none.
    News,
    /// This gateway's prefix index of the engine named `node`, which has one rank: each block with its tokens.
    Cached { node: NodeName },
    /// The same for one of several ranks. Gateways of 0.2 have no such index, and do not know this question.
    CachedOnRank { node: NodeName, rank: u16 },
    /// What is known of requests, by any of their names: [`Found`](crate::api::Found).
    Requests { names: Vec<String> },
    /// How this host is: a [`Report`](crate::console::Report).
    Report,
    /// This host's paths, or those to one host: a [`PathDetail`](crate::console::PathDetail) for each.
    Paths { to: Option<NodeName> },
    /// Its newest decisions: a [`Decided`](crate::console::Decided) for each.
    Decisions(DecisionFilter),
    /// The asking agent was given an order: [`Heard`], once it is obeyed.
    Order { order: Order, left_ms: u64 },
    /// The orders that others are to know, each with the milliseconds that it has left.
    Orders,
}

impl Question {
    /// Whether its one answer is short, so that it holds up no other on a stream that they share.
    pub(crate) fn is_brief(&self) -> bool {
        match self {
            Self::Route(question) => !question.with_record,
            Self::Renew { .. }
            | Self::Release { .. }
            | Self::Cancel { .. }
            | Self::Begun { .. }
            | Self::Handovers { .. } => true,
            Self::Engine
            | Self::Pulls { .. }
            | Self::News
            | Self::Cached { .. }
            | Self::CachedOnRank { .. }
            | Self::Requests { .. }
            | Self::Report
            | Self::Paths { .. }
            | Self::Decisions(_)
            | Self::Order { .. }
            | Self::Orders => false,
        }
    }
}

/// See [`Question::Route`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RouteQuestion {
    pub(crate) workload: WorkloadName,
    pub(crate) kv_bytes: u64,
    pub(crate) request_id: RequestId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) model: Option<ModelName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) exclude: Vec<NodeName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) transfer_budget_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) dry_run: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) traceparent: Option<Arc<str>>,
    /// Where nothing is admissible the least bad path is taken, whatever the class says.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) in_any_case: bool,
    /// The answer is to have the whole record.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) with_record: bool,
    /// The gateway's cost of the request on each decode host. Agents of 0.2 ignore it.
    #[serde(default, skip_serializing_if = "Costs::is_empty")]
    pub(crate) costs: Costs,
}

/// The answer to [`Question::Route`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Routed {
    pub(crate) decision: Option<DecisionId>,
    pub(crate) outcome: Option<Outcome>,
    pub(crate) node: Option<NodeName>,
    pub(crate) lease: Option<LeaseId>,
    pub(crate) ttl_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) record: Option<Arc<DecisionRecord>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<Refused>,
}

/// Why a question was not carried out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Refused {
    pub(crate) field: Option<String>,
    pub(crate) detail: String,
    /// Nothing is wrong with the question: another host may answer it.
    pub(crate) ask_another: bool,
}

/// It was heard.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Heard {
    /// Of how many leases it was true.
    pub(crate) changed: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_optional_and_unknown_fields_are_skipped() {
        let again = |more: &str| {
            let text = format!(r#"{{"ask":"route","workload":"batch","kv_bytes":1,"request_id":"r"{more}}}"#);
            (serde_json::to_string(&serde_json::from_str::<Question>(&text).unwrap()).unwrap(), text)
        };
        for more in ["", r#","costs":[["d0",80],["d1",50]]"#] {
            let (written, read) = again(more);
            assert_eq!(written, read);
        }
        assert_eq!(again(r#","later":[["d0",80]]"#).0, again("").0);
    }
}
