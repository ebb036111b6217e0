//! The first lines of an explanation. They are not wrapped, so that each fact stays on one line.

use std::sync::Arc;

use seam_cores::policy::explain::{conclusion, headline, name, refusal};
use seam_cores::policy::is_health_refusal;
use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_router::{Attempt, EndpointFault, MissCause, RequestRecord};
use seam_types::diagnosis::names;

use crate::refusals::passed_over;

/// The maximum number of refused candidates to name, in addition to the endpoints that the gateway avoided.
const MAX_REFUSED: usize = 3;

/// Where a request went, and the stage that took most of its time.
pub(super) fn sentence(request: &RequestRecord) -> String {
    let id = &request.request_id;
    let took = match (request.first_byte_ms.or(request.total_ms), longest_stage(request)) {
        (Some(ms), Some((stage, _))) => {
            format!(" after {} ms, mostly spent on {}", number(ms), subject(request, stage))
        }
        (Some(ms), None) => format!(" after {} ms", number(ms)),
        (None, _) => String::new(),
    };
    let outcome = match request.status {
        0 if request.ended.is_none() => return format!("Request {id} has no first byte yet."),
        0 => "its client left".to_owned(),
        status @ 400.. => format!("got status {status}"),
        _ if request.is_streamed => "had its first token".to_owned(),
        _ => "had its response".to_owned(),
    };
    let engines = request.timed().map(|it| Vec::from_iter(it.prefill.iter().chain(&it.decode).map(|it| it.as_str())));
    let Some(engines) = engines.filter(|engines| !engines.is_empty()) else {
        return format!("Request {id} reached no engine, and {outcome}{took}.");
    };
    let avoided = names(request.faults.avoided.iter().map(|it| &it.endpoint));
    let avoided = if avoided.is_empty() { avoided } else { format!(", avoiding {avoided}") };
    format!("Request {id} went to {}{avoided}, and {outcome}{took}.", engines.join(" and "))
}

/// At most five lines: the route, the times, the longest stage, what was avoided, and what went wrong.
pub(super) fn of_request(request: &RequestRecord, decisions: &[Arc<DecisionRecord>]) -> Vec<String> {
    let attempt = request.timed();
    let is_its_own = |record: &&DecisionRecord| attempt.is_some_and(|it| record.is_for(&it.name));
    let decisions = Vec::from_iter(decisions.iter().map(Arc::as_ref).filter(is_its_own));
    let mut lines = vec![route(request)];
    lines.extend(times(request));
    lines.extend(cause(request, &decisions));
    if attempt.is_some() {
        lines.push(avoided(request, &decisions));
    }
    lines.extend(mishaps(request));
    lines
}

/// The outcome of a decision whose request is not known, and the hosts that it passed over.
pub(super) fn of_decision(record: &DecisionRecord) -> Vec<String> {
    let mut lines = vec![headline(record), conclusion(record)];
    let refused = refused_candidates(&[record]).into_iter().take(MAX_REFUSED);
    let refused = Vec::from_iter(refused.map(|(_, it)| format!("{} ({})", name(record, it), refusal(record, it))));
    let others = passed_over(record);
    if !refused.is_empty() {
        lines.push(format!("refused {}", refused.join(", ")));
    } else if !others.is_empty() {
        lines.push(format!("not chosen: {others}"));
    }
    lines
}

fn route(request: &RequestRecord) -> String {
    let route = match request.timed() {
        Some(Attempt { prefill: Some(prefill), decode: Some(decode), .. }) => {
            format!("prefill on {prefill}, decode on {decode}")
        }
        Some(Attempt { prefill: Some(prefill), .. }) => format!("prefill on {prefill}, and no decode engine"),
        Some(Attempt { decode: Some(engine), prefill_why, .. }) if prefill_why.is_empty() => {
            format!("served on {engine}")
        }
        Some(Attempt { decode: Some(engine), prefill_why, .. }) => {
            format!("served on {engine} without a split ({prefill_why})")
        }
        _ if request.ended.is_none() => "queued, or waiting for an engine's first byte".to_owned(),
        _ if request.stage_ms.slices.is_some() => "only slices of its prompt were sent".to_owned(),
        _ => "no engine was called".to_owned(),
    };
    let status = if request.status == 0 { String::new() } else { format!("status {}, ", request.status) };
    let ended = request.ended.as_deref().unwrap_or("in flight");
    format!(
        "request {} ({}) at gateway {}: {route}; {status}{ended}",
        request.request_id, request.workload, request.gateway
    )
}

