//! The record of one pair, and its state machine.
//!
//! ```text
//!            a transfer is late, or has failed              three strikes
//! HEALTHY ──────────────────────────────────────▶ IN DOUBT ───────────────▶ GRAY
//!    ▲ ◀── a good transfer, or no evidence for 10 s ──┘                       │
//!    └──────────────────── two good tests in a row ───────────────────────────┘
//! ```
//!
//! A late transfer is one strike. One that takes twice its limit, or fails, is two. So no single transfer makes a pair
//! gray. A gray pair never recovers by the passing of time.

use serde::{Deserialize, Serialize};

use super::baseline::{LARGE_TOKENS, Reference, Samples};
use super::transfer::Transfer;
use crate::base::core::Mono;
use crate::engines::LinkFault;

pub(super) const STRIKES_TO_GRAY: u8 = 3;
/// A fault must also have lasted this many milliseconds, which is longer than an engine usually stalls.
pub(super) const MIN_FAULT_MS: u64 = 1_500;
/// A gray pair needs this many passes, and twice as many after each relapse.
const PASSES: u8 = 2;
const MAX_DOUBLINGS: u8 = 3;
/// A pair that turns gray within this many milliseconds of its recovery has relapsed. Its measured time holds as long.
pub(super) const MEMORY_MS: u64 = 300_000;
/// The milliseconds for which a doubt holds without evidence, and for which engines may take to connect.
pub(super) const DOUBT_HOLDS_MS: u64 = 10_000;
/// The least and the largest size of a test, in tokens.
pub(super) const TEST_TOKENS: (u64, u64) = (2 * LARGE_TOKENS, 8 * LARGE_TOKENS);

/// How a transfer was bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Symptom {
    /// It has ended late.
    Slow,
    /// It has been in flight for far longer than its limit.
    Hanging,
    /// The decode engine has counted it as failed.
    Failed,
    /// It is late, and its whole time is not known. A failure that may be another pair's counts as this too.
    #[serde(other)]
    Overdue,
}

/// The figures of a bad transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fault {
    pub(super) symptom: Symptom,
    /// The positions of its prefill and its decode rank.
    pub(super) ranks: (u16, u16),
    pub(super) tokens: u64,
    pub(super) took_ms: u64,
    /// The time that `reference` gives for it, in milliseconds.
    pub(super) usual_ms: u64,
    pub(super) reference: Reference,
}

impl Fault {
    /// The time per token in microseconds, at most a second.
    pub(super) fn token_us(&self) -> u64 {
        (self.took_ms.saturating_mul(1_000) / self.tokens.max(1)).min(1_000_000)
    }

    /// Whether the pair carries nothing, as opposed to being slow.
    pub(super) fn is_total(&self) -> bool {
        matches!(self.symptom, Symptom::Hanging | Symptom::Failed)
    }
}

/// The state of a pair that is in doubt or gray. Gateways send it to each other without its times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Trouble {
    pub(super) fault: Fault,
    pub(super) is_gray: bool,
    pub(super) strikes: u8,
    /// The good transfers since the last bad one.
    pub(super) passes: u8,
    /// A good transfer has at least about this many tokens, or it would not show the fault.
    pub(super) test_tokens: u64,
    pub(super) is_prefill_cleared: bool,
    pub(super) is_decode_cleared: bool,
    /// The start of the first bad transfer.
    pub(super) since: Mono,
    /// The start of the latest bad transfer.
    pub(super) failed_at: Mono,
    /// One stall of an engine delays all transfers in flight. So only one that begins after this time adds strikes.
    pub(super) strikes_from: Mono,
    /// The time of the latest evidence.
    pub(super) judged_at: Mono,
}

impl Trouble {
    /// The part whose changes matter to placement and to other gateways. The times of an overdue transfer always change.
    pub(super) fn verdict(&self) -> impl PartialEq + use<> {
        let fault = (self.fault.symptom, self.fault.token_us().checked_ilog2());
        (self.is_gray, self.strikes, self.passes, self.is_prefill_cleared, self.is_decode_cleared, fault)
    }

    /// Whether it rests on one transfer that has ended only a little late, as noise makes some.
    pub(super) fn is_weak(&self) -> bool {
        let Fault { symptom, took_ms, usual_ms, .. } = self.fault;
        self.strikes == 0 && symptom == Symptom::Slow && took_ms / 3 < usual_ms
    }

