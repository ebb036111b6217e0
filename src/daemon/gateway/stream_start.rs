//! Inspects the start of an engine's response, to see whether it is an error and whether another engine could still
//! take over.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use seam_types::sse;
use serde_json::Value;

/// Whether a frame of a stream starts with an error event.
pub(super) fn is_error_event(frame: &[u8]) -> bool {
    let may_be_error = match sse::data(frame) {
        Some(data) => data.starts_with(b"{\"error\""),
        None => sse::name(frame).is_some_and(|name| name.starts_with(b"error") || name.starts_with(b"response.failed")),
    };
    may_be_error && matches!(stream_start(frame), StreamStart::Error(_))
}

/// Returns the parsed body if a non-streamed `/v1/responses` response has failed despite its status 200.
pub(super) fn failed_response(response: &[u8]) -> Option<Value> {
    static FINDER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(r#""failed""#));
    let parsed: Value = FINDER.find(response).and_then(|_| serde_json::from_slice(response).ok())?;
    (parsed.get("status")? == "failed").then_some(parsed)
}

/// What the start of a stream contains.
#[derive(Debug, PartialEq)]
pub(super) enum StreamStart {
    /// Only events that any engine would send.
    Preamble,
    /// Part of the output.
    Content,
    /// An error, with all the data of its event.
    Error(Value),
}

/// Events that engines send before they have computed anything.
const PREAMBLE_EVENTS: [&str; 5] =
    ["response.created", "response.queued", "response.in_progress", "message_start", "ping"];

/// Classifies the start of an event stream. An event counts once its line is complete.
pub(super) fn stream_start(stream: &[u8]) -> StreamStart {
    let mut event = "";
    for line in sse::lines(stream).filter(|line| line.ends_with(b"\n")) {
        if matches!(line, b"\n" | b"\r\n") {
            event = "";
        } else if let Some(name) = sse::name(line) {
            event = str::from_utf8(name).unwrap_or_default().trim();
        } else if let Some(data) = sse::data(line) {
            // To save time, parse an event only if it has the name of an error, or the key `error` near its start. Most
            // events are ordinary output.
            let is_named = ["error", "response.failed"].contains(&event);
            let may_be_error = is_named || data.windows(7).take(41).any(|text| text == b"\"error\"");
            if let Some(data) = may_be_error.then(|| serde_json::from_slice::<Value>(data).ok()).flatten()
                && (is_named || data.get("error").is_some_and(|error| !error.is_null()))
            {
                return StreamStart::Error(data);
            }
            if !PREAMBLE_EVENTS.contains(&event) {
                return StreamStart::Content;
            }
        }
    }
    StreamStart::Preamble
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_starts_with_content_or_an_error() {
        let of = |text: &str| stream_start(text.as_bytes());
        for stream in [
            "event: response.created\ndata: {}\n\n\
             event: response.failed\ndata: {\"response\": {\"error\": {\"code\": 400}}}\n\n",
            "data: {\"error\": {\"code\": 400}}\n\ndata: [DONE]\n\n",
            ": keep-alive\n\ndata: {\"error\": {\"code\": 400}}\r\n\r\n",
            "event: message_start\ndata: {}\n\n\
             event: error\ndata: {\"type\": \"error\", \"error\": {\"code\": 400}}\n\n",
        ] {
            let StreamStart::Error(event) = of(stream) else { panic!("{stream}") };
            assert_eq!(seam_engines::error_responses::status_of(&event), 400, "{stream}");
        }
        for fine in [
            "data: {\"id\": \"an error\"}\n\n",
            "data: {\"error\": null, \"id\": 1}\n\n",
            "data: [DONE]\n\n",
            "event: response.created\ndata: {}\n\nevent: response.output_item.added\ndata: {}\n\n",
            "event: ping\ndata: {}\n\ndata: {\"id\": 1}\n\n",
        ] {
            assert_eq!(of(fine), StreamStart::Content, "{fine}");
        }
        for nothing in ["", ": keep-alive\n\n", "data: {\"id\"", "event: response.created\ndata: {}\n\n"] {
            assert_eq!(of(nothing), StreamStart::Preamble, "{nothing}");
        }
    }
}
