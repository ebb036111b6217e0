//! Running totals for the console. They are kept apart from the Prometheus recorder, because the recorder exposes its
//! values only as text.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_findings::Traffic;
use seam_types::model::Outcome;

use super::Metrics;

/// The `queue` label of `seam_queue_dropped_total` for the steps that a journal has dropped.
pub(crate) const JOURNAL_QUEUE: &str = "journal";

/// The counters of [`Traffic`], since startup.
#[derive(Default)]
pub(super) struct Totals {
    requests: AtomicU64,
    retried: AtomicU64,
    failed: AtomicU64,
    decisions: AtomicU64,
    refused: AtomicU64,
    routes: AtomicU64,
    route_us: AtomicU64,
    dropped: AtomicU64,
    journal_lost: AtomicU64,
}

impl Totals {
    pub(super) fn count_response(&self, status: u16) {
        add(&self.requests, 1);
        add(&self.failed, u64::from(status >= 500));
    }

    pub(super) fn retried(&self) {
        add(&self.retried, 1);
    }

    pub(super) fn routed(&self, elapsed: Duration) {
        add(&self.routes, 1);
        add(&self.route_us, u64::try_from(elapsed.as_micros()).unwrap_or_default());
    }

    pub(super) fn dropped(&self, queue: &str, count: u64) {
        add(if queue == JOURNAL_QUEUE { &self.journal_lost } else { &self.dropped }, count);
    }
}

impl Metrics {
    /// Counts a decision of any class.
    pub fn decided(&self, outcome: Outcome) {
        add(&self.totals.decisions, 1);
        add(&self.totals.refused, u64::from(outcome == Outcome::NoAdmissiblePool));
    }

    /// The totals since startup.
    pub fn traffic(&self) -> Traffic {
        let Totals { requests, retried, failed, decisions, refused, routes, route_us, dropped, journal_lost } =
            &self.totals;
        let [requests, retried, failed, decisions, refused, routes, route_us, dropped, journal_lost] =
            [requests, retried, failed, decisions, refused, routes, route_us, dropped, journal_lost]
                .map(|sum| sum.load(Ordering::Relaxed));
        Traffic { requests, retried, failed, decisions, refused, routes, route_us, dropped, journal_lost }
    }
}

fn add(sum: &AtomicU64, count: u64) {
    sum.fetch_add(count, Ordering::Relaxed);
}
