//! What engines are sent, and how their answers are taken: an answer counts once its first bytes are there.

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Frame;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::intake::Caller;
use super::opening::{ABORTED, Opening, opening, tokens_made, was_aborted};
use super::{Gateway, OfEngine, headers};
use crate::agent::serve::http::Answer;
use crate::engine::Secret;
use crate::gateway::{Failure, Outline, Pieces, Route};

/// Bytes of a prefill engine's answer at most: one token, and what its client wants to know of the prompt.
const MAX_LEG: usize = 64 << 20;
/// Bytes of an engine's error that are kept, in case nobody has a better answer.
pub(super) const MAX_ERROR: usize = 1 << 20;
/// How long an engine may fetch pictures and the like, in milliseconds; vLLM allows itself 30 s for each.
const FETCH_MS: u64 = 120_000;
/// Bytes of a stream's beginning that are held back until it says something.
const MAX_BEGINNING: usize = 256 << 10;
/// How often it is asked whether an engine still has a request.
const LOOK: Duration = Duration::from_millis(500);

/// One request to one engine.
pub(super) struct Leg<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) host: &'a crate::model::NodeName,
    pub(super) url: &'a str,
    pub(super) route: Route,
    pub(super) caller: &'a Caller,
    /// What the engine is to call the request.
    pub(super) name: &'a str,
    /// The engine fetches something for it before it counts it.
    pub(super) fetches: bool,
    /// The data parallel rank that has to serve it.
    pub(super) rank: Option<u32>,
}

/// Why a leg came to nothing, and the engine's own answer where it gave one.
pub(super) struct Failed {
    pub(super) failure: Failure,
    pub(super) word: Option<Box<Response<Bytes>>>,
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        Self { failure, word: None }
    }
}

/// What a prefill engine answered.
pub(super) enum Computed {
    /// The KV is there for another engine.
    Handed(Handed),
    /// It is where the other engine looks by itself.
    Done,
    /// The request is at fault.
    Refused(Response<Bytes>),
}

/// What another engine needs to go on; used once, at once.
pub(crate) struct Handed {
    pub(super) parameters: String,
    /// The prompt's tokens, where the engine has said them.
    pub(super) tokens: Option<String>,
}

/// What lets other hosts fetch an engine's KV.
pub(crate) const SIDE_CHANNEL: &str =
    "start it with VLLM_NIXL_SIDE_CHANNEL_HOST set to the address at which other hosts reach this one";

impl Handed {
    /// Where the engine at `prefill` offers the KV, if the one at `decode` would look for it on its own host.
    pub(crate) fn hidden_at(&self, prefill: &str, decode: &str) -> Option<String> {
        #[derive(Deserialize)]
        struct Remote {
            remote_host: String,
        }
        let is_here = |host: &str| {
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
        };
        let (prefill, decode) = (host(prefill)?, host(decode)?);
        if prefill == decode || (is_here(prefill) && is_here(decode)) {
            return None;
        }
        let Remote { remote_host } = Outline::of(&self.parameters).read().ok()?;
        is_here(&remote_host).then_some(remote_host)
    }
}

/// The host of an engine's URL.
fn host(url: &str) -> Option<&str> {
    let authority = url.split_once(':')?.1.strip_prefix("//")?.split('/').next()?;
    Some(authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(authority, |(host, _)| host))
}

/// What came of a leg that was to answer.
pub(super) enum Answered {
    /// The client is to have it as its bytes come.
    Begun(Begun),
    /// The request is at fault, as the engine has said in a stream.
    Refused(Response<Bytes>),
}

/// An engine's answer whose first bytes are there.
pub(super) struct Begun {
    pub(super) parts: axum::http::response::Parts,
    pub(super) first: Option<Frame<Bytes>>,
    pub(super) rest: Answer,
    /// Tokens that the engine had made by then, where that is known.
    pub(super) tokens: Option<u64>,
}

