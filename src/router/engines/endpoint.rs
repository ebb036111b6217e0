//! One data-parallel rank: its reported load, and what gateways have sent there since.

use std::collections::BTreeMap;

use seam_engines::{Fetches, Load, RankStatus, State};
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::adapters::Adapters;
use super::admission::Admission;
use super::engine_queue::EngineQueue;
use super::lockstep::SharedStep;
use super::outside_traffic::OutsideTraffic;
use super::pace::Pace;
use super::preemption::Preemption;
use super::prompts::{MAX_QUEUE_US, Prompts};
use super::target::EngineId;
use super::turns::{SharedTurns, Turns};
use crate::cache::{Misses, Offload, PrefixIndex, YoungTokens};
use crate::copy_on_write::CopyOnWrite;
use crate::health::{ErrorRate, Silence, Speed};
use crate::placement::{Quote, Terms, Weights, cost};
use crate::request::RequestProfile;

/// A prefill endpoint is full if it owes this many tokens, which are two of vLLM's steps, and at least this many
/// microseconds. That keeps it busy until the gateway hears that a prompt is done.
const FULL_PREFILL_TOKENS: u64 = 16_384;
const FULL_PREFILL_US: u64 = 500_000;

/// The work that one gateway has in flight on an endpoint. The serialized names are those of the mesh protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Work {
    /// Uncached prompt tokens that the endpoint has yet to compute.
    #[serde(rename = "tokens")]
    pub(crate) prefill_tokens: u32,
    /// Prefill legs whose requests are not counted on a decode endpoint yet.
    #[serde(rename = "computing")]
    pub prefills: u32,
    /// Responses that the endpoint is generating.
    #[serde(rename = "answering")]
    pub responses: u32,
    /// Slots that cancelled requests still hold.
    pub cancelled: u32,
    /// The number of cached tokens that must not be evicted. `least_urgency` is the lowest urgency among their classes.
    #[serde(rename = "working_set_tokens")]
    pub(crate) young_tokens: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) least_urgency: Option<u8>,
    #[serde(skip_serializing_if = "SharedTurns::is_empty")]
    pub(crate) turns: SharedTurns,
}

impl Work {
    pub fn sum(all: impl Iterator<Item = Self> + Clone) -> Self {
        let least_urgency = all.clone().filter_map(|it| it.least_urgency).min();
        let turns = all.clone().fold(SharedTurns::default(), |sum, it| sum.merge(it.turns));
        all.fold(Self { least_urgency, turns, ..Self::default() }, |sum, it| sum.plus(&it))
    }

