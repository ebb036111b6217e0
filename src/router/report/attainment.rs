//! Judges whether a request has met its targets, and finds the cause of a miss in the stages of its first token.

use std::ops::Not;

use seam_cores::lateness::WORK_FACTOR;
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

use super::record::{NotSplit, RequestRecord};
use super::stage_times::StageTimes;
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
    /// The time that the decode endpoint may have spent in long steps before the first token, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub long_steps_ms: Option<u64>,
}

coded!(
    /// Why a request has missed a target.
    MissCause {
        /// The prompt would have missed the target on an idle engine too.
        LongPrompt = "long_prompt",
        PrefillWait = "prefill_wait",
        DecodeWait = "decode_wait",
        /// The KV transfer.
        Path = "path",
        Retry = "retry",
        /// The time per token.
        SlowSteps = "slow_steps",
        /// The client took long to send the request.
        Upload = "upload",
        /// The gateway or an engine failed the request.
        Failure = "failure",
        /// A cause that a later version has added.
        #[serde(other)]
        Other = "other",
    }
);

impl MissCause {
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
    /// Whether the first token met its target; `None` if there is none, or if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub met_ttft: Option<bool>,
    /// Whether the time per token met its target; `None` if there is none, or if the response had only one token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub met_tpot: Option<bool>,
    /// Set if the request has missed a target. A strict request without a target also has a cause if its first token
    /// took many times as long as it should.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<MissCause>,
    /// The response was not streamed, and its times leave a target undecided.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_incomplete: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub is_unstreamed: bool,
}

impl Judgement {
    /// Judges a request that has ended, unless its client got it wrong.
    pub fn of(request: &RequestRecord, targets: Targets, is_strict: bool, has_choices: bool) -> Option<Self> {
        if (400..500).contains(&request.status) && request.status != 429 {
            return None;
        }
        if request.is_failed || request.status >= 400 {
            let [met_ttft, met_tpot] = [targets.ttft_us, targets.tpot_us].map(|target| target.and(Some(false)));
            met_ttft.or(met_tpot)?;
            let cause = Some(MissCause::Failure);
            return Some(Self { met_ttft, met_tpot, cause, is_incomplete: false, is_unstreamed: !request.is_streamed });
        }
        if request.is_streamed {
            Self::of_stream(request, targets, is_strict)
        } else {
            Self::of_whole_response(request, targets, has_choices)
        }
    }

    fn of_stream(request: &RequestRecord, targets: Targets, is_strict: bool) -> Option<Self> {
        let waited_ms = request.first_byte_ms.or(request.total_ms)?;
        let limit_ms = match targets.ttft_us {
            Some(target_us) => Some(target_us as f64 / 1e3),
            None if is_strict => request.congestion.compute_ms.map(late_after_ms),
            None => None,
        };
        let missed_limit_ms = limit_ms.filter(|limit_ms| waited_ms > *limit_ms);
        let met_ttft = targets.ttft_us.and(Some(missed_limit_ms.is_none()));
        let met_tpot = targets.tpot_us.zip(request.per_token_ms).map(|(target_us, ms)| ms * 1e3 <= target_us as f64);
        // A client that leaves before its first token is due says nothing about that token.
        if request.status == 0 && missed_limit_ms.is_none() || limit_ms.is_none() && met_tpot.is_none() {
            return None;
        }
        let cause = match missed_limit_ms {
            Some(limit_ms) => Some(cause_of_late_start(request, limit_ms)),
            None if met_tpot != Some(false) => None,
            None if request.tries.iter().any(|attempt| attempt.was_moved()) => Some(MissCause::Retry),
            None => Some(MissCause::SlowSteps),
        };
        Some(Self { met_ttft, met_tpot, cause, ..Self::default() })
    }

