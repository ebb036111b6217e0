//! What is reported about a request: its record, its metrics, its span and its log line.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use seam_engines::aborts::ABORTED;
use seam_engines::connector::Connector;
use seam_findings::traffic::Counts;
use seam_journal::routing::RoutingEntry;
use seam_router::{
    Attempt, AttemptEnd, Cause, Class, Judgement, RequestProfile, RequestRecord, Route, ServingMode, Span, Stage,
    StageKind, StageTimes, Trace, Unsplittable,
};
use tokio::time::Instant;

use super::caller::Caller;
use super::error::GatewayError;
use super::state::Gateway;
use super::token_counts::TokenCounts;
use super::{log, traces};
use crate::metrics::{RequestTokens, Tokens};

/// The tracing target of the gateway's per-request log line.
pub const REQUEST_LOG: &str = "seam::agent::serve::gateway::account";

/// The maximum number of attempts in the record of a request that is served in parts. Failed attempts are still added
/// until the record has twice this number.
const MAX_ATTEMPTS: usize = 16;

/// The maximum number of stages in a record.
const MAX_STAGES: usize = 4 * MAX_ATTEMPTS;

/// A record truncates an unknown URL path to this many characters.
const MAX_PATH_CHARS: usize = 100;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending<'a> {
    /// An engine's response was relayed in full. It may have been an error response.
    Complete,
    /// The gateway responded with this error.
    Rejected(&'a str),
    EngineDisconnected,
    EngineStalled,
    EngineAborted,
    /// The engine ended a stream with an error event.
    EngineFailed,
    /// The output check has excluded the endpoint or pair that was generating the response.
    WrongOutput,
    /// One of several choices failed after the stream had begun.
    ChoiceFailed,
    ClientLeft,
}

impl Ending<'_> {
    /// The text for the record's `ended` field. These values are part of the released API, and must not change.
    fn text(self, status: u16) -> String {
        match self {
            Self::Complete if status >= 400 => "refused by an engine",
            Self::Complete => "answered",
            Self::Rejected(message) => return format!("refused: {message}"),
            Self::EngineDisconnected => "the engine broke off",
            Self::EngineStalled => "the engine fell silent",
            Self::EngineAborted => ABORTED,
            Self::EngineFailed | Self::WrongOutput => "the engine failed during the response",
            Self::ChoiceFailed => "one of its choices came to nothing",
            Self::ClientLeft => "the client left",
        }
        .to_owned()
    }

    /// The failure cause to report for a response with this ending.
    pub(super) fn cause(self) -> Cause {
        match self {
            Self::EngineDisconnected => Cause::Disconnected,
            Self::EngineAborted => Cause::Aborted,
            Self::WrongOutput => Cause::WrongOutput,
            _ => Cause::ServerError,
        }
    }

    fn is_broken(self) -> bool {
        matches!(
            self,
            Self::EngineDisconnected
                | Self::EngineStalled
                | Self::EngineAborted
                | Self::EngineFailed
                | Self::WrongOutput
                | Self::ChoiceFailed
        )
    }
}

/// The accounting of one request. If it is dropped before it is closed, the client has left.
pub(super) struct Accounting {
    gateway: Arc<Gateway>,
    entry: log::Entry,
    arrived: Instant,
    /// The time at which the gateway had read and parsed the request.
    pub(super) received: Instant,
    /// The request id that the gateway generated because the client sent none. It is cleared once it has been used as
    /// the name of a request in the router.
    generated_id: Option<String>,
    /// Set if this accounts for one part of a request that is served in parts. A part only adds its attempts to the
    /// whole request's record, and does not count as a request of its own.
    choice: Option<usize>,
    /// Whether that part is the first choice of a prompt. Like an engine's usage, the record counts each prompt once.
    has_own_prompt: bool,
    /// Whether this accounts for the continuation of a stream. A continuation only adds its attempts to the original
    /// request's record.
    is_continuation: bool,
    is_streamed: bool,
    /// Whether the response has several choices. Their combined token count says nothing about the time per token of a
    /// single choice.
    has_choices: bool,
    class: Class,
    route: Route,
    span: Option<Span>,
    /// The request's model, if the fleet knows it. Other names come from clients, and must not become metric labels.
    model: Option<Arc<str>>,
    /// Empty if no engine was known to serve the request.
    base_model: Arc<str>,
    /// Whether a keep-alive comment has been sent, which commits the response to status 200. `None` if the request
    /// cannot get such comments.
    pub(super) has_keep_alives: Option<Arc<AtomicBool>>,
}