    /// Whether a good transfer was large enough to show the fault, and began after it.
    pub(super) fn is_refuted_by(&self, transfer: &Transfer) -> bool {
        let needed = self.fault.tokens.min(self.test_tokens);
        transfer.since >= self.since && transfer.new_tokens >= needed - needed / 4
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// The hash of the model that its transfers were of. Another model's KV cache has another size.
    pub(super) model: Option<u64>,
    pub(super) samples: Samples,
    /// The last time that the gateway's own clock gave a sample.
    pub(super) timed_at: Option<Mono>,
    /// How much longer than its peers the pair takes for a token, in microseconds, if that is clearly more.
    pub(super) extra_us: u64,
    pub(super) trouble: Option<Trouble>,
    /// What the probes of the prefill host's agent have found. Only they clear it, and they clear no `trouble`.
    #[serde(default)]
    pub(super) link_fault: Option<LinkFault>,
    /// The first transfer of two engines includes their handshake, so none adds a strike before this time.
    pub(super) connected_at: Option<Mono>,
    /// The start of the latest transfer, and of the latest good one.
    pub(super) used_at: Mono,
    pub(super) passed_at: Option<Mono>,
    /// The last time that other ranks than those of its fault have carried a good transfer.
    pub(super) siblings_passed_at: Option<Mono>,
    /// No test begins before this time, and the interval between tests counts from it.
    pub(super) tested_at: Option<Mono>,
    /// The size of the latest test, whose prompt the prefill engine has cached.
    pub(super) tested_tokens: u64,
    /// The last time that a test has passed, or has added a strike.
    pub(super) test_judged_at: Option<Mono>,
    pub(super) relapses: u8,
    pub(super) restored_at: Option<Mono>,
    /// Orders the versions of `trouble` among gateways: the wall time of its last change, in milliseconds.
    pub(super) version: u64,
    pub(super) changed_at: Mono,
}

impl Record {
    pub(super) fn passes_needed(&self) -> u8 {
        PASSES << self.relapses.min(MAX_DOUBLINGS)
    }

    /// Takes a bad transfer. `is_first` is set if it has not been reported before.
    ///
    /// A later good transfer does not prevent a doubt, because that may have been smaller, or between other ranks.
    pub(super) fn doubt(&mut self, now: Mono, transfer: &Transfer, fault: Fault, is_first: bool) {
        let is_outdated = self.passed_at.is_some_and(|at| at > transfer.since);
        let trouble = match &mut self.trouble {
            Some(_) if is_outdated => return,
            Some(trouble) => trouble,
            None if !is_first => return,
            none => none.insert(Trouble {
                fault,
                is_gray: false,
                strikes: 0,
                passes: 0,
                test_tokens: fault.tokens.clamp(TEST_TOKENS.0, TEST_TOKENS.1),
                is_prefill_cleared: false,
                is_decode_cleared: false,
                since: transfer.since,
                failed_at: transfer.since,
                strikes_from: transfer.since,
                judged_at: now,
            }),
        };
        (trouble.passes, trouble.judged_at) = (0, now);
        trouble.failed_at = trouble.failed_at.max(transfer.since);
        let is_news = match fault.symptom {
            Symptom::Failed => true,
            // A transfer that has failed seems slow until the next poll.
            Symptom::Slow | Symptom::Overdue | Symptom::Hanging if trouble.fault.is_total() => false,
            Symptom::Slow | Symptom::Hanging => true,
            Symptom::Overdue => fault.token_us() > trouble.fault.token_us(),
        };
        if is_news {
            trouble.fault = fault;
        }
        if transfer.is_test() && fault.symptom == Symptom::Slow && fault.took_ms / 4 >= transfer.limit_ms() {
            trouble.test_tokens = (transfer.size.tokens / 2).clamp(TEST_TOKENS.0, TEST_TOKENS.1);
        }
    }