    /// A response that is not streamed gives only bounds: its tokens came after its prefill, and before its end.
    fn of_whole_response(request: &RequestRecord, targets: Targets, has_choices: bool) -> Option<Self> {
        let [ttft_ms, tpot_ms] = [targets.ttft_us, targets.tpot_us].map(|us| Some(us? as f64 / 1e3));
        let total_ms = request.total_ms?;
        let has_left = request.status == 0;
        if ttft_ms.or(tpot_ms).is_none() || has_left && ttft_ms.is_none_or(|limit_ms| total_ms <= limit_ms) {
            return None;
        }
        // A prefill leg that awaits its transfer can end long after the first token.
        let prefill = if request.has_transfer_in_prefill() { None } else { request.stage_ms.prefill };
        let earliest_ms = before_decode_ms(&StageTimes { prefill, ..request.stage_ms });
        let mut judgement = Self { is_unstreamed: true, ..Self::default() };
        match ttft_ms {
            Some(limit_ms) if total_ms <= limit_ms => judgement.met_ttft = Some(true),
            Some(limit_ms) if earliest_ms > limit_ms => {
                judgement.met_ttft = Some(false);
                judgement.cause = Some(cause_of_late_start(request, limit_ms));
            }
            Some(_) => judgement.is_incomplete = true,
            None => {}
        }
        if let Some(limit_ms) = tpot_ms {
            let is_counted = !has_left && !has_choices && !request.estimated.output;
            let gaps = request.output_tokens.saturating_sub(1) as f64;
            if is_counted && (gaps == 0.0 || total_ms - earliest_ms <= gaps * limit_ms) {
                judgement.met_tpot = Some(true);
            } else {
                judgement.is_incomplete = true;
            }
        }
        Some(judgement)
    }
}

