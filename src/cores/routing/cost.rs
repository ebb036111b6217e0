//! The cost of serving a request on one endpoint. Among those with the best verdict, the lowest cost wins.
//!
//! The weights were tuned on the parts of Mooncake's conversation trace that the published comparison does not use.
//! They are not sensitive: in a queueing model of that comparison, halving or doubling any one changed the mean time to
//! first token by under 3 %.

use std::fmt;

/// The extra cost of a computed token, as a multiple of its time: it delays later prompts and evicts cached ones.
const CACHE_WEIGHT: u64 = 4;
/// The cost of each response in the batch, in microseconds.
const RESPONSE_US: f64 = 20_000.0;
/// An engine computes this many prompt tokens beside a decode step without making the step much longer.
const UNNOTICED_TOKENS: u64 = 256;
/// The cost of moving a session to another endpoint, in microseconds. Bounds the extra load that affinity accepts.
const SESSION_US: u64 = 300_000;
/// The cost of a faulty NIC, and of each other reason for doubt, in microseconds. It is a cost rather than a ban,
/// because such an endpoint still beats a long queue, or computing a long cached prompt again.
const DOUBT_US: u64 = 1_000_000;
/// The wait inside a full engine counts this many times, because the request also delays those that come after it.
const BACKLOG_WEIGHT: u64 = 2;
/// A response is expected to have this many tokens, within the client's limit.
pub(super) const EXPECTED_TOKENS: u64 = 256;
/// The fixed time of a second call and a KV transfer, in microseconds.
pub(super) const SPLIT_US: u64 = 20_000;

/// The work that an endpoint would do for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// Compute the prompt.
    Prefill,
    /// Fetch the KV cache over a path that takes this long per token, and generate the response.
    Decode { transfer_us: u64 },
    /// Prefill and decode, on an aggregated engine.
    Aggregated,
    /// Prefill and decode, on a decode engine. This stalls the streams that disaggregation is meant to protect.
    Local,
}

impl Work {
    /// The share of a prompt's time that counts for each response that it stalls, in percent.
    fn stall_percent(self) -> u64 {
        match self {
            Self::Prefill | Self::Decode { .. } => 0,
            Self::Aggregated => 4,
            Self::Local => 100,
        }
    }
}

/// The time that a response loses on an endpoint with the first milliseconds per token instead of the second, in
/// microseconds.
pub(super) fn slow_us((own_ms, usual_ms): (f64, f64), max_tokens: Option<u64>) -> u64 {
    ((own_ms - usual_ms) * 1e3 * max_tokens.map_or(EXPECTED_TOKENS, |max| max.min(EXPECTED_TOKENS)) as f64).min(1e15)
        as u64
}

/// The inputs of the cost function for one endpoint, apart from the prompt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quote {
    pub(super) work: Work,
    /// The time until the endpoint has computed its queued prompts, in microseconds.
    pub(super) queue_us: u64,
    /// The endpoint's time per prompt token, in microseconds.
    pub(super) pace_us: u64,
    /// The median time per prompt token of all endpoints with the same model, in microseconds.
    pub(super) usual_pace_us: u64,
    /// The further time for which a request would wait inside the endpoint, in microseconds.
    pub(super) backlog_us: u64,
    /// The responses that the endpoint would be generating, this one included.
    pub(super) responses: u64,
    /// The endpoint's time per output token, divided by the median of its peers.
    pub(super) slowdown: f64,
    /// See [`slow_us`]; 0 unless the endpoint counts as slow.
    pub(super) slow_us: u64,
    /// The request belongs to a session on another endpoint.
    pub(super) leaves_session: bool,
    pub(super) has_faulty_nic: bool,
    /// The number of these that apply: a slow path, a lost agent, and a sibling rank that has failed the request.
    pub(super) doubts: u64,
}

/// The terms of a cost, in microseconds. Those that do not apply to the [`Work`] are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Waiting for earlier prompts.
    queue: u64,
    /// Computing the tokens that are not cached.
    compute: u64,
    /// See [`CACHE_WEIGHT`].
    cache: u64,
    /// Stalling the running responses while the prompt is computed.
    stall: u64,
    /// Fetching the KV cache of the tokens that are not cached.
    transfer: u64,
    /// Sharing the batch.
    batch: u64,
    /// See [`SESSION_US`].
    session: u64,
    /// Waiting for a place in the batch.
    backlog: u64,
    /// Generating the response on a slow endpoint.
    slow: u64,
    /// See [`DOUBT_US`].
    nic: u64,
    doubt: u64,
}

