//! The records that the members of a mesh keep about one request. `seamctl explain` prints them.

use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_router::RequestRecord;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// `GET /v1/requests/{id}`: everything that the mesh knows about a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Found {
    /// The gateways' records of requests with this id, newest first.
    pub requests: Vec<RequestRecord>,
    /// The decisions that were made for those requests, in order.
    pub decisions: Vec<Arc<DecisionRecord>>,
    /// Members that did not respond.
    pub not_asked: Vec<NodeName>,
}

impl Found {
    /// Merges another member's results, skipping duplicates.
    pub fn merge(&mut self, other: Self) {
        for request in other.requests {
            let known = |one: &RequestRecord| {
                (&one.gateway, one.ts, &one.request_id) == (&request.gateway, request.ts, &request.request_id)
            };
            if !self.requests.iter().any(known) {
                self.requests.push(request);
            }
        }
        for decision in other.decisions {
            if !self.decisions.iter().any(|known| known.id == decision.id) {
                self.decisions.push(decision);
            }
        }
        self.requests.sort_by_key(|request| std::cmp::Reverse(request.ts));
        self.decisions.sort_by_key(|decision| decision.ts);
    }
}