fn times(request: &RequestRecord) -> Option<String> {
    let total_ms = request.first_byte_ms.or(request.total_ms)?;
    let event = match request.status {
        0 => "the client left",
        400.. => "the error was sent",
        _ if request.is_streamed => "first token",
        _ => "the response began",
    };
    let mut text = format!("{event} after {} ms", number(total_ms));
    // Omit very short stages (below both 0.5 % of the total and 10 ms), because they would clutter the line.
    let stages = request.stage_ms.iter().filter(|(_, ms)| *ms >= (total_ms / 200.0).min(10.0));
    for (index, (stage, ms)) in stages.enumerate() {
        // The cost of an endpoint has a term `queue` too, which estimates the wait in the engine.
        let stage = if stage == "queue" { "gateway queue" } else { &stage.replace('_', " ") };
        text += &format!(" {} {stage} {}", if index == 0 { '=' } else { '+' }, number(ms));
    }
    if request.is_streamed
        && (200..400).contains(&request.status)
        && let Some(last_ms) = request.total_ms
    {
        text += &format!("; the last after {} ms", number(last_ms));
    }
    if let Some(judgement) = request.judgement
        && let Some(cause) = judgement.cause
    {
        let miss = match (judgement.met_ttft, judgement.met_tpot) {
            (Some(false), _) => "missed its ttft_target",
            (_, Some(false)) => "missed its tpot_target",
            _ => "was very late",
        };
        text += &format!("; it {miss} because of {}", cause.words());
    } else if request.judgement.is_some_and(|it| it.is_incomplete) {
        text += "; it was not streamed, so it is unknown whether it met its targets";
    }
    Some(text)
}

fn longest_stage(request: &RequestRecord) -> Option<(&'static str, f64)> {
    request.stage_ms.iter().max_by(|(_, one), (_, other)| one.total_cmp(other))
}

/// The cause of a late first token, if the stage includes the KV transfer but the decode engine is to blame for it.
fn delay_in_decode(request: &RequestRecord, stage: &str) -> Option<MissCause> {
    let judgement = request.judgement?;
    let is_about_tokens = judgement.met_tpot == Some(false) && judgement.met_ttft != Some(false);
    if stage != "transfer" || request.has_transfer_in_prefill() || is_about_tokens {
        return None;
    }
    judgement.cause.filter(|cause| matches!(cause, MissCause::DecodeWait | MissCause::SlowSteps))
}

/// What a request waits for in a stage.
fn subject(request: &RequestRecord, stage: &str) -> &'static str {
    if let Some(cause) = delay_in_decode(request, stage) {
        return cause.words();
    }
    match stage {
        "receive" => "its upload to the gateway",
        "queue" => "the gateway's queue",
        "slices" => "the slices of its prompt, and the more urgent prompts between them",
        "retry" => "attempts that failed or stalled",
        "prefill" if request.has_transfer_in_prefill() => "the prefill and the KV transfer",
        "prefill" => "the prefill",
        "transfer" if request.has_transfer_in_prefill() => "the first decode step",
        "transfer" => "the KV transfer",
        "first_step" => "the first decode step",
        "transfer_and_decode" if !request.has_transfer_in_prefill() => "the KV transfer and the generation",
        "prefill_and_decode" => "the prefill and the generation",
        _ => "the generation",
    }
}

