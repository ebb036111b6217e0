//! One KV transfer as the gateway sees it, the time by which it should have ended, and whether it is a sample.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::baseline::{HANGS_AFTER_MS, LARGE_TOKENS, LATE_FACTOR, Limit, Size};
use super::evidence::TransferId;
use super::late::{Late, Symptom};
use super::part::Path;
use crate::cores::routing::engines::EndpointId;

use crate::base::core::Mono;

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

/// The wait of two ranks that may not be connected yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Handshake {
    /// Their own handshake and those ahead of it, and the milliseconds that are allowed for each.
    pub(super) count: u64,
    pub(super) each_ms: u64,
    /// No handshake explains a delay after this time.
    pub(super) until: Mono,
    /// The transfer has begun the handshake. A later one waits for only a part of it.
    pub(super) is_initiator: bool,
}

/// What the decode engine's metrics say about a transfer that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum EngineView {
    /// It does not time its transfers.
    Untimed,
    /// It has counted no read for the transfer.
    NoRead,
    /// Bounds on the time of the transfer's slowest read, in milliseconds.
    Timed { least_ms: u64, most_ms: u64 },
}

/// What a transfer that has ended says about its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    Timely {
        ms: u64,
    },
    Late(Late),
    /// It was late, but the time was not spent on the path.
    Excused,
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) id: TransferId,
    pub(super) path: Path,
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
    /// The limit for `new_tokens` alone, in milliseconds. A transfer between the two limits shows nothing.
    pub(super) timely_ms: u64,
    pub(super) handshake: Option<Handshake>,
    /// The pauses of the gateway itself, in milliseconds.
    pub(super) paused_ms: u64,
    /// The expected time of the engine's own steps and of other prompts there, in milliseconds.
    pub(super) engine_ms: u64,
    /// The longest time that the rest of an unstreamed response may take, in milliseconds.
    pub(super) response_ms: Option<u64>,
    /// What the evidence has of it, if it is late.
    pub(super) late: Option<Late>,
    /// It has shared a NIC with a late transfer whose fault lies elsewhere.
    pub(super) is_beside_fault: bool,
    pub(super) is_counted_timely: bool,
    pub(super) ended_at: Option<Mono>,
    /// The KV cache has arrived, or was computed again. Otherwise the leg has failed, or was cancelled.
    pub(super) is_complete: bool,
    /// The decode engine may have counted it as failed, so its time says nothing more.
    pub(super) has_failed: bool,
}

impl Transfer {
    pub(super) fn is_test(&self) -> bool {
        matches!(self.owner, Owner::Test(_))
    }

    /// Whether the gateway's own clock measures it.
    pub(super) fn is_timed(&self) -> bool {
        matches!(self.signal, Signal::FirstToken | Signal::PrefillEnd)
    }

    /// The endpoint whose other prompts delay the signal.
    pub(super) fn delayed_by(&self) -> EndpointId {
        if self.signal == Signal::PrefillEnd { self.prefill } else { self.decode }
    }

    /// The size of what has certainly moved.
    pub(super) fn moved(&self) -> Size {
        Size { tokens: self.new_tokens, ..self.size }
    }

    pub(super) fn elapsed_ms(&self, now: Mono) -> u64 {
        self.ended_at.unwrap_or(now).ms_since(self.since)
    }

    pub(super) fn expected_ms(&self) -> u64 {
        self.limit.usual_ms.saturating_add(self.engine_ms)
    }

    /// A limit of the baseline with the slack, in milliseconds.
    fn with_slack(&self, limit_ms: u64) -> u64 {
        let slack_ms = if self.size.tokens < LARGE_TOKENS { SMALL_SLACK_FACTOR * SLACK_MS } else { SLACK_MS };
        slack_ms.saturating_add(if self.lacks_prefill() { limit_ms / LATE_FACTOR } else { limit_ms })
    }

    /// Whether its time lacks the computing of the prompt, which the baseline includes.
    pub(super) fn lacks_prefill(&self) -> bool {
        self.signal == Signal::PrefillEnd && self.is_prompt_cached
    }

    /// The most that the engine's other work and the gateway's pauses explain, in milliseconds.
    fn allowance_ms(&self) -> u64 {
        let catching_up_ms = self.paused_ms.min(HANGS_AFTER_MS);
        self.engine_ms.saturating_mul(LATE_FACTOR).saturating_add(self.paused_ms).saturating_add(catching_up_ms)
    }

    /// The time after which it is late unless its ranks shake hands, in milliseconds.
    pub(super) fn limit_ms(&self) -> u64 {
        self.with_slack(self.limit.ms).saturating_add(self.allowance_ms())
    }

