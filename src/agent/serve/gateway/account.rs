//! What is told of a request: its record, its metrics, its span and its line in the log.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::Instant;

use super::answer::{ANSWERED, BROKE_OFF, LEFT, NOT_WHOLE, REFUSED, SILENT};
use super::intake::Caller;
use super::opening::ABORTED;
use super::{Gateway, log, traces};
use crate::gateway::{Ask, Life, RequestRecord, Span, Try, Way};

/// Tries of all parts of a request that are kept; as many again of those that failed.
const MAX_TRIES: usize = 16;

/// One request's. Dropped open, its client has left.
pub(super) struct Account {
    gateway: Arc<Gateway>,
    entry: log::Entry,
    begun: Instant,
    /// The choice that it is of, where the request is served in parts. A part adds its tries, and counts nowhere.
    choice: Option<usize>,
    has_gone: bool,
    span: Option<Span>,
}

impl Account {
    pub(super) fn open(gateway: &Arc<Gateway>, id: &str, caller: &Caller, ask: &Ask, span: Option<Span>) -> Self {
        let entry = gateway.links.gateway_log.keep(RequestRecord {
            request_id: id.to_owned(),
            ts: caller.came.wall_ms,
            gateway: gateway.node.clone(),
            client: caller.name.clone(),
            route: ask.route.path().to_owned(),
            workload: caller.workload.clone(),
            model: ask.model.clone(),
            tokens: ask.tokens,
            status: 0,
            way: None,
            why: None,
            ended: None,
            first_byte_ms: None,
            total_ms: None,
            tries: Vec::with_capacity(1),
        });
        let begun = gateway.links.clock.instant(caller.came.mono);
        Self { gateway: gateway.clone(), entry, begun, choice: None, span, has_gone: false }
    }

    /// That of one of its choices.
    pub(super) fn of_choice(&self, index: usize) -> Self {
        let (gateway, entry) = (self.gateway.clone(), self.entry.clone());
        Self { gateway, entry, begun: self.begun, choice: Some(index), span: None, has_gone: false }
    }

    /// It has had all its tries. Only the first call counts.
    pub(super) fn went(&mut self, life: &Life) {
        if std::mem::replace(&mut self.has_gone, true) {
            return;
        }
        let mut record = self.record();
        if record.way != Some(Way::Split) {
            let (way, why) = life.way();
            // One that nobody was found for went no way.
            (record.way, record.why) = ((!life.tries().is_empty()).then_some(way).or(record.way), why);
        }
        for this in life.tries() {
            if record.tries.len() < if this.failed.is_some() { 2 * MAX_TRIES } else { MAX_TRIES } {
                record.tries.push(Try { choice: self.choice, ..this.clone() });
            }
        }
    }

    /// The client's answer begins.
    pub(super) fn first_byte(&self, status: StatusCode) {
        if self.choice.is_some() {
            return;
        }
        let (elapsed, mut record) = (self.begun.elapsed(), self.record());
        (record.status, record.first_byte_ms) = (status.as_u16(), Some(millis(elapsed)));
        let metrics = &self.gateway.links.metrics;
        metrics.gateway_answered(&record.workload, record.status, record.way, record.why);
        if status.is_success() {
            metrics.gateway_first_token(&record.workload, elapsed);
        }
    }

    /// It is over. Only the first call counts.
    pub(super) fn close(&self, how: &str) {
        let (elapsed, mut record) = (self.begun.elapsed(), self.record());
        if self.choice.is_some() || record.ended.is_some() {
            return;
        }
        self.gateway.links.metrics.gateway_took(&record.workload, elapsed);
        record.total_ms = Some(millis(elapsed));
        let unfinished = match how {
            BROKE_OFF | SILENT | ABORTED | NOT_WHOLE => Some("broken"),
            LEFT if record.status == 0 => Some("left"),
            _ => None,
        };
        if let Some(reason) = unfinished {
            self.gateway.links.metrics.gateway_unfinished(&record.workload, reason);
        }
        let is_refused = how == ANSWERED && record.status >= 400;
        let how = if is_refused { REFUSED } else { how };
        record.ended = Some(how.to_owned());
        if let Some(span) = self.span {
            traces::end(&self.gateway, span.ended(record.status >= 500 || unfinished == Some("broken")), &record);
        }
        let last = record.tries.last();
        tracing::info!(
            target: crate::agent::REQUEST_LOG,
            request_id = %record.request_id,
            route = %record.route,
            status = record.status,
            way = record.way.map(|way| way.as_str()),
            why = record.why.map(|why| why.as_str()),
            prefill = last.and_then(|this| this.prefill.as_ref()).map(|node| node.as_str()),
            decode = last.and_then(|this| this.decode.as_ref()).map(|node| node.as_str()),
            tries = record.tries.len(),
            tokens = record.tokens,
            first_byte_ms = record.first_byte_ms,
            total_ms = record.total_ms,
            ended = how,
            "request"
        );
    }

    fn record(&self) -> MutexGuard<'_, RequestRecord> {
        self.entry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.close(LEFT);
    }
}

fn millis(elapsed: Duration) -> f64 {
    (elapsed.as_secs_f64() * 1e5).round() / 1e2
}
