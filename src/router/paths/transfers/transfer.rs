//! One KV transfer as the gateway sees it, and the time by which it should have ended.

use std::time::Duration;

use seam_cores::lateness::{Limit, SERVER_NOISE_MS, Size, WORK_FACTOR};
use seam_engines::Fetches;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::EndpointId;
use crate::paths::observation::{Late, Observation, Outcome, Symptom, TransferId};
use crate::paths::part::Path;
use crate::paths::scales::{HANGS_AFTER_MS, RECENT_MS};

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
    /// The response is not streamed, so only polls of the decode engine show when the transfer ends.
    Polls,
    /// The leg may be queued in a full engine, so only the times that the engine reports are meaningful.
    EngineTimes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ending {
    /// The KV cache has arrived, or the decode engine has computed the prompt itself.
    Arrived,
    /// A leg has ended with an error.
    Failed,
    Cancelled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TransferState {
    InFlight,
    Ended(Mono, Ending),
}

/// What the estimates have been told about a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reported {
    Nothing,
    Timely,
    Late(Late),
    /// The fetch has failed. The transfer's time is not judged, because it will include recomputing the prompt.
    Failed,
}

/// The extra time that a transfer is allowed because its two ranks may not be connected yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    /// The number of handshakes to wait for: that of these two ranks, and those queued ahead of it.
    pub(super) count: u64,
    /// The time that the transfer has waited for handshakes that have since completed, in milliseconds.
    pub(super) waited_ms: u64,
    /// The time allowed for the next handshake to complete, in milliseconds. The allowance covers one handshake at a
    /// time, so a stuck queue of handshakes gets no more time than a single handshake.
    pub(super) each_ms: u64,
    /// The deadline after which a handshake no longer excuses a delay.
    pub(super) until: Mono,
    /// Whether this transfer started the handshake. Only such a transfer is used to measure the handshake's duration,
    /// because later transfers join a handshake that is already in flight.
    pub(super) is_initiator: bool,
}

/// A transfer's place in the send queues of its prefill rank.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct QueueSlot {
    pub(crate) queue: u8,
    /// The receiver was known to be slow when the transfer began.
    pub(super) is_isolated: bool,
    /// The transfer became overdue behind a transfer to another receiver, so its delay says nothing about its path.
    pub(super) is_blocked: bool,
    /// How long it has waited behind transfers that have since ended, in milliseconds.
    pub(super) waited_ms: u64,
}

/// What the engines have said about a transfer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct EngineReport {
    /// The time that the engine's response reports for this particular transfer, in milliseconds.
    pub(super) own_ms: Option<u64>,
    /// The increase in the decode rank's counters, from the last poll before the transfer to the first poll after it.
    /// It covers this transfer and all others in that interval.
    pub(super) counted: Fetches,
    /// The number of tokens that this gateway expected the rank to fetch in the interval of `counted`.
    pub(super) expected_tokens: u64,
    /// The longest limit of any transfer in the interval, in milliseconds. A read below this limit may belong to a
    /// large, healthy transfer.
    #[serde(default)]
    pub(super) longest_limit_ms: u64,
    /// Other transfers in the interval may have taken a different path.
    pub(super) has_company: bool,
    /// Another sender's path to the rank is gray, so slow reads are to be expected there.
    pub(super) is_beside_fault: bool,
    /// Fetches fail on a rank that may step together with this one. That rank then computes the prompts itself, which
    /// delays this rank's steps too. It is set only for a late transfer.
    #[serde(default)]
    pub(super) is_beside_recomputation: bool,
    /// `counted` includes all reads of this transfer, because the final poll has arrived and the rank counts every
    /// read.
    pub(super) has_all_reads: bool,
    /// Bounds on the times of the rank's recent reads, in milliseconds.
    pub(super) read_ms: Option<(u64, u64)>,
    /// The upper bound on recent reads at a typical other decode rank, in milliseconds. It is set only for a late
    /// transfer, and is otherwise 0.
    #[serde(default)]
    pub(super) peers_read_ms: u64,
    /// The rank has counted failures in the last minutes.
    pub(super) has_recent_failures: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(super) id: TransferId,
    pub(super) owner: Owner,
    pub path: Path,
    pub prefill: EndpointId,
    pub decode: EndpointId,
    /// The sequence numbers of the routing choices that selected the two endpoints; 0 for a test.
    pub(crate) prefill_choice: u64,
    pub(crate) decode_choice: u64,
    pub(super) signal: Signal,
    pub(super) since: Mono,
    pub(super) state: TransferState,
    pub reported: Reported,
    pub(super) engine_report: EngineReport,
    /// The size of the whole prompt. All of it may have to be transferred, because the decode engine may have evicted
    /// the prefix that the gateway believes to be cached.
    pub(super) size: Size,
    /// The number of prompt tokens that are not known to be cached.
    pub new_tokens: u64,
    /// This is a test whose prompt is cached on the prefill engine, so the prefill leg's time consists of the transfer
    /// alone.
    pub(super) is_prompt_cached: bool,
    pub(super) limit: Limit,
    /// The time limit that would apply if only `new_tokens` were transferred, in milliseconds. A transfer that takes
    /// longer than this but stays within `limit` is inconclusive.
    pub(super) timely_ms: u64,
    /// The usual time for `new_tokens` alone, in milliseconds; `None` if the limit is not based on earlier transfers.
    pub(super) moved_ms: Option<u64>,
    pub handshake: Option<Handshake>,
    /// `None` if the gateway cannot choose the sender's queue.
    #[serde(default)]
    pub(super) slot: Option<QueueSlot>,
    /// How long the gateway itself was paused during the transfer, in milliseconds.
    pub(super) paused_ms: u64,
    /// The length of the decode rank's recurring pauses, in milliseconds. The polls show a pause only afterwards, and
    /// only if it has delayed a running response.
    #[serde(default)]
    pub(super) engine_pause_ms: u64,
    /// How long the leg may wait for a session that an output check holds, in milliseconds.
    #[serde(default)]
    pub(super) check_wait_ms: u64,
    /// The time that the engine is expected to spend on its own steps and on other prompts, in milliseconds.
    pub(super) engine_ms: u64,
    /// The part of `engine_ms` that is spent on the steps.
    #[serde(default)]
    pub(super) steps_ms: u64,
    /// The longest time that the rest of an unstreamed response may take, in milliseconds.
    pub(super) response_ms: Option<u64>,
}