    /// Raises the strikes of a bad transfer to `total`.
    pub(super) fn strike(&mut self, now: Mono, transfer: &mut Transfer, total: u8) {
        let is_connected = self.connected_at.is_some_and(|at| at <= transfer.since);
        let is_outdated = self.passed_at.is_some_and(|at| at > transfer.since);
        let Some(trouble) = &mut self.trouble else { return };
        if transfer.is_test() {
            self.test_judged_at = Some(now);
        }
        if !is_connected || is_outdated || transfer.strikes == 0 && transfer.since < trouble.strikes_from {
            return;
        }
        trouble.strikes = trouble.strikes.saturating_add(total.saturating_sub(transfer.strikes)).min(STRIKES_TO_GRAY);
        trouble.strikes_from = trouble.strikes_from.max(transfer.due().min(transfer.ended_at.unwrap_or(now)));
        transfer.strikes = transfer.strikes.max(total);
        let has_lasted = now.ms_since(trouble.since) >= MIN_FAULT_MS;
        if trouble.strikes >= STRIKES_TO_GRAY && has_lasted && transfer.can_prove_fault(now) {
            self.mark_gray(now);
        }
    }

    pub(super) fn mark_gray(&mut self, now: Mono) {
        if let Some(trouble) = self.trouble.as_mut().filter(|trouble| !trouble.is_gray) {
            trouble.is_gray = true;
            let has_relapsed = self.restored_at.is_some_and(|at| now.ms_since(at) < MEMORY_MS);
            self.relapses = if has_relapsed { self.relapses.saturating_add(1) } else { 0 };
        }
    }

    /// Takes a late transfer that has certainly not failed.
    pub(super) fn record_slow(&mut self, fault: Fault) {
        if let Some(trouble) = self.trouble.as_mut().filter(|trouble| trouble.fault.is_total()) {
            trouble.fault = fault;
        }
    }

    /// Takes a good transfer that took `took_ms`. Returns whether it counts as one.
    pub(super) fn pass(&mut self, now: Mono, transfer: &Transfer, took_ms: u64) -> bool {
        let passes_needed = self.passes_needed();
        let Some(trouble) = &mut self.trouble else {
            if transfer.new_tokens >= LARGE_TOKENS.min(transfer.size.tokens) {
                self.passed_at = self.passed_at.max(Some(transfer.since));
            }
            return true;
        };
        let has_same_ranks = trouble.fault.ranks == (transfer.prefill.rank, transfer.decode.rank);
        if !has_same_ranks && trouble.is_refuted_by(transfer) {
            self.siblings_passed_at = Some(now);
        }
        if !trouble.is_refuted_by(transfer) || transfer.since < trouble.failed_at {
            return false;
        }
        if transfer.is_test() {
            // A close result is decided by a larger test, in which the fixed part of the time matters less.
            let is_close = took_ms > transfer.expected_ms().midpoint(transfer.limit_ms());
            if is_close && transfer.size.tokens == trouble.test_tokens && trouble.test_tokens < TEST_TOKENS.1 {
                trouble.test_tokens = (2 * trouble.test_tokens).min(TEST_TOKENS.1);
                return false;
            }
            self.test_judged_at = Some(now);
        } else {
            // A client's prompt may have been cached after all, so it restores a gray pair only if tests do not run.
            let tests_run = now.ms_since(self.test_judged_at.unwrap_or(trouble.since)) < DOUBT_HOLDS_MS;
            if !has_same_ranks || trouble.is_gray && tests_run {
                return false;
            }
        }
        self.passed_at = self.passed_at.max(Some(transfer.since));
        (trouble.passes, trouble.judged_at) = (trouble.passes.saturating_add(1), now);
        if !trouble.is_gray {
            self.trouble = None;
        } else if trouble.passes >= passes_needed {
            (self.trouble, self.restored_at) = (None, Some(now));
        }
        true
    }

    /// Drops a doubt that rests only on this transfer, whose delay has turned out to be the engine's.
    pub(super) fn withdraw(&mut self, transfer: &Transfer) {
        self.trouble.take_if(|trouble| trouble.strikes == 0 && trouble.failed_at == transfer.since);
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.trouble.take_if(|trouble| !trouble.is_gray && now.ms_since(trouble.judged_at) >= DOUBT_HOLDS_MS);
        // Requests avoid a costly pair, so nothing else may measure it again.
        if self.extra_us > 0 && now.ms_since(self.used_at) >= 3 * DOUBT_HOLDS_MS {
            self.extra_us = 0;
        }
    }
}
