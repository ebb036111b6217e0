//! A request in words: every try, whom it was sent to and why.

use super::record::{RequestRecord, Try};
use crate::page::Page;

/// Says `request` in words, without the decisions that its tries name.
#[must_use]
pub fn explain(request: &RequestRecord) -> String {
    let mut page = Page::default();
    page.line(0, &headline(request));
    let model = request.model.as_ref().map_or_else(String::new, |model| format!(", model {model}"));
    let tokens = request.tokens;
    let client = request.client.as_ref().map_or_else(String::new, |client| format!(" from {client}"));
    let (route, class) = (&request.route, &request.workload);
    page.line(2, &format!("{route}{client} ({class}{model}), a prompt of about {tokens} tokens"));
    if let (Some(first), Some(total)) = (request.first_byte_ms, request.total_ms) {
        page.line(2, &format!("first byte after {first} ms, the last after {total} ms"));
    }
    for (number, this) in request.tries.iter().enumerate() {
        let choice = this.choice.map_or_else(String::new, |index| format!(", for choice {index}"));
        page.line(2, &format!("try {}{choice}, called {} by engines and agents", number + 1, this.name));
        for line in lines(this) {
            page.line(4, &line);
        }
    }
    if request.tries.is_empty() {
        page.line(2, "no engine was asked");
    }
    page.text()
}

/// How a request was served and on whom, in one line; why on that decode host only where no decision says so.
pub(crate) fn in_short(request: &RequestRecord) -> String {
    let Some(last) = request.tries.last() else { return headline(request) };
    let failed = request.tries.iter().filter_map(|this| Some(format!("a try failed: {}", this.failed.as_ref()?)));
    let prefill = last.prefill.iter().map(|node| format!("prefill on {node}"));
    let decode = last.decode.iter().filter(|_| last.decision.is_none());
    let decode = decode.map(|node| format!("decode on {node}: {}", last.decode_why));
    [headline(request)].into_iter().chain(failed.take(1)).chain(prefill).chain(decode).collect::<Vec<_>>().join("; ")
}

fn headline(request: &RequestRecord) -> String {
    let way = match (request.way, request.why) {
        (Some(way), Some(why)) => format!("{way}, {why}"),
        (Some(way), None) => way.to_string(),
        (None, _) => "no way yet".to_owned(),
    };
    let status = if request.status == 0 { String::new() } else { format!(", status {}", request.status) };
    let ended = request.ended.as_deref().unwrap_or("under way");
    format!("request {} at gateway {}: {way}{status}, {ended}", request.request_id, request.gateway)
}

fn lines(this: &Try) -> Vec<String> {
    let mut lines = Vec::new();
    match &this.prefill {
        Some(node) => lines.push(format!("prefill on {node}: {}", this.prefill_why)),
        None if !this.prefill_why.is_empty() => lines.push(format!("prefill nowhere: {}", this.prefill_why)),
        None => {}
    }
    if let Some(node) = &this.decode {
        let why = match &this.decision {
            Some(decision) => format!("decision {decision}"),
            None => this.decode_why.clone(),
        };
        lines.push(format!("decode on {node}: {why}"));
    }
    lines.extend(this.failed.as_ref().map(|why| format!("failed: {why}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::{Way, Why};

    #[test]
    fn every_try_says_whom_it_went_to_and_why() {
        let first = Try {
            name: "g0.1.g7.1".to_owned(),
            prefill: "p0".parse().ok(),
            prefill_why: "the least work of 2: 0 tokens wait there, 64 of 400 are cached".to_owned(),
            decode: "d0".parse().ok(),
            decision: "p0.1.5".parse().ok(),
            failed: Some("d0: connection refused".to_owned()),
            ..Try::default()
        };
        let second = Try {
            name: "g0.1.g7.2".to_owned(),
            prefill_why: "no path has room for it".to_owned(),
            decode: "d1".parse().ok(),
            decode_why: "soonest done: 0 requests there".to_owned(),
            ..Try::default()
        };
        let request = RequestRecord {
            request_id: "mine".to_owned(),
            ts: 1,
            gateway: "g0".parse().unwrap(),
            client: Some("ann".to_owned()),
            route: "/v1/completions".to_owned(),
            workload: "batch".parse().unwrap(),
            model: Some("tiny".to_owned()),
            tokens: 400,
            status: 200,
            way: Some(Way::Local),
            why: Some(Why::NoPath),
            ended: Some("answered".to_owned()),
            first_byte_ms: Some(12.5),
            total_ms: Some(90.0),
            tries: vec![first, second],
        };
        let expected = "\
request mine at gateway g0: local, no_path, status 200, answered
  /v1/completions from ann (batch, model tiny), a prompt of about 400 tokens
  first byte after 12.5 ms, the last after 90 ms
  try 1, called g0.1.g7.1 by engines and agents
    prefill on p0: the least work of 2: 0 tokens wait there, 64 of 400 are cached
    decode on d0: decision p0.1.5
    failed: d0: connection refused
  try 2, called g0.1.g7.2 by engines and agents
    prefill nowhere: no path has room for it
    decode on d1: soonest done: 0 requests there
";
        assert_eq!(explain(&request), expected);
    }
}
