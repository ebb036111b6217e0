//! A request's record as text: each attempt, its endpoints, and why they were chosen.

use seam_types::model::DecisionId;
use seam_types::page::Page;

use super::record::{Attempt, RequestRecord};

/// Describes `request`, without the agents' decisions that its attempts refer to.
#[must_use]
pub fn explain(request: &RequestRecord) -> String {
    let mut page = Page::default();
    page.line(0, &headline(request));
    let model = request.model.as_ref().map_or_else(String::new, |model| format!(", model {model}"));
    let client = request.client.as_ref().map_or_else(String::new, |client| format!(" from {client}"));
    let route = &request.route;
    let class = &request.workload;
    let tokens = request.tokens;
    if request.total_ms.is_none() && request.ended.is_some() {
        page.line(2, &format!("{route}{client}, refused on arrival"))
    } else {
        page.line(2, &format!("{route}{client} ({class}{model}), a prompt of about {tokens} tokens"))
    }
    if let (Some(first), Some(total)) = (request.first_byte_ms, request.total_ms) {
        match request.status {
            400.. => page.line(2, &format!("the error was sent after {total} ms")),
            _ => page.line(2, &format!("first byte after {first} ms, the last after {total} ms")),
        }
    }
    for (number, attempt) in (1..).zip(&request.tries) {
        let choice = attempt.choice.map_or_else(String::new, |index| format!(" for choice {index}"));
        page.line(2, &format!("attempt {number}{choice}, known to engines and agents as {}", attempt.name));
        lines(attempt).iter().for_each(|line| page.line(4, line));
    }
    if request.tries.is_empty() {
        match request.ended {
            Some(_) if request.stage_ms.slices.is_some() => page.line(2, "only slices of its prompt were sent"),
            Some(_) => page.line(2, "no engine was called"),
            None => page.line(2, "it is queued or has no first byte yet; its attempts appear when its response begins"),
        }
    }
    page.text()
}

/// The label for an attempt's last leg. An attempt in a pool of aggregated engines has no decode leg, and is recognized
/// by its empty `prefill_why`.
fn last_leg(attempt: &Attempt) -> &'static str {
    if attempt.prefill.is_some() || !attempt.prefill_why.is_empty() {
        "decode"
    } else if attempt.failed.is_some() && !attempt.was_moved() {
        "tried"
    } else {
        "served"
    }
}

fn agents_decision(attempt: &Attempt) -> Option<&DecisionId> {
    attempt.decision.as_ref().filter(|id| !id.is_of_gateway())
}

fn headline(request: &RequestRecord) -> String {
    let mode = match (request.way, request.why) {
        (Some(mode), Some(reason)) => format!("{mode}, {reason}"),
        (Some(mode), None) => mode.to_string(),
        (None, _) => "not routed".to_owned(),
    };
    let status = if request.status == 0 { String::new() } else { format!(", status {}", request.status) };
    let ended = request.ended.as_deref().unwrap_or("in flight");
    format!("request {} at gateway {}: {mode}{status}, {ended}", request.request_id, request.gateway)
}

fn lines(attempt: &Attempt) -> Vec<String> {
    let mut lines = Vec::new();
    match &attempt.prefill {
        Some(engine) => lines.push(format!("prefill on {engine}: {}", attempt.prefill_why)),
        None if !attempt.prefill_why.is_empty() => lines.push(format!("not split: {}", attempt.prefill_why)),
        None => {}
    }
    if let Some(engine) = &attempt.decode {
        let why = match agents_decision(attempt) {
            Some(decision) if attempt.endpoint_why.is_empty() => format!("decision {decision}"),
            Some(decision) => format!("decision {decision}; {}", attempt.endpoint_why),
            None => attempt.decode_why.clone(),
        };
        lines.push(format!("{} on {engine}: {why}", last_leg(attempt)));
    }
    lines.extend(attempt.error().map(|why| format!("failed: {why}")).or_else(|| attempt.failed.clone()));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NotSplit, ServingMode};

    #[test]
    fn every_attempt_shows_its_engines_and_the_reasons() {
        let first = Attempt {
            name: "g0.1.g7.1".to_owned(),
            prefill: "p0".parse().ok(),
            prefill_why: "lowest cost of 2: 50 ms = compute 10 + cache 40".to_owned(),
            decode: "d0".parse().ok(),
            decision: "p0.1.5".parse().ok(),
            failed: Some("d0: connection refused".to_owned()),
            ..Attempt::default()
        };
        let second = Attempt {
            name: "g0.1.g7.2".to_owned(),
            prefill_why: "no decode engine could take the KV cache".to_owned(),
            decode: "d1".parse().ok(),
            decode_why: "lowest cost of 1: 20 ms = batch 20".to_owned(),
            ..Attempt::default()
        };
        let route = "/v1/completions".to_owned();
        let request = RequestRecord {
            client: Some("ann".to_owned()),
            model: Some("tiny".to_owned()),
            tokens: 400,
            status: 200,
            way: Some(ServingMode::Local),
            why: Some(NotSplit::NoPath),
            ended: Some("answered".to_owned()),
            first_byte_ms: Some(12.5),
            total_ms: Some(90.0),
            tries: vec![first, second],
            ..RequestRecord::new("mine".to_owned(), 1, "g0".parse().unwrap(), route, "batch".parse().unwrap())
        };
        let waiting = RequestRecord { ended: None, tries: Vec::new(), ..request.clone() };
        assert!(explain(&waiting).contains("it is queued or has no first byte yet"));
        let expected = "\
request mine at gateway g0: local, no_path, status 200, answered
  /v1/completions from ann (batch, model tiny), a prompt of about 400 tokens
  first byte after 12.5 ms, the last after 90 ms
  attempt 1, known to engines and agents as g0.1.g7.1
    prefill on p0: lowest cost of 2: 50 ms = compute 10 + cache 40
    decode on d0: decision p0.1.5
    failed: d0: connection refused
  attempt 2, known to engines and agents as g0.1.g7.2
    not split: no decode engine could take the KV cache
    decode on d1: lowest cost of 1: 20 ms = batch 20
";
        assert_eq!(explain(&request), expected);
    }
}
