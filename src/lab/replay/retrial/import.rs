//! Replaces a journal's recorded requests with those of a trace.

use std::iter::Peekable;
use std::path::PathBuf;

use seam_cores::policy;
use seam_io::trace::{Arrival, TraceError, TraceReader, Traffic};
use seam_types::api::RouteRequest;
use seam_types::core::{Mono, Now};
use seam_types::model::RequestId;
use serde::Serialize;

/// A trace to import. The whole trace is replayed once for each incarnation that routes requests. The replay starts as
/// soon as the incarnation has a health report for at least one path and knows the load of at least one host.
#[derive(Clone, Debug, PartialEq)]
pub struct Import {
    /// The trace file, in any [`TraceFormat`](seam_io::trace::TraceFormat). The format is detected from the content.
    pub trace: PathBuf,
    /// The mapping from trace lines to requests.
    pub traffic: Traffic,
}

/// Counts for an imported trace.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Imported {
    /// Incarnations on which the trace was replayed.
    pub lives: u64,
    /// Incarnations whose journal ended before the trace did.
    pub cut_short: u64,
    /// Requests refused as invalid: too large, or of an unknown class.
    pub refused: u64,
    /// The reason for the first refusal.
    pub first_refusal: Option<String>,
}

/// The trace's remaining requests for one incarnation.
pub(super) struct Stream {
    began: Now,
    number: u64,
    arrivals: Arrivals,
}

/// A trace's requests. The first has been checked to be readable.
pub(super) type Arrivals = Peekable<Box<dyn Iterator<Item = Result<Arrival, TraceError>> + Send>>;

impl Import {
    /// Opens the trace and reads its first request.
    pub(super) fn open(&self) -> Result<Arrivals, TraceError> {
        let trace = TraceReader::open(&self.trace)?;
        let arrivals: Box<dyn Iterator<Item = _> + Send> = Box::new(self.traffic.clone().of(trace));
        let mut arrivals = arrivals.peekable();
        arrivals.next_if(Result::is_err).transpose()?;
        Ok(arrivals)
    }
}

impl Stream {
    pub(super) fn begin(began: Now, arrivals: Arrivals) -> Self {
        Self { began, number: 0, arrivals }
    }

    /// The next request that has arrived by `now`.
    pub(super) fn next(&mut self, now: Now) -> Result<Option<(Now, policy::Input)>, TraceError> {
        let due = |arrival: &Result<Arrival, TraceError>| {
            arrival.as_ref().map_or(true, |arrival| self.began.mono.0.saturating_add(nanos(arrival)) <= now.mono.0)
        };
        let Some(arrival) = self.arrivals.next_if(due).transpose()? else { return Ok(None) };
        self.number += 1;
        let at = Now {
            mono: Mono(self.began.mono.0.saturating_add(nanos(&arrival))),
            wall_ms: self.began.wall_ms.saturating_add(arrival.at_ms as u64),
        };
        Ok(self.name().map(|request_id| (at, route_input(arrival, self.number, request_id))))
    }

    /// Whether any requests remain.
    pub(super) fn has_more(&mut self) -> bool {
        self.arrivals.peek().is_some()
    }

    /// The current request's id: `trace-N`, where N is its position in the trace, from 1.
    fn name(&self) -> Option<RequestId> {
        format!("trace-{}", self.number).parse().ok()
    }
}

fn nanos(arrival: &Arrival) -> u64 {
    // The cast saturates.
    (arrival.at_ms * 1e6) as u64
}

fn route_input(arrival: Arrival, key: u64, request_id: RequestId) -> policy::Input {
    let request = RouteRequest::new(arrival.workload, arrival.kv_bytes);
    policy::Input::Route { key, request_id, request, traceparent: None, forecast: None }
}
