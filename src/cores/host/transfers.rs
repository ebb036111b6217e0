//! The result of one transfer attempt: whether the transfer is retried, and which sample the health core gets.

use std::sync::Arc;

use seam_types::core::Mono;
use seam_types::model::{LeaseId, PathId, PathSpec};
use serde::{Deserialize, Serialize};

use crate::health::{Sample, SampleKind, SampleOutcome};
use crate::policy::Input;

/// A transfer that timed out counts against its path only if the timeout was at least this many milliseconds plus twice
/// the wire time. Even a healthy path could miss a shorter timeout.
const MIN_FAIR_DEADLINE_MS: f64 = 100.0;

/// The outcome of a transfer attempt or a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ended {
    /// All bytes arrived, and were acknowledged.
    Landed,
    /// The operation timed out.
    TimedOut,
    /// The far end is gone, or the connection broke.
    PeerGone,
    /// The received data differs from what was sent.
    Corrupt,
    /// The far end refused the operation.
    Refused,
    /// This host is at fault.
    Local,
    /// Its request was cancelled.
    Cancelled,
    /// The source supplied no further data in time. Another path would not help.
    Silent,
}

impl Ended {
    /// The outcome for the path's health sample; `None` if this result says nothing about the path.
    #[must_use]
    pub fn outcome(self) -> Option<SampleOutcome> {
        match self {
            Self::Landed => Some(SampleOutcome::Ok),
            Self::TimedOut => Some(SampleOutcome::Lost),
            Self::PeerGone | Self::Corrupt => Some(SampleOutcome::Failed),
            Self::Refused | Self::Local | Self::Cancelled | Self::Silent => None,
        }
    }
}

/// A finished transfer attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tried {
    /// The lease that it wrote into.
    pub lease: LeaseId,
    /// The path that it used.
    pub path: PathSpec,
    /// The timeout, in milliseconds.
    pub deadline_ms: u64,
    /// The measurement.
    pub measured: Measured,
    /// The error message, for the next decision record; empty on success.
    pub detail: Arc<str>,
}

/// The action after an attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// The transfer is over; send this input to the policy.
    Over(Input),
    /// Ask the policy where to retry.
    Again {
        /// The lease of the failed attempt.
        lease: LeaseId,
        /// The error message.
        detail: Arc<str>,
    },
}

impl Tried {
    /// Decides whether the transfer is over or is retried.
    #[must_use]
    pub fn next(self) -> Next {
        let Self { lease, detail, .. } = self;
        match self.measured.ended {
            Ended::Landed => Next::Over(Input::TransferEnded { lease, delivered: true }),
            Ended::Cancelled | Ended::Silent => Next::Over(Input::TransferEnded { lease, delivered: false }),
            Ended::TimedOut | Ended::PeerGone | Ended::Corrupt | Ended::Refused | Ended::Local => {
                Next::Again { lease, detail }
            }
        }
    }

    /// The health sample, or `None` if the path is not at fault or the timeout was too short for any path.
    #[must_use]
    pub fn sample(&self) -> Option<Sample> {
        let measured = &self.measured;
        let gbps = self.path.bandwidth_gbps;
        // The far end's other traffic cannot exceed what the rail carries.
        let carried_bytes = measured.elapsed_ms * gbps * 1e6 / 8.0;
        // The busier end limits the transfer rate.
        let inflight_bytes = measured.shared_here.max(measured.shared_there.min(carried_bytes as u64));
        let bytes = measured.bytes.saturating_add(inflight_bytes);
        if !is_fair(self.deadline_ms, bytes, gbps) {
            return None;
        }
        let outcome = measured.ended.outcome()?;
        Some(measured.sample(self.path.id.clone(), SampleKind::Transfer, outcome, inflight_bytes))
    }
}

