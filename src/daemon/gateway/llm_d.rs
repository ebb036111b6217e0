//! The headers with which clients of llm-d's endpoint picker name a request's objective, its targets and its time to
//! live.
//!
//! A value that the gateway cannot use never fails a request. It is ignored, and shown as a finding.
//!
//! `jiff` does not parse the durations, because it rejects some that Go accepts, such as `0`, `.5m` and `1.5h30m`.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use seam_router::Targets;
use seam_types::diagnosis::{Fault, Topic};
use tokio::time::Instant;

/// The current and the deprecated name of the objective header. The first one present is used.
const OBJECTIVE: [&str; 2] = ["x-llm-d-inference-objective", "x-gateway-inference-objective"];
const TTL: &str = "x-llm-d-inference-ttl";
/// The current and the deprecated names of the headers with a request's targets, in milliseconds.
const TTFT_TARGET: [&str; 2] = ["x-llm-d-slo-ttft-ms", "x-slo-ttft-ms"];
const TPOT_TARGET: [&str; 2] = ["x-llm-d-slo-tpot-ms", "x-slo-tpot-ms"];
/// A longer target, of over a day, is probably a timestamp.
const MAX_TARGET_MS: f64 = 86_400_000.0;
/// The header and the value by which llm-d's batch gateway knows not to send an expired request again.
pub(super) const EXPIRED: (&str, &str) = ("x-llm-d-request-dropped-reason", "rejected-ttl-expired");
/// The units of Go's durations, in milliseconds.
const UNITS: [(&str, f64); 7] =
    [("ns", 1e-6), ("us", 1e-3), ("µs", 1e-3), ("ms", 1.0), ("s", 1e3), ("m", 60e3), ("h", 3_600e3)];
/// How long an ignored value is shown as a finding, counted from the last request with an unusable value.
const SHOWN_FOR: Duration = Duration::from_secs(3_600);
const MAX_SHOWN_CHARS: usize = 64;

/// The name of the request's objective.
pub(super) fn objective(headers: &HeaderMap) -> Option<&[u8]> {
    OBJECTIVE.iter().filter_map(|name| headers.get(*name)).map(HeaderValue::as_bytes).find(|value| !value.is_empty())
}

/// The request's time to live in the queue, in milliseconds. Zero sets no limit.
pub(super) fn ttl_ms(headers: &HeaderMap, ignored: &IgnoredHeaders) -> Option<u64> {
    let value = headers.get(TTL)?.as_bytes();
    let Some(ms) = str::from_utf8(value).ok().and_then(parse_go_duration_ms) else {
        ignored.ttl.record(value);
        return None;
    };
    if ms > 0.0 { Some(ms.ceil() as u64) } else { None }
}

/// The targets that the client sets for its request. Zero sets none.
pub(super) fn targets(headers: &HeaderMap, ignored: &IgnoredHeaders) -> Targets {
    Targets { ttft_us: target_us(headers, TTFT_TARGET, ignored), tpot_us: target_us(headers, TPOT_TARGET, ignored) }
}

fn target_us(headers: &HeaderMap, names: [&str; 2], ignored: &IgnoredHeaders) -> Option<u64> {
    let value = names.into_iter().find_map(|name| headers.get(name))?;
    let ms = value.to_str().ok().and_then(|text| text.parse::<f64>().ok());
    let Some(ms) = ms.filter(|ms| (0.0..=MAX_TARGET_MS).contains(ms)) else {
        ignored.target.record(value.as_bytes());
        return None;
    };
    if ms > 0.0 { Some((ms * 1e3).ceil() as u64) } else { None }
}

/// Parses a duration such as `1m30s` or `1.5s`, unless it is negative.
fn parse_go_duration_ms(text: &str) -> Option<f64> {
    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(0.0);
    }
    let mut total_ms = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|letter| !is_numeric(letter))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (_, unit_ms) = UNITS.iter().find(|(name, _)| *name == unit)?;
        total_ms += number.parse::<f64>().ok()? * unit_ms;
        if tail.is_empty() {
            return Some(total_ms);
        }
        rest = tail;
    }
}

