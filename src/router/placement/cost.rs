//! The cost of serving a request on one endpoint. Among the endpoints with the best verdict, the lowest cost wins.

use std::fmt;

use super::weights::Weights;

/// The number of prompt tokens that an engine can compute along with a decode step without making the step much longer.
/// These tokens do not count as stalling the running responses.
pub(crate) const UNNOTICED_TOKENS: u64 = 256;
/// The cost of a faulty NIC, and of each other reason for doubt, in microseconds. It is a cost rather than a ban,
/// because such an endpoint still beats a long queue, or computing a long cached prompt again.
pub(crate) const SUSPICION_US: u64 = 1_000_000;
/// The factor by which the wait inside a full engine is multiplied, because the request also delays those that come
/// after it.
const BACKLOG_WEIGHT: u64 = 2;
/// The number of output tokens that a response is assumed to have, unless the client's limit is lower.
pub(crate) const EXPECTED_TOKENS: u64 = 256;
/// The fixed overhead of splitting a request, which needs a second call and a KV transfer, in microseconds.
pub(crate) const SPLIT_US: u64 = 20_000;

/// The work that an endpoint would do for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Compute the prompt.
    Prefill,
    /// Fetch the KV cache, and generate the response. A token takes `usual_us` on a usual path, and `penalty_us` more
    /// on this one. `takes_headroom` is set if the request could tolerate a gray path, but would use capacity that
    /// strict requests need.
    Decode { usual_us: u64, penalty_us: u64, takes_headroom: bool },
    /// Prefill and decode, on an aggregated engine.
    Aggregated,
    /// Prefill and decode, on a decode engine. This stalls the streams that disaggregation is meant to protect.
    Local,
}

impl Work {
    /// The percentage of a prompt's prefill time that is charged for each response that the prompt stalls.
    fn stall_percent(self) -> u64 {
        match self {
            Self::Prefill | Self::Decode { .. } => 0,
            Self::Aggregated => 4,
            Self::Local => 100,
        }
    }
}

/// The extra time that a response takes at `own_ms` per token instead of `usual_ms`, in microseconds.
pub(crate) fn slow_us((own_ms, usual_ms): (f64, f64), max_tokens: Option<u64>) -> u64 {
    ((own_ms - usual_ms) * 1e3 * max_tokens.map_or(EXPECTED_TOKENS, |max| max.min(EXPECTED_TOKENS)) as f64).min(1e15)
        as u64
}

/// The part of a prompt that an endpoint has cached.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hits {
    pub tokens: u64,
    /// The part of `tokens` that is not in the GPU.
    pub(crate) offloaded: u64,
}

/// The inputs of the cost function that all ranks of an engine share.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    pub work: Work,
    pub(crate) suspicions: u64,
    pub(crate) path_us: u64,
    /// The KV path may cost more for some of the ranks.
    pub(super) differs_by_rank: bool,
    pub lockstep: Lockstep,
}

/// The combined load of ranks that run in lockstep; zero for independent ranks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lockstep {
    /// The number of responses that a prompt on any of the ranks would stall, including the request's own.
    pub(super) responses: u64,
    /// The time until all the ranks have computed their prompts, in microseconds.
    pub(super) queue_us: u64,
}