    pub(super) fn due(&self) -> Mono {
        self.since.plus_ms(self.limit_ms()).plus_ms(self.handshake_ms())
    }

    fn handshake_ms(&self) -> u64 {
        self.handshake.map_or(0, |it| it.count * it.each_ms)
    }

    /// Whether it is far later than a slow path explains.
    pub(super) fn hangs(&self, now: Mono) -> bool {
        now >= self.due().plus_ms(self.limit_ms()).plus_ms(HANGS_AFTER_MS)
    }

    /// Whether it would still be running if its path were healthy. Only then can other transfers delay it.
    pub(super) fn is_young(&self, now: Mono) -> bool {
        self.late.is_none() && self.elapsed_ms(now) <= self.expected_ms().saturating_add(self.handshake_ms())
    }

    /// The time that only a handshake explains, in milliseconds.
    pub(super) fn unexplained_ms(&self, now: Mono, view: EngineView) -> u64 {
        let explained_ms = match view {
            EngineView::Timed { most_ms, .. } => self.with_slack(most_ms).saturating_add(self.allowance_ms()),
            EngineView::Untimed | EngineView::NoRead => self.limit_ms(),
        };
        self.elapsed_ms(now).saturating_sub(explained_ms)
    }

    /// Decides whether it is a sample, and of which kind. A handshake, a wait in a full engine, a stall by a prompt and
    /// a pause of the gateway are no delays of the path.
    pub(super) fn reading(&self, now: Mono, view: EngineView) -> Reading {
        let (took_ms, limit_ms, timely_ms) = (self.elapsed_ms(now), self.limit_ms(), self.with_slack(self.timely_ms));
        let confirmed = |ms| Reading::Late(Late { is_confirmed: true, ..self.late_at(self.since.plus_ms(ms), true) });
        match view {
            EngineView::NoRead => Reading::Excused,
            // The engine's work may have taken less time than expected, and a close result shows nothing.
            _ if self.is_timed()
                && took_ms <= (timely_ms - SLACK_MS / 2).saturating_add(self.engine_ms / LATE_FACTOR) =>
            {
                Reading::Timely { ms: took_ms }
            }
            _ if self.is_timed() && took_ms <= limit_ms => Reading::Excused,
            EngineView::Untimed if !self.is_timed() => Reading::Unknown,
            EngineView::Untimed if self.since.plus_ms(took_ms) <= self.due() => Reading::Excused,
            EngineView::Untimed => Reading::Late(self.late_at(now, true)),
            EngineView::Timed { most_ms, .. } if self.is_timed() => {
                let (is_long, is_main_cause) =
                    (most_ms > limit_ms, most_ms >= took_ms.saturating_sub(self.expected_ms()) / 2);
                // All the legs that have waited for one handshake then read at once, and slow each other.
                let is_of_path =
                    if self.handshake.is_some() { is_long && is_main_cause } else { is_long || is_main_cause };
                if is_of_path {
                    confirmed(took_ms.min(most_ms.saturating_mul(2).max(limit_ms)))
                } else {
                    Reading::Excused
                }
            }
            // The engine stops its clock only in its next step, so the allowance for its work applies here too.
            EngineView::Timed { least_ms, .. } if least_ms.min(took_ms) > limit_ms => confirmed(least_ms.min(took_ms)),
            EngineView::Timed { most_ms, .. } if most_ms <= timely_ms => Reading::Timely { ms: most_ms.min(took_ms) },
            EngineView::Timed { .. } => Reading::Unknown,
        }
    }

    /// Its figures as a late transfer at this time. `is_fetching` is set unless the engine may be the cause.
    pub(super) fn late_at(&self, at: Mono, is_fetching: bool) -> Late {
        let at = self.ended_at.map_or(at, |end| end.min(at));
        let symptom = match self.is_complete {
            true => Symptom::Slow,
            false if at >= self.due().plus_ms(HANGS_AFTER_MS) => Symptom::Hanging,
            false => Symptom::Overdue,
        };
        // A slow GPU would explain a time that includes computing the prompt, unless that is a test which hangs.
        let is_only_transfer =
            self.signal != Signal::PrefillEnd || self.is_prompt_cached || self.is_test() && symptom == Symptom::Hanging;
        Late {
            symptom,
            tokens: self.new_tokens.max(1),
            took: at.since(self.since),
            limit: Duration::from_millis(self.limit_ms()),
            usual: Duration::from_millis(self.expected_ms()),
            reference: self.limit.reference,
            is_confirmed: is_fetching && is_only_transfer && self.handshake.is_none_or(|it| at >= it.until),
        }
    }
}
