//! Judges whether a request has met its targets, and finds the cause of a miss in the stages of its first token.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use super::record::{NotSplit, RequestRecord};
use crate::engines::EngineRole;
use crate::request::{Targets, late_after_ms};

/// A prompt is too long if computing it takes this share of its target, because the other stages need the rest.
const LONG_PROMPT_SHARE: f64 = 0.9;
/// A stage that is shorter than the prompt is blamed only if it takes more than this share of the target.
const USUAL_STAGE_SHARE: f64 = 0.25;

/// What the router knew about the load that a request met. Later versions may add fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Congestion {
    /// The time that the prompt would have taken on an idle endpoint, in milliseconds; `None` if no prompt has been timed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compute_ms: Option<f64>,
    /// The role that had no room when the request began to wait in the gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queued_for: Option<EngineRole>,
    /// The endpoint that generated the response had no free place in its batch, or too little KV memory.
    #[serde(skip_serializing_if = "Not::not")]
    pub was_decode_full: bool,
    /// The request's KV path was known to be gray.
    #[serde(skip_serializing_if = "Not::not")]
    pub was_path_gray: bool,
    /// A copy has served the request, because the KV transfer of the original was overdue.
    #[serde(skip_serializing_if = "Not::not")]
    pub was_transfer_overdue: bool,
}

/// Why a request has missed a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MissCause {
    /// The prompt would have missed the target on an idle engine too.
    LongPrompt,
    PrefillWait,
    DecodeWait,
    /// The KV transfer.
    Path,
    Retry,
    /// The time per token.
    SlowSteps,
    /// The client took long to send the request.
    Upload,
    /// The gateway or an engine failed the request.
    Failure,
    /// A cause that a later version has added.
    #[serde(other)]
    Other,
}

impl MissCause {
    /// The label in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::LongPrompt => "long_prompt",
            Self::PrefillWait => "prefill_wait",
            Self::DecodeWait => "decode_wait",
            Self::Path => "path",
            Self::Retry => "retry",
            Self::SlowSteps => "slow_steps",
            Self::Upload => "upload",
            Self::Failure => "failure",
            Self::Other => "other",
        }
    }

    /// The cause as a noun phrase.
    pub fn words(self) -> &'static str {
        match self {
            Self::LongPrompt => "a prompt that is too long for the target",
            Self::PrefillWait => "a wait for prefill",
            Self::DecodeWait => "a wait for decode",
            Self::Path => "the KV transfer",
            Self::Retry => "a retry",
            Self::SlowSteps => "slow decode steps",
            Self::Upload => "a slow upload",
            Self::Failure => "a failure",
            Self::Other => "another cause",
        }
    }
}

/// How a request has fared against its targets. Later versions may add fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Judgement {
    /// Whether the first token met its target; `None` if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub met_ttft: Option<bool>,
    /// Whether the time per token met its target; `None` if there is none, or if the response had only one token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub met_tpot: Option<bool>,
    /// Set if the request has missed a target. A strict request without a target also has a cause if its first token
    /// took many times as long as it should.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<MissCause>,
}

impl Judgement {
    /// Judges a request that has ended. Only a stream shows when its tokens were ready, so no other request is judged.
    /// Nor is one that its client got wrong.
    pub fn of(request: &RequestRecord, targets: Targets, is_strict: bool) -> Option<Self> {
        let is_invalid = (400..500).contains(&request.status) && request.status != 429;
        if !request.is_streamed || is_invalid {
            return None;
        }
        let has_failed = request.is_failed || request.status >= 400;
        let waited_ms = request.first_byte_ms.or(request.total_ms)?;
        let limit_ms = match targets.ttft_us {
            Some(target_us) => Some(target_us as f64 / 1e3),
            None if is_strict && !has_failed => request.congestion.compute_ms.map(late_after_ms),
            None => None,
        };
        let missed_limit_ms = limit_ms.filter(|limit_ms| waited_ms > *limit_ms);
        // A client that leaves before its first token is due says nothing about that token.
        if request.status == 0 && missed_limit_ms.is_none() {
            return None;
        }
        let met_ttft = targets.ttft_us.map(|_| missed_limit_ms.is_none() && !has_failed);
        let met_tpot = match (targets.tpot_us, request.per_token_ms) {
            (Some(_), _) if has_failed => Some(false),
            (Some(target_us), Some(ms)) => Some(ms * 1e3 <= target_us as f64),
            _ => None,
        };
        if limit_ms.is_none() && met_tpot.is_none() {
            return None;
        }
        let cause = match missed_limit_ms {
            _ if has_failed => Some(MissCause::Failure),
            Some(limit_ms) => Some(cause_of_late_start(request, limit_ms)),
            None if met_tpot != Some(false) => None,
            None if request.tries.iter().any(|attempt| attempt.was_moved()) => Some(MissCause::Retry),
            None => Some(MissCause::SlowSteps),
        };
        Some(Self { met_ttft, met_tpot, cause })
    }
}

