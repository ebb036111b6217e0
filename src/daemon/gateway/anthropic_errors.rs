//! Gives errors on `/v1/messages` the types that Anthropic defines.
//!
//! A stream has already sent status 200, so its client decides by the type whether to retry. Claude Code retries after
//! `api_error` and `overloaded_error`, but gives up on a type that it does not know, such as vLLM's `internal_error`.

use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memmem::Finder;
use seam_engines::error_responses::{error_object, status_of};
use seam_types::sse;
use serde_json::{Value, json};

/// The maximum size of an incomplete line that is buffered. A longer line is forwarded without waiting for its end.
const MAX_HELD_BYTES: usize = 64 << 10;

const TYPES: [(u16, &str); 10] = [
    (400, "invalid_request_error"),
    (401, "authentication_error"),
    (402, "billing_error"),
    (403, "permission_error"),
    (404, "not_found_error"),
    (413, "request_too_large"),
    (429, "rate_limit_error"),
    (500, "api_error"),
    (503, "overloaded_error"),
    (504, "timeout_error"),
];

/// The error type for an HTTP status.
pub(super) fn type_for(status: u16) -> &'static str {
    let general = if (400..500).contains(&status) { "invalid_request_error" } else { "api_error" };
    TYPES.iter().find(|(known, _)| *known == status).map_or(general, |(_, name)| name)
}

/// Wraps an error object in Anthropic's error format. If Anthropic does not define the error's type, it is replaced by
/// the type that corresponds to the HTTP status `status`.
pub(super) fn envelope(error: &Value, status: u16) -> Value {
    let mut error = if error.is_object() { error.clone() } else { json!({"message": error}) };
    let is_known = error.get("type").is_some_and(|found| TYPES.iter().any(|(_, name)| found == name));
    if !is_known && let Some(fields) = error.as_object_mut() {
        fields.insert("type".to_owned(), type_for(status).into());
    }
    json!({"type": "error", "error": error})
}

/// Corrects an engine's error body or event data. Returns `None` if the body is not a JSON error, or needs no
/// correction.
pub(super) fn corrected(body: &[u8], status: Option<u16>) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let error = body.get("error").filter(|error| !error.is_null())?;
    let corrected = envelope(error, status.unwrap_or_else(|| status_of(&body)));
    (error_object(&corrected) != error).then(|| corrected.to_string())
}

/// Corrects the error events in an engine's stream, even if an event is split across frames. All other bytes pass
/// through unchanged.
#[derive(Default)]
pub(super) struct StreamFilter {
    /// The start of a line whose end has not arrived.
    held: Vec<u8>,
}

impl StreamFilter {
    /// Returns the lines that `data` completes. If `is_last` is set, also returns any incomplete last line.
    pub(super) fn push(&mut self, mut data: Bytes, is_last: bool) -> Bytes {
        static ERROR: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"error\""));
        if !self.held.is_empty() {
            self.held.extend_from_slice(&data);
            data = std::mem::take(&mut self.held).into();
        }
        let complete = memchr::memrchr(b'\n', &data).map_or(0, |at| at + 1);
        if !is_last && data.len() - complete <= MAX_HELD_BYTES {
            self.held = data.split_off(complete).to_vec();
        }
        if ERROR.find(&data).is_none() {
            return data;
        }
        let mut lines = Vec::with_capacity(data.len());
        for line in sse::lines(&data) {
            let (text, line_end) = line.split_at(line.trim_ascii_end().len());
            match sse::data(text).and_then(|event| corrected(event, None)) {
                Some(event) => lines.extend([b"data: ", event.as_bytes(), line_end].concat()),
                None => lines.extend_from_slice(line),
            }
        }
        lines.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_filtered(stream: &str, expected: &str) {
        for size in 1..=stream.len() {
            let mut filter = StreamFilter::default();
            let frames = stream.as_bytes().chunks(size).map(Bytes::copy_from_slice);
            let mut sent: Vec<u8> = frames.flat_map(|frame| filter.push(frame, false)).collect();
            sent.extend(filter.push(Bytes::new(), true));
            assert_eq!(String::from_utf8(sent).unwrap(), expected, "frames of {size} bytes");
        }
    }

    #[test]
    fn an_unknown_type_is_replaced_wherever_frames_are_split() {
        for (error, expected) in [
            (json!({"type": "internal_error", "message": "é"}), json!({"type": "api_error", "message": "é"})),
            (json!({"type": "BadRequestError"}), json!({"type": "invalid_request_error"})),
            (json!({"code": 503}), json!({"code": 503, "type": "overloaded_error"})),
            (json!("no"), json!({"message": "no", "type": "api_error"})),
        ] {
            for end in ["\n\n", "\r\n\r\n", ""] {
                let stream =
                    |it| format!("data: {{}}\n\nevent: error\ndata: {}{end}", json!({"type": "error", "error": it}));
                assert_filtered(&stream(&error), &stream(&expected));
            }
        }
    }

    #[test]
    fn other_events_keep_their_bytes() {
        for data in [
            r#"{"type": "error",  "error": {"type": "overloaded_error"}}"#,
            r#"{"delta": {"text": "error"}, "error": null}"#,
            r#"{"content_block": {"input": {"error": {"type": "internal_error"}}}}"#,
            r#"{"error": "#,
        ] {
            let stream = format!("data: {data}\n\n");
            assert_filtered(&stream, &stream);
        }
    }

    #[test]
    fn an_endless_line_is_not_held() {
        let mut filter = StreamFilter::default();
        assert!(filter.push(vec![b'x'; MAX_HELD_BYTES].into(), false).is_empty());
        assert_eq!(filter.push("x".into(), false).len(), MAX_HELD_BYTES + 1);
    }
}
