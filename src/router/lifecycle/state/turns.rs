//! Hands out the endpoints' prefill time, so that no prompt makes requests late that are due before it.
//!
//! An engine computes a prompt to its end, so nothing helps once a long prompt is inside. A prompt therefore *yields*
//! while such requests are expected (`queue/expected.rs`): it waits in the gateway until its endpoint is about to run
//! out of work, and then takes a *turn* that they can afford to wait for. A long prompt takes several turns
//! (`slices.rs`). One that cannot be sliced leaves other endpoints free instead (`placement/headroom.rs`).
//!
//! A prompt that yields still gets a minimum share of its endpoint's time. It is rejected for yielding only if the
//! queue is full and it yields to a more urgent class.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::{Deferral, NextAttempt, RequestState};
use crate::engines::{Endpoint, EndpointId, Purpose, StreamPace};
use crate::fleet::Fleet;
use crate::health::EndpointHealth;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::placement::{Choice, Explanation, SPLIT_US};
use crate::queue::{COMMON_SHARE, Obstacle, Rivals, WaitReason, Yielding};
use crate::rules::{MIN_SLICE_TOKENS, Policy, QueueMode};

/// A turn lasts for this part of the time within which its rivals are due. They may meet two turns, and they need the
/// rest for each other and for their own prompts.
const TURNS_PER_MEASURE: u64 = 5;
/// A prompt is sent at least this part of a turn before its endpoint runs out of work, so that it arrives in time.
const LEADS_PER_TURN: u64 = 5;
/// A request counts as late if it would wait for more than this share of the time that it can spare. The share is lower
/// while its class is overloaded, because every request that gets in would otherwise be on the brink.
const SPARE_SHARE: f64 = 0.9;
const OVERLOADED_SPARE_SHARE: f64 = 0.5;
/// A prompt that yields within its own class is overdue after this multiple of its rivals' measure. Overdue prompts get
/// `OVERDUE_SHARE` of their endpoint's time.
const OVERDUE_MEASURES: u64 = 20;
const OVERDUE_SHARE: f64 = 0.5;
/// A prompt is due after this multiple of the time to compute it, so that short prompts pass long ones.
const DUE_FACTOR: u64 = 2;
/// An endpoint slices at most this many prompts of a class at once. More would only make all of them late.
const MAX_UNFINISHED: usize = 2;
/// A prompt with this many cached tokens waits for the endpoint that has them, in a lane of that endpoint.
const WARM_TOKENS: u64 = 256;

/// The place of a prompt that waits for a turn.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct TurnLane {
    pub(super) kind: Yielding,
    /// The endpoint that has its prefix; `None` if any will do.
    pub(super) endpoint: Option<EndpointId>,
    pub(super) due: Mono,
    /// The tokens that it has yet to compute.
    tokens: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Turn {
    pub(super) lane: Option<TurnLane>,
    /// The tokens with which the request counts as waiting for an endpoint.
    claim: Option<(EndpointId, u64)>,
    /// The request has been counted among the expected traffic.
    is_counted: bool,
    pub(super) has_yielded: bool,
    /// The full queue has just shed the request, so it must start now or be rejected.
    pub(super) is_shed: bool,
}

/// The part of a prompt that an endpoint has yet to compute.
#[derive(Clone, Copy)]
pub(super) struct Remainder {
    /// The tokens before it, which are cached.
    pub(super) start: u64,
    pub(super) tokens: u64,
    /// Another request, which is at least as urgent, is about to compute its first tokens.
    awaits_other: bool,
}

/// The terms on which a prompt may enter an endpoint.
struct Terms {
    rivals: Rivals,
    kind: Yielding,
    is_overdue: bool,
    /// The share of the endpoint's time that such prompts get however busy it is.
    share: Option<f64>,
    turn_us: u64,
    lead_us: u64,
}

impl RequestState {
    /// Decides whether the prompt may go to the chosen endpoint now. If so, `choice` and `why` are corrected for the
    /// slices that the endpoint has computed. Otherwise returns the step to take instead.
    pub(super) fn take_turn(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        choice: &mut Choice,
        why: &mut Explanation,
        next: NextAttempt,
    ) -> Option<Step> {
        self.follow_choice(fleet, choice);
        let step = self.yield_step(fleet, choice, why, next);
        if step.is_none() {
            self.turn.lane = None;
            let sliced_tokens = self.slices.computed_tokens();
            self.finish_slices(fleet, choice, why);
            self.note_prompt(fleet, choice, sliced_tokens);
        }
        step
    }