/// The inputs of the cost function for one endpoint, apart from the prompt.
#[derive(Clone, Copy, Debug)]
pub struct Quote<'a> {
    pub weights: &'a Weights,
    pub work: Work,
    /// The time until the endpoint has computed its queued prompts, in microseconds.
    pub(crate) queue_us: u64,
    /// The endpoint's time per prompt token, in microseconds.
    pub(crate) pace_us: u64,
    /// The median time per prompt token of all endpoints with the same model, in microseconds.
    pub(crate) usual_pace_us: u64,
    /// The further time for which a request would wait inside the endpoint, in microseconds.
    pub(crate) backlog_us: u64,
    /// The responses that the endpoint would be generating, this one included.
    pub responses: u64,
    /// The KV memory that its requests use, in tokens.
    pub context_tokens: u64,
    /// The share of the endpoint's cache that young (recently used) tokens fill, in percent. It is capped at 200.
    pub(crate) young_percent: u32,
    /// The endpoint's time per output token, divided by the median of its peers.
    pub slowdown: f64,
    /// See [`slow_us`]; 0 unless the endpoint counts as slow.
    pub(crate) slow_us: u64,
    /// The expected wait for the endpoint's pauses, in microseconds.
    pub(crate) pause_us: u64,
    /// The cost of a slot for the request's adapter, in microseconds.
    pub(crate) adapter_us: u64,
    /// The request belongs to a session on another endpoint.
    pub(crate) leaves_session: bool,
    /// The request is less urgent than streams on the endpoint that have no time to spare.
    pub(crate) slows_streams: bool,
    pub(crate) has_faulty_nic: bool,
    /// The number of reasons to doubt the endpoint. Each of these counts as one: a blamed host, a lost agent, and a
    /// sibling rank that has failed the request.
    pub(crate) suspicions: u64,
    /// The cost of a KV path that is suspect, gray or distant, in microseconds.
    pub(crate) path_us: u64,
    pub lockstep: Lockstep,
}

/// The terms of a cost, in microseconds. Those that do not apply to the [`Work`] are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Waiting for earlier prompts.
    queue: u64,
    /// Computing the tokens that are not cached.
    compute: u64,
    /// For a prompt, see [`Weights::cache_percent`]. A transfer has no weight: it pays its usual time once more,
    /// because it delays the others on its NICs.
    cache: u64,
    /// Pushing young tokens towards eviction.
    evict: u64,
    /// Loading the cached tokens that are not in the GPU.
    offload: u64,
    /// The cost of stalling the running responses while this prompt is computed, and of being stalled by prompts on
    /// ranks that run in lockstep with this one.
    stall: u64,
    /// Fetching the KV cache of the tokens that are not cached.
    transfer: u64,
    /// Taking a bad KV path, and waiting for the transfers ahead on it.
    path: u64,
    /// See [`Work::Decode`] and [`Quote::slows_streams`].
    headroom: u64,
    /// Sharing the batch.
    batch: u64,
    /// Reading the batch's KV memory in each decode step.
    context: u64,
    /// See [`Weights::session_us`].
    session: u64,
    /// Waiting for a place in the batch.
    backlog: u64,
    /// Waiting for an adapter slot, or keeping one from other adapters.
    adapter: u64,
    /// Generating the response on a slow endpoint.
    slow: u64,
    /// Waiting for a decode endpoint that keeps pausing.
    pauses: u64,
    /// See [`SUSPICION_US`].
    nic: u64,
    doubt: u64,
}

/// `percent` of a time, capped so that sums of costs cannot overflow.
#[inline]
fn weighted(us: u64, percent: u32) -> u64 {
    us.saturating_mul(percent.into()) / 100
}