/// The longest stage, the engines that it depends on, and what was known to be wrong with them.
fn cause(request: &RequestRecord, decisions: &[&DecisionRecord]) -> Option<String> {
    let (stage, ms) = longest_stage(request)?;
    let percent = 100.0 * ms / request.stage_ms.total_ms().max(f64::MIN_POSITIVE);
    let mut text = format!("{percent:.0} % of that time went to {}", subject(request, stage));
    let prefill = request.timed().and_then(|it| it.prefill.as_ref());
    let decode = request.timed().and_then(|it| it.decode.as_ref());
    let is_pushed = request.has_transfer_in_prefill();
    let is_transfer = if is_pushed { stage == "prefill" } else { stage.starts_with("transfer") };
    match (stage, prefill.zip(decode)) {
        ("queue", _) if request.timed().is_none() => text += ", and no engine could take the request",
        ("queue", _) => text += ", where it waited for an engine with capacity, for its turn, or for an agent's choice",
        ("receive" | "retry", _) => {}
        (_, Some((prefill, decode))) if delay_in_decode(request, stage).is_some() => {
            text += &format!(" on {decode}, including the KV transfer from {prefill}");
        }
        (_, Some((prefill, decode))) if is_transfer => {
            text += &format!(" from {prefill} to {decode}");
            if is_pushed {
                text += ", which the prefill engine has not timed separately";
            } else if stage == "transfer" && request.stage_ms.first_step.is_none() {
                text += &format!(", including the wait and the first step on {decode}");
            } else if stage == "transfer" && !request.prefill_awaits_transfer() {
                text += &format!(", including any wait for a place in the batch on {decode}");
            }
            let mut candidates = decisions.iter().flat_map(|record| &record.candidates);
            let measured = candidates.find(|it| it.chosen && it.health.sample_count > 0);
            // An agent's probes may have found a fault that the gateway has not seen.
            let degraded = measured.map(|it| it.path_state).filter(|state| state.is_degraded());
            if request.faults.accepted.is_empty()
                && let Some(state) = degraded
            {
                text += &format!("; its path was {state}");
            } else if request.faults.accepted.is_empty() {
                text += "; no fault of that path was known then";
                text.extend(
                    measured
                        .and_then(|it| it.predicted_ms)
                        .map(|ms| format!(", and moving the KV cache alone was expected to take {ms:.0} ms")),
                );
            }
        }
        _ => {
            let engine = if matches!(stage, "slices" | "prefill") { prefill.or(decode) } else { decode };
            text.extend(engine.map(|engine| format!(" on {engine}, including that engine's own queue")));
            if stage.starts_with("prefill")
                && let Some((tokens, cached)) = request.prompt_and_cached_tokens
            {
                let about = if request.estimated.cached { "an estimated " } else { "" };
                text += &format!("; {about}{cached} of {tokens} tokens were cached");
            }
        }
    }
    for accepted in &request.faults.accepted {
        text += &format!("; it used {accepted}");
    }
    Some(text)
}

/// The candidates that were refused for the health of their paths.
fn refused_candidates<'a>(decisions: &[&'a DecisionRecord]) -> Vec<(&'a DecisionRecord, &'a CandidateRecord)> {
    let all = decisions.iter().flat_map(|record| record.candidates.iter().map(move |it| (*record, it)));
    all.filter(|(_, it)| !it.admissible && is_health_refusal(it.code)).collect()
}

/// Lists the endpoints that the request avoided. Each endpoint's fault comes from the gateway's record, and the
/// exceeded limit comes from a decision record.
fn avoided(request: &RequestRecord, decisions: &[&DecisionRecord]) -> String {
    let mut refused = refused_candidates(decisions);
    let mut all = Vec::new();
    for EndpointFault { endpoint, fault } in &request.faults.avoided {
        let crosses = |(_, it): &(&DecisionRecord, &CandidateRecord)| {
            it.target.path.as_ref().is_some_and(|path| [&path.source, &path.destination].contains(&&endpoint.engine))
        };
        let limit = refused.iter().find(|it| crosses(it)).map(|(record, it)| format!("; {}", refusal(record, it)));
        all.push(format!("{endpoint} ({fault}{})", limit.unwrap_or_default()));
        refused.retain(|it| !crosses(it));
    }
    if request.faults.more_avoided > 0 {
        all.push(format!("and {} more", request.faults.more_avoided));
    } else {
        let named = refused.iter().take(MAX_REFUSED);
        all.extend(named.map(|(record, it)| format!("{} ({})", name(record, it), refusal(record, it))));
    }
    if all.is_empty() {
        return "no engine or path was passed over because of a fault".to_owned();
    }
    format!("avoided {}", all.join(", "))
}

/// Describes the first attempt that failed or moved, and says how many more did.
fn mishaps(request: &RequestRecord) -> Option<String> {
    let mut ended = (1..).zip(&request.tries).filter(|(_, it)| it.error().is_some() || it.was_moved());
    let (number, attempt): (u32, _) = ended.next()?;
    let verb = if attempt.was_moved() { "" } else { "failed: " };
    let engines = Vec::from_iter(attempt.prefill.iter().chain(&attempt.decode).map(|it| it.as_str())).join(" and ");
    let mut text = format!("attempt {number} on {engines} {verb}{}", attempt.failed.as_deref()?);
    match ended.count() {
        0 => {}
        more => text += &format!("; {more} more failed or moved"),
    }
    Some(text)
}

