//! Reads the `traceparent` header for decision records.

use std::sync::Arc;

use axum::http::HeaderMap;

/// The caller's W3C trace context. A malformed one is ignored, as the specification requires.
pub(crate) fn traceparent(headers: &HeaderMap) -> Option<Arc<str>> {
    let text = headers.get("traceparent")?.to_str().ok()?;
    let parts: Vec<&str> = text.split('-').collect();
    let hex = |part: &&str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let lengths: Vec<usize> = parts.iter().map(|part| part.len()).collect();
    (lengths == [2, 32, 16, 2] && parts.iter().all(hex)).then(|| text.into())
}