    fn yield_step(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        choice: &mut Choice,
        why: &Explanation,
        next: NextAttempt,
    ) -> Option<Step> {
        if !self.may_yield(fleet.now, choice) {
            return None;
        }
        let id = choice.target.endpoint;
        let pool = fleet.engines.by_id(id.engine)?.model_key();
        let endpoint = fleet.engines.endpoint(id).filter(|it| it.pace.is_measured && it.load.is_read)?;
        let rest = self.remainder(endpoint, choice);
        let compute_us = endpoint.pace.compute_us(rest.start, rest.tokens);
        let overhead_us = endpoint.pace.fixed_us + SPLIT_US;
        if !std::mem::replace(&mut self.turn.is_counted, true) {
            let now = fleet.now;
            fleet.queue_mut().expected.record(now, pool, &self.class, compute_us, overhead_us);
        }
        let terms = self.terms(fleet, pool, id, compute_us)?;
        fleet.record_yield();
        if !std::mem::replace(&mut self.turn.has_yielded, true) {
            // Choose again, because the prompts that wait in the gateway are ahead of this one.
            self.set_turn_costs(fleet.queue.expected.stream_pace(pool));
            return Some(self.attempt(fleet, next));
        }
        if self.place.deferral == Deferral::Waiting {
            self.place.deferral = Deferral::None;
        }
        let is_bound = self.slices.has_begun() || rest.awaits_other || rest.start >= WARM_TOKENS;
        let due = self.turn.lane.map_or(self.arrived.plus_ms(DUE_FACTOR * compute_us / 1_000), |lane| lane.due);
        let endpoint = if is_bound { Some(id) } else { None };
        let kind = if self.slices.has_begun() { Yielding::Started } else { terms.kind };
        let lane = TurnLane { kind, endpoint, due, tokens: rest.tokens };
        self.turn.lane = Some(lane);
        if !fleet.queue.is_empty() && fleet.queue.has_other_head(self.lane_of(fleet, next, false), self.place.ticket) {
            return Some(self.enqueue(fleet, next, WaitReason::Turn));
        }
        if self.would_slow_streams(fleet, choice, &terms, next) {
            return Some(self.wait(fleet, next, WaitReason::Turn));
        }
        let slice = self.plan_slice(fleet, choice, rest, terms.turn_us);
        let piece_us = slice.map_or(compute_us, |slice| slice.us);
        if let Some(until) = self.next_turn_at(fleet, choice, rest, &terms, (piece_us, slice.is_some())) {
            let step = self.enqueue(fleet, next, WaitReason::Turn);
            self.block_lane(fleet, Obstacle::Turn(endpoint));
            return Some(if let Step::Wait(limit) = step { Step::Wait(limit.min(until)) } else { step });
        }
        self.use_share(fleet, id, &terms, piece_us);
        let slice = slice?;
        // A prompt that has begun must not queue behind new ones, because they may be waiting for it to finish.
        self.turn.lane = Some(TurnLane { kind: Yielding::Started, endpoint: Some(id), ..lane });
        Some(self.start_slice(fleet, choice, why, slice, next))
    }

    /// Whether the request is of a kind that yields. One that has failed or continues a stream has waited enough.
    fn may_yield(&self, now: Mono, choice: &Choice) -> bool {
        let policy = if choice.purpose == Purpose::Prefill { self.rules.prefill_policy } else { self.rules.policy };
        policy == Policy::Seam
            && self.rules.queue == QueueMode::Gateway
            && self.demand.tokens > 0
            && !self.demand.route.is_auxiliary()
            && !self.excluded.decode.is_retry
            && !self.history.is_continuation()
            && !self.hedge.is_hedged
            && !self.turn.is_shed
            && !choice.target.is_failing
            && now < self.yield_limit()
    }