    /// Adds the counts, but does not merge `least_urgency` and `turns`. Placement calls this for every candidate, so it has to be
    /// cheap.
    #[inline]
    fn plus(self, other: &Self) -> Self {
        Self {
            prefill_tokens: self.prefill_tokens.saturating_add(other.prefill_tokens),
            prefills: self.prefills.saturating_add(other.prefills),
            responses: self.responses.saturating_add(other.responses),
            cancelled: self.cancelled.saturating_add(other.cancelled),
            young_tokens: self.young_tokens.saturating_add(other.young_tokens),
            ..self
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Endpoint {
    /// The rank in the whole deployment; `None` if the engine reports no ranks.
    pub(crate) global_rank: Option<u32>,
    pub state: State,
    pub load: Load,
    /// An agent grants the endpoint's leases.
    pub(super) has_agent: bool,
    /// The session limit is a default, and was not set by an operator. Only the gateways' requests count against it,
    /// and the engine's own request count is ignored.
    pub has_default_limit: bool,
    pub speed: Speed,
    /// Set if a NIC that carries the endpoint's KV caches has a fault.
    pub(crate) nic_is_down: Option<bool>,
    /// The KV fetch counters from the last report that had metrics.
    pub fetches: Fetches,
    /// See [`RankStatus::fetching`].
    fetching: Option<u32>,
    /// The time since which the endpoint has reported no new tokens.
    pub(crate) quiet_since: Option<Mono>,
    /// The start and end of the current run of reports in which the endpoint generated tokens and had no waiting
    /// request.
    all_running: Option<(Mono, Mono)>,
    pub queue: EngineQueue,
    /// The requests that waited for capacity at the last report; `None` if the engine does not say.
    pub queued: Option<u32>,
    /// The number of running requests when requests last had to wait for capacity. Cleared if the endpoint later runs
    /// more than that.
    full_at: Option<u32>,
    #[serde(default)]
    pub adapters: Adapters,
    #[serde(default)]
    pub(crate) preemption: Preemption,
    pub silence: Silence,
    pub(crate) error_rate: ErrorRate,
    /// A penalty for recent errors, expressed as a number of extra responses in flight.
    pub(crate) failed_responses: u32,
    /// The last time that any gateway sent a client request to the endpoint.
    pub(crate) served_at: Mono,
    #[serde(default)]
    pub(crate) outside_traffic: OutsideTraffic,
    /// The time since which the endpoint has reported no requests.
    pub(crate) idle_since: Option<Mono>,
    /// The end of the backoff after an overload response.
    pub(crate) backoff_until: Mono,
    /// The end of the backoff after a refused lease. The backoff is cleared when a response ends, because that frees a
    /// session.
    pub(crate) lease_backoff_until: Mono,
    /// The number of overload backoffs since the last success.
    pub(crate) backoffs: u32,
    /// The sequence number of the routing choice that caused the first of the overload backoffs counted in `backoffs`.
    pub(crate) overloaded_by: u64,
    pub prompts: Prompts,
    pub(crate) turns: Turns,
    /// Set on a prefill rank that steps together with its siblings.
    pub(crate) shared_step: Option<SharedStep>,
    /// See [`Work`].
    pub prefills: u32,
    pub responses: u32,
    /// The number of requests that are still being prefilled, and that an agent is expected to place on this endpoint.
    pub expected: u32,
    /// The number of responses that all gateways had in flight on this endpoint at the last load report.
    pub(super) reported_responses: u32,
    /// The responses of all gateways that have ended since the last load report.
    pub(super) ended_responses: u32,
    /// The output checks that were running at the last load report, and have ended since.
    pub(crate) ended_checks: u32,
    /// The number of requests that did not come through a gateway, as of the second-to-last report.
    pub(super) others_before: u32,
    /// The prompt tokens of the decode legs sent since the last load report.
    pub(crate) unreported_tokens: u64,
    /// For each cancelled request: the time of cancellation, and the prefill engine that may still write to its slot.
    pub cancelled: Vec<(Mono, EngineId)>,
    peers: BTreeMap<NodeName, Work>,
    /// The sum of `peers`.
    peer_work: Work,
    pub prefixes: CopyOnWrite<PrefixIndex>,
    pub(crate) misses: Misses,
    pub(crate) hit_alignment: Option<u64>,
    pub offload: Offload,
    pub(crate) young: CopyOnWrite<YoungTokens>,
    /// Model tokens per token of the prefix index; `None` until measured.
    pub(crate) token_ratio: Option<f64>,
    pub pace: Pace,
    /// The sequence number of the last choice that selected this endpoint.
    pub(crate) last_chosen: u64,
}

impl Endpoint {
    /// Applies the watcher's report. `waits_for_kv` is set if the engine's waiting requests may be waiting for a remote
    /// KV cache rather than for capacity.
    pub(super) fn report(&mut self, now: Mono, rank: RankStatus, waits_for_kv: bool) {
        let RankStatus { state, mut load, queued, is_generating, offload_tokens, prefills, .. } = rank;
        self.offload.report(offload_tokens);
        self.queued = queued;
        self.fetching = rank.fetching;
        if load.is_read {
            self.fetches = rank.fetches.unwrap_or_default();
        }
        if queued > Some(0) && load.running > 0 {
            self.full_at = Some(load.running);
        } else if Some(load.running) > self.full_at {
            self.full_at = None;
        }
        self.hit_alignment = rank.hit_alignment.or(self.hit_alignment);
        self.pace.report(now, prefills);
        if let Some(tokens) = rank.decoded_tokens {
            self.outside_traffic.report(now, tokens, self.work().responses > 0 || self.ended_responses > 0);
        }
        load.token_time_ms = load.token_time_ms.or_else(|| self.speed.of_streams(now));
        // Update the queue only if the engine is generating or its load has changed. Engines write their gauges after
        // each step, so any other report is stale.
        if is_generating || load != self.load {
            let for_capacity = load.waiting.saturating_sub(self.adapters.blocked_requests());
            let queued = queued.unwrap_or(if waits_for_kv { 0 } else { for_capacity }) * u32::from(load.is_read);
            let unanswered = self.silence.unanswered();
            let all = u64::from(load.requests().max(1));
            let own_share = (u64::from(queued) * u64::from(unanswered.max(self.responses))).div_ceil(all);
            let own = own_share.min(queued.min(unanswered).into()) as u32;
            // Discard the current timings, because time spent waiting for a batch slot says nothing about prefill
            // speed.
            if own > 0 && self.responses > own {
                self.prompts.spoil_runs();
            }
            // If the poll could not read the load, assume that a full queue is still full.
            if load.is_read || !self.queue.is_full {
                self.queue.report(now, load.running, own, self.silence.overdue_ms_of_newest(now, own));
            }
        }
        if load.is_read && state == State::Up {
            let since = self.all_running.map_or(now, |(since, _)| since);
            self.all_running = (is_generating && load.waiting == 0).then_some((since, now));
        }
        self.speed.tokens_per_step = rank.tokens_per_step;
        self.speed.pauses = rank.pauses;
        self.speed.report(now, &load, self.responses, is_generating);
        self.quiet_since = (!is_generating && load.is_read).then(|| self.quiet_since.unwrap_or(now));
        // Do not reset the count of ended responses if the report is only a repeat. An agent repeats its last report as
        // a heartbeat, and such a report still includes the requests that have ended since the original.
        let counts = |load: &Load| (load.running, load.waiting, load.kv_tokens_free);
        let is_repeated = self.has_agent && load.requests() > 0 && counts(&load) == counts(&self.load);
        if !is_repeated || self.reported_responses == 0 {
            self.others_before = self.load.requests().saturating_sub(self.reported_responses);
            self.reported_responses = 0;
            self.ended_responses = 0;
        }
        self.reported_responses = self.reported_responses.max(self.work().responses);
        self.unreported_tokens = 0;
        self.ended_checks = 0;
        self.state = state;
        self.load = load;
    }

    /// The most requests that the endpoint runs at once, if that is known.
    pub(crate) fn batch_limit(&self) -> Option<u32> {
        let max_sessions = Some(self.load.max_sessions).filter(|limit| *limit > 0);
        self.full_at.into_iter().chain(max_sessions).min()
    }

    /// The requests that may have been waiting for their KV caches at the last report.
    pub fn fetching(&self) -> u32 {
        self.fetching.unwrap_or(self.load.waiting.saturating_sub(self.queued.unwrap_or(0)))
    }

    pub(crate) fn lacks_memory(&self, tokens: u64) -> bool {
        self.load.kv_tokens > 0 && self.load.kv_tokens_free < self.unreported_tokens.max(tokens)
    }

    /// Whether a decode leg of this size may have to wait for a place in the batch, or for KV memory.
    pub(crate) fn may_queue(&self, tokens: u64) -> bool {
        self.queued > Some(0)
            || self.lacks_memory(tokens)
            || self.batch_limit().is_some_and(|limit| self.batch_size() > limit)
    }

    /// Whether the last two reports both counted more requests than the gateways had sent to the endpoint.
    pub(crate) fn has_outside_requests(&self) -> bool {
        self.others_before > 0 && self.load.requests() > self.reported_responses
    }

    /// Whether less than a quarter of its batch or of its KV memory is free.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.batch_limit().is_some_and(|limit| self.batch_size() >= limit - limit / 4)
            || self.load.kv_tokens_free < self.load.kv_tokens / 4
    }

    /// A lower bound on how long a request sent at `sent_at` has been running, in milliseconds.
    pub(crate) fn run_time_ms(&self, sent_at: Mono) -> u64 {
        self.all_running.map_or(0, |(since, until)| until.ms_since(since.max(sent_at)))
    }

    /// Whether the endpoint is below its session limit and is not in backoff.
    #[inline]
    pub(crate) fn has_slot(&self, now: Mono, admission: Admission) -> bool {
        !self.is_backed_off(now) && self.has_session(admission)
    }

    #[inline]
    fn is_backed_off(&self, now: Mono) -> bool {
        self.backoff_until > now || self.lease_backoff_until > now
    }

    #[inline]
    pub(crate) fn has_session(&self, admission: Admission) -> bool {
        let is_unlimited = admission == Admission::Exempt || admission == Admission::InEngine && self.has_default_limit;
        is_unlimited || self.free_sessions() > 0
    }

    /// How many more responses the endpoint may be asked for before its own queue reaches its limit.
    #[inline]
    pub(crate) fn openings(&self, admission: Admission) -> u32 {
        match admission {
            Admission::BelowReserve if !self.load.is_read => u32::MAX,
            Admission::Normal | Admission::Backlog | Admission::BelowReserve => {
                self.queue.openings(self.silence.unanswered(), admission).min(self.openings_for_fetches(admission))
            }
            Admission::Granted | Admission::InEngine | Admission::Exempt => u32::MAX,
        }
    }

    /// Limits a backlog to the batch size at which the endpoint was last full, and a few more. A KV fetch takes no slot
    /// in vLLM, so a single free slot lets it begin the fetches of all legs, and report an empty queue for a moment.
    #[inline]
    fn openings_for_fetches(&self, admission: Admission) -> u32 {
        match (self.full_at, self.fetching) {
            (Some(full_at), Some(fetching)) if admission != Admission::Normal => {
                let spare = fetching.saturating_add((full_at / 4).max(4));
                full_at.saturating_add(spare).saturating_sub(self.batch_size())
            }
            _ => u32::MAX,
        }
    }

    /// Whether the endpoint may be sent a prefill leg. Such legs differ a hundredfold in size, so they count by their
    /// time. A request that is not part of a backlog waits only if the engine has reported a queue.
    #[inline]
    pub(crate) fn takes_prefill(&self, now: Mono, admission: Admission) -> bool {
        let full_us = |token_us: u64| (FULL_PREFILL_TOKENS * token_us).max(FULL_PREFILL_US);
        match admission {
            Admission::Granted | Admission::InEngine | Admission::Exempt => true,
            _ if self.queue.is_full => self.queue_us(now) < full_us(self.pace.own_us),
            // The prompt in progress does not count, so the endpoint has room again when a prompt ends. That wakes the
            // gateway's queue, which the passing of time would not.
            Admission::Backlog | Admission::BelowReserve => {
                self.owed_us(now) - self.prompts.first_owed_us(now, &self.pace) < full_us(self.pace.best_us)
            }
            Admission::Normal => true,
        }
    }

    /// Whether a request of this urgency and size would start at once, by preempting another. A limit that the operator
    /// has set counts preempted requests too.
    pub(crate) fn would_preempt_for(&self, now: Mono, urgency: u8, tokens: u64) -> bool {
        // SGLang preempts only for a slot. If it lacks memory too, it preempts further requests of any class.
        if self.lacks_memory(tokens) || self.batch_size() < self.load.max_sessions {
            return false;
        }
        let outranked = self.preemption.outranked_by(urgency);
        let Work { responses, cancelled, .. } = self.work();
        let staying = responses.saturating_add(cancelled).saturating_sub(outranked);
        let has_session = self.free_sessions() > 0 || self.has_default_limit && staying < self.load.max_sessions;
        // Require fewer waiting requests than preemptible ones. A longer queue means that the engine lacks a resource
        // that preemption does not free.
        self.queue.waiting(self.silence.unanswered()) < outranked && has_session && !self.is_backed_off(now)
    }

    /// Whether the endpoint is either generating tokens or idle, according to its reports.
    pub(crate) fn makes_progress(&self) -> bool {
        self.quiet_since.is_none() || self.load.requests() == 0 && self.silence.unanswered() == 0
    }

    pub(super) fn own_work(&self) -> Work {
        Work {
            prefill_tokens: u32::try_from(self.prompts.tokens()).unwrap_or(u32::MAX),
            prefills: self.prefills,
            responses: self.responses,
            cancelled: self.cancelled.len() as u32,
            ..Work::default()
        }
    }

    /// This gateway's work on the endpoint, as it is reported to other gateways.
    pub(crate) fn shared_work(&self, now: Mono) -> Work {
        let young_tokens = u32::try_from(self.young.tokens).unwrap_or(u32::MAX);
        let least_urgency = self.young.by_urgency.keys().next().copied();
        Work { young_tokens, least_urgency, turns: self.shared_turns(now), ..self.own_work() }
    }

    /// The number of young tokens (cached tokens that are protected from eviction) that other gateways have on this
    /// endpoint. Returns 0 if any of those tokens belong to a class that is less urgent than `urgency`.
    #[inline]
    pub(crate) fn young_tokens_of_peers(&self, urgency: u8) -> u64 {
        let Work { young_tokens, least_urgency, .. } = self.peer_work;
        if least_urgency.is_some_and(|least| least < urgency) { 0 } else { young_tokens.into() }
    }

    /// The work of all gateways together.
    #[inline]
    pub fn work(&self) -> Work {
        self.own_work().plus(&self.peer_work)
    }

    pub(crate) fn set_peer_work(&mut self, now: Mono, gateway: &NodeName, work: Work) {
        let is_empty = work == Work::default();
        let previous = if is_empty { self.peers.remove(gateway) } else { self.peers.insert(gateway.clone(), work) };
        let previous = previous.unwrap_or_default();
        if previous != work {
            self.record_ended(previous.responses.saturating_sub(work.responses));
            self.peer_work = Work::sum(self.peers.values().copied());
            self.turns.set_of_peers(now, self.peer_work.turns);
            self.turns.adopt_recovery(now, work.turns);
        }
    }

    pub(crate) fn record_ended(&mut self, responses: u32) {
        self.ended_responses = self.ended_responses.saturating_add(responses);
        if responses > 0 {
            self.lease_backoff_until = Mono(0);
        }
    }

    /// The uncached prompt tokens that all gateways have queued on this endpoint.
    pub(crate) fn queued_tokens(&self) -> u64 {
        self.work().prefill_tokens.into()
    }

    /// The uncached prompt tokens that other gateways have queued on this endpoint.
    pub(crate) fn peer_tokens(&self) -> u64 {
        self.peer_work.prefill_tokens.into()
    }

    /// The time until the prompts of all gateways are computed, in microseconds.
    #[inline]
    pub(crate) fn queue_us(&self, now: Mono) -> u64 {
        if let Some(step) = self.shared_step {
            return step
                .queue_us(now, self.queued_tokens(), self.pace.own_us, self.prompts.busy_us(now))
                .min(MAX_QUEUE_US);
        }
        let of_peers = self.peer_tokens() * self.pace.own_us;
        self.prompts.remaining_us(now, &self.pace).saturating_add(of_peers).min(MAX_QUEUE_US)
    }

    #[inline(always)]
    pub fn quote<'a>(
        &self,
        (now, weights): (Mono, &'a Weights),
        Terms { work, suspicions, path_us, lockstep, .. }: Terms,
        demand: &RequestProfile,
        leaves_session: bool,
    ) -> Quote<'a> {
        let pace_us = self.pace.own_us;
        let batch_size = self.batch_size();
        let backlog_us = self.queue.backlog_us(self.silence.unanswered(), batch_size) as f64 * self.speed.slowdown();
        Quote {
            weights,
            work,
            queue_us: self.queue_us(now),
            pace_us,
            usual_pace_us: self.pace.usual_us,
            backlog_us: (backlog_us as u64).min(MAX_QUEUE_US),
            responses: u64::from(batch_size) + u64::from(self.expected) + u64::from(self.failed_responses) + 1,
            context_tokens: self.context_tokens(),
            young_percent: (100.0 * self.young_share().min(2.0)) as u32,
            slowdown: self.speed.slowdown(),
            slow_us: self.speed.if_slow().map_or(0, |times| cost::slow_us(times, demand.max_output_tokens)),
            pause_us: self.speed.pause_cost_us,
            adapter_us: self.adapters.cost_us(now, demand, self.load.token_time_ms),
            leaves_session,
            slows_streams: false,
            has_faulty_nic: self.nic_is_down.is_some(),
            suspicions,
            path_us,
            lockstep,
        }
    }

    /// The KV memory in use, in tokens. Returns 0 if no request is running, because the last report may still count the
    /// memory of responses that have ended since.
    #[inline]
    fn context_tokens(&self) -> u64 {
        let Load { kv_tokens, kv_tokens_free, .. } = self.load;
        let used = kv_tokens.saturating_sub(kv_tokens_free).saturating_add(self.unreported_tokens).min(kv_tokens);
        if self.batch_size() == 0 { 0 } else { used }
    }

    /// The number of sessions in use. This is the higher of two counts: the requests in the engine's last report minus
    /// those that have ended since, and the requests that the gateways have in flight.
    pub fn batch_size(&self) -> u32 {
        let work = self.work();
        let ended = self.ended_responses.min(self.reported_responses).saturating_add(self.ended_checks);
        // Use the number of requests that bypass the gateways as a floor, because those requests are still running.
        // Subtracting `ended` can go too far, since the report may not have included every request that has ended.
        let others = self.others_before.min(self.load.requests());
        self.load.requests().saturating_sub(ended).max(others).max(work.responses).saturating_add(work.cancelled)
    }

    #[inline]
    pub(crate) fn free_sessions(&self) -> u32 {
        let Work { responses, cancelled, .. } = self.work();
        let in_batch = responses.saturating_add(cancelled).saturating_sub(self.adapters.blocked_requests());
        let used = if self.has_default_limit { in_batch } else { self.batch_size() };
        if self.load.max_sessions == 0 { u32::MAX } else { self.load.max_sessions.saturating_sub(used) }
    }

    /// Whether the endpoint's agent may refuse a lease for lack of KV memory, until a running request has freed some.
    pub(crate) fn is_short_of_leases(&self, demand: &RequestProfile) -> bool {
        self.has_agent && self.load.kv_tokens_free < demand.tokens.min(self.load.kv_tokens) && self.batch_size() > 0
    }

    /// Whether the endpoint has no slot for a reason that agents cannot see: a backoff, or cancelled requests.
    pub(crate) fn is_unavailable_to_agents(&self, now: Mono) -> bool {
        self.is_backed_off(now) || self.work().cancelled > 0 && self.free_sessions() == 0
    }

    /// Clears what was learned about the endpoint, after its engine has restarted or lost its state.
    pub(super) fn reset(&mut self) {
        self.forget_prefixes();
        (self.pace, self.offload, self.hit_alignment, self.error_rate) = Default::default();
        self.fetches = Fetches::default();
        self.silence.clear();
    }

    /// Whether this gateway has no request in flight on this endpoint.
    pub fn is_idle(&self) -> bool {
        self.prompts.is_empty() && (self.prefills, self.responses) == (0, 0)
    }
}
