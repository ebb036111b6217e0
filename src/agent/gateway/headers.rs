//! Which headers are forwarded, in both directions.

use axum::http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST,
    PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use super::keys::API_KEY;
use crate::agent::server::bearer;
use crate::base::model::NodeName;
use crate::engines::reserved::is_reserved_header;
use crate::engines::{Credentials, Secret};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Headers of one connection, not of the request.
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
/// Headers that the gateway sets itself.
static REPLACED: [HeaderName; 4] = [HOST, CONTENT_LENGTH, EXPECT, REQUEST_ID];
/// Lists the gateways that a request has passed, to detect loops.
const PASSED: HeaderName = HeaderName::from_static("x-seam-gateways");
/// The headers that carry a session key, for session affinity. The first that is present counts.
static SESSION: [HeaderName; 6] = [
    HeaderName::from_static("x-session-id"),
    // sglang-router and smg.
    HeaderName::from_static("x-smg-routing-key"),
    // Coding agents.
    HeaderName::from_static("x-claude-code-session-id"),
    HeaderName::from_static("x-session-affinity"),
    HeaderName::from_static("session-id"),
    HeaderName::from_static("session_id"),
];
/// A tenant's name is truncated to this many characters.
const MAX_TENANT_CHARS: usize = 64;
/// A longer request id is ignored.
const MAX_ID: usize = 1_024;

/// The client's id for a request.
pub(super) fn request_id(headers: &HeaderMap) -> Option<String> {
    let id = headers.get(REQUEST_ID)?.to_str().ok()?.trim();
    (!id.is_empty() && id.len() <= MAX_ID).then(|| id.to_owned())
}

/// The client's key for its session.
pub(super) fn session(headers: &HeaderMap) -> Option<&[u8]> {
    SESSION.iter().filter_map(|name| headers.get(name)).map(HeaderValue::as_bytes).find(|key| !key.is_empty())
}

/// A hash that identifies a client: of its key's name if the gateway has keys, and otherwise of the key that it sends
/// to the engines. The hash is cryptographic, so that the router's state does not reveal that key.
pub(super) fn client(headers: &HeaderMap, name: Option<&str>) -> u64 {
    let key = || headers.get(AUTHORIZATION).or_else(|| headers.get(API_KEY)).map(HeaderValue::as_bytes);
    let hash = name.map(str::as_bytes).or_else(key).map(blake3::hash);
    hash.and_then(|hash| hash.as_bytes().first_chunk().copied()).map_or(0, u64::from_le_bytes)
}

/// The tenant that this header names, as a label, and the hash that identifies it among the tenants of `client`.
pub(super) fn tenant(headers: &HeaderMap, name: &str, client: u64) -> Option<(String, u64)> {
    let value = Some(headers.get(name)?.as_bytes().trim_ascii()).filter(|value| !value.is_empty())?;
    let plain = |letter: char| if is_allowed_in_tenant(letter) { letter } else { '_' };
    let label = String::from_utf8_lossy(value).chars().take(MAX_TENANT_CHARS).map(plain).collect();
    Some((label, twox_hash::XxHash64::oneshot(client, value)))
}

/// Whether [`tenant`] can return this label.
pub(super) fn is_tenant_label(label: &str) -> bool {
    (1..=MAX_TENANT_CHARS).contains(&label.chars().count()) && label.chars().all(is_allowed_in_tenant)
}

fn is_allowed_in_tenant(letter: char) -> bool {
    letter.is_alphanumeric() || "-_.:@/".contains(letter)
}

/// Whether a request has passed this gateway already.
pub(super) fn has_passed(headers: &HeaderMap, node: &NodeName) -> bool {
    let passed = headers.get_all(PASSED).iter().filter_map(|value| value.to_str().ok());
    passed.flat_map(|value| value.split(',')).any(|passed| passed.trim() == node.as_str())
}

pub(super) fn set_request_id(headers: &mut HeaderMap, id: &str) {
    // The id either came from a header or was generated, so it is always a valid header value.
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(REQUEST_ID, id);
    }
}

/// Builds the headers to send to an engine from the client's headers, with `name` as the request id.
pub(super) fn to_engine(client: &HeaderMap, name: &str, node: &NodeName, is_read_here: bool) -> HeaderMap {
    let passes = |name: &HeaderName| {
        let is_reserved = REPLACED.contains(name) || is_reserved_header(name.as_str());
        !(is_reserved || is_hop(client, name) || is_read_here && name == ACCEPT_ENCODING)
    };
    // Allocate no more than needed, because the connection to the engine keeps this allocation.
    let mut headers = HeaderMap::with_capacity(client.len() + 2);
    for (name, value) in client.iter().filter(|(name, _)| passes(name)) {
        headers.append(name, value.clone());
    }
    if let Ok(node) = HeaderValue::from_str(node.as_str()) {
        headers.append(PASSED, node);
    }
    set_request_id(&mut headers, name);
    headers
}

/// Decides which key an engine gets. `is_authenticated` means that the gateway has checked and removed the client's
/// key.
pub(super) fn authorize(headers: &mut HeaderMap, engine: &Credentials, is_authenticated: bool) {
    let key = engine.key.as_ref().map(|Secret(key)| key);
    if is_authenticated {
        headers.extend(
            key.and_then(|key| HeaderValue::try_from(format!("Bearer {key}")).ok()).map(|it| (AUTHORIZATION, it)),
        );
    } else if engine.is_untrusted {
        // The client's key is meant for the other engines, so forward it only if it equals this engine's own key.
        // Hashes compare in constant time.
        let is_own =
            |shown: &str| key.is_some_and(|key| blake3::hash(key.as_bytes()) == blake3::hash(shown.as_bytes()));
        if !bearer(headers).is_some_and(is_own) {
            headers.remove(AUTHORIZATION);
        }
        if !headers.get(API_KEY).and_then(|shown| shown.to_str().ok()).is_some_and(is_own) {
            headers.remove(API_KEY);
        }
    }
}

/// Removes the headers of an engine's response that the client must not get.
pub(super) fn to_client(headers: &mut HeaderMap) {
    let dropped: Vec<_> =
        headers.keys().filter(|name| **name == REQUEST_ID || is_hop(headers, name)).cloned().collect();
    for name in dropped {
        headers.remove(name);
    }
}

/// Copies the headers so that they share no memory with the request. The original values keep the whole read buffer
/// alive.
pub(super) fn detached(headers: &HeaderMap) -> HeaderMap {
    let mut copy = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            copy.append(name, value);
        }
    }
    copy
}

/// Whether a response is an uncompressed event stream.
pub(super) fn is_stream(response: &HeaderMap) -> bool {
    let is_events = response.get(CONTENT_TYPE).is_some_and(|form| form.as_bytes().starts_with(b"text/event-stream"));
    is_events && !response.contains_key(CONTENT_ENCODING)
}

/// Whether a header is hop-by-hop, by definition or because `Connection` lists it.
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
    fn hop_by_hop_and_reserved_headers_are_dropped() {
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