    /// The time at which the request stops yielding, so that it runs into neither its queue timeout nor its deadline.
    pub(super) fn yield_limit(&self) -> Mono {
        let until_deadline_ms = self.deadline.map_or(u64::MAX, |deadline| deadline.ms_since(self.arrived));
        self.arrived.plus_ms((self.wait_ms() / 10 * 9).min(until_deadline_ms / 2))
    }

    pub(super) fn has_yielded_to_limit(&self, now: Mono) -> bool {
        self.turn.has_yielded && now >= self.yield_limit()
    }

    pub(super) fn stop_yielding_at_limit(&mut self, now: Mono) {
        if self.has_yielded_to_limit(now) {
            self.turn.lane = None;
        }
    }

    /// Whether the prompt waits for a turn, although no more urgent class has traffic.
    pub(super) fn yields_only_to_equals(&self, fleet: &Fleet) -> bool {
        let Some(pool) = fleet.engines.pool_of(&self.demand) else { return false };
        let rivals = fleet.queue.expected.rivals(pool, &self.class, 0, false);
        self.turn.lane.is_some() && rivals.is_none_or(|rivals| !rivals.are_more_urgent)
    }

    fn remainder(&self, endpoint: &Endpoint, choice: &Choice) -> Remainder {
        if let Some((start, tokens)) = self.slices.progress() {
            return Remainder { start, tokens, awaits_other: false };
        }
        let (pending, urgency) = endpoint.turns.pending_tokens(&self.demand).unwrap_or_default();
        let tokens = (choice.target.uncached_tokens + pending).min(self.demand.tokens);
        let awaits_other = pending >= WARM_TOKENS && urgency >= self.class.urgency;
        Remainder { start: self.demand.tokens - tokens, tokens, awaits_other }
    }

    /// Whether the request has a target for its first token, which it would miss after waiting for `owed_us`.
    fn would_be_late(&self, fleet: &Fleet, owed_us: u64, compute_us: u64) -> bool {
        let Some(target_us) = self.class.own_targets().ttft_us else { return false };
        let spare_us = target_us.saturating_sub(fleet.now.ms_since(self.arrived) * 1_000 + compute_us);
        let is_overloaded = self.share_claim(fleet).is_some_and(|it| fleet.queue.has_late(it.pool, it.urgency));
        let share = if is_overloaded { OVERLOADED_SPARE_SHARE } else { SPARE_SHARE };
        spare_us == 0 || owed_us as f64 > share * spare_us as f64
    }

    /// Whether the request would miss its target on the prefill endpoint in `choice`, but would meet it on a decode
    /// endpoint whose streams can afford to wait for the prompt.
    pub(super) fn is_in_time_only_unsplit(&self, fleet: &Fleet, choice: &Choice) -> bool {
        let Some(prefill) = fleet.engines.endpoint(choice.target.endpoint) else { return false };
        let compute_us = prefill.pace.compute_us(choice.start, choice.target.uncached_tokens);
        if !prefill.pace.is_measured
            || self.slices.has_begun()
            || !self.would_be_late(fleet, prefill.owed_us(fleet.now), compute_us)
        {
            return false;
        }
        let Some(local) = self.choose_aggregated(fleet) else { return false };
        let pool = local.engine.model_key();
        let tokens = local.uncached_tokens(&self.demand);
        let compute_us = local.endpoint.pace.compute_us(self.demand.tokens - tokens, tokens);
        local.verdict == EndpointHealth::Usable
            && !local.is_held
            && !self.would_be_late(fleet, local.endpoint.owed_us(fleet.now), compute_us)
            && fleet.queue.expected.rivals(pool, &self.class, compute_us, false).is_none()
            && fleet
                .queue
                .expected
                .stream_pace(pool)
                .is_some_and(|it| local.endpoint.has_slack(fleet.now, it, compute_us))
    }

