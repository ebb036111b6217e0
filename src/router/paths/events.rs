//! The component's inputs. Each event is passed to `Transfers`, and the resulting observations are passed to
//! `Estimates`.

use std::time::Duration;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::estimates::{Exposure, PathCondition};
use super::exchange::News;
use super::observation::{Observation, Outcome};
use super::part::Path;
use super::remedies::TestReason;
use super::transfers::{Context, Ending, Owner, Reported, TransferOutput};
use super::{Paths, SignOfLife};
use crate::engines::{EndpointId, EngineId, Engines, Target};
use crate::health::CheckTarget;
use crate::request::RequestProfile;

/// The progress of a transfer that the gateway makes without a client: a test, or a long output check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TestEvent {
    /// A test of this many tokens has been sent. An output check has no such event, because it has its own budget.
    Sent(CheckTarget, u64, TestReason),
    /// A test has been answered in full.
    Answered(CheckTarget),
    /// A test has failed in a way that suggests an engine crash. Each leg carries its engine's `Contact::process`.
    Broken(CheckTarget<(EngineId, u64)>),
    /// The transfer begins between these endpoints, with this many tokens.
    Began(CheckTarget, u64),
    /// A short output check has been sent. It is not timed, but its fetch may show up in the rank's failure counter.
    Untimed(CheckTarget),
    /// The KV cache has arrived.
    Arrived,
    /// The KV cache has arrived, but the measured time includes the prefill, because the prompt missed the prefill
    /// engine's cache.
    ArrivedUncached,
    /// An engine's response says that the transfer took this many milliseconds.
    Timed(u64),
    /// A leg has failed, or was given up.
    Failed,
}

impl Paths {
    /// Keeps timing the transfer of a request that no longer waits for it, under the number of its abandoned legs.
    pub(crate) fn abandon_transfer(&mut self, request: u64, abandoned: u64) {
        self.transfers.change_owner(Owner::Request(request), Owner::Abandoned(abandoned));
    }

    /// Extends the limits of the transfers that a new prompt on this endpoint delays.
    pub(crate) fn delay_by_prompt(&mut self, now: Mono, engines: &Engines, id: EndpointId, tokens: u64) {
        self.transfers.delay_by_prompt(now, engines, id, tokens);
    }

    /// Records that a request's response has ended, so the engine can no longer report a time for its transfer.
    pub(crate) fn end_response(&mut self, request: u64) {
        self.transfers.end_response(request);
    }

    /// Adds a transfer that another router has recorded. It starts no remedy, and is not shared.
    pub(crate) fn add_recorded(&mut self, observation: Observation) {
        self.estimates.observe(observation);
    }

    /// Judges the paths by the recorded transfers. Returns how many of those were late.
    pub(crate) fn judge_recorded(&mut self, now: Mono) -> usize {
        self.estimates.judge(now);
        self.estimates.late_after(Mono(0)).count()
    }

    /// Forgets an engine's connections, because its ranks repeat their handshakes after they wake up or restart.
    pub(crate) fn forget_connections(&mut self, id: EngineId) {
        self.transfers.forget_connections(id);
    }

    /// Begins to time the handover of a request, whose decode leg is already counted on its endpoint.
    pub(crate) fn begin_handover(
        &mut self,
        cx: Context<'_>,
        request: u64,
        demand: &RequestProfile,
        legs: (&Target, &Target),
    ) {
        if let Some(transfer) = self.transfers.begin_handover(cx, &self.estimates, request, demand, legs) {
            self.remedies.record_handover(cx.now, &self.estimates, transfer.path, legs.1.uncached_tokens);
            self.remedies.update_traffic(transfer.path, |it| it.tokens_in_flight += transfer.new_tokens);
        }
    }

    /// Stops timing a transfer, if it is in flight.
    pub(crate) fn end_transfer(&mut self, cx: Context<'_>, owner: Owner, ending: Ending) {
        if self.transfers.in_flight(owner).is_some() {
            self.transfers.end(cx, &self.estimates, owner, ending);
            self.take_outputs(cx);
        }
    }

    /// Checks a transfer in flight, and reports it if it has become late or its delay has grown.
    pub(crate) fn review_transfer(&mut self, cx: Context<'_>, owner: Owner) {
        self.transfers.review(cx, owner);
        self.take_outputs(cx);
    }

    /// Records the transfer time that an engine has reported in its response, in milliseconds. Passing the decode
    /// engine's id speeds up the lookup of the transfer.
    pub(crate) fn record_engine_time(&mut self, cx: Context<'_>, transfer: (Owner, Option<EngineId>), ms: u64) {
        self.transfers.record_engine_time(cx, &self.estimates, transfer, ms);
        self.take_outputs(cx);
    }

    /// Processes the status that an engine has just reported.
    pub(crate) fn read_poll(&mut self, cx: Context<'_>, engine: EngineId) {
        self.transfers.read_poll(cx, &self.estimates, engine);
        self.take_outputs(cx);
    }

    /// Records that the gateway's process has just resumed after a pause.
    pub fn record_pause(&mut self, cx: Context<'_>, pause: Duration) {
        self.transfers.record_pause(cx, &self.estimates, pause);
        self.take_outputs(cx);
    }