/// The values of these headers that the gateway could not use.
#[derive(Default)]
pub(super) struct IgnoredHeaders {
    pub(super) objective: LastIgnored,
    ttl: LastIgnored,
    target: LastIgnored,
}

impl IgnoredHeaders {
    pub(super) fn faults(&self) -> impl Iterator<Item = Fault> + use<> {
        let objective = self.objective.fault(
            "requests name an llm-d objective that is no class",
            "define a class of that name in policy.workloads",
        );
        let ttl = self
            .ttl
            .fault(&format!("requests have an invalid {TTL}"), "send a duration with its unit, such as 2s or 1m30s");
        let target = self.target.fault(
            "requests have an invalid x-llm-d-slo-ttft-ms or x-llm-d-slo-tpot-ms",
            "send a number of milliseconds without a unit, such as 450",
        );
        objective.into_iter().chain(ttl).chain(target)
    }
}

/// The last ignored value of a header. Earlier values are not kept, because clients can send any number of them.
#[derive(Default)]
pub(super) struct LastIgnored(Mutex<Option<Ignored>>);

struct Ignored {
    value: String,
    at: Instant,
    requests: u64,
}

impl LastIgnored {
    pub(super) fn record(&self, value: &[u8]) {
        let value = String::from_utf8_lossy(value).chars().take(MAX_SHOWN_CHARS).collect();
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let requests = last.as_ref().map_or(0, |last| last.requests) + 1;
        *last = Some(Ignored { value, at: Instant::now(), requests });
    }

    fn fault(&self, line: &str, advice: &str) -> Option<Fault> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Ignored { value, requests, .. } = last.as_ref().filter(|last| last.at.elapsed() < SHOWN_FOR)?;
        let evidence = format!("the last value was {value:?}; ignored so far: {requests}");
        Some(Fault::note(Topic::Hint, line, advice).with_figures(evidence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ttl_of(text: &str, ignored: &IgnoredHeaders) -> Option<u64> {
        let value = HeaderValue::from_bytes(text.as_bytes()).unwrap();
        ttl_ms(&HeaderMap::from_iter([(TTL.parse().unwrap(), value)]), ignored)
    }

    #[test]
    fn a_time_to_live_is_a_duration_of_go() {
        let ignored = IgnoredHeaders::default();
        for (text, ms) in [("2s", 2_000), ("1.5s", 1_500), ("1h0m30s", 3_630_000), ("+.5m", 30_000), ("250µs", 1)] {
            assert_eq!(ttl_of(text, &ignored), Some(ms), "{text}");
        }
        assert_eq!(["0", "0s"].map(|text| ttl_of(text, &ignored)), [None; 2]);
        assert_eq!(ignored.faults().count(), 0);
    }

    #[test]
    fn a_target_is_a_number_of_milliseconds_and_any_other_value_is_shown() {
        let ignored = IgnoredHeaders::default();
        for (text, us) in
            [("450", Some(450_000)), ("12.5", Some(12_500)), ("0", None), ("1s", None), ("NaN", None), ("-1", None)]
        {
            let headers = HeaderMap::from_iter([(TTFT_TARGET[0].parse().unwrap(), HeaderValue::from_static(text))]);
            assert_eq!(targets(&headers, &ignored), Targets { ttft_us: us, tpot_us: None }, "{text}");
        }
        let shown = Vec::from_iter(ignored.faults().map(|it| it.figures));
        assert_eq!(shown, [r#"the last value was "-1"; ignored so far: 3"#]);
    }

    #[test]
    fn an_invalid_time_to_live_is_ignored_and_shown() {
        let ignored = IgnoredHeaders::default();
        for text in ["", "2", "s", "-1s", "1d", "1s5", "1..5s", "soon"] {
            assert_eq!(ttl_of(text, &ignored), None, "{text}");
        }
        let shown = Vec::from_iter(ignored.faults().map(|it| it.figures));
        assert_eq!(shown, [r#"the last value was "soon"; ignored so far: 8"#]);
    }
}