    /// The terms on which the prompt yields; `None` if it need not.
    fn terms(&self, fleet: &Fleet, pool: u64, id: EndpointId, compute_us: u64) -> Option<Terms> {
        let endpoint = fleet.engines.endpoint(id)?;
        let owed_us = endpoint.owed_us(fleet.now);
        let expected = &fleet.queue.expected;
        let whole_us = compute_us + endpoint.pace.compute_us(0, self.slices.computed_tokens());
        let (rivals, kind) = match expected.rivals(pool, &self.class, whole_us, false) {
            Some(rivals) => (rivals, Yielding::New),
            None if self.would_be_late(fleet, owed_us, compute_us) => {
                // A target that a client has set does not show that its class is overloaded.
                let kind = if self.class.own_targets() == self.class.targets { Yielding::Late } else { Yielding::New };
                (expected.rivals(pool, &self.class, whole_us, true)?, kind)
            }
            None => return None,
        };
        let is_overdue = fleet.now.ms_since(self.arrived) >= OVERDUE_MEASURES * rivals.measure_us / 1_000;
        let share = if rivals.are_more_urgent {
            self.class.share.or(Some(COMMON_SHARE)).filter(|share| *share > 0.0)
        } else if is_overdue {
            Some(OVERDUE_SHARE)
        } else {
            None
        };
        let share = share.map(|share| share / endpoint.turns.sharing_gateways());
        let least_us = self.rules.min_slice_tokens.unwrap_or(MIN_SLICE_TOKENS) * endpoint.pace.best_us;
        let usual_us = (rivals.measure_us / TURNS_PER_MEASURE).max(least_us);
        // Behind a long queue, a turn must be longer to amount to the share.
        let turn_us = usual_us.max((share.unwrap_or(0.0) * owed_us as f64) as u64);
        let lead_us = endpoint.pace.fixed_us.max(usual_us / LEADS_PER_TURN);
        Some(Terms { rivals, kind, is_overdue, share, turn_us, lead_us })
    }

    /// Makes the costs of endpoints include what a prompt that yields has to wait for, and the streams that it spares.
    fn set_turn_costs(&mut self, pace: Option<StreamPace>) {
        let spares = pace.filter(|pace| pace.urgency > self.class.urgency || pace.tpot_us.is_some());
        self.excluded.decode.spares = spares;
        self.set_awaits_turn(true);
    }

    pub(super) fn set_awaits_turn(&mut self, awaits_turn: bool) {
        self.excluded.prefill.awaits_turn = awaits_turn;
        self.excluded.decode.awaits_turn = awaits_turn;
    }

    /// Whether the response would make more urgent streams miss their target wherever it ran, and is not owed a place.
    fn would_slow_streams(&self, fleet: &Fleet, choice: &Choice, terms: &Terms, next: NextAttempt) -> bool {
        let Some(pace) = self.excluded.decode.spares else { return false };
        if !terms.rivals.are_more_urgent {
            return false;
        }
        let is_strained = if choice.purpose == Purpose::Prefill {
            fleet.placer().are_decodes_strained(&self.demand, pace)
        } else {
            fleet.engines.endpoint(choice.target.endpoint).is_some_and(|it| it.is_strained(pace))
        };
        is_strained && !fleet.queue.is_owed(self.lane_of(fleet, next, false), self.share_claim(fleet))
    }

    /// The time for which an endpoint needs no work from prompts that yield, in microseconds.
    fn busy_us(&self, now: Mono, endpoint: &Endpoint) -> u64 {
        let recovery_us = self.excluded.decode.spares.map_or(0, |pace| endpoint.recovery_us(now, pace));
        endpoint.owed_us(now).max(recovery_us)
    }