/// Attributes each stage of the first token to a cause, and returns the cause with the most time.
fn cause_of_late_start(request: &RequestRecord, limit_ms: f64) -> MissCause {
    let Congestion { compute_ms, queued_for, was_decode_full, was_path_gray, was_transfer_overdue, long_steps_ms } =
        request.congestion;
    let stages = &request.stage_ms;
    let prompt_ms = stages.slices.unwrap_or(0.0) + stages.prefill.unwrap_or(0.0);
    let own_ms = compute_ms.unwrap_or(0.0).min(prompt_ms);
    // A prompt that is late anyway yields to others, so some wait follows from its length. A very long wait does not.
    if own_ms >= LONG_PROMPT_SHARE * limit_ms && before_decode_ms(stages) <= late_after_ms(own_ms) {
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
    // An engine notices a KV cache only between steps, and the polls have not yet shown the last of those.
    let may_be_steps = long_steps_ms.is_some_and(|ms| stages.transfer <= Some(WORK_FACTOR as f64 * ms as f64));
    let cause_of_transfer = if is_pushed || (was_decode_full || may_be_steps) && !was_path_gray {
        cause_of_step
    } else if request.prefill_awaits_transfer() && !was_path_gray {
        // Such a prefill engine notices the end of a transfer only between batches, so its figure includes the next one.
        MissCause::PrefillWait
    } else {
        MissCause::Path
    };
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

fn before_decode_ms(stages: &StageTimes) -> f64 {
    [stages.receive, stages.queue, stages.retry, stages.slices, stages.prefill].into_iter().flatten().sum()
}

#[cfg(test)]
mod tests {
    use seam_engines::connector::Connector;

    use super::*;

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
        Judgement::of(request, TARGETS, true, false).map(|it| (it.met_ttft, it.met_tpot, it.cause))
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
    fn what_is_the_clients_fault_is_not_judged() {
        assert_eq!(judged(&RequestRecord { status: 400, ..timely() }), None);
        assert_eq!(judged(&left_after(100.0)), None);
        assert_eq!(judged(&left_after(451.0)), Some((Some(false), None, Some(MissCause::PrefillWait))));
    }

    #[test]
    fn a_response_that_is_not_streamed_is_judged_as_far_as_its_times_prove() {
        let whole = |prefill_ms: f64, rest_ms: f64| {
            let stage_ms =
                StageTimes { prefill: Some(prefill_ms), transfer_and_decode: Some(rest_ms), ..StageTimes::default() };
            RequestRecord {
                is_streamed: false,
                per_token_ms: None,
                output_tokens: 11,
                total_ms: Some(prefill_ms + rest_ms),
                stage_ms,
                ..timely()
            }
        };
        let failed = RequestRecord { status: 503, ..whole(1.0, 1.0) };
        let pushed = RequestRecord { connector: Some(Connector::Sglang), ..whole(600.0, 10.0) };
        for (request, has_choices, expected) in [
            (whole(100.0, 350.0), false, (Some(true), Some(true), None, false)),
            (whole(100.0, 350.0), true, (Some(true), None, None, true)),
            (whole(100.0, 400.0), false, (None, Some(true), None, true)),
            (whole(100.0, 401.0), false, (None, None, None, true)),
            (whole(451.0, 100.0), false, (Some(false), Some(true), Some(MissCause::PrefillWait), false)),
            (failed, false, (Some(false), Some(false), Some(MissCause::Failure), false)),
            (pushed, false, (None, None, None, true)),
        ] {
            let it = Judgement::of(&request, TARGETS, true, has_choices).unwrap();
            assert_eq!((it.met_ttft, it.met_tpot, it.cause, it.is_incomplete), expected, "{:?}", request.stage_ms);
        }
        assert_eq!(Judgement::of(&whole(9_000.0, 1.0), Targets::NONE, true, false), None);
        assert_eq!(judged(&RequestRecord { status: 0, ..whole(100.0, 1.0) }), None);
    }

    #[test]
    fn the_next_batch_of_an_sglang_prefill_engine_is_not_blamed_on_a_healthy_path() {
        let stage_ms =
            StageTimes { prefill: Some(110.0), transfer: Some(900.0), first_step: Some(10.0), ..StageTimes::default() };
        for (was_path_gray, cause) in [(false, MissCause::PrefillWait), (true, MissCause::Path)] {
            let congestion = Congestion { was_path_gray, ..timely().congestion };
            let connector = Some(Connector::Sglang);
            let request = RequestRecord { first_byte_ms: Some(1_020.0), connector, stage_ms, congestion, ..timely() };
            assert_eq!(judged(&request).unwrap().2, Some(cause));
        }
    }

    #[test]
    fn without_a_target_only_a_strict_request_can_be_late() {
        let cause_after = |ms, is_strict| {
            let stage_ms = StageTimes { prefill: Some(ms), ..StageTimes::default() };
            let request = RequestRecord { first_byte_ms: Some(ms), stage_ms, ..timely() };
            Judgement::of(&request, Targets::NONE, is_strict, false).map(|it| (it.met_ttft, it.cause))
        };
        assert_eq!(cause_after(1_900.0, true), Some((None, None)));
        assert_eq!(cause_after(9_500.0, true), Some((None, Some(MissCause::PrefillWait))));
        assert_eq!(cause_after(9_500.0, false), None);
        let late = RequestRecord { first_byte_ms: Some(9_500.0), ..timely() };
        assert!(Judgement::of(&late, Targets { ttft_us: None, ..TARGETS }, true, false).unwrap().cause.is_some());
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
            (
                StageTimes { queue: Some(1_500.0), prefill: long, ..usual },
                Congestion { compute_ms: Some(500.0), ..idle },
                LongPrompt,
            ),
            (
                StageTimes { queue: Some(5_000.0), prefill: long, ..usual },
                Congestion { compute_ms: Some(500.0), ..idle },
                PrefillWait,
            ),
            (StageTimes { transfer: long, ..usual }, idle, Path),
            (StageTimes { transfer: long, ..usual }, Congestion { long_steps_ms: Some(400), ..idle }, SlowSteps),
            (StageTimes { transfer: long, ..usual }, Congestion { long_steps_ms: Some(100), ..idle }, Path),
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
