//! Counters labelled by one or two enums. A series is created on its first increment.

use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, Histogram, Label};
use seam_cores::health::Discard;
use seam_types::model::{BackendKind, LeaseRefusal, Outcome, PathState, Reason, coded};
use serde::{Deserialize, Serialize};

use super::registry::Registry;

coded!(
    /// The direction of traffic.
    Direction {
        /// Out of this host.
        Sent = "sent",
        /// Into this host.
        Received = "received",
    }
);

coded!(
    /// The result of a transfer attempt.
    MoveResult {
        /// Every byte arrived and the hashes match.
        Delivered = "delivered",
        /// No response before the timeout.
        TimedOut = "timed_out",
        /// The peer disconnected.
        PeerGone = "peer_gone",
        /// The peer refused the transfer.
        Refused = "refused",
        /// The bytes received differ from those sent.
        Corrupt = "corrupt",
        /// This host was at fault.
        Local = "local",
        /// The caller cancelled it.
        Cancelled = "cancelled",
    }
);

coded!(
    /// The result of a probe.
    ProbeResult {
        /// The peer responded.
        Ok = "ok",
        /// No response before the timeout.
        Lost = "lost",
        /// The peer refused the probe, or the connection failed.
        Failed = "failed",
        /// It was not sent: the budget was spent, or this host was at fault.
        Skipped = "skipped",
    }
);

/// An enum that labels series.
pub(super) trait LabelEnum: Copy + 'static {
    /// The number of values.
    const COUNT: usize;
    /// This value's index, below `COUNT`.
    fn index(self) -> usize;
    /// The label's value.
    fn label_value(self) -> &'static str;
}

macro_rules! label_enum {
    ($($ty:ty),+) => {$(
        impl LabelEnum for $ty {
            const COUNT: usize = <$ty>::ALL.len();
            fn index(self) -> usize {
                self as usize
            }
            fn label_value(self) -> &'static str {
                self.as_str()
            }
        }
    )+};
}
label_enum!(BackendKind, Direction, Discard, LeaseRefusal, MoveResult, Outcome, PathState, ProbeResult, Reason);

/// The result of a lease request: granted, or the reason for refusal.
impl LabelEnum for Option<LeaseRefusal> {
    const COUNT: usize = 1 + LeaseRefusal::COUNT;
    fn index(self) -> usize {
        self.map_or(0, |refusal| 1 + refusal.index())
    }
    fn label_value(self) -> &'static str {
        self.map_or("granted", LabelEnum::label_value)
    }
}

/// The series of one counter, labelled by one enum.
pub(super) struct Family<A> {
    registry: Arc<Registry>,
    name: &'static str,
    fixed: Vec<Label>,
    label: &'static str,
    cells: Vec<OnceLock<Counter>>,
    marker: PhantomData<A>,
}

impl<A: LabelEnum> Family<A> {
    pub(super) fn new(registry: &Arc<Registry>, name: &'static str, fixed: Vec<Label>, label: &'static str) -> Self {
        let cells = (0..A::COUNT).map(|_| OnceLock::new()).collect();
        Self { registry: Arc::clone(registry), name, fixed, label, cells, marker: PhantomData }
    }

    pub(super) fn counter(&self, value: A) -> &Counter {
        cell(&self.cells, value.index(), || {
            let mut labels = self.fixed.clone();
            labels.push(Label::new(self.label, value.label_value()));
            self.registry.counter(self.name, labels)
        })
    }
}

/// The series of one counter, labelled by two enums.
pub(super) struct Grid<A, B> {
    registry: Arc<Registry>,
    name: &'static str,
    labels: (&'static str, &'static str),
    cells: Vec<OnceLock<Counter>>,
    marker: PhantomData<(A, B)>,
}

impl<A: LabelEnum, B: LabelEnum> Grid<A, B> {
    pub(super) fn new(registry: &Arc<Registry>, name: &'static str, first: &'static str, second: &'static str) -> Self {
        let cells = (0..A::COUNT * B::COUNT).map(|_| OnceLock::new()).collect();
        Self { registry: Arc::clone(registry), name, labels: (first, second), cells, marker: PhantomData }
    }

    pub(super) fn counter(&self, first: A, second: B) -> &Counter {
        cell(&self.cells, first.index() * B::COUNT + second.index(), || {
            let labels =
                vec![Label::new(self.labels.0, first.label_value()), Label::new(self.labels.1, second.label_value())];
            self.registry.counter(self.name, labels)
        })
    }
}

/// The series of one duration histogram, labelled by backend.
pub(super) struct Durations {
    registry: Arc<Registry>,
    name: &'static str,
    cells: Vec<OnceLock<Histogram>>,
}

impl Durations {
    pub(super) fn new(registry: &Arc<Registry>, name: &'static str) -> Self {
        let cells = BackendKind::ALL.iter().map(|_| OnceLock::new()).collect();
        Self { registry: Arc::clone(registry), name, cells }
    }

    pub(super) fn record(&self, backend: BackendKind, elapsed: Duration) {
        if let Some(cell) = self.cells.get(backend.index()) {
            let make = || self.registry.histogram(self.name, vec![Label::new("backend", backend.as_str())]);
            cell.get_or_init(make).record(elapsed.as_secs_f64());
        }
    }
}

fn cell(cells: &[OnceLock<Counter>], index: usize, make: impl FnOnce() -> Counter) -> &Counter {
    static NOOP: OnceLock<Counter> = OnceLock::new();
    match cells.get(index) {
        Some(cell) => cell.get_or_init(make),
        None => NOOP.get_or_init(Counter::noop),
    }
}