/// Attributes each stage of the first token to a cause, and returns the cause with the most time.
fn cause_of_late_start(request: &RequestRecord, limit_ms: f64) -> MissCause {
    let Congestion { compute_ms, queued_for, was_decode_full, was_path_gray, was_transfer_overdue } =
        request.congestion;
    let stages = &request.stage_ms;
    let prompt_ms = stages.slices.unwrap_or(0.0) + stages.prefill.unwrap_or(0.0);
    let own_ms = compute_ms.unwrap_or(0.0).min(prompt_ms);
    if own_ms >= LONG_PROMPT_SHARE * limit_ms {
        return MissCause::LongPrompt;
    }
    let is_short_on_decode = request.why == Some(NotSplit::Short);
    let is_pushed = request.has_transfer_in_prefill();
    // An engine's own queue is part of the stage that it delays, also of the transfer time that the engine reports.
    let cause_of_prompt = if is_pushed && was_path_gray {
        MissCause::Path
    } else if is_short_on_decode || was_decode_full && (is_pushed || stages.transfer.is_none()) {
        MissCause::DecodeWait
    } else {
        MissCause::PrefillWait
    };
    let cause_of_step = if was_decode_full { MissCause::DecodeWait } else { MissCause::SlowSteps };
    let cause_of_transfer =
        if is_pushed || was_decode_full && !was_path_gray { cause_of_step } else { MissCause::Path };
    let waited_for_decode = queued_for == Some(EngineRole::Decode);
    let parts = [
        (MissCause::Upload, stages.receive),
        (if waited_for_decode { MissCause::DecodeWait } else { MissCause::PrefillWait }, stages.queue),
        (if was_transfer_overdue { MissCause::Path } else { MissCause::Retry }, stages.retry),
        (cause_of_prompt, Some(prompt_ms - own_ms)),
        (cause_of_transfer, stages.transfer),
        (cause_of_step, stages.first_step),
    ];
    let mut longest = (MissCause::LongPrompt, own_ms.min(USUAL_STAGE_SHARE * limit_ms));
    for (cause, _) in parts {
        let ms: f64 = parts.iter().filter(|(other, _)| *other == cause).filter_map(|(_, ms)| *ms).sum();
        if ms > longest.1 {
            longest = (cause, ms);
        }
    }
    longest.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StageTimes;

    const TARGETS: Targets = Targets { ttft_us: Some(450_000), tpot_us: Some(40_000) };

    fn timely() -> RequestRecord {
        RequestRecord {
            is_streamed: true,
            status: 200,
            first_byte_ms: Some(450.0),
            total_ms: Some(900.0),
            per_token_ms: Some(40.0),
            congestion: Congestion { compute_ms: Some(100.0), ..Congestion::default() },
            ..RequestRecord::new(String::new(), 0, "g".parse().unwrap(), String::new(), "chat".parse().unwrap())
        }
    }

    fn judged(request: &RequestRecord) -> Option<(Option<bool>, Option<bool>, Option<MissCause>)> {
        Judgement::of(request, TARGETS, true).map(|it| (it.met_ttft, it.met_tpot, it.cause))
    }

    fn left_after(ms: f64) -> RequestRecord {
        let stage_ms = StageTimes { queue: Some(ms), ..StageTimes::default() };
        RequestRecord { status: 0, first_byte_ms: None, per_token_ms: None, total_ms: Some(ms), stage_ms, ..timely() }
    }

    #[test]
    fn each_target_is_judged_by_itself_and_a_failure_misses_both() {
        assert_eq!(judged(&timely()), Some((Some(true), Some(true), None)));
        assert_eq!(judged(&RequestRecord { per_token_ms: None, ..timely() }), Some((Some(true), None, None)));
        let slow = RequestRecord { per_token_ms: Some(40.5), ..timely() };
        assert_eq!(judged(&slow), Some((Some(true), Some(false), Some(MissCause::SlowSteps))));
        for failed in [
            RequestRecord { is_failed: true, ..timely() },
            RequestRecord { status: 429, per_token_ms: None, ..timely() },
        ] {
            assert_eq!(judged(&failed), Some((Some(false), Some(false), Some(MissCause::Failure))));
        }
    }

    #[test]
    fn what_cannot_be_timed_or_is_the_clients_fault_is_not_judged() {
        assert_eq!(judged(&RequestRecord { is_streamed: false, ..timely() }), None);
        assert_eq!(judged(&RequestRecord { status: 400, ..timely() }), None);
        assert_eq!(judged(&left_after(100.0)), None);
        assert_eq!(judged(&left_after(451.0)), Some((Some(false), None, Some(MissCause::PrefillWait))));
    }

    #[test]
    fn without_a_target_only_a_strict_request_can_be_late() {
        let cause_after = |ms, is_strict| {
            let stage_ms = StageTimes { prefill: Some(ms), ..StageTimes::default() };
            let request = RequestRecord { first_byte_ms: Some(ms), stage_ms, ..timely() };
            Judgement::of(&request, Targets::NONE, is_strict).map(|it| (it.met_ttft, it.cause))
        };
        assert_eq!(cause_after(1_900.0, true), Some((None, None)));
        assert_eq!(cause_after(9_500.0, true), Some((None, Some(MissCause::PrefillWait))));
        assert_eq!(cause_after(9_500.0, false), None);
        let late = RequestRecord { first_byte_ms: Some(9_500.0), ..timely() };
        assert!(Judgement::of(&late, Targets { ttft_us: None, ..TARGETS }, true).unwrap().cause.is_some());
    }

    #[test]
    fn a_late_first_token_is_blamed_on_what_took_longest_beyond_the_prompt() {
        use MissCause::*;
        let usual = StageTimes { prefill: Some(110.0), transfer: Some(20.0), ..StageTimes::default() };
        let idle = timely().congestion;
        let full = Congestion { was_decode_full: true, ..idle };
        let long = Some(600.0);
        for (stage_ms, congestion, cause) in [
            (StageTimes { prefill: long, ..usual }, idle, PrefillWait),
            (StageTimes { prefill: long, ..usual }, Congestion { compute_ms: Some(500.0), ..idle }, LongPrompt),
            (
                StageTimes { queue: long, ..usual },
                Congestion { queued_for: Some(EngineRole::Prefill), ..idle },
                PrefillWait,
            ),
            (
                StageTimes { queue: long, ..usual },
                Congestion { queued_for: Some(EngineRole::Decode), ..idle },
                DecodeWait,
            ),
            (StageTimes { transfer: long, ..usual }, idle, Path),
            (
                StageTimes { prefill: Some(400.0), transfer: Some(65.0), ..usual },
                Congestion { compute_ms: Some(390.0), ..idle },
                LongPrompt,
            ),
            (StageTimes { transfer: long, ..usual }, full, DecodeWait),
            (StageTimes { prefill: long, transfer: None, ..usual }, full, DecodeWait),
            (StageTimes { first_step: long, ..usual }, idle, SlowSteps),
            (StageTimes { retry: long, ..usual }, idle, Retry),
            (StageTimes { retry: long, ..usual }, Congestion { was_transfer_overdue: true, ..idle }, Path),
            (StageTimes { receive: long, ..usual }, idle, Upload),
            (
                StageTimes { queue: Some(150.0), prefill: Some(250.0), transfer: Some(200.0), ..usual },
                idle,
                PrefillWait,
            ),
        ] {
            let request = RequestRecord { first_byte_ms: Some(stage_ms.total_ms()), stage_ms, congestion, ..timely() };
            assert_eq!(judged(&request).unwrap().2, Some(cause), "{stage_ms:?} {congestion:?}");
        }
    }
}
