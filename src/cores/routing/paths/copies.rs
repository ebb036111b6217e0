//! When a request's handover is overdue, and whether the budget allows computing that request a second time.

use super::evidence::PathCondition;
use super::part::Path;
use super::transfer::Owner;
use super::{Paths, RECENT_MS};
use crate::cores::routing::engines::EndpointId;
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::lifecycle::Dispatcher;

/// While no part is gray, one request in this many is copied or rerouted at most, after a burst of `COPY_BURST`.
const HANDOVERS_PER_COPY: u32 = 125;
const COPY_BURST: u32 = 5;
/// The same for requests on gray paths. Their fault may have stopped all handovers, so each upkeep counts as one too.
const HANDOVERS_PER_GRAY_COPY: u32 = 10;
const GRAY_COPY_BURST: u32 = 50;

/// A request's handover that is late.
pub(crate) struct Overdue {
    pub(crate) path: Path,
    pub(crate) elapsed_ms: u64,
    pub(crate) expected_ms: u64,
    /// It is far later than a slow path explains.
    pub(crate) hangs: bool,
    /// Its ranks may still be shaking hands.
    pub(crate) is_first: bool,
}

impl Paths {
    /// Whether a request on this path may be computed a second time. Noise and overload make suspects too, so their
    /// budget is much smaller.
    pub(crate) fn may_repeat(&self, path: Path) -> bool {
        if self.state(path) == PathCondition::Gray {
            self.gray_copy_debt <= (GRAY_COPY_BURST - 1) * HANDOVERS_PER_GRAY_COPY
        } else {
            self.copy_debt <= (COPY_BURST - 1) * HANDOVERS_PER_COPY
        }
    }
}

impl Fleet {
    pub(crate) fn path_state(&self, from: EndpointId, to: EndpointId) -> PathCondition {
        if self.paths.is_all_clear() {
            return PathCondition::Clear;
        }
        self.engines.path(from, to).map_or(PathCondition::Clear, |path| self.paths.state(path))
    }

    pub(crate) fn is_path_clear(&self, from: EndpointId, to: EndpointId) -> bool {
        self.path_state(from, to) == PathCondition::Clear
    }

    /// See [`Paths::is_late`].
    pub(crate) fn is_path_late(&self, from: EndpointId, to: EndpointId) -> bool {
        self.engines.path(from, to).is_some_and(|path| self.paths.is_late(path))
    }

    pub(crate) fn is_path_failing(&self, from: EndpointId, to: EndpointId) -> bool {
        self.engines.path(from, to).is_some_and(|path| self.paths.is_failing(path))
    }

    /// Whether the path is suspect or gray, or has just had a late transfer. A transfer of that time may still hang.
    pub(crate) fn has_had_trouble(&self, from: EndpointId, to: EndpointId) -> bool {
        let late_at = self.paths.records.get(&(from.engine, to.engine)).and_then(|record| record.late_at);
        !self.is_path_clear(from, to) || late_at.is_some_and(|at| self.now.ms_since(at) < RECENT_MS)
    }

    pub(crate) fn overdue_handover(&self, request: u64) -> Option<Overdue> {
        let it = self.paths.in_flight.get(&Owner::Request(request)).filter(|it| it.late.is_some() && !it.has_failed)?;
        Some(Overdue {
            path: it.path,
            elapsed_ms: it.elapsed_ms(self.now),
            expected_ms: it.expected_ms(),
            hangs: it.hangs(self.now),
            is_first: it.handshake.is_some(),
        })
    }

    /// Whether a request has waited long on a path whose transfers hang. Its own handover is never overdue if it may be
    /// waiting in a full engine.
    pub(crate) fn waits_on_failing_path(&self, request: u64) -> bool {
        self.paths.in_flight.get(&Owner::Request(request)).is_some_and(|it| {
            !it.has_failed
                && it.hangs(self.now)
                && self.paths.state(it.path) == PathCondition::Gray
                && self.paths.is_failing(it.path)
        })
    }
}

impl Dispatcher<'_> {
    /// Charges the budget for a request on this path that is computed a second time.
    pub(crate) fn charge_repeat(&mut self, path: Path) {
        let paths = &mut self.fleet.paths;
        if paths.state(path) == PathCondition::Gray {
            paths.gray_copy_debt += HANDOVERS_PER_GRAY_COPY;
        } else {
            paths.copy_debt += HANDOVERS_PER_COPY;
        }
    }

    pub(crate) fn count_hedge(&mut self) {
        self.fleet.paths.hedges += 1;
    }
}
