//! One data-parallel rank: its reported load, and what gateways have sent there since.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::EngineId;
use super::cache_misses::Misses;
use super::pace::Pace;
use super::prompts::Prompts;
use super::silence::Silence;
use super::token_time::TokenTime;
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::routing::cost::{self, Quote};
use crate::cores::routing::prefix::PrefixIndex;
use crate::cores::routing::{Blocks, Demand};
use crate::engines::{Load, State};

/// The cap on an endpoint's queue time, which keeps sums of costs far from overflowing.
const MAX_QUEUE_US: u64 = 1 << 50;

/// The work that one gateway has in flight on an endpoint. The serialized names are those of the 0.2 mesh protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Work {
    /// Uncached prompt tokens that the endpoint has yet to compute.
    #[serde(rename = "tokens")]
    pub(super) prefill_tokens: u32,
    /// Prefill legs whose requests are not counted on a decode endpoint yet.
    #[serde(rename = "computing")]
    pub(super) prefills: u32,
    /// Responses that the endpoint is generating.
    #[serde(rename = "answering")]
    pub(super) responses: u32,
    /// Slots that cancelled requests still hold.
    pub(super) cancelled: u32,
}

impl Work {
    pub(super) fn plus(self, other: &Self) -> Self {
        Self {
            prefill_tokens: self.prefill_tokens.saturating_add(other.prefill_tokens),
            prefills: self.prefills.saturating_add(other.prefills),
            responses: self.responses.saturating_add(other.responses),
            cancelled: self.cancelled.saturating_add(other.cancelled),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Endpoint {
    /// The rank in the whole deployment; `None` if the engine reports no ranks.
    pub(super) global_rank: Option<u32>,
    pub(super) state: State,
    pub(super) load: Load,
    /// An agent grants the endpoint's leases, and learns that a response has ended only by polling.
    pub(super) has_agent: bool,
    pub(super) token_time: TokenTime,
    /// The token time divided by the median of the endpoint's peers; `None` if either is unknown.
    pub(super) slowdown: Option<f64>,
    /// The time at which `slowdown` rose above the threshold.
    pub(super) slow_since: Option<Mono>,
    pub(super) is_slow: bool,
    /// The cost that a fault of the endpoint's NIC adds to a KV transfer, in microseconds.
    #[serde(default)]
    pub(super) nic_us: u64,
    /// The endpoint has just generated tokens, or does not report whether it has.
    pub(super) is_generating: bool,
    pub(super) silence: Silence,
    /// The time since which the endpoint has reported no requests.
    pub(super) idle_since: Option<Mono>,
    /// The end of the backoff after an overload response or a refused lease.
    pub(super) backoff_until: Option<Mono>,
    /// The number of overload backoffs since the last success.
    pub(super) backoffs: u32,
    pub(super) prompts: Prompts,
    /// See [`Work`].
    pub(super) prefills: u32,
    pub(super) responses: u32,
    /// Responses that began after the last load report.
    pub(super) unreported_responses: u32,
    /// `responses` at the time of the last load report.
    pub(super) reported_responses: u32,
    /// Responses that have ended since the last load report.
    pub(super) ended_responses: u32,
    /// For each cancelled request: the time of cancellation, and the prefill engine that may still write to its slot.
    pub(super) cancelled: Vec<(Mono, EngineId)>,
    peers: BTreeMap<NodeName, Work>,
    /// The sum of `peers`.
    peer_work: Work,
    pub(super) prefixes: PrefixIndex,
    pub(super) misses: Misses,
    /// Model tokens per token of the prefix index; `None` until measured.
    pub(super) token_ratio: Option<f64>,
    pub(super) pace: Pace,
    /// The sequence number of the last choice that selected this endpoint.
    pub(super) last_chosen: u64,
}

impl Endpoint {
    pub(super) fn is_backing_off(&self, now: Mono) -> bool {
        self.backoff_until.is_some_and(|until| until > now)
    }

    pub(super) fn own_work(&self) -> Work {
        Work {
            prefill_tokens: u32::try_from(self.prompts.tokens()).unwrap_or(u32::MAX),
            prefills: self.prefills,
            responses: self.responses,
            cancelled: self.cancelled.len() as u32,
        }
    }

    /// The work of all gateways together.
    pub(super) fn work(&self) -> Work {
        self.own_work().plus(&self.peer_work)
    }

    pub(super) fn set_peer_work(&mut self, gateway: &NodeName, work: Work) {
        let is_empty = work == Work::default();
        let previous = if is_empty { self.peers.remove(gateway) } else { self.peers.insert(gateway.clone(), work) };
        if previous.unwrap_or_default() != work {
            self.peer_work = self.peers.values().fold(Work::default(), Work::plus);
        }
    }

    /// The uncached prompt tokens that all gateways have queued on this endpoint.
    pub(super) fn queued_tokens(&self) -> u64 {
        self.work().prefill_tokens.into()
    }

    /// The uncached prompt tokens that other gateways have queued on this endpoint.
    pub(super) fn peer_tokens(&self) -> u64 {
        self.peer_work.prefill_tokens.into()
    }

    pub(super) fn cached_tokens(&self, demand: &Demand) -> u64 {
        demand.tokens_of_blocks(self.prefixes.matching(&demand.blocks))
    }

    #[inline]
    pub(super) fn quote(&self, now: Mono, work: cost::Work, leaves_session: bool) -> Quote {
        let pace_us = self.pace.own_us;
        let queue_us = self.prompts.remaining_us(now, pace_us).saturating_add(self.peer_tokens() * pace_us);
        Quote {
            work,
            // Slow start: double the queue time of a new endpoint. It has no load, and would otherwise get every
            // request of a burst.
            queue_us: queue_us.min(MAX_QUEUE_US) << u8::from(self.pace.is_warming_up()),
            pace_us,
            usual_pace_us: self.pace.usual_us,
            responses: u64::from(self.batch_size()) + 1,
            slowdown: self.slowdown.unwrap_or(1.0),
            leaves_session,
            nic_us: self.nic_us,
        }
    }

    /// The sessions in use. The engine's count may be half a second old, so the gateways' count applies if it is
    /// higher.
    pub(super) fn requests(&self) -> u32 {
        if !self.has_agent {
            return self.batch_size();
        }
        let work = self.work();
        self.load.requests().max(work.responses).saturating_add(work.cancelled)
    }

    /// The requests that a new one would share the batch with. Excludes those that have ended since the last report, so
    /// that a conversation's finished turn does not count as load and push the next turn away from its cache.
    pub(super) fn batch_size(&self) -> u32 {
        let (work, ended) = (self.work(), self.ended_responses.min(self.reported_responses));
        self.load.requests().saturating_sub(ended).max(work.responses).saturating_add(work.cancelled)
    }

    pub(super) fn free_sessions(&self) -> u32 {
        if self.load.max_sessions == 0 { u32::MAX } else { self.load.max_sessions.saturating_sub(self.requests()) }
    }

    /// The number of sessions that both the gateway and the endpoint's agent, if any, count as free.
    pub(super) fn confirmed_free_sessions(&self, tokens: u64) -> u32 {
        if self.is_full(tokens) {
            return 0;
        }
        if !self.has_agent {
            return self.free_sessions();
        }
        let agents_count = self.load.requests().saturating_add(self.unreported_responses.min(self.responses));
        self.free_sessions().saturating_sub(agents_count.saturating_sub(self.requests()))
    }

    /// Whether a prompt with this many tokens would have to wait on this endpoint.
    pub(super) fn is_full(&self, tokens: u64) -> bool {
        let (load, requests) = (&self.load, self.requests());
        // Waiting for KV space helps only if the prompt can ever fit, and some request is running that will free space.
        // Otherwise send the prompt, and let the engine decide.
        let lacks_kv = load.kv_tokens_free < tokens && tokens <= load.kv_tokens && requests > 0;
        (load.max_sessions > 0 && requests >= load.max_sessions) || lacks_kv
    }

    /// Whether the endpoint is full while cancelled requests hold slots, which agents cannot see.
    pub(super) fn is_blocked_by_cancelled(&self) -> bool {
        self.work().cancelled > 0 && self.free_sessions() == 0
    }

    /// The size of the KV cache, in tokens of the prefix index.
    pub(super) fn kv_capacity(&self) -> u64 {
        if self.load.kv_tokens == 0 {
            u64::MAX
        } else {
            (self.load.kv_tokens as f64 / self.token_ratio.unwrap_or(1.0)) as u64
        }
    }

    pub(super) fn remember_prompt(&mut self, blocks: &Blocks) {
        self.prefixes.insert(blocks, self.kv_capacity());
    }

    /// Clears what was learned about the endpoint, after its engine has restarted or lost its state.
    pub(super) fn reset(&mut self) {
        self.prefixes.clear();
        self.pace = Pace::default();
        self.silence.clear();
    }

    /// Whether this gateway has no request in flight on this endpoint.
    pub(super) fn is_idle(&self) -> bool {
        self.prompts.is_empty() && (self.prefills, self.responses) == (0, 0)
    }
}
