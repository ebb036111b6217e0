//! The parts of a request's state, one for each subject.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{EngineId, Target};
use crate::health::BreakerKey;
use crate::placement::Exclusions;
use crate::queue::{Charge, ShareClaim, Ticket, WaitReason};
use crate::report::{Attempt, Congestion, KnownFaults, PathChoice};

/// What the next attempt of a request may not use, for each leg.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Excluded {
    /// The endpoints on which the prefill leg has failed, and the terms on which that leg is placed.
    pub(super) prefill: Exclusions,
    /// The same for the decode leg, or the aggregated request.
    pub(super) decode: Exclusions,
    /// The prefill/decode pairs that have failed the request, where either engine may be at fault.
    pub(super) pairs: Vec<(EngineId, EngineId)>,
    /// The engine that the first attempt avoids, because the client's previous stream broke on it.
    pub(super) avoided: Option<EngineId>,
}

impl Excluded {
    pub(super) fn for_both_legs(exclusions: Exclusions) -> Self {
        Self { prefill: exclusions.clone(), decode: exclusions, pairs: Vec::new(), avoided: None }
    }
}

/// What the failures of a request have shown so far.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Retries {
    pub(super) failures: u32,
    /// Excluded engines that come up after this time may be tried again.
    pub(super) failed_at: Mono,
    /// The breakers that the request's failures were counted against. Their faults are confirmed if another engine
    /// serves the request.
    pub(super) suspects: Vec<BreakerKey>,
    /// The number of overload responses from engines.
    pub(super) overloads: u32,
    /// An engine has responded that it does not have the model.
    pub(super) is_model_missing: bool,
    /// The engine whose error response the client gets if there is no further attempt, and the time of the first such
    /// error.
    pub(super) error_from: Option<(EngineId, Mono)>,
    /// No attempt starts before this time.
    pub(super) not_before: Mono,
    /// The number of consecutive attempts that got no decode endpoint although some had capacity.
    pub(super) unplaced: u32,
    /// The endpoint that has aborted the request, and when.
    pub(super) aborted: Option<(Target, Mono)>,
    /// The last crash came during the request's trial, but another suspect was its likelier cause. Only a stream is
    /// spared for that reason, because the run time of another request includes its wait in the engine.
    pub(super) is_excused: bool,
    /// The time of the last failure, if that was a broken or refused connection.
    pub(super) connection_lost_at: Option<Mono>,
    /// The key by which a retry from the client is recognised. It is stored because `demand.blocks` is freed when the
    /// response begins.
    pub(super) retry_key: u64,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            failures: 0,
            failed_at: Mono(u64::MAX),
            suspects: Vec::new(),
            overloads: 0,
            is_model_missing: false,
            error_from: None,
            not_before: Mono(0),
            unplaced: 0,
            aborted: None,
            is_excused: false,
            connection_lost_at: None,
            retry_key: 0,
        }
    }
}

/// A request's standing with the queue and the classes' shares.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct QueuePlace {
    /// The share of capacity that the next attempt must leave free. This is the class's setting, unless the class is
    /// below its minimum share.
    pub(super) leaves: f64,
    /// Set while the request counts toward the minimum share of its class, with the time at which it started.
    pub(super) counted_since: Option<(ShareClaim, Mono)>,
    /// The request's place while it is in the queue.
    pub(super) ticket: Option<Ticket>,
    /// The amount that fair queueing charged to the request's client. Set when the request leaves the queue to start.
    pub(super) charge: Option<Charge>,
    pub(super) waiting_since: Option<Mono>,
    /// The reason for the request's current wait in the queue. `queued_at` is when that wait began.
    pub(super) waited_for: Option<WaitReason>,
    pub(super) queued_at: Mono,
    /// The request has already been admitted once.
    pub(super) was_admitted: bool,
    pub(super) deferral: Deferral,
}

/// The attempts of a request, as its record will show them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Trail {
    pub(super) attempts: Vec<Attempt>,
    /// The path choices made in those attempts, except choices that an agent has already recorded in full.
    pub(super) choices: Vec<PathChoice>,
    /// What was known to be faulty when the endpoints of the last attempt were chosen.
    pub(super) faults: KnownFaults,
    pub(super) congestion: Congestion,
    /// The responding endpoint's total of long steps when the request was sent there, in milliseconds.
    pub(super) earlier_long_steps_ms: u64,
    pub(super) attempt_count: u32,
    pub(super) is_traced: bool,
}

/// A request's part in a race between an original and its copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Hedge {
    pub(super) copy_of: Option<u64>,
    /// The request has had a copy because its handover was overdue, or is such a copy.
    pub(super) is_hedged: bool,
    /// A hedged copy may neither retry nor wait. This field keeps the original `retries` and `wait_ms`, which are
    /// restored if the copy responds, so that its stream can be resumed.
    pub(super) suspended_limits: Option<(u32, u64)>,
}

/// A cold prompt's wait for room in a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Deferral {
    #[default]
    None,
    /// The request waits in a lane for cold prompts of similar size, and other requests may overtake it.
    Waiting,
    /// The wait has reached its limit, so the request goes ahead of its client's other requests.
    Over,
}
