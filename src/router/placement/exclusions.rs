//! The endpoints that one request does not try again.

use seam_cores::policy::limits::Limits;

use crate::engines::{Admission, EndpointId, EngineId, StreamPace, Target};
use crate::health::BreakerKey;
use crate::paths::{Needs, Part};

use serde::{Deserialize, Serialize};

/// The engines and individual ranks that a request must avoid. There are few: one for each failed attempt.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exclusions {
    pub failed: Vec<(EngineId, Option<u16>)>,
    /// An attempt has failed, so the next one also avoids endpoints that have just failed other requests.
    pub(crate) is_retry: bool,
    /// The request is a copy, which is of use only on a healthy endpoint that makes progress.
    pub(crate) is_copy: bool,
    pub admission: Admission,
    /// The limits of the request's class, which decide which gray paths it avoids.
    pub limits: Limits,
    /// The gray part of a KV path for which the request holds a trial permit, as in a half-open circuit breaker.
    pub permit: Option<Part>,
    /// If set, an endpoint counts as full when the prompt would evict young (recently used) tokens that belong to a
    /// class with at least this urgency.
    pub(crate) needs_room_for: Option<u8>,
    /// If set, this is the request's urgency for preemption. A full endpoint then counts as open if it would preempt
    /// another request to admit this one.
    pub(crate) preempts_as: Option<u8>,
    /// The request's prompt would wait for a turn, behind the prompts that already wait for an endpoint.
    pub(crate) awaits_turn: bool,
    /// The streams whose pace the request has to respect.
    pub(crate) spares: Option<StreamPace>,
}

impl Exclusions {
    pub(crate) fn needs(&self) -> Needs {
        Needs { limits: self.limits, permit: self.permit }
    }

    pub fn add_engine(&mut self, engine: EngineId) {
        if !self.covers_engine(engine) {
            self.failed.push((engine, None));
        }
    }

    pub fn remove_engine(&mut self, engine: EngineId) {
        self.failed.retain(|excluded| *excluded != (engine, None));
    }

    /// Lifts the exclusion of the engine or rank that a failure was counted against.
    pub fn remove(&mut self, key: BreakerKey) {
        match key {
            BreakerKey::Engine(engine) => self.remove_engine(engine),
            BreakerKey::Rank(id) => self.failed.retain(|excluded| *excluded != (id.engine, Some(id.rank))),
            BreakerKey::Pair { .. } => {}
        }
    }

    /// Excludes the target's whole engine, or only its rank if `is_rank_fault` is set and the request selected that
    /// rank.
    pub fn add(&mut self, target: &Target, is_rank_fault: bool) {
        let EndpointId { engine, rank } = target.endpoint;
        self.failed.push((engine, (is_rank_fault && target.has_siblings()).then_some(rank)));
    }

    pub fn endpoints(&self) -> &[(EngineId, Option<u16>)] {
        &self.failed
    }

    pub(crate) fn covers_engine(&self, engine: EngineId) -> bool {
        self.failed.contains(&(engine, None))
    }

    pub(crate) fn covers_rank(&self, endpoint: EndpointId) -> bool {
        self.failed.contains(&(endpoint.engine, Some(endpoint.rank)))
    }

    /// The number of times that the engine or one of its ranks was excluded.
    pub(super) fn count(&self, engine: EngineId) -> usize {
        self.failed.iter().filter(|(excluded, _)| *excluded == engine).count()
    }
}
