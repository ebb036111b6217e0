//! Reads the start of an engine's response: whether another engine could still take over, and whether it is an error.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde_json::Value;

/// Whether a frame of a stream starts with an error event.
pub(super) fn is_error_event(frame: &[u8]) -> bool {
    const STARTS: [&[u8]; 3] = [b"data: {\"error\"", b"event: error", b"event: response.failed"];
    STARTS.iter().any(|start| frame.starts_with(start)) && matches!(stream_start(frame), StreamStart::Error(_))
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
    let (mut event, mut start) = ("", 0);
    for end in memchr::memchr_iter(b'\n', stream) {
        let line = stream.get(std::mem::replace(&mut start, end + 1)..end).unwrap_or_default();
        let line = std::str::from_utf8(line).unwrap_or_default().trim_end_matches('\r');
        if line.is_empty() {
            event = "";
        }
        if let Some(name) = line.strip_prefix("event:") {
            event = name.trim();
        } else if let Some(data) = line.strip_prefix("data:") {
            // Most events are output, so only those with the key `error` near their start are parsed.
            let is_named = ["error", "response.failed"].contains(&event);
            let may_be_error = is_named || data.get(..48).unwrap_or(data).contains("\"error\"");
            if let Some(data) = may_be_error.then(|| serde_json::from_str::<Value>(data).ok()).flatten()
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
            assert_eq!(crate::engines::error_responses::status_of(&event), 400, "{stream}");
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
