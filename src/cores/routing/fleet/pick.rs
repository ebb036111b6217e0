//! The result of a search, and its explanation.

use std::fmt::Write as _;

use super::affinity::PrefixUse;
use super::search::Tier;
use super::target::Purpose;
use super::{Endpoint, EndpointId, Engine, Fleet, Target};
use crate::base::core::Mono;
use crate::cores::routing::cost::Cost;
use crate::cores::routing::{Demand, Policy};
use crate::engines::connector::Rank;

/// The best candidate, with the numbers that decided.
pub(in crate::cores::routing) struct Pick<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) now: Mono,
    pub(super) engine: &'a Engine,
    pub(super) endpoint: &'a Endpoint,
    pub(super) id: EndpointId,
    pub(super) purpose: Purpose,
    pub(super) policy: Policy,
    pub(super) tier: Tier,
    pub(super) cost: Cost,
    pub(super) cached_tokens: u64,
    pub(super) last_cached_block: Option<u64>,
    pub(super) prefix_use: Option<PrefixUse>,
    pub(super) is_in_session: bool,
    pub(super) candidates: u32,
}

impl Pick<'_> {
    pub(in crate::cores::routing) fn target(&self, demand: &Demand) -> Target {
        let (index, count) = (self.id.rank.into(), self.engine.endpoints.len() as u32);
        let rank = self.endpoint.global_rank.filter(|_| self.engine.obeys_rank(demand));
        let prefix_use = self.last_cached_block.and_then(|block| self.endpoint.prefixes.last_use(block));
        Target {
            endpoint: self.id,
            rank: rank.map(|id| Rank { index, id, count }),
            engine: self.engine.contact.clone(),
            uncached_tokens: demand.tokens - self.cached_tokens,
            choice: self.fleet.choices + 1,
            prefix_use: prefix_use.filter(|number| !self.endpoint.prompts.is_pending(*number)),
        }
    }

    /// Whether the router had more than one endpoint to choose from.
    pub(in crate::cores::routing) fn has_alternatives(&self) -> bool {
        self.candidates > 1 || self.engine.endpoints.len() > 1
    }

    /// The reason for choosing this endpoint, for `explain`.
    pub(in crate::cores::routing) fn explain(&self, demand: &Demand) -> String {
        let (endpoint, count, mut text) = (self.endpoint, self.candidates, String::with_capacity(160));
        // Writing to a string cannot fail.
        let _ = match endpoint.global_rank.filter(|_| self.engine.endpoints.len() > 1) {
            Some(rank) if self.engine.obeys_rank(demand) => write!(text, "rank {rank}, "),
            Some(_) => write!(text, "the engine picks the rank on this route; "),
            None => Ok(()),
        };
        let _ = match self.policy {
            Policy::RoundRobin => write!(text, "round robin among {count}"),
            Policy::Random => write!(text, "random among {count}"),
            Policy::Seam => self.write_cost(demand, &mut text),
        };
        if let Some(ms) = endpoint.load.token_time_ms.filter(|_| self.purpose != Purpose::Prefill) {
            let _ = write!(text, ", {ms} ms per token");
        }
        let is_stored_here = self.fleet.affinity.storing_engine(demand) == Some(self.engine.id);
        for (applies, remark) in [
            (is_stored_here, "; it has the previous response"),
            (self.is_in_session, "; it has the session"),
            (
                matches!(self.prefix_use, Some(PrefixUse::Spread { .. })),
                "; chosen to spread a hot prefix, which is computed here too",
            ),
            (self.tier.is_degraded, "; it is degraded, and no healthy one could take the request"),
        ] {
            text.push_str(if applies { remark } else { "" });
        }
        if self.policy == Policy::Seam {
            if endpoint.nic_us > 0
                && self.purpose != Purpose::Aggregated
                && let Some(fault) = self.engine.status.nic_fault(self.id.rank)
            {
                let _ = write!(text, "; its NIC {}", fault.text);
            }
            self.fleet.describe_avoided(self.now, demand, self.purpose, self.id, &mut text);
        }
        text
    }

    fn write_cost(&self, demand: &Demand, text: &mut String) -> std::fmt::Result {
        let endpoint = self.endpoint;
        write!(text, "lowest cost of {}: {}, with ", self.candidates, self.cost)?;
        if self.purpose != Purpose::Prefill {
            write!(text, "{} requests, ", endpoint.batch_size())?;
        }
        if !matches!(self.purpose, Purpose::Decode { .. }) {
            write!(
                text,
                "{} tokens queued at {} a second, ",
                endpoint.queued_tokens(),
                1_000_000 / endpoint.pace.own_us
            )?;
        }
        write!(text, "{} of {} cached", self.cached_tokens, demand.tokens)
    }
}