    /// The time at which the prompt should try again; `None` if its turn has come. `piece_us` is the time of the slice,
    /// or of all that is left.
    fn next_turn_at(
        &self,
        fleet: &Fleet,
        choice: &Choice,
        rest: Remainder,
        terms: &Terms,
        (piece_us, is_slice): (u64, bool),
    ) -> Option<Mono> {
        let now = fleet.now;
        let id = choice.target.endpoint;
        let after = |us: u64| now.plus_ms(us.div_ceil(1_000).max(1));
        let endpoint = fleet.engines.endpoint(id)?;
        let is_long = !is_slice && piece_us > terms.rivals.measure_us / 2 && piece_us > 2 * terms.turn_us;
        let would_begin_too_many = is_slice
            && !self.slices.has_begun()
            && endpoint.turns.unfinished_from(self.class.urgency) >= MAX_UNFINISHED;
        if rest.awaits_other || would_begin_too_many || is_long && self.must_leave_free(fleet, id, terms, piece_us) {
            return Some(after(terms.turn_us));
        }
        // Prompts that are shorter than a turn share one.
        let room_us = terms.lead_us + terms.turn_us.saturating_sub(piece_us);
        let excess_us = self.busy_us(now, endpoint).checked_sub(room_us + 1)?;
        let Some(share) = terms.share else { return Some(after(excess_us)) };
        let waiting_since = if self.place.waited_for.is_some() { self.place.queued_at } else { now };
        let of_class = endpoint.turns.share_due_at.get(&self.class.urgency).copied().unwrap_or(Mono(0));
        let patience_us = terms.rivals.measure_us as f64 / TURNS_PER_MEASURE as f64 * (1.0 - share) / share;
        let share_at = of_class.max(waiting_since.plus_ms(patience_us as u64 / 1_000));
        if share_at <= now { None } else { Some(share_at.min(after(excess_us))) }
    }

    /// Whether a long prompt that cannot be sliced has to leave this endpoint to its rivals. It need not if others have
    /// occupied the remaining endpoints for so long that its class would lose its minimum share.
    fn must_leave_free(&self, fleet: &Fleet, id: EndpointId, terms: &Terms, piece_us: u64) -> bool {
        let waited_us = fleet.now.ms_since(self.arrived) * 1_000;
        let is_owed = terms.share.is_some_and(|share| waited_us as f64 * share >= piece_us as f64)
            && !fleet.placer().has_had_share(id, self.class.urgency);
        self.leaves_endpoints_free(fleet, terms) && !is_owed && !fleet.placer().may_occupy(id, terms.rivals)
    }

    /// Whether a long prompt that cannot be sliced waits although an endpoint is idle. That costs throughput, so without
    /// a target it lasts only until the prompt is due.
    fn leaves_endpoints_free(&self, fleet: &Fleet, terms: &Terms) -> bool {
        let Rivals { are_more_urgent, have_target, .. } = terms.rivals;
        if fleet.queue.is_closed {
            false
        } else if have_target {
            are_more_urgent || !terms.is_overdue
        } else {
            are_more_urgent && self.turn.lane.is_some_and(|lane| fleet.now < lane.due)
        }
    }

    /// Counts a turn toward the minimum share of its class. A short prompt that only fills up a turn does not count, so
    /// that a stream of those cannot keep a long prompt out.
    fn use_share(&self, fleet: &mut Dispatcher<'_>, id: EndpointId, terms: &Terms, piece_us: u64) {
        let now = fleet.now;
        let busy_us = fleet.engines.endpoint(id).map_or(0, |endpoint| self.busy_us(now, endpoint));
        let fills_up = busy_us > terms.lead_us && busy_us + piece_us <= terms.lead_us + terms.turn_us;
        if !fills_up && let Some(turns) = fleet.turns_mut(id) {
            let interval_ms = piece_us as f64 / 1e3 / terms.share.unwrap_or(OVERDUE_SHARE);
            turns.share_due_at.insert(self.class.urgency, now.plus_ms(interval_ms as u64));
        }
    }

    /// Counts the rest of the prompt on the endpoint that it waits for, so that other prompts that yield go elsewhere.
    pub(super) fn claim_endpoint(&mut self, fleet: &mut Dispatcher<'_>, step: &Step) {
        self.release_endpoint_claim(fleet);
        let Some(lane) = self.turn.lane else { return };
        self.turn.claim = match step {
            Step::Wait(_) => lane.endpoint.map(|id| (id, lane.tokens)),
            Step::Slice(slice) => Some((slice.target.endpoint, self.slices.tokens_after(slice.end))),
            _ => None,
        };
        if let Some((id, tokens)) = self.turn.claim
            && let Some(turns) = fleet.turns_mut(id)
        {
            turns.claimed_tokens += tokens;
        }
    }

    pub(super) fn release_endpoint_claim(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Some((id, tokens)) = self.turn.claim.take()
            && let Some(turns) = fleet.turns_mut(id)
        {
            turns.claimed_tokens = turns.claimed_tokens.saturating_sub(tokens);
        }
    }
}
