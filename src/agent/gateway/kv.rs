//! The KV cache that a prefill engine holds for a request until a decode engine fetches it.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::caller::Caller;
use super::state::Gateway;
use crate::cores::routing::{Cause, EngineId, Failure, Leg, Outline, Request, Target};
use crate::engines::Features;
use crate::engines::aborts::{ABORTED, has_abort_reason};
use crate::engines::signals::{PromptCounts, Scanner};

/// An engine frees a KV cache that was not fetched after this long.
pub(super) const KV_EXPIRY: Duration = Duration::from_secs(30);

/// By this time a cancelled leg has been closed, and a poll has shown whether a fetch has failed.
const FAILURE_SHOWS_AFTER: Duration = Duration::from_millis(1_500);
/// A model name in JSON that makes an engine reject a leg, and free its KV cache without a transfer.
const UNKNOWN_MODEL: &str = r#""seam-frees-this-kv-cache""#;

/// The remedy for a KV cache that other hosts cannot fetch.
pub(crate) const SIDE_CHANNEL: &str =
    "start it with VLLM_NIXL_SIDE_CHANNEL_HOST set to the address at which other hosts reach this one";

/// The KV transfer parameters that a prefill response offers to the decode leg. An offer may be used only once.
pub(crate) struct KvOffer {
    pub(super) parameters: String,
    /// The prompt's token ids, if the engine returned them.
    pub(super) tokens: Option<Bytes>,
    /// The usage of the prefill leg.
    pub(super) counts: Option<PromptCounts>,
}

impl KvOffer {
    pub(crate) fn parse(response: &Bytes) -> Result<Self, Failure> {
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
        let text = std::str::from_utf8(response).map_or_else(|_| String::from_utf8_lossy(response), Into::into);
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
        let counts = Scanner::default().read_counts(outline.as_bytes()).prompt;
        Ok(Self { parameters, tokens: tokens.map(share), counts })
    }

    /// The decode leg that uses the offer.
    pub(super) fn leg(&self) -> Leg<'_> {
        Leg::Decode { parameters: &self.parameters, tokens: self.tokens.as_ref() }
    }

    /// Returns the offer's address if the decode engine cannot reach it: it is a loopback address, and the two engine
    /// URLs name different hosts.
    pub(crate) fn unreachable_address(&self, prefill: &str, decode: &str) -> Option<String> {
        #[derive(Deserialize)]
        struct Remote {
            remote_host: String,
        }
        let is_local = |host: &str| {
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
        };
        let (prefill, decode) = (host(prefill)?, host(decode)?);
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

/// Owns an offer. If it is dropped while the prefill engine still holds the KV cache, a decode engine frees that.
pub(super) struct HeldKv {
    /// `None` once a decode engine may have fetched the KV cache. A second fetch could return another prompt's.
    pub(super) offer: Option<Arc<KvOffer>>,
    /// The offer after that, and the decode engine that got it.
    pub(super) sent: Option<(Arc<KvOffer>, EngineId)>,
    pub(super) has_response: bool,
    pub(super) owner: KvOwner,
}

/// The request whose KV cache is held.
#[derive(Clone)]
pub(super) struct KvOwner {
    pub(super) gateway: Arc<Gateway>,
    pub(super) prefill: Target,
    pub(super) request: Arc<Request>,
    pub(super) caller: Arc<Caller>,
    /// The attempt that computed it.
    pub(super) attempt: String,
}

impl HeldKv {
    pub(super) fn new(offer: Option<KvOffer>, owner: KvOwner) -> Self {
        Self { offer: offer.map(Arc::new), sent: None, has_response: false, owner }
    }

    /// Takes the offer for a leg on `decode`.
    pub(super) fn send_to(&mut self, decode: &Target) -> Option<Arc<KvOffer>> {
        let offer = self.offer.take()?;
        self.sent = Some((offer.clone(), decode.endpoint.engine));
        Some(offer)
    }

    /// Records that the decode engine has not seen the offer, so that another one can still use it.
    pub(super) fn take_back(&mut self) {
        self.offer = self.sent.take().map(|(offer, _)| offer);
    }
}

impl Drop for HeldKv {
    fn drop(&mut self) {
        let (cores, source) = (&self.owner.gateway.cores, self.owner.prefill.endpoint.engine);
        if let Some(offer) = self.offer.take() {
            cores.runtime.spawn(self.owner.clone().discard(offer));
        } else if let Some((offer, decode)) = self.sent.take()
            && cores.router.read(|fleet, _| fleet.has_had_trouble((source, decode)))
        {
            cores.runtime.spawn(self.owner.clone().free_after_failure(offer, decode, self.has_response));
        }
    }
}

impl KvOwner {
    /// The decode endpoint that would free the KV cache, and whether it can do so without a transfer.
    fn discarder(&self, offer: &KvOffer) -> Option<(Target, bool)> {
        self.gateway.cores.router.read(|fleet, _| {
            let target = fleet.discarder(&self.request.demand, self.prefill.endpoint.engine)?;
            let can_reject = fleet.frees_by_rejection(&self.request.demand, target.endpoint.engine);
            offer
                .unreachable_address(&self.prefill.engine.url, &target.engine.url)
                .is_none()
                .then_some((target, can_reject))
        })
    }

    /// Frees a KV cache that no decode engine has been offered.
    async fn discard(self, offer: Arc<KvOffer>) {
        let Some((target, can_reject)) = self.discarder(&offer) else { return };
        let pair = (self.prefill.endpoint.engine, target.endpoint.engine);
        if can_reject && !self.gateway.cores.router.read(|fleet, _| fleet.paths.is_clear(pair)) {
            return self.free_by_rejection(&target, &offer).await;
        }
        let (attempt, parameters, tokens) = (format!("{}.0", self.attempt), &offer.parameters, offer.tokens.as_ref());
        if self.request.demand.features.intersects(Features::NEED_OUTPUT) {
            // The engine would reject this request with a limit of one output token. Instead, open a stream and close
            // it after its first token.
            let stream = Request::clone(&self.request).with_field("stream", "true");
            let call = Call::new(&self.gateway, &target, &stream, &self.caller, &attempt);
            let _ = timeout(KV_EXPIRY, call.start(Leg::Decode { parameters, tokens })).await;
        } else {
            let call = Call::new(&self.gateway, &target, &self.request, &self.caller, &attempt);
            let _ = timeout(KV_EXPIRY, call.read_whole(Leg::Discard { parameters, tokens })).await;
        }
    }

    /// Frees a KV cache whose fetch over a bad path was cancelled or has failed, which the prefill engine is not told.
    async fn free_after_failure(self, offer: Arc<KvOffer>, decode: EngineId, has_response: bool) {
        sleep(FAILURE_SHOWS_AFTER).await;
        let pair = (self.prefill.endpoint.engine, decode);
        if (!has_response || self.gateway.cores.router.read(|fleet, _| fleet.paths.is_failing(pair)))
            && let Some((target, true)) = self.discarder(&offer)
        {
            self.free_by_rejection(&target, &offer).await;
        }
    }

    async fn free_by_rejection(&self, target: &Target, offer: &KvOffer) {
        let invalid = Request::clone(&self.request).with_field("model", UNKNOWN_MODEL);
        let attempt = format!("{}.0", self.attempt);
        let call = Call::new(&self.gateway, target, &invalid, &self.caller, &attempt);
        let _ = timeout(KV_EXPIRY, call.read_whole(Leg::Discard { parameters: &offer.parameters, tokens: None })).await;
    }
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
        let (one, other) = ("http://10.0.0.1:8000", "http://10.0.0.2:8000");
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
