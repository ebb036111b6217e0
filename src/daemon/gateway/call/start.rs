//! Reads the start of a response, for as long as another engine could still take over.

use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use seam_engines::aborts::{ABORTED, End, has_abort_reason, read_response};
use seam_router::{Cause, Extras, Route};

use super::super::aborts;
use super::super::buffered::Buffered;
use super::super::end_guard::EndGuard;
use super::super::headers;
use super::super::stream_start::{StreamStart, failed_response, stream_start};
use super::super::tokenizer::Tokenizer;
use super::{Call, CallError, MAX_BUFFERED, Outcome, Started, collect_body, error_response};
use crate::http::ResponseBody;

/// The maximum number of bytes that are buffered at the start of a stream while waiting for its first content.
const MAX_HELD_BACK: usize = 256 << 10;
/// The maximum number of bytes that are buffered of a non-streamed response. Only the end of such a response shows
/// whether it is complete.
const MAX_WHOLE: usize = 16 << 20;

impl Call<'_> {
    pub(super) async fn read_start(
        &self,
        response: Response<ResponseBody>,
        extras: Extras,
    ) -> Result<Outcome<Started>, CallError> {
        let (mut parts, mut rest) = response.into_parts();
        let route = self.request.demand.route;
        let is_stream = headers::is_stream(&parts.headers);
        let limit = if is_stream {
            MAX_HELD_BACK
        } else if route.is_auxiliary() || !parts.status.is_success() {
            0
        } else {
            MAX_WHOLE
        };
        let mut start = Bytes::new();
        let mut buffered = Buffered::default();
        let mut may_hold = true;
        loop {
            let frame = rest.frame().await.transpose();
            let frame =
                frame.map_err(|error| Cause::Disconnected.because(format!("reading the response failed: {error}")))?;
            let Some(data) = frame.and_then(|frame| frame.into_data().ok()) else { break };
            if is_stream && let Some(calls) = &self.caller.calls {
                calls.relay_keep_alive(&data);
            }
            start = if start.is_empty() { data } else { append(start, &data) };
            match if is_stream { stream_start(&start) } else { StreamStart::Preamble } {
                StreamStart::Preamble if !rest.is_end_stream() => {}
                StreamStart::Preamble | StreamStart::Content => break,
                StreamStart::Error(event) => return self.blame(error_response(route, &event), false),
            }
            // If the declared length of a body exceeds the limit, forward the body at once instead of buffering part of
            // it.
            let to_come = if is_stream { 0 } else { rest.size_hint().lower() as usize };
            let bytes = start.len().saturating_add(to_come);
            if bytes > limit || buffered.resize(self.gateway, self.caller.client, bytes).is_err() {
                may_hold = false;
                break;
            }
        }
        if let Some(failed) = (route == Route::Responses && !is_stream).then(|| failed_response(&start)).flatten() {
            return self.blame(error_response(route, &failed), false);
        }
        if start.is_empty() && parts.status.is_success() && !route.is_auxiliary() {
            return Err(Cause::Disconnected.because("the response is empty").into());
        }
        let signs = if is_stream { None } else { self.target.engine.kind.and_then(|kind| kind.adapter().abort_signs) };
        let is_aborted = match (route, signs) {
            _ if !may_hold && !route.is_auxiliary() => false,
            (Route::Messages, Some(signs)) => signs.message.is_in(&start, false),
            (Route::Responses, Some(_)) => {
                let (end, without_extras) = read_response(&start, extras.raw_output.is_some());
                if let Some(body) = without_extras {
                    start = body.into();
                    parts.headers.insert(CONTENT_LENGTH, start.len().into());
                }
                Box::pin(self.is_aborted(end)).await
            }
            _ => route.has_finish_reasons() && has_abort_reason(&start),
        };
        if is_aborted {
            let mut body = [start, collect_body(&mut rest, MAX_BUFFERED).await?].concat();
            if is_stream && extras.final_usage {
                let mut guard = EndGuard::new(route, None, extras);
                body = [guard.push(&body), guard.finish()].concat();
                parts.headers.remove(CONTENT_LENGTH);
            }
            let response = Some(Box::new(Response::from_parts(parts, buffered.release(body.into()))));
            return Err(CallError { failure: Cause::Aborted.because(ABORTED), response });
        }
        if !parts.status.is_success() {
            self.keep_error(parts.status, &start);
        }
        let first = (!start.is_empty()).then(|| Frame::data(buffered.release(start)));
        Ok(Outcome::Served(Started { parts, first, rest, extras, socket: None }))
    }

    async fn is_aborted(&self, end: End) -> bool {
        match (end, self.number) {
            (End::At(last), Some(request)) => {
                let tokenizer =
                    Tokenizer { gateway: self.gateway, caller: self.caller, request, attempt: self.attempt };
                aborts::is_cut_short(tokenizer, self.target.endpoint.engine, &last).await
            }
            (end, _) => end == End::Aborted,
        }
    }
}

/// Appends `data` to `start`. This copies `start` only if its memory is shared, which is the case for the first frame.
fn append(start: Bytes, data: &[u8]) -> Bytes {
    let mut all = BytesMut::from(start);
    all.extend_from_slice(data);
    all.freeze()
}
