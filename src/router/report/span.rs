//! Traces a request as one span: reads and propagates W3C `traceparent`, and exports OTLP JSON.

use seam_types::model::NodeName;
use serde_json::{Value, json};

use super::record::RequestRecord;

/// OTLP's enum value for the span kind "server".
const SERVER: u8 = 2;
/// OTLP's enum value for the status code "error".
const ERROR: u8 = 2;

/// The span of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    trace: u128,
    id: u64,
    parent: Option<u64>,
    has_failed: bool,
}

impl Span {
    /// A child of the client's `traceparent`, or a root span if that is missing or invalid. `None` if the client's
    /// trace is not sampled.
    #[must_use]
    pub fn begin(traceparent: Option<&str>, random: (u128, u64)) -> Option<Self> {
        let id = random.1.max(1);
        match traceparent.and_then(parent) {
            Some((trace, parent, is_sampled)) => {
                is_sampled.then_some(Self { trace, id, parent: Some(parent), has_failed: false })
            }
            None => Some(Self { trace: random.0.max(1), id, parent: None, has_failed: false }),
        }
    }

    /// The finished span. `has_failed` marks failures that are not the client's fault.
    #[must_use]
    pub fn ended(self, has_failed: bool) -> Self {
        Self { has_failed, ..self }
    }

    /// The `traceparent` header that makes the spans of engines and agents children of this span.
    #[must_use]
    pub fn traceparent(&self) -> String {
        format!("00-{:032x}-{:016x}-01", self.trace, self.id)
    }

    /// The body of `POST /v1/traces` for these finished requests.
    #[must_use]
    pub fn export(gateway: &NodeName, spans: &[(Self, RequestRecord)]) -> String {
        let resource = [text("service.name", "seam"), text("service.instance.id", gateway.as_str())];
        let spans: Vec<Value> = spans.iter().map(|(span, request)| span.of(request)).collect();
        let scope = json!({"scope": {"name": "seam", "version": env!("CARGO_PKG_VERSION")}, "spans": spans});
        json!({"resourceSpans": [{"resource": {"attributes": resource}, "scopeSpans": [scope]}]}).to_string()
    }

    fn of(&self, request: &RequestRecord) -> Value {
        let last = request.responder().cloned().unwrap_or_default();
        let decision = last.decision.map(|id| id.to_string());
        let texts = [
            ("http.request.method", Some("POST")),
            ("http.route", Some(&request.route)),
            ("gen_ai.request.model", request.model.as_deref()),
            ("seam.request_id", Some(&request.request_id)),
            ("seam.workload", Some(request.workload.as_str())),
            ("seam.way", request.way.map(|way| way.as_str())),
            ("seam.why", request.why.map(|why| why.as_str())),
            ("seam.prefill", last.prefill.as_ref().map(NodeName::as_str)),
            ("seam.prefill.reason", Some(&last.prefill_why)),
            ("seam.decode", last.decode.as_ref().map(NodeName::as_str)),
            ("seam.decision", decision.as_deref()),
            ("seam.reason", Some(&last.decode_why)),
            ("seam.ended", request.ended.as_deref()),
        ];
        let texts =
            texts.into_iter().filter_map(|(key, value)| Some(text(key, value.filter(|value| !value.is_empty())?)));
        let moves: Vec<Value> = request
            .tries
            .iter()
            .filter(|attempt| attempt.was_moved())
            .map(|attempt| json!({"stringValue": attempt.failed}))
            .collect();
        let moves =
            (!moves.is_empty()).then(|| json!({"key": "seam.moves", "value": {"arrayValue": {"values": moves}}}));
        let numbers = [("http.response.status_code", request.status.into()), ("seam.tries", request.tries.len())];
        let numbers = numbers
            .into_iter()
            .filter(|(_, number)| *number > 0)
            .map(|(key, number)| json!({"key": key, "value": {"intValue": number.to_string()}}));
        let stages = request.stage_ms.iter();
        let stages =
            stages.map(|(stage, ms)| json!({"key": format!("seam.stage.{stage}_ms"), "value": {"doubleValue": ms}}));
        let start_ns = u128::from(request.ts) * 1_000_000;
        json!({
            "traceId": format!("{:032x}", self.trace),
            "spanId": format!("{:016x}", self.id),
            "parentSpanId": self.parent.map(|parent| format!("{parent:016x}")).unwrap_or_default(),
            "name": format!("POST {}", request.route),
            "kind": SERVER,
            "startTimeUnixNano": start_ns.to_string(),
            "endTimeUnixNano": start_ns.saturating_add((request.total_ms.unwrap_or(0.0) * 1e6) as u128).to_string(),
            "attributes": texts.chain(numbers).chain(stages).chain(moves).collect::<Vec<_>>(),
            "status": {"code": if self.has_failed { ERROR } else { 0 }},
        })
    }
}

/// Parses the trace id, the span id and the sampled flag.
fn parent(traceparent: &str) -> Option<(u128, u64, bool)> {
    let mut parts = traceparent.split('-');
    let mut hex = |digits| u128::from_str_radix(parts.next().filter(|part| part.len() == digits)?, 16).ok();
    let version = hex(2)?;
    let trace = hex(32)?;
    let span = hex(16)?;
    let flags = hex(2)?;
    (version != 0xff && trace != 0 && span != 0).then_some((trace, span as u64, flags & 1 == 1))
}

fn text(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_trace_continues_unless_it_is_invalid_or_not_sampled() {
        let below = |trace: u8, flags| Span::begin(Some(&format!("00-{trace:032x}-{:016x}-{flags}", 9)), (1, 2));
        assert_eq!(below(7, "01"), Some(Span { trace: 7, id: 2, parent: Some(9), has_failed: false }));
        assert_eq!(below(7, "00"), None);
        for broken in [below(0, "01"), below(7, "1"), Span::begin(None, (1, 2))] {
            assert_eq!(broken, Some(Span { trace: 1, id: 2, parent: None, has_failed: false }));
        }
    }
}