/// Milliseconds, with a decimal only where it matters.
fn number(ms: f64) -> String {
    if ms < 10.0 { format!("{ms:.1}") } else { format!("{ms:.0}") }
}

#[cfg(test)]
mod tests {
    use seam_router::Judgement;
    use serde_json::{Value, json};

    use super::*;

    fn request(changes: Value) -> RequestRecord {
        let mut request = json!({
            "request_id": "r", "ts": 0, "gateway": "g0", "route": "/", "workload": "voice", "tokens": 2000,
            "status": 200, "ended": "answered", "first_byte_ms": 1000.2, "total_ms": 1500.0, "is_streamed": true,
            "stage_ms": {"receive": 0.2, "prefill": 100.0, "transfer": 900.0}, "connector": "nixl",
            "tries": [{"name": "a.1", "prefill": "p0", "decode": "d1"}],
        });
        request.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn five_lines_give_the_route_the_time_the_fault_and_what_was_avoided() {
        let request = request(json!({
            "stage_ms": {"retry": 50.0, "prefill": 100.0, "transfer": 800.0, "first_step": 50.0},
            "timed_attempt": "a.2",
            "tries": [
                {"name": "a.1", "prefill": "p0", "decode": "d2", "failed": "d2: connection refused"},
                {"name": "a.2", "prefill": "p0", "decode": "d1"},
            ],
            "faults": {
                "accepted": [{"engine": "d1", "fault": "its KV path is gray"}],
                "avoided": [{"engine": "d0", "rank": 1, "fault": "stuck"}],
            },
        }));
        let expected = [
            "request r (voice) at gateway g0: prefill on p0, decode on d1; status 200, answered",
            "first token after 1000 ms = retry 50 + prefill 100 + transfer 800 + first step 50; the last after 1500 ms",
            "80 % of that time went to the KV transfer from p0 to d1, including any wait for a place in the batch on d1; \
             it used d1 (its KV path is gray)",
            "avoided d0 rank 1 (stuck)",
            "attempt 1 on p0 and d2 failed: d2: connection refused",
        ];
        assert_eq!(of_request(&request, &[]), expected);
        assert_eq!(
            sentence(&request),
            "Request r went to p0 and d1, avoiding d0 rank 1, and had its first token after 1000 ms, mostly spent on \
             the KV transfer."
        );
    }

    #[test]
    fn a_wait_in_the_decode_engine_is_not_called_a_transfer() {
        let missed = |cause, met_ttft| {
            let judgement = Judgement { cause: Some(cause), met_ttft, met_tpot: Some(false), ..Judgement::default() };
            request(json!({"judgement": judgement}))
        };
        let waiting = missed(MissCause::DecodeWait, Some(false));
        assert!(sentence(&waiting).ends_with("mostly spent on a wait for decode."));
        let expected = "90 % of that time went to a wait for decode on d1, including the KV transfer from p0";
        assert_eq!(cause(&waiting, &[]).unwrap(), expected);
        for other in [missed(MissCause::Path, Some(false)), missed(MissCause::SlowSteps, Some(true))] {
            assert!(sentence(&other).ends_with("mostly spent on the KV transfer."));
        }
    }

    #[test]
    fn the_wait_in_the_gateway_is_told_apart_from_an_engines_queue() {
        let text = times(&request(json!({"stage_ms": {"queue": 900.0, "prefill": 100.0}}))).unwrap();
        assert_eq!(text, "first token after 1000 ms = gateway queue 900 + prefill 100; the last after 1500 ms");
    }

    #[test]
    fn a_stage_that_no_engine_has_divided_says_what_it_includes() {
        let cause = |changes| cause(&request(changes), &[]).unwrap();
        assert!(cause(json!({})).contains("including the wait and the first step on d1"));
        let slow_prefill = json!({"connector": "sglang", "stage_ms": {"prefill": 990.0, "transfer": 10.0}});
        assert!(cause(slow_prefill).contains("the prefill and the KV transfer from p0 to d1"));
        assert!(cause(json!({"connector": "sglang"})).contains("the first decode step on d1"));
    }
}