    pub(crate) fn record_test(&mut self, cx: Context<'_>, test: u64, event: TestEvent) {
        let owner = Owner::Test(test);
        match event {
            TestEvent::Sent(CheckTarget { prefill: Some(prefill), .. }, tokens, reason) => {
                if let Some(engine) = cx.engines.by_id(prefill.engine) {
                    self.remedies.budget_mut(engine.model_key()).charge_test(reason, engine.cost_of_test(tokens));
                }
            }
            TestEvent::Began(CheckTarget { prefill: Some(prefill), target }, tokens) => {
                if let Some(transfer) = self.transfers.begin_test(cx, &self.estimates, owner, (prefill, target), tokens)
                {
                    self.remedies.record_test_start(cx.now, transfer.path);
                    self.remedies.update_traffic(transfer.path, |it| it.tokens_in_flight += tokens);
                }
            }
            TestEvent::Arrived | TestEvent::ArrivedUncached => {
                if let Some(path) = self.transfers.record_test_arrival(cx.now, owner, event == TestEvent::Arrived) {
                    self.remedies.record_test_arrival(path);
                    self.end_transfer(cx, owner, Ending::Arrived);
                }
            }
            TestEvent::Untimed(CheckTarget { prefill: Some(prefill), target }) => {
                if let Some(path) = cx.engines.path(prefill, target) {
                    self.transfers.record_check(cx.now, path);
                }
            }
            TestEvent::Timed(ms) => self.record_engine_time(cx, (owner, None), ms),
            TestEvent::Failed => {
                if let Some(test) = self.transfers.in_flight(owner).filter(|it| it.reported == Reported::Nothing) {
                    self.remedies.record_test_refusal(cx.now, test.path);
                }
                // A test whose prefill leg has failed begins and ends at once, without any fetch.
                let has_run = self.transfers.in_flight(owner).is_some_and(|it| it.elapsed_ms(cx.now) > 0);
                self.end_transfer(cx, owner, if has_run { Ending::Failed } else { Ending::Cancelled });
            }
            TestEvent::Sent(..)
            | TestEvent::Began(..)
            | TestEvent::Untimed(_)
            | TestEvent::Answered(_)
            | TestEvent::Broken(_) => {}
        }
    }

    pub(super) fn take_outputs(&mut self, cx: Context<'_>) {
        let mut is_urgent = false;
        for output in self.transfers.take_outputs() {
            match output {
                TransferOutput::Observed(observation) => {
                    // Share a timely transfer with other gateways only if there are late transfers that it could
                    // outweigh, or if an inquiry is open.
                    let is_timely = matches!(observation.outcome, Outcome::Timely { .. });
                    if !is_timely || self.estimates.has_evidence() || !self.transfers.inquiries.is_empty() {
                        self.exchange.push(News::Observation(observation));
                    }
                    is_urgent |= self.observe(observation, observation.began);
                }
                TransferOutput::Joined(member) => self.exchange.push(News::Member(member)),
                TransferOutput::Ended { path, tokens } => self
                    .remedies
                    .update_traffic(path, |it| it.tokens_in_flight = it.tokens_in_flight.saturating_sub(tokens)),
                TransferOutput::Waits(rank, choice) => self.signs_of_life.push(SignOfLife::Waits(rank, choice)),
                TransferOutput::TestPassed { path, ends, tokens } => self.record_passed_test(cx, path, ends, tokens),
            }
        }
        if is_urgent {
            self.judge_soon(cx.now);
        }
    }

    fn record_passed_test(&mut self, cx: Context<'_>, path: Path, ends: [EndpointId; 2], tokens: u64) {
        self.signs_of_life.extend(ends.map(SignOfLife::Answered));
        // Refund the few tests that confirm the repair of a steady fault. Otherwise, if many pairs were gray, the
        // budget would let them recover only one at a time.
        let is_ending = |it: Exposure<'_>| it.condition == PathCondition::Gray && it.suspect.is_steady();
        if self.estimates.exposures(path).any(is_ending)
            && let Some(engine) = cx.engines.by_id(path.from.engine)
        {
            self.remedies.budget_mut(path.model).refund_test(engine.cost_of_test(tokens));
        }
    }

    /// Records an observation made by this gateway or another one. Returns whether it may change a part's condition
    /// immediately. The observation also postpones the next test of the path's parts, with the wait counted from `at`.
    pub(super) fn observe(&mut self, observation: Observation, at: Mono) -> bool {
        self.transfers.record_observation(observation);
        self.remedies.record_observation(&self.estimates, observation, at);
        self.estimates.observe(observation)
    }

    /// Judges all parts now, or in the next upkeep if that would take a noticeable share of the router's time.
    pub(super) fn judge_soon(&mut self, now: Mono) {
        if self.estimates.can_afford_judging(now) {
            self.judge(now);
        }
    }

    pub(super) fn judge(&mut self, now: Mono) {
        self.estimates.judge(now);
        self.transfers.inquiries.close_explained(&self.estimates);
        self.remedies.follow_suspects(now, &self.estimates, self.transfers.newest_in_flight());
    }
}