impl Quote {
    /// The cost of a prompt with this many uncached tokens. No product overflows: a body has at most 2^35 tokens, and a
    /// token takes at most a second.
    #[inline]
    pub(super) fn cost(&self, uncached_tokens: u64) -> Cost {
        let common = Cost {
            session: if self.leaves_session { SESSION_US } else { 0 },
            backlog: self.backlog_us * BACKLOG_WEIGHT,
            doubt: self.doubts * DOUBT_US,
            ..Cost::default()
        };
        let (nic, slow) = (u64::from(self.has_faulty_nic) * DOUBT_US, self.slow_us);
        let batch = || (self.responses as f64 * self.slowdown * RESPONSE_US).min(1e15) as u64;
        let prompt = || Cost {
            queue: self.queue_us,
            compute: uncached_tokens * self.pace_us,
            cache: uncached_tokens * self.usual_pace_us * CACHE_WEIGHT,
            ..common
        };
        match self.work {
            Work::Prefill => Cost { nic, ..prompt() },
            Work::Decode { transfer_us } => {
                Cost { transfer: uncached_tokens * transfer_us, batch: batch(), slow, nic, ..common }
            }
            Work::Aggregated | Work::Local => {
                let stalled_us = uncached_tokens.saturating_sub(UNNOTICED_TOKENS) * self.pace_us;
                let stall = stalled_us.saturating_mul(self.responses * self.work.stall_percent()) / 100;
                Cost { stall, batch: batch(), slow, ..prompt() }
            }
        }
    }

    /// The most that one cached token saves, in microseconds. At least 1.
    #[inline]
    pub(super) fn max_saving_us(&self) -> u64 {
        let stall = (self.pace_us * self.responses * self.work.stall_percent()).div_ceil(100);
        match self.work {
            Work::Decode { transfer_us } => transfer_us.max(1),
            Work::Prefill | Work::Aggregated | Work::Local => self.pace_us + self.usual_pace_us * CACHE_WEIGHT + stall,
        }
    }
}

impl Cost {
    #[inline]
    pub(super) fn total_us(&self) -> u64 {
        self.handicap_us() + self.compute + self.cache + self.stall + self.transfer + self.session
    }

    /// The part that no cached prefix lowers: other requests, and the endpoint's faults.
    #[inline]
    pub(super) fn handicap_us(&self) -> u64 {
        self.queue + self.backlog + self.batch + self.slow + self.nic + self.doubt
    }

    pub(super) fn has_penalty(&self) -> bool {
        self.slow + self.doubt > 0
    }

    /// The part that is the request's own time until its first token.
    pub(super) fn delay_us(&self) -> u64 {
        self.queue + self.backlog / BACKLOG_WEIGHT + self.compute + self.transfer
    }
}

/// Formats a cost like `520 ms = compute 100 + cache 400 + batch 20`. Terms below half a millisecond are left out.
impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, compute, cache, stall, transfer, batch, session, backlog, slow, nic, doubt } = *self;
        let terms = [
            ("queue ", queue),
            ("backlog ", backlog),
            ("compute ", compute),
            ("cache ", cache),
            ("stall ", stall),
            ("transfer ", transfer),
            ("batch ", batch),
            ("slow ", slow),
            ("session ", session),
            ("NIC ", nic),
            ("doubt ", doubt),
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

    const BUSY: Quote = Quote {
        work: Work::Prefill,
        queue_us: 70_000,
        pace_us: 200,
        usual_pace_us: 100,
        responses: 5,
        slowdown: 1.5,
        leaves_session: false,
        backlog_us: 0,
        slow_us: 0,
        has_faulty_nic: false,
        doubts: 0,
    };

    #[test]
    fn each_kind_of_work_has_its_own_terms() {
        let text = |work| Quote { work, ..BUSY }.cost(1_256).to_string();
        assert_eq!(text(Work::Prefill), "823 ms = queue 70 + compute 251 + cache 502");
        assert_eq!(text(Work::Decode { transfer_us: 4 }), "155 ms = transfer 5 + batch 150");
        assert_eq!(text(Work::Aggregated), "1013 ms = queue 70 + compute 251 + cache 502 + stall 40 + batch 150");
        assert_eq!(text(Work::Local), "1973 ms = queue 70 + compute 251 + cache 502 + stall 1000 + batch 150");
        assert_eq!(Quote { queue_us: 0, ..BUSY }.cost(0).to_string(), "0 ms");
        assert_eq!(Quote { queue_us: 0, leaves_session: true, ..BUSY }.cost(0).to_string(), "300 ms = session 300");
    }

    proptest! {
        /// The search relies on this bound to skip endpoints.
        #[test]
        fn cached_tokens_never_save_more_than_the_bound(
            work in prop::sample::select(vec![
                Work::Prefill, Work::Decode { transfer_us: 7 }, Work::Aggregated, Work::Local,
            ]),
            (pace_us, usual_pace_us, responses) in (1..5_000_u64, 1..5_000_u64, 1..600_u64),
            (uncached, cached) in (0..100_000_u64, 0..100_000_u64),
        ) {
            let quote = Quote { work, pace_us, usual_pace_us, responses, ..BUSY };
            let saved = quote.cost(uncached + cached).total_us() - quote.cost(uncached).total_us();
            prop_assert!(saved <= cached * quote.max_saving_us());
        }
    }
}