impl Leg<'_> {
    /// Has a prompt computed for another engine; `names_kv` if the answer is to say where that finds it.
    pub(super) async fn compute(&self, body: Pieces, names_kv: bool) -> Result<Computed, Failed> {
        let response = self.kept(pin!(self.read(body))).await?;
        if response.status().is_success() {
            return Ok(if names_kv { Computed::Handed(handed(response.body())?) } else { Computed::Done });
        }
        match self.judge(response.status()) {
            None => Ok(Computed::Refused(response)),
            Some(failure) => Err(Failed { failure, word: Some(Box::new(response)) }),
        }
    }

    /// Has an answer given, and waits for its first bytes: until they are there another engine can.
    pub(super) async fn answer(&self, body: Pieces) -> Result<Answered, Failed> {
        let begun = async {
            let response = self.send(body, false).await?;
            if let Some(failure) = self.judge(response.status()) {
                let word = collect(response, MAX_ERROR).await?;
                return Err(Failed { failure, word: Some(Box::new(word)) });
            }
            let (parts, mut rest) = response.into_parts();
            let is_stream = headers::is_stream(&parts.headers);
            let mut beginning = Bytes::new();
            loop {
                let frame = rest.frame().await.transpose();
                let frame = frame.map_err(|error| Failure::Broken(format!("its answer never began: {error}")))?;
                let Some(data) = frame.and_then(|frame| frame.into_data().ok()) else { break };
                beginning = if beginning.is_empty() { data } else { [beginning, data].concat().into() };
                match if is_stream { opening(&beginning) } else { Opening::Said } {
                    Opening::Nothing if beginning.len() < MAX_BEGINNING => {}
                    Opening::Nothing | Opening::Said => break,
                    Opening::Error(error) => return self.refused_in_stream(error),
                }
            }
            if beginning.is_empty() && parts.status.is_success() && !self.route.is_whole() {
                return Err(Failure::Broken("its answer is empty".to_owned()).into());
            }
            if was_aborted(&beginning) {
                return Err(Failure::Lost(ABORTED.to_owned()).into());
            }
            let tokens = if is_stream { Some(1) } else { tokens_made(&beginning) };
            let first = (!beginning.is_empty()).then(|| Frame::data(beginning));
            Ok(Answered::Begun(Begun { parts, first, rest, tokens }))
        };
        self.kept(pin!(begun)).await
    }

    /// As [`answer`](Self::answer), and whatever is no success is a refusal.
    pub(super) async fn answer_well(&self, body: Pieces) -> Result<Answered, Failed> {
        match self.answer(body).await? {
            Answered::Begun(begun) if !begun.parts.status.is_success() => {
                Ok(Answered::Refused(self.rest(begun).await?))
            }
            answered => Ok(answered),
        }
    }

    /// Reads an answer that has begun to its end, where it has to have come to something.
    pub(super) async fn finish(&self, begun: Begun) -> Result<(), Failed> {
        let answer = self.rest(begun).await?.into_body();
        let mut lines = answer.split_inclusive(|byte| *byte == b'\n');
        if was_aborted(&answer) || lines.any(|line| matches!(opening(line), Opening::Error(_))) {
            return Err(Failure::Unable("it gave up after its first word".to_owned()).into());
        }
        Ok(())
    }

    async fn rest(&self, Begun { parts, first, rest, .. }: Begun) -> Result<Response<Bytes>, Failed> {
        let first = first.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        let rest = pin!(async { Ok(collect(Response::from_parts(parts, rest), MAX_LEG).await?) });
        let answer = self.kept(rest).await?;
        Ok(answer.map(|rest| [first, rest].concat().into()))
    }

    /// Reads an answer to its end, for nobody.
    pub(super) async fn drop_answer(&self, body: Pieces) -> Result<(), Failed> {
        self.read(body).await.map(drop)
    }

    async fn read(&self, body: Pieces) -> Result<Response<Bytes>, Failed> {
        Ok(collect(self.send(body, true).await?, MAX_LEG).await?)
    }

    /// What comes of `work`, unless the engine has lost the request meanwhile.
    async fn kept<T>(&self, mut work: impl Future<Output = Result<T, Failed>> + Unpin) -> Result<T, Failed> {
        let clock = self.gateway.links.clock;
        let since = clock.now().mono.plus_ms(if self.fetches { FETCH_MS } else { 0 });
        loop {
            if let Ok(done) = timeout(LOOK, &mut work).await {
                return done;
            }
            if let Some(how) = self.gateway.fleet.lock().has_lost(clock.now().mono, self.host, since) {
                return Err(Failure::Lost(how).into());
            }
        }
    }

    async fn send(&self, body: Pieces, is_read_here: bool) -> Result<Response<Answer>, Failure> {
        let mut request = hyper::Request::post([self.url, self.route.path()].concat())
            .body(Full::new(body))
            .map_err(|error| Failure::Broken(error.to_string()))?;
        *request.headers_mut() = headers::to_engine(&self.caller.headers, self.name, &self.gateway.node, is_read_here);
        request.headers_mut().extend(self.rank.map(|rank| (headers::RANK, HeaderValue::from(rank))));
        let (key, ca) = self.gateway.fleet.lock().reach(self.host);
        if self.caller.name.is_some()
            && let Some(Secret(key)) = key
            && let Ok(shown) = HeaderValue::try_from(format!("Bearer {key}"))
        {
            // A client's own key ended at the gateway.
            request.headers_mut().insert(AUTHORIZATION, shown);
        }
        let sent = self.gateway.engines.send(request, ca.as_ref()).await;
        sent.map_err(|error| match error.is_unreached {
            true => Failure::Unreached(error.how),
            false => Failure::Broken(error.how),
        })
    }

    /// What a status says of the engine; nothing where the answer is its client's.
    fn judge(&self, status: StatusCode) -> Option<Failure> {
        let words = || format!("it answered {status}");
        match status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => Some(Failure::Busy(words())),
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED if self.route.is_whole() => {
                Some(Failure::Absent(words()))
            }
            // Engines send nobody elsewhere; what stands before one may.
            status if status.is_server_error() || status.is_redirection() => Some(Failure::Unable(words())),
            _ => None,
        }
    }

    /// An engine has said 200, and then that it cannot: to the client it is what it would have been.
    fn refused_in_stream(&self, error: serde_json::Value) -> Result<Answered, Failed> {
        let code = error.get("code").and_then(serde_json::Value::as_u64).and_then(|code| u16::try_from(code).ok());
        let status = code.and_then(|code| StatusCode::from_u16(code).ok());
        let status = status.filter(|status| status.as_u16() >= 400).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = serde_json::to_vec(&serde_json::json!({ "error": error })).unwrap_or_default();
        let mut word = Response::new(Bytes::from(body));
        *word.status_mut() = status;
        word.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        match self.judge(status) {
            Some(failure) => Err(Failed { failure, word: Some(Box::new(word)) }),
            None => Ok(Answered::Refused(word)),
        }
    }
}

