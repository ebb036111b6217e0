//! One KV transfer as the gateway sees it, and the time by which it should have ended.

use serde::{Deserialize, Serialize};

use super::Pair;
use super::baseline::{HANGS_AFTER_MS, LARGE_TOKENS, LATE_FACTOR, Limit, Size};
use super::record::{Fault, Symptom};
use crate::base::core::Mono;
use crate::cores::routing::EndpointId;

/// The allowance for an engine's server and for the network to it, in milliseconds.
const SLACK_MS: u64 = 100;
/// A small transfer shows nothing but a hang, so it gets this many times the slack.
const SMALL_SLACK_FACTOR: u64 = 10;

/// What a transfer belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Owner {
    /// A leg that has outlived its attempt. These sort first, because they are the oldest.
    Abandoned(u64),
    Request(u64),
    Test(u64),
}

/// How the gateway sees that a transfer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Signal {
    /// The decode leg's stream begins.
    FirstToken,
    /// The prefill leg ends, so the time includes computing the prompt.
    PrefillEnd,
    /// The response is not streamed, so only the decode engine's polls show it.
    Polls,
    /// The leg may wait in a full engine, so only that engine's own times say anything.
    EngineTimes,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) owner: Owner,
    pub(super) prefill: EndpointId,
    pub(super) decode: EndpointId,
    /// The sequence numbers of the choices of its endpoints; 0 for a test.
    pub(super) prefill_choice: u64,
    pub(super) decode_choice: u64,
    pub(super) signal: Signal,
    pub(super) since: Mono,
    /// The whole prompt. The decode engine may have evicted what it is thought to have.
    pub(super) size: Size,
    /// The part of the prompt that no cache is known to have.
    pub(super) new_tokens: u64,
    /// The prompt of a test is cached on the prefill engine, so a time that includes it is only the transfer's.
    pub(super) is_prompt_cached: bool,
    pub(super) limit: Limit,
    /// The expected time of the engine's own steps and of other prompts there, in milliseconds.
    pub(super) engine_ms: u64,
    /// The longest time that the rest of an unstreamed response may take, in milliseconds.
    pub(super) response_ms: Option<u64>,
    pub(super) is_late: bool,
    /// The strikes that it has given its pair.
    pub(super) strikes: u8,
    pub(super) ended_at: Option<Mono>,
    /// The KV cache has arrived, or was computed again. Otherwise the leg has failed, or was cancelled.
    pub(super) is_complete: bool,
    /// The decode engine may have counted it as failed, so its time says nothing more.
    pub(super) has_failed: bool,
}

impl Transfer {
    pub(super) fn pair(&self) -> Pair {
        (self.prefill.engine, self.decode.engine)
    }

    pub(super) fn is_test(&self) -> bool {
        matches!(self.owner, Owner::Test(_))
    }

    /// Whether the gateway's own clock measures it.
    pub(super) fn is_timed(&self) -> bool {
        matches!(self.signal, Signal::FirstToken | Signal::PrefillEnd)
    }

    /// Whether it may make a pair gray. A slow GPU would explain a time that includes computing the prompt, unless
    /// that is a test which hangs.
    pub(super) fn can_prove_fault(&self, now: Mono) -> bool {
        let is_hanging_test = self.is_test() && self.fault(self.elapsed_ms(now)).symptom == Symptom::Hanging;
        self.signal != Signal::PrefillEnd || self.is_prompt_cached || is_hanging_test
    }

    /// The endpoint whose other prompts delay the signal.
    pub(super) fn delayed_by(&self) -> EndpointId {
        if self.signal == Signal::PrefillEnd { self.prefill } else { self.decode }
    }

    pub(super) fn elapsed_ms(&self, now: Mono) -> u64 {
        self.ended_at.unwrap_or(now).ms_since(self.since)
    }

    pub(super) fn expected_ms(&self) -> u64 {
        self.limit.usual_ms.saturating_add(self.engine_ms)
    }

    /// The most that the transfer itself may take, in milliseconds.
    pub(super) fn path_limit_ms(&self) -> u64 {
        let slack_ms = if self.size.tokens < LARGE_TOKENS { SMALL_SLACK_FACTOR * SLACK_MS } else { SLACK_MS };
        let lacks_prefill = self.signal == Signal::PrefillEnd && self.is_prompt_cached;
        slack_ms.saturating_add(if lacks_prefill { self.limit.ms / LATE_FACTOR } else { self.limit.ms })
    }

    /// The time after which it is late even if the engine's work has taken longer than expected, in milliseconds.
    pub(super) fn limit_ms(&self) -> u64 {
        self.path_limit_ms().saturating_add(self.engine_ms.saturating_mul(LATE_FACTOR))
    }

    pub(super) fn due(&self) -> Mono {
        self.since.plus_ms(self.limit_ms())
    }

    /// Whether it is far later than a slow path explains.
    pub(super) fn hangs(&self, now: Mono) -> bool {
        self.elapsed_ms(now) >= self.limit_ms().saturating_mul(LATE_FACTOR).saturating_add(HANGS_AFTER_MS)
    }

    /// Whether it would still be running if its path were healthy. Only then can other work delay it.
    pub(super) fn is_young(&self, now: Mono) -> bool {
        !self.is_late && self.elapsed_ms(now) <= self.expected_ms()
    }

    /// Whether it was within its limit even if the engine's work has taken less time than expected.
    pub(super) fn is_good(&self, now: Mono) -> bool {
        self.elapsed_ms(now) <= self.path_limit_ms().saturating_add(self.engine_ms / LATE_FACTOR)
    }

    /// The fault that it shows if it has taken `took_ms`.
    pub(super) fn fault(&self, took_ms: u64) -> Fault {
        let symptom = match self.is_complete {
            true => Symptom::Slow,
            false if took_ms >= self.limit_ms().saturating_add(HANGS_AFTER_MS) => Symptom::Hanging,
            false => Symptom::Overdue,
        };
        Fault {
            symptom,
            ranks: (self.prefill.rank, self.decode.rank),
            tokens: self.size.tokens,
            took_ms,
            usual_ms: self.expected_ms(),
            reference: self.limit.reference,
        }
    }
}
