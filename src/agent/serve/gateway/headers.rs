//! Which headers go on, in both directions.

use axum::http::header::{
    ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::model::NodeName;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub(super) const RANK: HeaderName = HeaderName::from_static("x-data-parallel-rank");
/// What concerns one connection, and not the request.
static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("proxy-connection"),
];
/// What the gateway says anew, or what steers an engine past it.
static OURS: [HeaderName; 6] =
    [HOST, CONTENT_LENGTH, EXPECT, REQUEST_ID, RANK, HeaderName::from_static("x-vllm-priority")];
/// Names the gateways that a request has passed, so that one that comes back is known.
const PASSED: HeaderName = HeaderName::from_static("x-seam-gateways");
/// A client's name of a request is remembered up to so many bytes; a longer one is no name.
const MAX_ID: usize = 1_024;

/// The client's name of a request.
pub(super) fn request_id(headers: &HeaderMap) -> Option<String> {
    let id = headers.get(REQUEST_ID)?.to_str().ok()?.trim();
    (!id.is_empty() && id.len() <= MAX_ID).then(|| id.to_owned())
}

/// Whether a request has passed this gateway already.
pub(super) fn has_passed(headers: &HeaderMap, node: &NodeName) -> bool {
    let passed = headers.get_all(PASSED).iter().filter_map(|value| value.to_str().ok());
    passed.flat_map(|value| value.split(',')).any(|passed| passed.trim() == node.as_str())
}

/// Puts a request's name on its answer.
pub(super) fn name(headers: &mut HeaderMap, id: &str) {
    // It was a header's value, or is made of names.
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(REQUEST_ID, id);
    }
}

/// The client's headers for an engine that calls the request `name`.
pub(super) fn to_engine(client: &HeaderMap, name: &str, node: &NodeName, is_read_here: bool) -> HeaderMap {
    let passes = |name: &HeaderName| {
        let is_ours = OURS.contains(name) || name.as_str().starts_with("x-override-");
        !(is_ours || is_hop(client, name) || is_read_here && name == ACCEPT_ENCODING)
    };
    // With room for the two that are added here, and no more: the engine's connection keeps it for as long as it lasts.
    let mut headers = HeaderMap::with_capacity(client.len() + 2);
    for (name, value) in client.iter().filter(|(name, _)| passes(name)) {
        headers.append(name, value.clone());
    }
    if let Ok(node) = HeaderValue::from_str(node.as_str()) {
        headers.append(PASSED, node);
    }
    self::name(&mut headers, name);
    headers
}

/// Makes an engine's headers the client's.
pub(super) fn to_client(headers: &mut HeaderMap) {
    let stay: Vec<_> = headers.keys().filter(|name| **name == REQUEST_ID || is_hop(headers, name)).cloned().collect();
    for name in stay {
        headers.remove(name);
    }
}

/// Whether an answer is a stream of events that can be read as it is.
pub(super) fn is_stream(answer: &HeaderMap) -> bool {
    let is_events = answer.get(CONTENT_TYPE).is_some_and(|form| form.as_bytes().starts_with(b"text/event-stream"));
    is_events && !answer.contains_key(CONTENT_ENCODING)
}

/// Whether one of these headers concerns their connection alone, which may name more that are its own.
fn is_hop(headers: &HeaderMap, name: &HeaderName) -> bool {
    let named = headers.get_all(CONNECTION).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    HOP_BY_HOP.contains(name) || named.map(<[u8]>::trim_ascii).any(|named| named.eq_ignore_ascii_case(name.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn what_is_of_one_connection_stays_and_all_else_passes() {
        let client = headers(&[
            ("authorization", "Bearer x"),
            ("connection", "close, x-hop"),
            ("x-hop", "1"),
            ("x-custom", "2"),
            ("host", "gateway"),
            ("x-request-id", "mine"),
            ("x-data-parallel-rank", "7"),
            ("accept-encoding", "gzip"),
            ("x-override-rid", "7"),
        ]);
        let names = |headers: &HeaderMap| {
            let mut names: Vec<String> = headers.keys().map(ToString::to_string).collect();
            names.sort();
            names.join(" ")
        };
        let node = "g0".parse().unwrap();
        let sent = to_engine(&client, "g.1", &node, false);
        assert_eq!(names(&sent), "accept-encoding authorization x-custom x-request-id x-seam-gateways");
        assert!(has_passed(&sent, &node) && !has_passed(&client, &node));
        assert_eq!(sent["x-request-id"], "g.1");
        assert_eq!(
            names(&to_engine(&client, "g.1", &node, true)),
            "authorization x-custom x-request-id x-seam-gateways"
        );
        assert_eq!(request_id(&client).as_deref(), Some("mine"));
        assert_eq!(request_id(&headers(&[("x-request-id", " ")])), None);
    }
}