impl Quote<'_> {
    /// The cost of a prompt of this many tokens. Multiplying a token count by a time per token cannot overflow here,
    /// because a body has at most 2^35 tokens, and a token takes at most a second.
    #[inline(always)]
    pub(super) fn cost(&self, tokens: u64, hits: Hits) -> Cost {
        let weights = self.weights;
        let uncached_tokens = tokens - hits.tokens;
        let common = Cost {
            session: if self.leaves_session { weights.session_us.into() } else { 0 },
            backlog: self.backlog_us * BACKLOG_WEIGHT,
            doubt: self.suspicions * SUSPICION_US,
            ..Cost::default()
        };
        let prompt = |cost| Cost {
            queue: self.queue_us,
            compute: uncached_tokens * self.pace_us,
            cache: weighted(uncached_tokens * self.usual_pace_us, weights.cache_percent),
            evict: weighted(uncached_tokens * self.usual_pace_us, self.evict_percent()),
            offload: weighted(hits.offloaded * self.pace_us, weights.offload_percent),
            ..cost
        };
        let response = |cost: Cost| Cost {
            batch: (self.responses as f64 * self.slowdown * f64::from(weights.batch_us)).min(1e15) as u64,
            context: weighted(self.context_tokens.saturating_mul(self.usual_pace_us), weights.context_percent),
            adapter: self.adapter_us,
            slow: self.slow_us,
            headroom: cost.headroom.max(u64::from(self.slows_streams) * SUSPICION_US),
            ..cost
        };
        let nic = u64::from(self.has_faulty_nic) * SUSPICION_US;
        match self.work {
            Work::Prefill => prompt(Cost { nic, path: self.path_us, ..common }),
            Work::Decode { usual_us, penalty_us, takes_headroom } => response(Cost {
                cache: uncached_tokens * usual_us,
                transfer: uncached_tokens * (usual_us + penalty_us),
                path: self.path_us,
                pauses: self.pause_us,
                headroom: if takes_headroom { SUSPICION_US } else { 0 },
                nic,
                ..common
            }),
            Work::Aggregated | Work::Local => {
                let stalled_us = uncached_tokens.saturating_sub(UNNOTICED_TOKENS) * self.pace_us;
                let stall = stalled_us.saturating_mul(self.stall_percent()) / 100 + self.lockstep.queue_us;
                prompt(response(Cost { stall, ..common }))
            }
        }
    }

    /// The percentage of a prompt's prefill time that is charged for all the responses that the prompt stalls.
    #[inline]
    fn stall_percent(&self) -> u64 {
        self.responses.max(self.lockstep.responses) * self.work.stall_percent()
    }

    /// The weight of the eviction cost. The more young tokens a cache holds, the more recently used are the tokens that
    /// it evicts. The share is cubed, so that the cost stays small until the cache is nearly full.
    #[inline]
    fn evict_percent(&self) -> u32 {
        self.weights.evict_percent.saturating_mul(self.young_percent.pow(3) / 10_000) / 100
    }

    /// The most that one cached token saves, in microseconds. At least 1.
    #[inline]
    pub(super) fn max_saving_us(&self) -> u64 {
        if let Work::Decode { usual_us, penalty_us, .. } = self.work {
            return (2 * usual_us + penalty_us).max(1);
        }
        let stall = (self.pace_us * self.stall_percent()).div_ceil(100);
        let share = |percent: u32| (self.usual_pace_us * u64::from(percent)).div_ceil(100);
        let evict = share(self.evict_percent());
        self.pace_us + share(self.weights.cache_percent) + evict + stall
    }
}

impl Cost {
    #[inline]
    pub(crate) fn total_us(&self) -> u64 {
        let prompt = self.compute + self.cache + self.evict + self.offload + self.stall + self.transfer;
        self.handicap_us() + prompt + self.session + self.adapter + self.headroom
    }

    /// The part of the cost that a cached prefix cannot lower: the load of other requests, and the endpoint's faults.
    #[inline]
    pub(crate) fn handicap_us(&self) -> u64 {
        self.queue + self.backlog + self.batch + self.context + self.pauses + self.fault_us()
    }

    pub(crate) fn has_penalty(&self) -> bool {
        self.slow + self.doubt + self.path > 0
    }

    /// Whether the cost has no term for a fault, or for capacity that other classes need.
    pub(super) fn has_only_load(&self) -> bool {
        self.fault_us() + self.headroom == 0
    }

    /// The part of the cost that penalises gray failures.
    pub(crate) fn fault_us(&self) -> u64 {
        self.slow + self.doubt + self.nic + self.path
    }

    /// The part of the cost that depends on the KV path.
    pub(crate) fn path_us(&self) -> u64 {
        self.transfer + self.path
    }

    pub(crate) fn waive_path_penalty(&mut self) {
        self.path = 0;
    }

    pub(crate) fn stall_us(&self) -> u64 {
        self.stall
    }

    /// The part of the cost that estimates the request's own time to first token.
    pub(crate) fn delay_us(&self) -> u64 {
        self.queue + self.backlog / BACKLOG_WEIGHT + self.adapter + self.compute + self.offload + self.transfer
    }
}

