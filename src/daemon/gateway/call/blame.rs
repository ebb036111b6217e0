//! Decides whether an error response is the fault of the engine or of the request.

use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Body as _;
use seam_engines::{Features, error_responses};
use seam_router::{Cause, Failure, Fleet, Input, Route};
use serde_json::json;

use super::super::anthropic_errors;
use super::super::error::MAX_ERROR;
use super::{Call, CallError, Outcome, collect, error_response};
use crate::http::ResponseBody;

impl Call<'_> {
    /// Reads an error response. If the body is too large, for example because it quotes a long request, only the status
    /// is kept.
    pub(super) async fn read_error(&self, response: Response<ResponseBody>) -> Result<Response<Bytes>, Failure> {
        let status = response.status();
        match collect(response, MAX_ERROR).await {
            Err(failure) if failure.cause == Cause::Unsupported => {
                let message = format!("the engine returned {status}, and {failure}");
                let error = json!({"error": {"message": message, "code": status.as_u16()}});
                Ok(error_response(self.request.demand.route, &error))
            }
            result => result,
        }
    }

    /// Whether the body of a response has to be read to know whose fault it is. Other errors are streamed to the client
    /// unbuffered, because they may quote a request of any size.
    pub(super) fn may_be_engines_fault(&self, response: &Response<ResponseBody>) -> bool {
        let is_small = || response.body().size_hint().lower() <= MAX_ERROR as u64;
        let may_be_wrapped = self.request.demand.route == Route::Responses;
        self.cause(response.status()).is_some()
            || self.is_own_key_rejected(response.status())
            || response.status() == StatusCode::BAD_REQUEST
                && is_small()
                && (may_be_wrapped || self.fits_elsewhere(false))
    }

    fn cause(&self, status: StatusCode) -> Option<Cause> {
        // Python servers respond with 403 to a WebSocket handshake on an unknown route.
        let lacks_route = status == StatusCode::FORBIDDEN && self.caller.handshake().is_some();
        if lacks_route { Some(Cause::Unsupported) } else { Cause::of_status(status.as_u16(), &self.request.demand) }
    }

    /// Whether the engine has rejected an API key that the gateway supplied. A 401 for an output check that was sent
    /// without any key does not count, because clients may send keys of their own that the engine accepts.
    fn is_own_key_rejected(&self, status: StatusCode) -> bool {
        let is_keyless_check = self.caller.is_check() && self.target.engine.credentials.key.is_none();
        status == StatusCode::UNAUTHORIZED && self.caller.uses_gateway_key && !is_keyless_check
    }

    /// The error for an engine that has rejected the gateway's key. The client gets 502 instead of the engine's 401,
    /// because its own key is not at fault.
    fn key_error(&self) -> CallError {
        let detail = "the engine rejected the gateway's API key with 401; check engine.token_file";
        let message = format!("the request's own key is not at fault: {detail}");
        let error = json!({"error": {"message": message, "type": "server_error", "code": 502}});
        let response = Box::new(error_response(self.request.demand.route, &error));
        CallError { failure: Cause::KeyRejected.because(detail), response: Some(response) }
    }

    /// Whether another engine or pair has a longer context than this engine, so that the request may fit there.
    fn fits_elsewhere(&self, is_prefill: bool) -> bool {
        let longer = |fleet: &Fleet, _| fleet.engines.longer_context(&self.request.demand, self.target, is_prefill);
        self.gateway.cores.router.read(longer).is_some()
    }

    pub(super) fn keep_error(&self, status: StatusCode, body: &[u8]) {
        if self.number.is_some() {
            self.gateway.cores.router.last_errors.record(self.target.endpoint.engine, status.as_u16(), body);
        }
    }

    /// Decides whether an error response is the engine's fault or the client's.
    pub(super) fn blame<T>(&self, mut response: Response<Bytes>, is_prefill: bool) -> Result<Outcome<T>, CallError> {
        let demand = &self.request.demand;
        if demand.route == Route::Responses && response.status() == StatusCode::BAD_REQUEST {
            let wrapped =
                serde_json::from_slice(response.body()).ok().as_ref().and_then(error_responses::wrapped_status);
            *response.status_mut() = wrapped.and_then(|it| StatusCode::from_u16(it).ok()).unwrap_or(response.status());
        }
        let status = response.status();
        let body = response.body();
        self.keep_error(status, body);
        if self.is_own_key_rejected(status) {
            self.gateway.cores.router.step(Input::KeyRejected(self.target.endpoint.engine));
            if !self.caller.is_check() {
                return Err(self.key_error());
            }
        }
        let crash_message = self.target.engine.kind.and_then(|kind| kind.adapter().crash_message);
        let has_crashed = || crash_message.is_some_and(|text| error_responses::begins_with(body, text));
        let failure = match self.cause(status) {
            Some(Cause::ServerError) if has_crashed() => Cause::Disconnected.because("the engine has crashed"),
            // A `signature` marks a failure that the request itself may have caused. Set it only for status 500,
            // because other 5xx statuses come from proxies and say nothing about the request.
            Some(cause) => Failure {
                signature: (status == StatusCode::INTERNAL_SERVER_ERROR).then_some(0),
                ..cause.because(format!("the engine returned {status}"))
            },
            None if status != StatusCode::BAD_REQUEST => return Ok(Outcome::ClientError(Box::new(response))),
            None if error_responses::is_about_length(body) && self.fits_elsewhere(is_prefill) => {
                Cause::TooLong.because("the request exceeds the engine's context length")
            }
            None if is_prefill && demand.features.intersects(Features::NEED_OUTPUT) => {
                Cause::Unsupported.because("the engine rejected the request when it was limited to one token")
            }
            None => return Ok(Outcome::ClientError(Box::new(response))),
        };
        if demand.route.path().starts_with(Route::Messages.path())
            && let Some(corrected) = anthropic_errors::corrected(body, Some(status.as_u16()))
        {
            *response.body_mut() = corrected.into();
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        Err(CallError { failure, response: Some(Box::new(response)) })
    }
}