impl Accounting {
    pub(super) fn open(
        gateway: &Arc<Gateway>,
        id: &str,
        caller: &Caller,
        (demand, is_known_model, base_model): (&RequestProfile, bool, Arc<str>),
        span: Option<Span>,
        received: Instant,
    ) -> Self {
        let route = caller.line.as_ref().map_or_else(|| demand.route.path().to_owned(), |line| shortened(&line.path));
        let ts = caller.arrived.wall_ms;
        let entry = gateway.log.add(RequestRecord {
            client: caller.label.clone(),
            model: demand.model.as_deref().map(str::to_owned),
            tokens: demand.tokens,
            is_streamed: demand.is_streamed,
            ..RequestRecord::new(id.to_owned(), ts, gateway.node.clone(), route, caller.workload.clone())
        });
        let arrived = gateway.cores.clock.instant(caller.arrived.mono);
        Self {
            gateway: gateway.clone(),
            entry,
            arrived,
            received,
            generated_id: if caller.id.is_none() { Some(id.to_owned()) } else { None },
            choice: None,
            has_own_prompt: false,
            is_continuation: false,
            is_streamed: demand.is_streamed,
            has_choices: matches!(demand.unsplittable, Some(Unsplittable::SeveralChoices | Unsplittable::PromptList)),
            class: caller.class,
            route: demand.route,
            span,
            model: if is_known_model { demand.model.clone() } else { None },
            base_model,
            has_keep_alives: None,
        }
    }

    pub(super) fn for_choice(&mut self, index: usize, has_own_prompt: bool) -> Self {
        let mut part = self.subordinate(Some(index), false);
        part.has_own_prompt = has_own_prompt;
        part.generated_id = self.generated_id.take();
        part
    }

    /// Takes the request id that the gateway generated for the client, if any. One request in the router uses this id
    /// as its name, so that the id appears in journals too.
    pub(super) fn take_generated_id(&mut self) -> Option<String> {
        self.generated_id.take()
    }

    /// Returns the client's request id, unless it equals `logged`, the sanitized form that is already part of the
    /// request's name.
    pub(super) fn client_id_unless(&self, logged: &str) -> Option<String> {
        let record = self.record();
        if record.request_id == logged { None } else { Some(record.request_id.clone()) }
    }

    pub(super) fn set_response_id(&self, id: &str) {
        self.record().response_id.get_or_insert_with(|| id.to_owned());
    }

    pub(super) fn for_continuation(&self) -> Self {
        self.subordinate(self.choice, true)
    }

    pub(super) fn is_continuation(&self) -> bool {
        self.is_continuation
    }

    fn is_subordinate(&self) -> bool {
        self.choice.is_some() || self.is_continuation
    }

    /// Records why the attempt with this name did not deliver the end of the response.
    pub(super) fn end_attempt(&self, name: &str, end: AttemptEnd, why: &str) {
        if let Some(attempt) = self.record().tries.iter_mut().rfind(|attempt| attempt.name == name) {
            attempt.end(end, why);
        }
    }

    pub(super) fn is_streamed(&self) -> bool {
        self.is_streamed
    }

    /// Records the stage times of an attempt, unless the client's response has already begun. Each call overwrites the
    /// previous one, so the record ends up with the attempt that the client waited for. Call this before calling
    /// [`add_trace`](Self::add_trace) for the same attempt.
    pub(super) fn set_stage_times(&self, times: StageTimes, attempt: &str, connector: Option<Connector>) {
        let mut record = self.record();
        if record.first_byte_ms.is_none() && record.ended.is_none() {
            record.stage_ms = times;
            record.connector = connector;
            attempt.clone_into(&mut record.timed_attempt);
        }
    }

    /// Records the KV transfer time that the decode engine reports for this attempt, in milliseconds.
    pub(super) fn set_transfer_time(&self, attempt: &str, ms: f64) {
        let mut record = self.record();
        if record.timed_attempt == attempt {
            record.stage_ms.split_decode_leg(ms);
        }
    }

