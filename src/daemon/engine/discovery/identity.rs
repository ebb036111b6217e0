//! Tracks whether the process at a discovered address is still its pod's engine, since pod IPs are reused. No I/O.

use std::collections::BTreeSet;

use seam_engines::EngineStatus;
use seam_types::core::Mono;

/// After a different process appears at a pod's address, the API server's claim that the pod is ready is ignored for
/// this many milliseconds. The claim may be stale: the pods of a dead Kubernetes node stay ready until the node's
/// heartbeats time out, which by default takes up to 50 s.
const NODE_GRACE_MS: u64 = 60_000;

/// What identifies an engine process. Either field may be unknown.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Process {
    /// The digest of [`Incarnation::start`](seam_engines::Incarnation::start).
    started: Option<u64>,
    /// The base models. LoRA adapters are left out, because they are loaded and unloaded at run time.
    models: BTreeSet<String>,
}

impl Process {
    pub(super) fn of(status: &EngineStatus) -> Self {
        let base_models = status.models.iter().filter(|model| model.parent.is_none());
        let started = Some(status.incarnation.start).filter(|start| *start != 0);
        Self { started, models: base_models.map(|model| model.id.clone()).collect() }
    }

    /// Whether `later` is another process. `is_uninterrupted` means that no connection has failed in between.
    ///
    /// A process may change its models. Different models therefore indicate another process only if there are no start
    /// times to compare, and either a connection has failed or the start time is no longer reported.
    fn contradicts(&self, later: &Self, is_uninterrupted: bool) -> bool {
        match (self.started, later.started) {
            (Some(known), Some(found)) => known != found,
            (None, _) if is_uninterrupted => false,
            _ => !self.models.is_empty() && !later.models.is_empty() && self.models.is_disjoint(&later.models),
        }
    }
}

/// Why an address gets neither requests nor the engine key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// So far only an agent has polled the address, and the gateway has not. The doubt is cleared when a poll by the
    /// gateway does not contradict that agent's last report.
    Unwatched,
    /// A connection has failed, so whatever listens next may be another pod.
    Unreachable,
    /// A different process has responded at the address.
    Replaced,
}

#[derive(Debug, Default)]
pub(super) struct Identity {
    known: Process,
    /// When the known process last responded.
    seen_at: Mono,
    doubt: Option<Doubt>,
}

impl Identity {
    /// The state when the gateway takes over from an agent. `known` is the process that the agent last saw.
    pub(super) fn inherited(now: Mono, known: Process) -> Self {
        Self { known, seen_at: now, doubt: Some(Doubt::Unwatched) }
    }

    pub(super) fn doubt(&self) -> Option<Doubt> {
        self.doubt
    }

    pub(super) fn note_unreachable(&mut self) {
        if self.doubt != Some(Doubt::Replaced) {
            self.doubt = Some(Doubt::Unreachable);
        }
    }

    /// Records that `process` responded at the address, which may raise or clear a doubt.
    pub(super) fn observe(&mut self, now: Mono, process: Process) {
        if self.known.contradicts(&process, self.doubt.is_none()) {
            self.doubt = Some(Doubt::Replaced);
        } else if self.doubt == Some(Doubt::Unwatched) {
            self.doubt = None;
        } else if self.doubt.is_none() {
            self.known.started = process.started.or(self.known.started);
            if !process.models.is_empty() {
                self.known.models = process.models;
            }
            self.seen_at = now;
        }
    }

    /// Whether a confirmation by the API server would settle the doubt at this time.
    pub(super) fn may_confirm(&self, now: Mono) -> bool {
        self.doubt != Some(Doubt::Replaced) || now.ms_since(self.seen_at) >= NODE_GRACE_MS
    }

    /// The API server has confirmed that the pod is ready at this address.
    pub(super) fn confirm(&mut self) {
        if self.doubt.take() == Some(Doubt::Replaced) {
            self.known = Process::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(started: Option<u64>, models: &[&str]) -> Process {
        Process { started, models: models.iter().map(|id| (*id).to_owned()).collect() }
    }

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    fn known() -> Identity {
        let mut identity = Identity::default();
        identity.observe(at(1_000), process(Some(7), &["m"]));
        identity
    }

    #[test]
    fn only_a_contradiction_shows_another_process() {
        for (seen, doubt) in [
            (process(Some(7), &["m"]), None),
            (process(Some(7), &["renamed"]), None),
            (process(None, &[]), None),
            (process(Some(8), &["m"]), Some(Doubt::Replaced)),
            (process(None, &["other"]), Some(Doubt::Replaced)),
        ] {
            let mut inherited = Identity::inherited(at(0), process(Some(7), &["m"]));
            let mut own = known();
            own.observe(at(1_500), process(None, &[]));
            for identity in [&mut inherited, &mut own] {
                identity.observe(at(2_000), seen.clone());
                assert_eq!(identity.doubt(), doubt, "{seen:?}");
            }
        }
    }

    #[test]
    fn without_metrics_other_models_count_only_after_a_failed_connection() {
        let mut identity = Identity::default();
        identity.observe(at(1_000), process(None, &["m"]));
        identity.observe(at(2_000), process(None, &["renamed"]));
        assert_eq!(identity.doubt(), None);
        identity.note_unreachable();
        identity.observe(at(3_000), process(None, &["other"]));
        assert_eq!(identity.doubt(), Some(Doubt::Replaced));
    }

    #[test]
    fn a_failed_connection_needs_confirmation_and_later_replacement_is_detected() {
        let mut identity = known();
        identity.note_unreachable();
        identity.observe(at(2_000), process(None, &[]));
        assert_eq!((identity.doubt(), identity.may_confirm(at(2_000))), (Some(Doubt::Unreachable), true));
        identity.confirm();
        assert_eq!(identity.doubt(), None);
        identity.observe(at(3_000), process(None, &["other"]));
        assert_eq!(identity.doubt(), Some(Doubt::Replaced));
    }

    #[test]
    fn another_process_is_confirmed_only_when_a_dead_node_would_have_been_noticed() {
        let mut identity = known();
        identity.observe(at(2_000), process(Some(8), &["m"]));
        identity.note_unreachable();
        identity.observe(at(3_000), process(None, &[]));
        assert_eq!([60_999, 61_000].map(|ms| identity.may_confirm(at(ms))), [false, true]);
        identity.confirm();
        identity.observe(at(62_000), process(Some(8), &["m"]));
        assert_eq!(identity.doubt(), None);
    }
}
