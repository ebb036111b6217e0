//! The KV cache that a prefill engine holds for a request until a decode engine fetches it.

mod held;

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use seam_engines::aborts::{ABORTED, has_abort_reason};
use seam_engines::signals::PromptCounts;
use seam_router::{Cause, Failure, Leg, Outline};

use bytes::Bytes;
pub(super) use held::HeldKv;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// An engine frees a KV cache that was not fetched after this long.
pub(super) const KV_EXPIRY: Duration = Duration::from_secs(30);

/// The remedy for a KV cache that other hosts cannot fetch.
pub const SIDE_CHANNEL: &str =
    "start it with VLLM_NIXL_SIDE_CHANNEL_HOST set to the address at which other hosts reach this one";

/// The KV transfer parameters that a prefill response offers to the decode leg. An offer may be used only once.
pub struct KvOffer {
    pub(super) parameters: String,
    /// The prompt's token ids, if the engine returned them.
    pub(super) tokens: Option<Bytes>,
    /// The usage of the prefill leg.
    pub(super) counts: Option<PromptCounts>,
}

impl KvOffer {
    pub fn parse(response: &Bytes) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Prefilled<'a> {
            #[serde(borrow, default)]
            kv_transfer_params: Option<&'a RawValue>,
            #[serde(borrow, default)]
            prompt_token_ids: Option<&'a RawValue>,
            #[serde(borrow, default)]
            choices: Vec<Choice<'a>>,
        }
        #[derive(Deserialize)]
        struct Choice<'a> {
            #[serde(borrow, default)]
            prompt_token_ids: Option<&'a RawValue>,
        }
        // The single output token may be a partial UTF-8 character, so decode lossily.
        let text = simdutf8::basic::from_utf8(response).map_or_else(|_| String::from_utf8_lossy(response), Into::into);
        let outline = Outline::of(&text);
        if has_abort_reason(outline.as_bytes()) {
            return Err(Cause::Lost.because(ABORTED));
        }
        let share = |value| match text {
            Cow::Borrowed(_) => response.slice_ref(outline.original(value).as_bytes()),
            Cow::Owned(_) => Bytes::copy_from_slice(outline.original(value).as_bytes()),
        };
        let response: Prefilled<'_> = outline
            .parse()
            .map_err(|error| Cause::ServerError.because(format!("the response is not JSON: {error}")))?;
        let of_choice = || response.choices.into_iter().next().and_then(|choice| choice.prompt_token_ids);
        let tokens = response.prompt_token_ids.or_else(of_choice).filter(|tokens| tokens.get().starts_with('['));
        let parameters = response
            .kv_transfer_params
            .map(|value| outline.original(value).to_owned())
            .ok_or_else(|| first_token_failure(text.as_bytes()).unwrap_or_else(Failure::no_kv))?;
        let counts = PromptCounts::find(outline.as_bytes());
        Ok(Self { parameters, tokens: tokens.map(share), counts })
    }

    /// Whether the offer tells the decode engine how much of the prompt was cached, for the client's usage.
    pub(super) fn has_cache_hits(&self) -> bool {
        memchr::memmem::rfind(self.parameters.as_bytes(), br#""remote_prefill_cached_tokens""#).is_some()
    }

    /// The decode leg that uses the offer.
    pub(super) fn leg(&self) -> Leg<'_> {
        Leg::Decode { parameters: &self.parameters, tokens: self.tokens.as_ref() }
    }

    /// Returns the offer's address if the decode engine cannot reach it: it is a loopback address, and the two engine
    /// URLs name different hosts.
    pub fn unreachable_address(&self, prefill: &str, decode: &str) -> Option<String> {
        #[derive(Deserialize)]
        struct Remote {
            remote_host: String,
        }
        let is_local = |host: &str| {
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
        };
        let prefill = host(prefill)?;
        let decode = host(decode)?;
        if prefill == decode || (is_local(prefill) && is_local(decode)) {
            return None;
        }
        let Remote { remote_host } = Outline::of(&self.parameters).parse().ok()?;
        is_local(&remote_host).then_some(remote_host)
    }
}

/// The failure of a one-token prefill leg that was aborted, or that stopped before reaching its token limit. Such a leg
/// leaves no KV cache.
pub(super) fn first_token_failure(response: &[u8]) -> Option<Failure> {
    if has_abort_reason(response) {
        return Some(Cause::Lost.because(ABORTED));
    }
    let response: Value = serde_json::from_str(&String::from_utf8_lossy(response)).ok()?;
    let text = |at| response.pointer(at).and_then(Value::as_str);
    let has_ended = text("/choices/0/finish_reason") == Some("stop")
        || matches!(text("/stop_reason"), Some("end_turn" | "stop_sequence"))
        || text("/status") == Some("completed");
    has_ended.then(|| Cause::Unsupported.because("the first token ended the response, so no KV cache was offered"))
}

/// The host of an engine's URL.
fn host(url: &str) -> Option<&str> {
    let authority = url.split_once(':')?.1.strip_prefix("//")?.split('/').next()?;
    Some(authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(authority, |(host, _)| host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_keeps_its_parameters_byte_for_byte() {
        let response = br#"{"choices": [{"prompt_token_ids": [1, 2]}], "kv_transfer_params": {"remote_port":  7}}"#;
        let found = KvOffer::parse(&Bytes::from_static(response)).unwrap();
        assert_eq!(found.parameters, r#"{"remote_port":  7}"#);
        let tokens = found.tokens.unwrap();
        assert_eq!(tokens, "[1, 2]");
        assert!(response.as_ptr_range().contains(&tokens.as_ptr()), "the ids must not be copied");
        let none =
            |text: &'static str| KvOffer::parse(&Bytes::from_static(text.as_bytes())).err().unwrap().cause.label();
        assert_eq!(none(r#"{"choices": [], "kv_transfer_params": null}"#), "no_kv");
        assert_eq!(none(r#"{"choices": [{"finish_reason": "stop"}]}"#), "absent", "the engine is not at fault");
        let half = b"{\"choices\": [{\"text\": \"\xe2\x82\"}], \"kv_transfer_params\": {}}";
        assert_eq!(KvOffer::parse(&Bytes::from_static(half)).unwrap().parameters, "{}", "half a character");
        let chat = br#"{"prompt_token_ids": [3], "choices": [{}], "kv_transfer_params": {}}"#;
        assert_eq!(KvOffer::parse(&Bytes::from_static(chat)).unwrap().tokens.unwrap(), "[3]");
    }

    #[test]
    fn an_offer_on_loopback_is_unreachable_from_other_hosts() {
        let at = |remote: &str, prefill: &str, decode: &str| {
            let parameters = format!(r#"{{"remote_host": "{remote}"}}"#);
            KvOffer { parameters, tokens: None, counts: None }.unreachable_address(prefill, decode)
        };
        let one = "http://10.0.0.1:8000";
        let other = "http://10.0.0.2:8000";
        assert_eq!(at("127.0.0.1", one, other).as_deref(), Some("127.0.0.1"));
        assert_eq!(at("localhost", one, other).as_deref(), Some("localhost"));
        for (remote, prefill, decode) in [
            ("10.0.0.1", one, other),
            ("127.0.0.1", one, "http://10.0.0.1:8001"),
            ("127.0.0.1", "http://127.0.0.1:1", "http://localhost:2"),
            ("127.0.0.1", "http://[fd00::1]", "https://[fd00::1]:2/a:b"),
            ("127.0.0.1", "http://[::1]:1", "http://localhost"),
        ] {
            assert_eq!(at(remote, prefill, decode), None, "{remote} {prefill} {decode}");
        }
    }
}