    /// Makes the stages add up to the time since the request's arrival.
    fn complete_stages(&self, times: &mut StageTimes, elapsed: Duration) {
        times.receive = Some((self.received - self.arrived).as_secs_f64() * 1e3);
        times.extend_to(elapsed.as_secs_f64() * 1e3);
    }

    pub(super) fn add_stage(&self, kind: StageKind, attempt: &str, time: Range<Instant>) {
        let start_ms = millis(time.start - self.arrived);
        let end_ms = millis(time.end - self.arrived);
        let stages = &mut self.record().stages;
        if stages.len() < MAX_STAGES {
            stages.push(Stage { kind, attempt: attempt.to_owned(), start_ms, end_ms });
        }
    }

    /// Records what is known so far about the client's prompt, unless this is only a part or a continuation.
    pub(super) fn set_prompt(&self, tokens: &TokenCounts) {
        if !self.is_subordinate() {
            tokens.write_prompt(&mut self.record());
        }
    }

    /// Records the final counts of a response.
    pub(super) fn add_tokens(&self, tokens: &TokenCounts) {
        self.set_prompt(tokens);
        if self.is_continuation {
            return;
        }
        let mut record = self.record();
        if self.has_own_prompt {
            tokens.add_prompt(&mut record);
        }
        tokens.add_output(&mut record);
    }

    pub(super) fn count_move(&self) {
        self.count_traffic(|counts| counts.moves += 1);
    }

    fn count_traffic(&self, change: impl FnOnce(&mut Counts)) {
        self.gateway.log.count_traffic(&self.gateway.cores.metrics, self.model.as_deref(), change);
    }

    /// Adds a request that has ended to its model's figures.
    fn count_ended(&self, request: &mut RequestRecord) {
        request.is_failed = self.gateway.log.count(request);
        let decode_ms = request.total_ms.zip(request.first_byte_ms).map(|(total, first)| total - first);
        let gaps = request.output_tokens.saturating_sub(1);
        let has_token_time = self.is_streamed && !self.has_choices && gaps > 0;
        request.per_token_ms = if has_token_time { decode_ms.map(|ms| ms / gaps as f64) } else { None };
        let has_first_token = self.is_streamed && (200..300).contains(&request.status);
        if has_first_token {
            self.gateway.cores.metrics.gateway_stages(&request.workload, &request.stage_ms);
        }
        let usage = usage(request);
        self.count_traffic(|counts| {
            counts.requests += 1;
            counts.errors += u64::from(request.is_failed);
            counts.prompt_tokens += usage.prompt.count();
            counts.cached_tokens += usage.cached.count();
            if has_first_token {
                counts.record_stages(&request.workload, &request.stage_ms);
            }
            request.per_token_ms.into_iter().for_each(|ms| counts.per_token.record(ms));
        });
        if usage.prompt.count() > 0 || usage.output.count() > 0 {
            let client = request.client.as_deref();
            let model = self.model.as_deref();
            self.gateway.cores.metrics.count_usage(client.unwrap_or(""), model.unwrap_or(""), usage);
        }
        if let Some(model) = &self.model {
            self.gateway.cores.metrics.count_model_ending(model, request.is_failed, usage, request.per_token_ms);
        }
    }

    /// Judges a request that has ended, and counts the result. Targets that its client has set decide only the counter
    /// of targets, so that no client can make its class seem to miss.
    fn judge(&self, request: &mut RequestRecord) {
        // Many quick calls of a route such as `/tokenize` would hide the misses of those that generate tokens.
        if self.route.is_auxiliary() && !request.is_streamed {
            return;
        }
        let is_strict = self.class.default_limits().is_strict();
        let metrics = &self.gateway.cores.metrics;
        request.judgement = Judgement::of(request, self.class.targets, is_strict, self.has_choices);
        if let Some(judgement) = request.judgement {
            let now = self.gateway.cores.clock.now().mono;
            self.gateway.log.count_judgement(now, &self.base_model, &request.workload, judgement);
            if let Some(cause) = judgement.cause {
                metrics.gateway_missed(&request.workload, cause);
            }
        }
        let targets = self.class.own_targets();
        if let Some(own) = Judgement::of(request, targets, is_strict, self.has_choices) {
            metrics.gateway_targets(&request.workload, targets, own);
        }
    }

