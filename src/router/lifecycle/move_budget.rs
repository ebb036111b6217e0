//! The move budget: limits the streams that are being moved at once, so that the streams of a failed engine do not
//! flood the others with prompts.
//!
//! A move holds a claim until its continuation has begun, so moves proceed at the rate at which the other engines
//! compute their prompts.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

/// A waiting claim expires after this many milliseconds. A stream renews its claim at least once a second, unless its
/// client has stopped reading.
const WAITING_EXPIRY_MS: u64 = 1_500;
/// A granted claim expires after this many milliseconds, so that a slow move stops blocking others.
const GRANTED_EXPIRY_MS: u64 = 30_000;

/// A stream's position in the queue of moves. Claims are sorted by their fields, in the order of declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// A hash of the model's name. Each model has its own budget.
    model: u64,
    is_waiting: bool,
    /// The stream is still flowing.
    is_optional: bool,
    /// 100 minus the class's urgency.
    patience: u8,
    request: u64,
}

impl Claim {
    pub(crate) fn new(model: u64, is_optional: bool, urgency: u8, request: u64) -> Self {
        Self { model, is_waiting: true, is_optional, patience: 100_u8.saturating_sub(urgency), request }
    }

    fn granted(self) -> Self {
        Self { is_waiting: false, ..self }
    }
}

/// The capacity that the other endpoints currently have for moved streams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    pub(super) prefill_ms: u64,
    pub(super) sessions: u32,
}

/// The waiting and granted claims. Their number is bounded by the streams in flight.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MoveBudget {
    /// For each claim: the time that its prompt takes in milliseconds, and its expiry.
    claims: BTreeMap<Claim, (u64, Mono)>,
}

impl MoveBudget {
    /// Grants a claim if the claims ahead of it in the queue have not used up the `allowance`, and queues it otherwise.
    /// Returns whether it was granted. A claim with no others ahead of it is always granted.
    pub(crate) fn claim(&mut self, now: Mono, claim: Claim, ms: u64, allowance: Allowance) -> bool {
        self.release(claim);
        let first = Claim { model: claim.model, is_waiting: false, is_optional: false, patience: 0, request: 0 };
        let mut prefill_ms = 0_u64;
        let mut sessions = 0;
        let fits = self.claims.range(first..claim).all(|(_, (ms, _))| {
            prefill_ms = prefill_ms.saturating_add(*ms);
            sessions += 1;
            prefill_ms < allowance.prefill_ms && sessions < allowance.sessions
        });
        let (claim, expiry_ms) = if fits { (claim.granted(), GRANTED_EXPIRY_MS) } else { (claim, WAITING_EXPIRY_MS) };
        self.claims.insert(claim, (ms, now.plus_ms(expiry_ms)));
        fits
    }

    pub(crate) fn release(&mut self, claim: Claim) {
        self.claims.remove(&claim);
        self.claims.remove(&claim.granted());
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.claims.retain(|_, (_, until)| *until > now);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }
}