/// Formats a cost like `520 ms = compute 100 + cache 400 + batch 20`. Terms below half a millisecond are left out.
impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let terms = [
            ("queue ", self.queue),
            ("backlog ", self.backlog),
            ("adapter ", self.adapter),
            ("compute ", self.compute),
            ("cache ", self.cache),
            ("evict ", self.evict),
            ("offload ", self.offload),
            ("stall ", self.stall),
            ("transfer ", self.transfer),
            ("path ", self.path),
            ("headroom ", self.headroom),
            ("batch ", self.batch),
            ("context ", self.context),
            ("slow ", self.slow),
            ("pauses ", self.pauses),
            ("session ", self.session),
            ("NIC ", self.nic),
            ("doubt ", self.doubt),
        ];
        let terms = terms.map(|(name, us)| (name, (us + 500) / 1_000));
        write!(f, "{} ms", terms.iter().map(|(_, ms)| ms).sum::<u64>())?;
        for (at, (name, ms)) in terms.iter().filter(|(_, ms)| *ms > 0).enumerate() {
            f.write_str(if at == 0 { " = " } else { " + " })?;
            f.write_str(name)?;
            ms.fmt(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BUSY: Quote<'_> = Quote {
        weights: &Weights::DEFAULT,
        context_tokens: 0,
        young_percent: 0,
        work: Work::Prefill,
        queue_us: 70_000,
        pace_us: 200,
        usual_pace_us: 100,
        responses: 5,
        slowdown: 1.5,
        leaves_session: false,
        slows_streams: false,
        backlog_us: 0,
        adapter_us: 0,
        slow_us: 0,
        pause_us: 0,
        has_faulty_nic: false,
        suspicions: 0,
        path_us: 0,
        lockstep: Lockstep { responses: 0, queue_us: 0 },
    };

    #[test]
    fn each_kind_of_work_has_its_own_terms() {
        let text = |work| Quote { work, ..BUSY }.cost(1_256, Hits::default()).to_string();
        assert_eq!(text(Work::Prefill), "823 ms = queue 70 + compute 251 + cache 502");
        assert_eq!(
            text(Work::Decode { usual_us: 4, penalty_us: 0, takes_headroom: false }),
            "160 ms = cache 5 + transfer 5 + batch 150"
        );
        assert_eq!(text(Work::Aggregated), "1013 ms = queue 70 + compute 251 + cache 502 + stall 40 + batch 150");
        assert_eq!(text(Work::Local), "1973 ms = queue 70 + compute 251 + cache 502 + stall 1000 + batch 150");
        assert_eq!(Quote { queue_us: 0, ..BUSY }.cost(0, Hits::default()).to_string(), "0 ms");
        assert_eq!(
            Quote { queue_us: 0, leaves_session: true, ..BUSY }.cost(0, Hits::default()).to_string(),
            "300 ms = session 300"
        );
    }

    #[test]
    fn memory_has_three_terms() {
        let quote = Quote { work: Work::Aggregated, queue_us: 0, context_tokens: 20_000, young_percent: 100, ..BUSY };
        assert_eq!(
            quote.cost(3_256, Hits { tokens: 3_000, offloaded: 1_000 }).to_string(),
            "504 ms = compute 51 + cache 102 + evict 51 + offload 50 + batch 150 + context 100"
        );
    }

    proptest! {
        /// The search relies on this bound to skip endpoints.
        #[test]
        fn cached_tokens_never_save_more_than_the_bound(
            work in prop::sample::select(vec![
                Work::Prefill, Work::Decode { usual_us: 4, penalty_us: 3, takes_headroom: false }, Work::Aggregated,
                Work::Local,
            ]),
            (pace_us, usual_pace_us, responses) in (1..5_000_u64, 1..5_000_u64, 1..600_u64),
            (uncached, cached) in (0..100_000_u64, 0..100_000_u64),
            young_percent in 0..200_u32,
            (cache_percent, evict_percent) in (0..10_000_u32, 0..10_000_u32),
        ) {
            let weights = &Weights { cache_percent, evict_percent, ..Weights::DEFAULT };
            let quote = Quote { weights, work, pace_us, usual_pace_us, responses, young_percent, ..BUSY };
            let cost = |tokens| quote.cost(uncached + cached, Hits { tokens, offloaded: 0 }).total_us();
            let saved = cost(0) - cost(cached);
            prop_assert!(saved <= cached * quote.max_saving_us());
        }
    }
}