    fn subordinate(&self, choice: Option<usize>, is_continuation: bool) -> Self {
        let gateway = self.gateway.clone();
        let entry = self.entry.clone();
        Self {
            gateway,
            entry,
            arrived: self.arrived,
            received: self.received,
            generated_id: None,
            choice,
            has_own_prompt: false,
            is_continuation,
            is_streamed: self.is_streamed,
            has_choices: self.has_choices,
            class: self.class,
            route: self.route,
            span: None,
            model: self.model.clone(),
            base_model: self.base_model.clone(),
            has_keep_alives: None,
        }
    }

    pub(super) fn add_trace(&self, Trace { mode, not_split, attempts, faults, congestion, .. }: Trace) {
        let mut record = self.record();
        if attempts.last().is_some_and(|last| last.name == record.timed_attempt) {
            record.faults = faults;
            record.congestion = congestion;
        } else if attempts.is_empty() && record.timed_attempt.is_empty() {
            record.congestion = congestion;
        }
        if record.way != Some(ServingMode::Split) && !self.is_continuation {
            record.way = (!attempts.is_empty()).then_some(mode).or(record.way);
            record.why = not_split;
        }
        if !self.is_subordinate() {
            // If none of the recorded attempts has responded, insert these attempts in front of them. The recorded ones
            // then belong to a hedged copy, which lost the race and was recorded before the original request.
            let at = if record.responder().is_none() { 0 } else { record.tries.len() };
            record.tries.splice(at..at, attempts);
            return;
        }
        for attempt in attempts {
            if record.tries.len()
                < if attempt.failed.is_some() || self.is_continuation { 2 * MAX_ATTEMPTS } else { MAX_ATTEMPTS }
            {
                record.tries.push(Attempt { choice: self.choice, ..attempt });
            }
        }
    }

    /// Records the status and the time to first byte, when the response to the client begins.
    pub(super) fn first_byte(&self, status: StatusCode) {
        if self.is_subordinate() {
            return;
        }
        let elapsed = self.arrived.elapsed();
        let mut record = self.record();
        record.status = status.as_u16();
        record.first_byte_ms = Some(millis(elapsed));
        self.complete_stages(&mut record.stage_ms, elapsed);
        let metrics = &self.gateway.cores.metrics;
        metrics.gateway_answered(&record.workload, record.status, record.way, record.why);
        // Record the time to first token only for streams. A non-streamed response begins only when it is complete, so
        // its first byte says nothing about its first token.
        let first_token = if status.is_success() && self.is_streamed { Some(elapsed) } else { None };
        if first_token.is_some() {
            metrics.gateway_first_token(&record.workload, elapsed);
            self.count_traffic(|counts| counts.record_first_token(&record.workload, millis(elapsed)));
        }
        if let Some(model) = &self.model {
            metrics.count_model_response(model, record.status, first_token);
        }
    }