impl Transfer {
    pub(crate) fn is_test(&self) -> bool {
        matches!(self.owner, Owner::Test(_))
    }

    /// Whether the gateway can time this transfer with its own clock.
    pub(crate) fn is_timed(&self) -> bool {
        matches!(self.signal, Signal::FirstToken | Signal::PrefillEnd)
    }

    pub(super) fn ended_at(&self) -> Option<Mono> {
        if let TransferState::Ended(at, _) = self.state { Some(at) } else { None }
    }

    pub(super) fn has_ended(&self, ending: Ending) -> bool {
        matches!(self.state, TransferState::Ended(_, own) if own == ending)
    }

    /// The figures that were reported to the estimates, if the transfer is currently reported as late.
    pub(crate) fn late(&self) -> Option<Late> {
        if let Reported::Late(late) = self.reported { Some(late) } else { None }
    }

    /// The endpoint on which other prompts can delay the signal that this transfer has ended.
    pub(super) fn delayed_by(&self) -> EndpointId {
        if self.signal == Signal::PrefillEnd { self.prefill } else { self.decode }
    }

    /// The transfer's size, counting only the tokens that certainly had to be transferred.
    pub(super) fn moved(&self) -> Size {
        Size { tokens: self.new_tokens, ..self.size }
    }

    pub(crate) fn elapsed_ms(&self, now: Mono) -> u64 {
        self.ended_at().unwrap_or(now).ms_since(self.since)
    }

    pub(crate) fn expected_ms(&self) -> u64 {
        self.limit.usual_ms.saturating_add(self.engine_ms)
    }

    /// Returns `limit_ms`, shortened if this is a test whose measured time excludes the prefill. The limit comes from a
    /// baseline that includes computing the prompt, but such a test has its prompt cached.
    pub(super) fn own_part_ms(&self, limit_ms: u64) -> u64 {
        if self.lacks_prefill() { limit_ms.midpoint(SERVER_NOISE_MS) } else { limit_ms }
    }

    /// The expected time of the other prompts that its engine computes meanwhile, in milliseconds.
    pub(super) fn prompts_ms(&self) -> u64 {
        self.engine_ms.saturating_sub(self.steps_ms)
    }

    /// Whether the transfer's measured time excludes the prefill, although its baseline includes it.
    pub(super) fn lacks_prefill(&self) -> bool {
        self.signal == Signal::PrefillEnd && self.is_prompt_cached
    }

    /// The time that the decode rank may have spent in long steps during the transfer, in milliseconds. It is
    /// capped, so that a transfer that hangs is found on a busy rank too.
    pub(super) fn long_steps_ms(&self) -> u64 {
        self.engine_pause_ms.max(self.engine_report.counted.long_step_ms).min(HANGS_AFTER_MS)
    }

    /// The longest delay that the engine's other work, its queues and the gateway's pauses can explain, in milliseconds.
    pub(super) fn allowance_ms(&self) -> u64 {
        let catching_up_ms = self.paused_ms.min(HANGS_AFTER_MS);
        // The polls show a step only after it has ended, so more long steps may have followed those that are known.
        let engine_pauses_ms = (WORK_FACTOR * self.long_steps_ms()).min(HANGS_AFTER_MS);
        // The long steps include those that compute prompts.
        let long_ms = self.prompts_ms().saturating_mul(WORK_FACTOR).max(engine_pauses_ms);
        let work_ms = long_ms.saturating_add(self.steps_ms);
        let queued_ms = self.slot.map_or(0, |slot| slot.waited_ms).saturating_add(self.check_wait_ms);
        work_ms.saturating_add(queued_ms).saturating_add(self.paused_ms).saturating_add(catching_up_ms)
    }