/// The measurement of one operation on a path.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measured {
    /// The outcome.
    pub ended: Ended,
    /// Milliseconds from the first byte sent to the response, excluding time spent waiting for the source.
    pub elapsed_ms: f64,
    /// The operation's size in bytes.
    pub bytes: u64,
    /// Bytes of other operations on the rail at this end.
    pub shared_here: u64,
    /// Bytes of other operations on the rail at the far end, as reported by that end.
    pub shared_there: u64,
    /// This host's own scheduling delay during the operation, in milliseconds.
    pub late_ms: f64,
    /// The end time.
    pub at: Mono,
}

impl Measured {
    /// The outcome for a probe's health sample; `None` if the result says nothing about the path.
    #[must_use]
    pub fn of_probe(&self) -> Option<SampleOutcome> {
        // A far end that refuses probes is unusable, whatever its reason.
        let refused = (self.ended == Ended::Refused).then_some(SampleOutcome::Failed);
        self.ended.outcome().or(refused)
    }

    pub(super) fn sample(&self, path: PathId, kind: SampleKind, outcome: SampleOutcome, inflight_bytes: u64) -> Sample {
        Sample {
            path,
            kind,
            outcome,
            elapsed_ms: self.elapsed_ms,
            // Undelivered bytes account for no time on the wire.
            bytes: if outcome == SampleOutcome::Ok { self.bytes } else { 0 },
            attempted_bytes: self.bytes,
            inflight_bytes,
            late_ms: self.late_ms,
            taken: Some(self.at),
        }
    }
}

/// Whether a healthy path could have met the timeout. Missing a shorter timeout is not held against the path.
fn is_fair(deadline_ms: u64, bytes: u64, bandwidth_gbps: f64) -> bool {
    let wire_ms = bytes as f64 * 8.0 / (bandwidth_gbps * 1e6);
    deadline_ms as f64 >= MIN_FAIR_DEADLINE_MS + 2.0 * wire_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_deadline_gives_no_sample() {
        // 8 Gb/s is a megabyte a millisecond.
        assert!(!is_fair(1, 1, 8.0));
        assert!(!is_fair(250, 100_000_000, 8.0));
        assert!(is_fair(300, 100_000_000, 8.0));
    }

    fn tried(ended: Ended) -> Tried {
        Tried {
            lease: "d0.1.1".parse().unwrap(),
            path: PathSpec { id: "p0>d0/r0/quic".parse().unwrap(), address: "a:1".into(), bandwidth_gbps: 8.0 },
            deadline_ms: 1_000,
            measured: Measured {
                ended,
                elapsed_ms: 10.0,
                bytes: 1_000_000,
                shared_here: 0,
                shared_there: 0,
                late_ms: 0.0,
                at: Mono(7),
            },
            detail: "it broke".into(),
        }
    }

    #[test]
    fn only_failures_that_another_path_could_avoid_are_retried() {
        let lease = tried(Ended::Landed).lease;
        let next = |ended| tried(ended).next();
        let over = |delivered| Next::Over(Input::TransferEnded { lease: lease.clone(), delivered });
        assert_eq!(next(Ended::Landed), over(true));
        assert_eq!([next(Ended::Cancelled), next(Ended::Silent)], [over(false), over(false)]);
        for ended in [Ended::TimedOut, Ended::PeerGone, Ended::Corrupt, Ended::Refused, Ended::Local] {
            assert_eq!(next(ended), Next::Again { lease: lease.clone(), detail: "it broke".into() });
        }
    }

    #[test]
    fn shared_bytes_come_from_the_busier_end_capped_by_bandwidth() {
        let shared = |shared_here, shared_there| {
            let mut tried = tried(Ended::Landed);
            tried.measured.shared_here = shared_here;
            tried.measured.shared_there = shared_there;
            tried.sample().unwrap().inflight_bytes
        };
        assert_eq!([shared(5, 3), shared(3, 5)], [5, 5]);
        assert_eq!(shared(0, 50_000_000), 10_000_000, "10 ms at 8 Gb/s");
        assert_eq!(tried(Ended::Refused).sample(), None);
    }
}
