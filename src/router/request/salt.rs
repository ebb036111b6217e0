//! Keeps the prefix caches of clients apart. A cache hit shows in a response's usage and in its latency, so a shared
//! cache would let one client confirm another's prompt. The same secret signs the ids of a client's stored responses.

use std::fmt::Write as _;

use ring::hmac;

use super::{Request, key_of};

/// The field with which vLLM and SGLang divide their prefix caches.
pub const CACHE_SALT: &str = "cache_salt";
/// The length of a salt, in bytes before they are written as hexadecimal digits.
const SALT_BYTES: usize = 16;
/// The start of each signed id. Engines require the part `resp_`.
const SIGNED_ID_PREFIX: &str = "resp_seam";

/// Derives the salts of one client. Every gateway derives the same ones from the same secret and tenant.
pub struct ClientSalt(hmac::Key);

impl ClientSalt {
    /// `secret` must be unknown to other clients.
    pub fn new(secret: &[u8], tenant: &[u8]) -> Self {
        let of_tenant = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), tenant);
        Self(hmac::Key::new(hmac::HMAC_SHA256, of_tenant.as_ref()))
    }

    /// The salt as a JSON string. It depends on `own`, the salt that the client has sent, so a client can divide its
    /// cache further. No value of `own` leads to another client's salt.
    pub(super) fn to_json(&self, own: &str) -> String {
        format!("\"{}\"", self.signature(own))
    }

    /// An id for a stored response, which is valid only for this client. `nonce` must be unique.
    pub fn signed_id(&self, nonce: u64) -> String {
        let start = format!("{SIGNED_ID_PREFIX}{nonce:016x}");
        format!("{start}{}", self.signature(&start))
    }

    /// Whether an id has the form of a [`signed_id`](Self::signed_id) of any client.
    pub fn is_signed_id(id: &str) -> bool {
        id.starts_with(SIGNED_ID_PREFIX)
    }

    /// Whether an id is a [`signed_id`](Self::signed_id) of this client. The comparison need not take constant time,
    /// because a client could learn only its own signatures from it.
    pub fn has_signed(&self, id: &str) -> bool {
        let parts = id.split_at_checked(id.len().saturating_sub(2 * SALT_BYTES));
        Self::is_signed_id(id) && parts.is_some_and(|(start, signature)| self.signature(start) == signature)
    }

    /// The key under which the router remembers this client's response. It differs for each client.
    pub fn response_key(&self, id: &[u8]) -> u64 {
        key_of(hmac::sign(&self.0, id).as_ref())
    }

    /// The key under which the router records that a response belongs to some client.
    pub fn owned_key(id: &[u8]) -> u64 {
        key_of(&[b"owned ", id].concat())
    }

    fn signature(&self, text: &str) -> String {
        let mut digits = String::new();
        for byte in hmac::sign(&self.0, text.as_bytes()).as_ref().iter().take(SALT_BYTES) {
            // Writing to a string cannot fail.
            let _ = write!(digits, "{byte:02x}");
        }
        digits
    }
}

impl Request {
    /// The request as it goes to an engine whose cache has this epoch; `None` if it goes there unchanged.
    pub fn in_cache_epoch(&self, epoch: u32) -> Option<Self> {
        if epoch == 0 || !self.is_json() || !self.demand.route.fills_cache() {
            return None;
        }
        let salt = ClientSalt::new(&epoch.to_be_bytes(), b"epoch").to_json(self.text(CACHE_SALT).unwrap_or_default());
        Some(self.clone().with_field(CACHE_SALT, salt))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{Additions, Leg, Route};

    fn parse(own: Option<&str>, salt: Option<&ClientSalt>) -> Request {
        let body = json!({"prompt": "a".repeat(1_000), "cache_salt": own});
        Request::parse_for(Route::Completions, body.to_string().into(), salt).unwrap()
    }

    fn sent_salt(request: &Request) -> String {
        let body: Value =
            serde_json::from_slice(&request.body(Leg::Aggregated, Additions::default()).joined()).unwrap();
        body["cache_salt"].as_str().unwrap().to_owned()
    }

    #[test]
    fn clients_get_other_salts_and_blocks_but_the_same_fingerprint() {
        let salts = [ClientSalt::new(b"one", b""), ClientSalt::new(b"two", b""), ClientSalt::new(b"one", b"tenant")];
        let [first, second, tenant] = salts.each_ref().map(|salt| parse(None, Some(salt)));
        let replayed = parse(Some(&sent_salt(&first)), Some(&salts[1]));
        let divided = parse(Some("own"), Some(&salts[0]));
        for other in [&second, &tenant, &replayed, &divided] {
            assert_ne!(sent_salt(&first), sent_salt(other));
            assert_ne!(first.demand.blocks[0], other.demand.blocks[0]);
            assert_eq!(first.demand.fingerprint, other.demand.fingerprint);
        }
    }

    #[test]
    fn each_cache_epoch_has_other_salts_and_still_keeps_clients_apart() {
        let requests = [None, Some("one"), Some("two")].map(|own| parse(own, None));
        let mut salts = std::collections::BTreeSet::new();
        for request in &requests {
            assert!(request.in_cache_epoch(0).is_none());
            salts.extend([1, 2].map(|epoch| sent_salt(&request.in_cache_epoch(epoch).unwrap())));
        }
        assert_eq!(salts.len(), 6);
    }

    #[test]
    fn a_body_that_is_parsed_again_keeps_its_blocks() {
        let salted = parse(None, Some(&ClientSalt::new(b"one", b"")));
        assert_eq!(parse(Some(&sent_salt(&salted)), None).demand.blocks, salted.demand.blocks);
    }
}