    /// The duration after which the transfer is late, in milliseconds, without any allowance for a handshake.
    pub(super) fn limit_ms(&self) -> u64 {
        self.own_part_ms(self.applied_ms(self.limit)).saturating_add(self.allowance_ms())
    }

    /// The time that `limit` allows this transfer, in milliseconds. Polls are too coarse for the measured margin.
    pub(super) fn applied_ms(&self, limit: Limit) -> u64 {
        if self.is_timed() { limit.ms } else { limit.widest_ms }
    }

    /// The limit that the transfer would have in a fleet whose noise is not measured, in milliseconds.
    pub(super) fn widest_limit_ms(&self) -> u64 {
        self.own_part_ms(self.limit.widest_ms).saturating_add(self.allowance_ms())
    }

    /// Whether its delay so far is short enough for a busy engine to have caused it.
    pub(crate) fn is_brief(&self, now: Mono) -> bool {
        self.is_timed() && self.elapsed_ms(now) < self.widest_limit_ms()
    }

    pub(crate) fn due(&self) -> Mono {
        self.since.plus_ms(self.limit_ms()).plus_ms(self.handshake_ms())
    }

    fn handshake_ms(&self) -> u64 {
        self.handshake.map_or(0, |it| it.waited_ms + it.each_ms)
    }

    /// Whether the transfer has taken far longer than a slow path could explain.
    pub(crate) fn hangs(&self, now: Mono) -> bool {
        now >= self.since.plus_ms(self.hanging_ms()).plus_ms(self.handshake_ms())
    }

    /// Like `hangs`, but allows no time for a handshake. This is for paths whose transfers are known to hang, where a
    /// handshake is an unlikely explanation.
    pub(crate) fn hangs_like_others(&self, now: Mono) -> bool {
        self.elapsed_ms(now) >= self.hanging_ms()
    }

    /// The duration after which the transfer counts as hanging, in milliseconds. Abandoning a transfer costs a retry,
    /// so this uses the widest limit even in a quiet fleet.
    fn hanging_ms(&self) -> u64 {
        // An abandoned concurrent leg keeps its decode slot, so use a limit of at least one second even for a short
        // prompt.
        let least_ms = if self.signal == Signal::PrefillEnd { HANGS_AFTER_MS / 4 } else { 0 };
        self.widest_limit_ms().max(least_ms).saturating_mul(2).saturating_add(HANGS_AFTER_MS)
    }

    /// Whether the transfer would still be running on a healthy path. Only then can other transfers delay it.
    pub(super) fn is_young(&self, now: Mono) -> bool {
        self.reported == Reported::Nothing
            && self.elapsed_ms(now) <= self.expected_ms().saturating_add(self.handshake_ms())
    }

    /// Describes the transfer as a late one, as of time `at`. Pass false for `is_fetching` if the engine may have
    /// caused the delay.
    pub(super) fn late_at(&self, at: Mono, is_fetching: bool) -> Late {
        let at = self.ended_at().map_or(at, |end| end.min(at));
        let symptom = if self.has_ended(Ending::Arrived) {
            Symptom::Slow
        } else if at >= self.due().plus_ms(HANGS_AFTER_MS) {
            Symptom::Hanging
        } else {
            Symptom::Overdue
        };
        // Blame the path only if the measured time excludes the prefill, because a slow GPU could otherwise explain the
        // delay. The exception is a test that hangs, which a slow GPU cannot explain.
        let is_only_transfer =
            self.signal != Signal::PrefillEnd || self.is_prompt_cached || self.is_test() && symptom == Symptom::Hanging;
        // The gateway's clock can confirm a brief delay only for a test, because only then is the engine's work known.
        let is_clear = self.is_test() || !self.is_brief(at);
        Late {
            symptom,
            tokens: self.new_tokens.max(1),
            took: at.since(self.since),
            ranked_limit: Some(Duration::from_millis(self.limit_ms())),
            limit: Duration::from_millis(self.widest_limit_ms()),
            usual: Duration::from_millis(self.expected_ms()),
            reference: self.limit.reference,
            is_confirmed: is_fetching && is_clear && is_only_transfer && self.handshake.is_none_or(|it| at >= it.until),
        }
    }

    /// The observation that its fetch has failed.
    pub(super) fn failure(&self, now: Mono) -> Observation {
        let late = self.late_at(now, true);
        let late = Late { symptom: Symptom::Failed, is_confirmed: true, took: late.took.max(late.limit), ..late };
        self.observation(if self.late().is_some() { Outcome::Revised(late) } else { Outcome::Late(late) })
    }

    pub(super) fn observation(&self, outcome: Outcome) -> Observation {
        Observation { transfer: self.id, path: self.path, began: self.since, outcome }
    }

    /// Whether its leg has waited in a full engine for so long that its KV cache may have expired. vLLM counts that as
    /// a failed fetch, but it is no fault of the path.
    pub(super) fn may_have_expired(&self, now: Mono) -> bool {
        self.signal == Signal::EngineTimes && self.elapsed_ms(now) >= RECENT_MS / 2
    }
}
