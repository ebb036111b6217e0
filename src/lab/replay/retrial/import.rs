//! Replaces a journal's recorded requests with those of a trace.

use std::iter::Peekable;
use std::path::PathBuf;

use seam_cores::policy;
use seam_io::trace::{Arrival, TraceError, TraceReader, Traffic};
use seam_types::api::RouteRequest;
use seam_types::core::{Mono, Now};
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
    /// When the first request arrives; `None` until the node is ready to route.
    pub(super) began: Option<Now>,
    number: u64,
    arrivals: Peekable<Box<dyn Iterator<Item = Result<Arrival, TraceError>> + Send>>,
}

impl Stream {
    /// Opens the trace, and checks that its first request is readable.
    pub(super) fn open(import: &Import) -> Result<Self, TraceError> {
        let trace = TraceReader::open(&import.trace)?;
        let arrivals: Box<dyn Iterator<Item = _> + Send> = Box::new(import.traffic.clone().of(trace));
        let mut arrivals = arrivals.peekable();
        arrivals.next_if(Result::is_err).transpose()?;
        Ok(Self { began: None, number: 0, arrivals })
    }

    /// The next request that has arrived by `now`. Its id is `trace-N`, where N is its position in the trace, from 1.
    pub(super) fn next(&mut self, now: Now) -> Result<Option<(Now, policy::Input)>, TraceError> {
        let Some(began) = self.began else { return Ok(None) };
        // The casts saturate.
        let time_of = |arrival: &Arrival| Now {
            mono: Mono(began.mono.0.saturating_add((arrival.at_ms * 1e6) as u64)),
            wall_ms: began.wall_ms.saturating_add(arrival.at_ms as u64),
        };
        let due = self.arrivals.next_if(|arrival| !arrival.as_ref().is_ok_and(|it| time_of(it).mono > now.mono));
        let Some(arrival) = due.transpose()? else { return Ok(None) };
        self.number += 1;
        let at = time_of(&arrival);
        let Ok(request_id) = format!("trace-{}", self.number).parse() else { return Ok(None) };
        let request = RouteRequest::new(arrival.workload, arrival.kv_bytes);
        Ok(Some((
            at,
            policy::Input::Route { key: self.number, request_id, request, traceparent: None, forecast: None },
        )))
    }

    /// Whether any requests remain.
    pub(super) fn has_more(&mut self) -> bool {
        self.arrivals.peek().is_some()
    }
}
