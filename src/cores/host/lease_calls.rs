//! Timeouts and retry rules for calls to other hosts' ledgers.

use seam_types::model::{LeaseAsk, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName};

use crate::policy;

/// How long a lease request keeps waiting for a grant after the policy's own timeout, in milliseconds. A grant that
/// arrives in this time is given up, so that it does not occupy a session for its whole TTL.
const LATE_GRANT_MS: u64 = 5_000;
/// Number of attempts without backoff for a call about an existing lease.
const IMMEDIATE_ATTEMPTS: u32 = 3;
/// Timeout of each attempt, in milliseconds.
const ATTEMPT_TIMEOUT_MS: u64 = 500;
/// A release that has no response after the immediate attempts is retried with exponential backoff for `RETRY_FOR_MS`.
/// The lease could otherwise leak: its data may have been delivered without the holder's knowledge, and a delivered
/// lease never expires.
const INITIAL_BACKOFF_MS: u64 = 1_000;
const MAX_BACKOFF_MS: u64 = 30_000;
const RETRY_FOR_MS: u64 = 600_000;

/// One call and its retry state.
#[derive(Clone, Debug)]
pub struct Call {
    /// The host to call.
    pub node: NodeName,
    /// The request.
    pub call: LeaseCall,
    /// The response timeout, in milliseconds.
    pub timeout_ms: u64,
    /// Attempts without a response.
    failed_attempts: u32,
    /// Total backoff so far, in milliseconds.
    total_backoff_ms: u64,
}

/// The action after a response or a timeout.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// Retry immediately.
    Again,
    /// Retry after this many milliseconds.
    Later(u64),
    /// The host responded; the call is done.
    Heard,
    /// Pass the response to the policy.
    Answer {
        /// The lease request's number.
        ask: u64,
        /// The response.
        reply: LeaseReply,
    },
    /// No attempt had a response, and no retries are left.
    GivenUp,
}

impl Call {
    /// A lease request. `timeout_ms` is the policy's own timeout.
    #[must_use]
    pub fn ask(node: NodeName, ask: LeaseAsk, timeout_ms: u64) -> Self {
        let timeout_ms = timeout_ms.saturating_add(LATE_GRANT_MS);
        Self { node, call: LeaseCall::Ask(ask), timeout_ms, failed_attempts: 0, total_backoff_ms: 0 }
    }

    /// A call to `node` that renews, releases or gives up one of its leases.
    #[must_use]
    pub fn about(node: NodeName, call: LeaseCall) -> Self {
        Self { node, call, timeout_ms: ATTEMPT_TIMEOUT_MS, failed_attempts: 0, total_backoff_ms: 0 }
    }

    /// The call's lease; `None` for a lease request.
    #[must_use]
    pub fn lease(&self) -> Option<&LeaseId> {
        match &self.call {
            LeaseCall::Ask(_) => None,
            LeaseCall::Release(lease) | LeaseCall::Renew { lease, .. } | LeaseCall::GiveUp(lease) => Some(lease),
        }
    }

    /// Handles an attempt's response, which is `None` on failure or timeout.
    pub fn answered(&mut self, reply: Option<LeaseCallReply>) -> Next {
        if let LeaseCall::Ask(ask) = &self.call {
            let reply = match reply {
                Some(LeaseCallReply::Lease(reply)) => reply,
                Some(LeaseCallReply::Changed(_)) | None => {
                    LeaseReply::Refused { refusal: LeaseRefusal::Unreachable, quote: None }
                }
            };
            return Next::Answer { ask: ask.ask, reply };
        }
        if reply.is_some() {
            return Next::Heard;
        }
        self.failed_attempts += 1;
        if self.failed_attempts < IMMEDIATE_ATTEMPTS {
            return Next::Again;
        }
        let doubled_ms = INITIAL_BACKOFF_MS << (self.failed_attempts - IMMEDIATE_ATTEMPTS).min(16);
        let backoff_ms = doubled_ms.min(MAX_BACKOFF_MS).min(RETRY_FOR_MS - self.total_backoff_ms);
        if backoff_ms == 0 || !matches!(self.call, LeaseCall::Release(_)) {
            return Next::GivenUp;
        }
        self.total_backoff_ms += backoff_ms;
        Next::Later(backoff_ms)
    }
}

impl Next {
    /// The resulting input for the policy, if any.
    #[must_use]
    pub fn told(self) -> Option<policy::Input> {
        match self {
            Self::Answer { ask, reply } => Some(policy::Input::LeaseAnswer { ask, reply }),
            Self::Again | Self::Later(_) | Self::Heard | Self::GivenUp => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease() -> LeaseId {
        "d0.1.1".parse().unwrap()
    }

    #[test]
    fn release_is_retried_with_backoff_for_ten_minutes() {
        let mut call = Call::about(lease().node, LeaseCall::Release(lease()));
        assert_eq!([call.answered(None), call.answered(None)], [Next::Again, Next::Again]);
        let mut pauses = Vec::new();
        while let Next::Later(backoff_ms) = call.answered(None) {
            pauses.push(backoff_ms / 1_000);
        }
        assert_eq!(pauses[..7], [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(pauses.iter().sum::<u64>(), 600);
        assert!(pauses.iter().all(|pause| (1..=30).contains(pause)));
        assert_eq!(call.answered(None), Next::GivenUp);
        assert_eq!(call.answered(Some(LeaseCallReply::Changed(false))), Next::Heard);
    }

    #[test]
    fn renew_and_give_up_get_three_attempts() {
        for request in [LeaseCall::GiveUp(lease()), LeaseCall::Renew { lease: lease(), ttl_ms: 5 }] {
            let mut call = Call::about(lease().node, request);
            assert_eq!([(); 3].map(|()| call.answered(None)), [Next::Again, Next::Again, Next::GivenUp]);
        }
    }
}
