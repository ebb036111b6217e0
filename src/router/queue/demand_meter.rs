//! The state of the autoscaling gauge between samples: its moving averages, and the backlogs of all gateways.
//! `scaling.rs` takes the samples.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::utilization::RoleLoad;
use crate::engines::{EndpointId, EngineRole};

/// The time constant of the EWMA, in milliseconds.
const SMOOTHING_MS: f64 = 15_000.0;
/// A demand that has decayed below this is zero, so that an autoscaler can scale to zero.
const NEGLIGIBLE: f64 = 0.005;

/// The requests for one model that are queued in a gateway because no engine has capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Backlog {
    /// The number of queued requests.
    pub(crate) requests: u64,
    /// Their prompt tokens.
    pub(super) tokens: u64,
    /// The number of those requests that are waiting for cache space.
    pub(crate) deferred: u64,
    /// The number of those requests that had to wait although a decode endpoint had room.
    pub(super) for_prefill: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.tokens = self.tokens.saturating_add(other.tokens);
        self.deferred = self.deferred.saturating_add(other.deferred);
        self.for_prefill = self.for_prefill.saturating_add(other.for_prefill);
    }
}

/// Backlogs by base model. An empty entry means that a request was recently rejected.
pub(crate) type Backlogs = BTreeMap<String, Backlog>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DemandMeter {
    pub(super) sampled_at: Option<Mono>,
    pub(super) averages: BTreeMap<(String, EngineRole), f64>,
    /// The moving averages of each role's load, without the backlogs.
    pub(super) loads: BTreeMap<(String, EngineRole), RoleLoad>,
    /// The time of the last rejection for each known model.
    pub(super) rejected: BTreeMap<String, Mono>,
    /// This gateway's backlogs at the last sample.
    pub(crate) backlogs: Backlogs,
    pub(super) peer_backlogs: BTreeMap<NodeName, Backlogs>,
    /// For each rank: the batch size at which its batch stopped growing while requests waited, and since when.
    pub(super) plateaus: BTreeMap<EndpointId, (u32, Mono)>,
}

impl DemandMeter {
    pub(crate) fn set_peer_backlogs(&mut self, gateway: &NodeName, backlogs: &Backlogs) {
        if backlogs.is_empty() {
            self.peer_backlogs.remove(gateway);
        } else {
            self.peer_backlogs.insert(gateway.clone(), backlogs.clone());
        }
    }

    /// Adds one sample for each model and role to the moving averages.
    pub(super) fn smooth(&mut self, now: Mono, mut samples: BTreeMap<(String, EngineRole), f64>) {
        let elapsed_ms = self.sampled_at.replace(now).map_or(0, |at| now.ms_since(at)) as f64;
        let weight = elapsed_ms / (elapsed_ms + SMOOTHING_MS);
        self.averages.retain(|key, average| {
            let sample = samples.remove(key);
            *average += weight * (sample.unwrap_or(0.0) - *average);
            if *average < NEGLIGIBLE && sample.is_none_or(|sample| sample == 0.0) {
                *average = 0.0;
            }
            sample.is_some() || *average > 0.0
        });
        self.averages.extend(samples.into_iter().map(|(key, sample)| (key, weight * sample)));
    }
}