/// What a first leg's answer has for the second one.
pub(crate) fn handed(answer: &Bytes) -> Result<Handed, Failure> {
    #[derive(Deserialize)]
    struct Said<'a> {
        #[serde(borrow, default)]
        kv_transfer_params: Option<&'a RawValue>,
        #[serde(borrow, default)]
        prompt_token_ids: Option<&'a RawValue>,
        #[serde(borrow, default)]
        choices: Vec<Choice<'a>>,
        /// Of `/v1/messages`.
        #[serde(default)]
        stop_reason: Option<String>,
        /// Of `/v1/responses`.
        #[serde(default)]
        status: Option<String>,
    }
    #[derive(Deserialize)]
    struct Choice<'a> {
        #[serde(borrow, default)]
        prompt_token_ids: Option<&'a RawValue>,
        #[serde(default)]
        finish_reason: Option<String>,
    }
    if was_aborted(answer) {
        return Err(Failure::Lost(ABORTED.to_owned()));
    }
    // Its one token may be half a character.
    let answer = std::str::from_utf8(answer).map_or_else(|_| String::from_utf8_lossy(answer), Into::into);
    let outline = Outline::of(&answer);
    let answer: Said<'_> =
        outline.read().map_err(|error| Failure::Unable(format!("its answer is no JSON: {error}")))?;
    let ended = answer.choices.iter().any(|choice| choice.finish_reason.as_deref() == Some("stop"))
        || matches!(answer.stop_reason.as_deref(), Some("end_turn" | "stop_sequence"))
        || answer.status.as_deref() == Some("completed");
    if answer.kv_transfer_params.is_none() && ended {
        return Err(Failure::Absent(
            "its first token ended the answer, and some connectors hand over nothing then".to_owned(),
        ));
    }
    let of_choice = || answer.choices.into_iter().next().and_then(|choice| choice.prompt_token_ids);
    let tokens = answer.prompt_token_ids.or_else(of_choice).filter(|tokens| tokens.get().starts_with('['));
    let whole = |value| outline.whole(value).to_owned();
    Ok(Handed { parameters: answer.kv_transfer_params.map(whole).ok_or(Failure::NoKv)?, tokens: tokens.map(whole) })
}

/// An engine's answer that was read here, for the client.
pub(super) fn whole(word: Response<Bytes>) -> Response {
    let (mut parts, body) = word.into_parts();
    headers::to_client(&mut parts.headers);
    parts.extensions.insert(OfEngine);
    Response::from_parts(parts, Body::from(body))
}

async fn collect(response: Response<Answer>, limit: usize) -> Result<Response<Bytes>, Failure> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, limit).collect().await;
    let body = body.map_err(|error| Failure::Broken(format!("its answer broke off: {error}")))?;
    Ok(Response::from_parts(parts, body.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_another_engine_needs_is_taken_as_it_came() {
        let answer = br#"{"choices": [{"prompt_token_ids": [1, 2]}], "kv_transfer_params": {"remote_port":  7}}"#;
        let found = handed(&Bytes::from_static(answer)).unwrap();
        assert_eq!(found.parameters, r#"{"remote_port":  7}"#);
        assert_eq!(found.tokens.unwrap(), "[1, 2]");
        let none = |text: &'static str| handed(&Bytes::from_static(text.as_bytes())).err().unwrap().reason();
        assert_eq!(none(r#"{"choices": [], "kv_transfer_params": null}"#), "no_kv");
        assert_eq!(none(r#"{"choices": [{"finish_reason": "stop"}]}"#), "absent", "no fault of its host");
        let half = b"{\"choices\": [{\"text\": \"\xe2\x82\"}], \"kv_transfer_params\": {}}";
        assert_eq!(handed(&Bytes::from_static(half)).unwrap().parameters, "{}", "half a character");
        let chat = br#"{"prompt_token_ids": [3], "choices": [{}], "kv_transfer_params": {}}"#;
        assert_eq!(handed(&Bytes::from_static(chat)).unwrap().tokens.unwrap(), "[3]");
    }

    #[test]
    fn kv_that_only_its_own_host_can_fetch_is_found_out() {
        let at = |remote: &str, prefill: &str, decode: &str| {
            let parameters = format!(r#"{{"remote_host": "{remote}"}}"#);
            Handed { parameters, tokens: None }.hidden_at(prefill, decode)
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