    /// Completes the record, and emits the request's metrics, span and log line. Later calls have no effect.
    pub(super) fn close(&self, ending: Ending<'_>) {
        let mut record = self.record();
        if self.is_subordinate() || record.ended.is_some() {
            return;
        }
        let elapsed = self.arrived.elapsed();
        let metrics = &self.gateway.cores.metrics;
        if record.first_byte_ms.is_none() {
            self.complete_stages(&mut record.stage_ms, elapsed);
        }
        metrics.gateway_took(&record.workload, elapsed);
        if ending.is_broken() {
            metrics.gateway_unfinished(&record.workload, "broken");
        } else if ending == Ending::ClientLeft && record.status == 0 {
            metrics.gateway_unfinished(&record.workload, "left");
        }
        let mut ended = ending.text(record.status);
        if record.status >= 400 && self.has_keep_alives.as_ref().is_some_and(|has| has.load(Ordering::Relaxed)) {
            ended.push_str(" (the client got status 200 with keep-alives, then an error event)");
        }
        record.total_ms = Some(millis(elapsed));
        record.ended = Some(ended);
        self.count_ended(&mut record);
        self.judge(&mut record);
        self.gateway.cores.router.record(|| RoutingEntry::Request {
            record: Box::new(record.for_journal(self.route.path())),
            target_share: self.gateway.config.borrow().target_share(&record.workload),
        });
        if let Some(span) = self.span {
            traces::end(&self.gateway, span.ended(record.status >= 500 || ending.is_broken()), &record);
        }
        let last = record.responder();
        let usage = usage(&record);
        tracing::info!(
            target: REQUEST_LOG,
            request_id = %record.request_id,
            route = %record.route,
            status = record.status,
            way = record.way.map(|mode| mode.as_str()),
            why = record.why.map(|why| why.as_str()),
            prefill = last.and_then(|attempt| attempt.prefill.as_ref()).map(|engine| engine.as_str()),
            decode = last.and_then(|attempt| attempt.decode.as_ref()).map(|engine| engine.as_str()),
            tries = record.tries.len(),
            tokens = record.tokens,
            first_byte_ms = record.first_byte_ms,
            total_ms = record.total_ms,
            ended = record.ended.as_deref(),
            client = record.client.as_deref(),
            model = record.model.as_deref(),
            prompt_tokens = usage.prompt.reported(),
            cached_tokens = usage.cached.reported(),
            output_tokens = usage.output.reported(),
            estimated_prompt_tokens = usage.prompt.estimated(),
            estimated_cached_tokens = usage.cached.estimated(),
            estimated_output_tokens = usage.output.estimated(),
            class = record.workload.as_str(),
            receive_ms = record.stage_ms.receive,
            queue_ms = record.stage_ms.queue,
            retry_ms = record.stage_ms.retry,
            slices_ms = record.stage_ms.slices,
            prefill_ms = record.stage_ms.prefill,
            transfer_ms = record.stage_ms.transfer,
            first_step_ms = record.stage_ms.first_step,
            decode_ms = record.stage_ms.decode,
            transfer_and_decode_ms = record.stage_ms.transfer_and_decode,
            prefill_and_decode_ms = record.stage_ms.prefill_and_decode,
            "request"
        );
    }

    fn record(&self) -> MutexGuard<'_, RequestRecord> {
        log::lock(&self.entry)
    }
}

impl Drop for Accounting {
    fn drop(&mut self) {
        self.close(Ending::ClientLeft);
    }
}

/// Rejects a request before routing, and counts, logs and records it. `sender` holds the request's path and the name of
/// the client's key.
pub(super) fn refuse(gateway: &Gateway, id: &str, sender: (&str, Option<String>), error: GatewayError) -> Response {
    gateway.cores.metrics.gateway_answered(&gateway.default_workload(), error.status.as_u16(), None, None);
    gateway.log.count_rejected(error.status.as_u16(), &error.message);
    gateway.log.count_traffic(&gateway.cores.metrics, None, |counts| {
        counts.requests += 1;
        counts.errors += u64::from(error.status.is_server_error());
    });
    tracing::info!(request_id = id, status = error.status.as_u16(), why = error.message, "request refused");
    refuse_uncounted(gateway, id, sender, error)
}

/// Like [`refuse`], but without metrics or a log line. Used for unknown paths and wrong methods.
pub(super) fn refuse_uncounted(
    gateway: &Gateway,
    id: &str,
    (path, client): (&str, Option<String>),
    error: GatewayError,
) -> Response {
    let status = error.status.as_u16();
    let ts = gateway.cores.clock.now().wall_ms;
    gateway.log.add(RequestRecord {
        client,
        status,
        is_failed: status >= 500,
        ended: Some(Ending::Rejected(&error.message).text(status)),
        ..RequestRecord::new(id.to_owned(), ts, gateway.node.clone(), shortened(path), gateway.default_workload())
    });
    error.into_response()
}

/// The tokens of a request. It has none unless its response has begun successfully.
fn usage(request: &RequestRecord) -> RequestTokens {
    if !(200..300).contains(&request.status) {
        return RequestTokens::default();
    }
    let (prompt, cached) = request.prompt_and_cached_tokens.unwrap_or_default();
    RequestTokens {
        prompt: Tokens::new(prompt, request.estimated.prompt),
        cached: Tokens::new(cached, request.estimated.cached),
        output: Tokens::new(request.output_tokens, request.estimated.output),
    }
}

fn shortened(path: &str) -> String {
    path.chars().take(MAX_PATH_CHARS).collect()
}

fn millis(elapsed: Duration) -> f64 {
    (elapsed.as_secs_f64() * 1e5).round() / 1e2
}
