//! The proxy's part in moving a stream to another engine: it routes the continuation, and records the attempts.

use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use seam_engines::EngineKind;
use seam_engines::aborts::LastToken;
use seam_router::{AttemptEnd, Cause, Input, MoveCause, Output, Request, RequestProfile};
use seam_types::sse;

use super::super::call::Started;
use super::super::caller::Caller;
use super::super::tokenizer::Tokenizer;
use super::super::upstream::Upstream;
use super::super::{aborts, body, error, headers};
use super::{Proxy, Unserved};

impl Proxy {
    /// Routes `request` as the continuation of this request's stream, and resolves when its response begins.
    ///
    /// # Errors
    /// The reason why no engine took it.
    pub(in crate::gateway) fn continue_with(
        &self,
        mut request: Request,
    ) -> Result<impl Future<Output = Result<Upstream, String>> + Send + use<>, String> {
        let permit = body::reserve(&self.gateway, self.caller.client, request.len()).map_err(|error| error.message)?;
        let caller = Arc::new(Caller { deadline: None, calls: None, prefilled: None, ..Caller::clone(&self.caller) });
        let demand = RequestProfile { body_bytes: request.len() as u64, ..request.demand.clone() };
        let origin = self.id;
        let accounting = self.accounting.for_continuation();
        let (mut proxy, name) = Self::new(self.gateway.clone(), caller, &demand, accounting, permit);
        request.needs_token_ids = true;
        request.needs_usage = true;
        proxy.is_continuation = true;
        // An engine that is already dead refuses a new connection. It would only reset a pooled one, which looks as if
        // this stream had crashed a second engine.
        proxy.needs_new_connection = true;
        Ok(async move {
            let input = Input::Continue { request: proxy.id, name, demand, origin };
            let refused = |status| format!("an engine rejected the continuation with status {status}");
            let Started { parts, first, rest, .. } = match proxy.route(input, &Arc::new(request), None).await {
                Ok(started) => started,
                Err(Unserved::Invalid(response)) => return Err(refused(response.status())),
                Err(Unserved::Rejected(rejection)) => return Err(rejection.message),
            };
            if !parts.status.is_success() || !headers::is_stream(&parts.headers) {
                proxy.gateway.cores.router.step(Input::Invalid(proxy.id));
                return Err(refused(parts.status));
            }
            proxy.begin_response();
            Ok(Upstream::new(first, rest, proxy))
        })
    }

    /// Hands the client's request over to `next`, and ends this proxy's own request in the router.
    pub(in crate::gateway) fn hand_over(&mut self, next: &mut Self) {
        std::mem::swap(&mut self.accounting, &mut next.accounting);
        next.tokens = std::mem::take(&mut self.tokens);
        self.release(Input::End(self.id));
    }

    /// Tells the router that the response has failed after it began. Later calls have no effect.
    pub(in crate::gateway) fn mark_broken(&mut self, cause: Cause) {
        if !self.is_over && !std::mem::replace(&mut self.is_broken, true) {
            self.lease = None;
            self.set_stage(None);
            self.gateway.cores.router.step(Input::Broken(self.id, cause));
        }
    }

    pub(in crate::gateway) fn tokenizer(&self) -> Tokenizer<'_> {
        Tokenizer { gateway: &self.gateway, caller: &self.caller, request: self.id, attempt: &self.attempt }
    }

    /// Resolves to whether the response, which has ended with this token, was aborted.
    pub(in crate::gateway) fn is_cut_short(&self, last: LastToken) -> impl Future<Output = bool> + Send + use<> {
        let gateway = self.gateway.clone();
        let caller = self.caller.clone();
        let attempt = self.attempt.clone();
        let request = self.id;
        let engine = self.responder.as_ref().map(|target| target.endpoint.engine);
        async move {
            let Some(engine) = engine else { return false };
            let tokenizer = Tokenizer { gateway: &gateway, caller: &caller, request, attempt: &attempt };
            aborts::is_cut_short(tokenizer, engine, &last).await
        }
    }

    /// Reports that the engine has aborted the response, and resolves to whether the abort was limited to that engine.
    pub(in crate::gateway) fn is_abort_isolated(&mut self) -> impl Future<Output = bool> + Send + use<> {
        self.mark_broken(Cause::Aborted);
        aborts::is_isolated(self.gateway.clone(), self.id)
    }

    /// The id of the attempt that generates the response.
    pub(in crate::gateway) fn attempt(&self) -> &str {
        &self.attempt
    }

    /// The kind of the engine that generates the response.
    pub(in crate::gateway) fn responder_kind(&self) -> Option<EngineKind> {
        self.responder.as_ref()?.engine.kind
    }

    /// The endpoint that generates the response, for messages.
    pub(in crate::gateway) fn responder_name(&self) -> String {
        self.responder.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    /// Records why the current attempt will not complete the response.
    pub(in crate::gateway) fn end_attempt(&self, why: String) {
        self.accounting.end_attempt(&self.attempt, AttemptEnd::Failed, &why);
    }

    /// Records why nothing of this continuation will reach the client.
    pub(in crate::gateway) fn record_unused(&self, why: impl std::fmt::Display) {
        self.accounting.end_attempt(&self.attempt, AttemptEnd::Unused, &why.to_string());
    }

    /// Records and counts that another attempt continues the stream.
    pub(in crate::gateway) fn record_moved(&self, cause: MoveCause, after_tokens: usize, why: &str) {
        self.gateway.cores.metrics.gateway_moved(cause.label(), "moved");
        self.accounting.count_move();
        self.accounting.end_attempt(&self.attempt, AttemptEnd::Moved { after_tokens }, why);
    }

    /// Logs and records that a stream has failed and will not be resumed. The failure is counted in the metric for
    /// moves, with `result` as its label.
    pub(in crate::gateway) fn record_not_resumed(&self, failure: &str, why: &str, result: &'static str) {
        if !self.is_over {
            let engine = self.responder_name();
            tracing::warn!(request_id = self.attempt, %engine, failure, why, "stream failed and was not resumed");
            self.gateway.cores.metrics.gateway_moved(MoveCause::Failure.label(), result);
            self.end_attempt(format!("{engine}: {failure}; the stream was not resumed: {why}"));
        }
    }

    /// The error event that tells the client that its stream failed and was not resumed. No `[DONE]` follows it.
    pub(in crate::gateway) fn error_event(&self, failure: &str, why: &str) -> Bytes {
        let message = format!("the response is incomplete: {failure}; the stream was not resumed: {why}");
        let error = serde_json::json!({"message": message, "type": "server_error", "code": "stream_broken"});
        let event = error::event(self.route, StatusCode::BAD_GATEWAY, error.to_string().as_bytes());
        event.trim_end_matches(sse::DONE).to_owned().into()
    }

    /// Adds a request's attempts to the client's record, once the request has its first token or has ended.
    pub(super) fn record_trace(&self, output: Option<Output>) {
        let Some(Output::Routed(_, mut trace)) = output else { return };
        if self.is_over && self.accounting.is_continuation() {
            for attempt in trace.attempts.iter_mut() {
                let why = attempt.failed.take();
                attempt.end(AttemptEnd::Unused, why.as_deref().unwrap_or("its response had not begun"));
            }
        }
        self.gateway.decisions.record(&self.gateway.config.borrow(), &self.caller, self.id, &mut trace);
        self.accounting.add_trace(trace);
    }
}
