//! Connects the KV paths to the rest of the fleet.

use seam_types::core::Mono;

use super::Fleet;
use super::peers::PeerUpdate;
use crate::engines::EndpointId;
use crate::health::CheckTarget;
use crate::paths::{
    Assessment, Context, Ending, Owner, PathCondition, Paths, Planner, RECENT_MS, Reported, SignOfLife, TestEvent,
    Transfer, TransferTest,
};

impl Fleet {
    /// Applies an event to the paths, and passes the resulting signs of life to each rank's silence detector.
    pub(crate) fn update_paths(&mut self, event: impl FnOnce(&mut Paths, Context<'_>)) {
        let gateways = 1 + self.other_gateways.len();
        event(
            &mut self.paths,
            Context { now: self.now, engines: &self.engines, gateway: self.checks.ticket, gateways },
        );
        for sign in self.paths.take_signs_of_life() {
            let (SignOfLife::Waits(id, _) | SignOfLife::Answered(id)) = sign;
            let Some(rank) = self.engines.endpoint_mut(id) else { continue };
            match sign {
                SignOfLife::Waits(_, choice) => rank.silence.excuse(choice),
                SignOfLife::Answered(_) => rank.silence.record_check(self.now, true),
            }
        }
    }

    /// Stops timing a request's handover, if it has one in flight.
    pub(crate) fn end_handover(&mut self, request: u64, ending: Ending) {
        self.update_paths(|paths, cx| paths.end_transfer(cx, Owner::Request(request), ending));
    }

    pub(crate) fn record_test(&mut self, test: u64, event: TestEvent) {
        match event {
            TestEvent::Answered(subject) => self.update_checks(|checker| checker.record_harmless_test(subject)),
            TestEvent::Broken(legs) => self.update_checks(|checker| checker.suspect_test(&legs)),
            _ => self.update_paths(|paths, cx| paths.record_test(cx, test, event)),
        }
    }

    /// Runs the upkeep of the paths, and copies to each engine the costs that placement reads for every candidate.
    pub(super) fn refresh_paths(&mut self) {
        let prs_limit = self.health.thresholds.prs_reject_threshold;
        self.update_paths(|paths, cx| paths.refresh(cx, prs_limit));
        let untestable = self.planner(self.now).untestable_parts();
        self.paths.offer_permits(self.now, &untestable);
        for model in self.paths.models() {
            let token_us = self.paths.usual_token_us(model).unwrap_or(0);
            let handshake_us = self.planner(self.now).handshake_cost_us(model);
            for engine in self.engines.iter_mut().filter(|it| !it.status.aggregated_only && it.model_key() == model) {
                let includes_prefill = engine.status.pairing.connector.protocol().prefill_awaits_transfer;
                engine.transfer_us = if includes_prefill { 0 } else { token_us };
                engine.handshake_us = handshake_us;
            }
        }
    }

    fn planner(&self, now: Mono) -> Planner<'_> {
        Planner { now, paths: &self.paths, engines: &self.engines, checker: self.checker() }
    }

    /// Returns the test transfers to start now, in addition to those that are `running`. The caller must report the
    /// progress of each test with [`TestEvent`]s.
    #[must_use]
    pub fn due_tests(&self, now: Mono, running: &[CheckTarget]) -> Vec<TransferTest> {
        self.planner(now).due_tests(running)
    }

    /// The send queue that a request's handover must use; `None` if the gateway cannot choose it.
    #[must_use]
    pub fn send_queue_of_request(&self, request: u64) -> Option<u8> {
        self.paths.transfer_of(request)?.send_queue()
    }

    /// The send queue that a transfer without a client must use. `test` is the transfer's number if it is timed.
    #[must_use]
    pub fn send_queue_of_test(&self, test: Option<u64>, legs: CheckTarget) -> Option<u8> {
        if let Some(test) = test {
            return self.paths.transfer_of_test(test)?.send_queue();
        }
        let path = self.engines.path(legs.prefill?, legs.target)?;
        self.paths.next_send_queue(&self.engines, path)
    }

    /// Whether some KV path is suspect, gray or under an inquiry.
    #[must_use]
    pub fn has_troubled_pairs(&self) -> bool {
        !self.paths.is_all_clear()
    }

    /// The time at which a request's handover becomes overdue; `None` if the gateway cannot tell from its own clock.
    #[must_use]
    pub fn handover_due(&self, request: u64) -> Option<Mono> {
        let transfer = self.paths.transfer_of(request)?;
        if transfer.is_timed() || transfer.reported != Reported::Nothing { Some(transfer.due()) } else { None }
    }

    /// A request's handover, if it is late and still in flight.
    pub(crate) fn overdue_handover(&self, request: u64) -> Option<&Transfer> {
        self.paths.transfer_of(request).filter(|it| it.late().is_some())
    }

    /// Whether a request has waited a long time on a path whose transfers are known to hang or fail. This check is
    /// needed because a handover that may be queued in a full engine never counts as overdue.
    pub(crate) fn waits_on_failing_path(&self, request: u64) -> bool {
        self.paths.transfer_of(request).is_some_and(|it| {
            it.reported != Reported::Failed && it.hangs_like_others(self.now) && self.paths.is_losing(it.path)
        })
    }

    /// Assesses the path between two ranks against the tightest limits. Returns `None` if the path is clear.
    pub fn troubled_path(&self, from: EndpointId, to: EndpointId) -> Option<Assessment<'_>> {
        if !self.paths.has_trouble() {
            return None;
        }
        Some(self.paths.inspect(self.engines.path(from, to)?)).filter(|it| it.condition != PathCondition::Clear)
    }

    /// Whether the path is suspect or gray, or its pair has recently had a late transfer. A transfer that began during
    /// that trouble may still be hanging.
    pub fn has_had_trouble(&self, from: EndpointId, to: EndpointId) -> bool {
        let late_at = self.paths.last_late((from.engine, to.engine));
        self.troubled_path(from, to).is_some() || late_at.is_some_and(|at| self.now.ms_since(at) < RECENT_MS)
    }

    /// Adds the observations and group members that are newer than `cursor` to an update for another gateway. Returns
    /// how many were dropped before that gateway could get them. `cursor` starts at 0.
    pub fn share_samples(&self, cursor: &mut u64, update: &mut PeerUpdate) -> usize {
        let (samples, members, missed) = self.paths.share(self.now, &self.engines, cursor);
        update.samples.extend(samples);
        update.members.extend(members);
        missed
    }
}
