//! The records that the members of a mesh keep about one request. `seamctl explain` prints them.

use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_engines::connector::Connector;
use seam_router::{RequestRecord, TimedRequest};
use seam_types::model::{NodeName, PathId};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `GET /v1/requests/{id}`: everything that the mesh knows about a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Found {
    /// The gateways' records of requests with this id, newest first.
    pub requests: Vec<RequestRecord>,
    /// The decisions that were made for those requests, in order.
    pub decisions: Vec<Arc<DecisionRecord>>,
    /// Members that did not respond, or run version 0.1.
    pub not_asked: Vec<NodeName>,
}

/// Like [`Found`], but with additional figures for each request. `Found` is a released type, and has no fields for
/// them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TimedFound {
    /// The gateways' records of requests with this id, newest first.
    pub requests: Vec<TimedRequest>,
    /// The decisions that were made for those requests, in order.
    pub decisions: Vec<Arc<DecisionRecord>>,
    /// Members that did not respond, or run version 0.1.
    pub not_asked: Vec<NodeName>,
}

impl Found {
    /// Merges another member's results, skipping duplicates.
    pub fn merge(&mut self, other: Self) {
        let mut all = TimedFound::of(std::mem::take(self));
        all.merge(TimedFound::of(other));
        *self = all.into_released();
    }
}

impl TimedFound {
    pub fn of(Found { requests, decisions, not_asked }: Found) -> Self {
        Self { requests: requests.into_iter().map(TimedRequest::from).collect(), decisions, not_asked }
    }

    pub fn into_released(self) -> Found {
        let Self { requests, decisions, not_asked } = self;
        Found { requests: requests.into_iter().map(|it| it.record).collect(), decisions, not_asked }
    }

    /// Merges another member's results, skipping duplicates.
    pub fn merge(&mut self, other: Self) {
        for request in other.requests {
            let known = |one: &TimedRequest| {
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

    /// The JSON that `seamctl explain` prints. In a stored record, a path between engines ends with `nixl` whichever
    /// connector they use. The JSON names the actual connector instead.
    ///
    /// # Errors
    /// A record cannot be serialized.
    pub fn to_json(&self) -> serde_json::Result<Value> {
        let mut json = serde_json::to_value(self)?;
        let records = json.get_mut("decisions").and_then(Value::as_array_mut).into_iter().flatten();
        for (record, json) in self.decisions.iter().zip(records) {
            let is_its_own = |it: &&TimedRequest| it.tries.iter().any(|attempt| record.is_for(&attempt.name));
            let connector = self.requests.iter().find(is_its_own).and_then(|request| request.connector);
            let Some(connector) = connector.filter(|it| *it != Connector::Nixl) else { continue };
            name_connector(json.get_mut("chosen"), record.chosen.as_ref().and_then(|it| it.path.as_ref()), connector);
            for (index, candidate) in record.candidates.iter().enumerate() {
                let json = json.get_mut("candidates").and_then(|all| all.get_mut(index));
                name_connector(json, candidate.target.path.as_ref(), connector);
            }
        }
        Ok(json)
    }
}

fn name_connector(json: Option<&mut Value>, path: Option<&PathId>, connector: Connector) {
    if let Some(Value::Object(fields)) = json
        && let Some(path) = path.filter(|path| path.is_between_engines())
    {
        fields.insert("path".to_owned(), path.with_connector(&connector.name()).into());
        fields.entry("backend").and_modify(|backend| *backend = Value::Null);
    }
}
