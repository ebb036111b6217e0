//! The result of a search, and its explanation.

use std::fmt::Write as _;

use seam_engines::connector::Rank;
use seam_types::model::Role;

use super::Placer;
use super::affinity::PrefixUse;
use super::cost::Cost;
use crate::engines::{Admission, Endpoint, EndpointId, EndpointName, Engine, Purpose, Target};
use crate::health::EndpointHealth;
use crate::paths::{Needs, Side, link_admits};
use crate::report::{EndpointFault, KnownFaults};
use crate::request::{RequestProfile, TOKEN_RATIOS};
use crate::rules::Policy;

/// The maximum number of avoided endpoints that one explanation names.
const MAX_NAMED: usize = 3;

/// A pick that no longer borrows from the fleet, so that the caller can change the fleet while holding it.
pub(crate) struct Choice {
    pub(crate) target: Target,
    pub(crate) purpose: Purpose,
    pub(super) prefix_use: Option<PrefixUse>,
    pub(crate) remembers_prompt: bool,
    /// The number of tokens before those that the endpoint has to compute.
    pub(crate) start: u64,
    /// The choice is for a slice of the prompt.
    pub(crate) is_slice: bool,
}

impl Choice {
    /// Makes this the choice for a further part of a prompt that placement has already recorded on the endpoint.
    pub(crate) fn continue_prompt(&mut self) {
        self.remembers_prompt = false;
        self.prefix_use = None;
        self.target.prefix_use = None;
    }
}

/// The reason for a pick.
#[derive(Default)]
pub(crate) struct Explanation {
    pub(crate) text: String,
    pub(crate) faults: KnownFaults,
}

/// The best candidate, with the numbers that decided the choice.
pub(crate) struct Pick<'a> {
    pub(super) placer: Placer<'a>,
    pub(crate) engine: &'a Engine,
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) id: EndpointId,
    pub(super) purpose: Purpose,
    pub(crate) policy: Policy,
    pub(crate) verdict: EndpointHealth,
    /// All endpoints with this verdict are full, so the request should wait.
    pub(crate) is_held: bool,
    pub(crate) cost: Cost,
    pub(super) cached_tokens: u64,
    pub(super) last_cached_block: Option<u64>,
    pub(super) prefix_use: Option<PrefixUse>,
    pub(super) is_in_session: bool,
    pub(super) candidates: u32,
}

impl Pick<'_> {
    pub(crate) fn choice(&self, demand: &RequestProfile) -> Choice {
        let index = self.id.rank.into();
        let count = self.engine.endpoints.len() as u32;
        let rank = if let Some(id) = self.endpoint.global_rank
            && self.engine.obeys_rank(demand)
        {
            Some(Rank { index, id, count })
        } else {
            None
        };
        let prefix_use = self.last_cached_block.and_then(|block| self.endpoint.prefixes.last_use(block));
        let target = Target {
            endpoint: self.id,
            rank,
            engine: self.engine.contact.clone(),
            is_failing: self.verdict.is_failing(),
            uncached_tokens: self.uncached_tokens(demand),
            choice: self.placer.history.choices + 1,
            prefix_use: prefix_use.filter(|number| !self.endpoint.prompts.is_pending(*number)),
        };
        // Assume that the prompt may fit unless it is too long even at the lowest plausible token ratio. Its size is
        // only an estimate, so the engine may accept a prompt that seems too long.
        let may_fit = demand.tokens as f64 * TOKEN_RATIOS.start() <= self.engine.max_model_len as f64;
        let is_cached_there = self.engine.obeys_rank(demand) && self.engine.keeps_prompts() && may_fit;
        let remembers_prompt = self.policy == Policy::Seam && is_cached_there && !demand.blocks.is_empty();
        Choice {
            target,
            purpose: self.purpose,
            prefix_use: self.prefix_use,
            remembers_prompt,
            start: self.cached_tokens,
            is_slice: false,
        }
    }

    pub(crate) fn uncached_tokens(&self, demand: &RequestProfile) -> u64 {
        demand.tokens - self.cached_tokens
    }

    /// The cost of this decode leg's path in excess of a usual path, in microseconds.
    pub(crate) fn path_excess_us(&self, demand: &RequestProfile) -> u64 {
        self.cost.path_us().saturating_sub(self.uncached_tokens(demand) * self.engine.usual_transfer_us())
    }

    pub(crate) fn has_slot(&self, admission: Admission) -> bool {
        self.endpoint.has_slot(self.placer.now, admission)
    }

    /// Whether the endpoint has a free session, but its agent has just refused a further lease.
    pub(crate) fn is_only_out_of_leases(&self, admission: Admission) -> bool {
        let rank = self.endpoint;
        let now = self.placer.now;
        rank.lease_backoff_until > now && rank.backoff_until <= now && rank.has_session(admission)
    }

    pub(crate) fn is_prefill(&self) -> bool {
        self.purpose == Purpose::Prefill
    }

    /// Whether the endpoint itself is failing, as opposed to its partners.
    pub(crate) fn is_own_fault(&self) -> bool {
        let Placer { now, health, .. } = self.placer;
        health.of_engine(now, self.engine).max(health.of_rank(now, (self.id, self.endpoint))).is_failing()
    }

    /// Whether the endpoint belongs to an aggregated engine.
    pub(crate) fn is_aggregated_only(&self) -> bool {
        self.engine.status.aggregated_only
    }

    /// Whether the router had more than one endpoint to choose from.
    pub(crate) fn has_alternatives(&self) -> bool {
        self.candidates > 1 || self.engine.endpoints.len() > 1
    }

    /// The reason for choosing this endpoint, for `explain`.
    pub(crate) fn explain(&self, demand: &RequestProfile, needs: Needs) -> Explanation {
        let endpoint = self.endpoint;
        let count = self.candidates;
        let mut text = String::with_capacity(160);
        let global_rank = if self.engine.endpoints.len() > 1 { endpoint.global_rank } else { None };
        // Writing to a string cannot fail.
        let _ = match global_rank {
            Some(rank) if self.engine.obeys_rank(demand) => write!(text, "rank {rank}, "),
            Some(_) => write!(text, "the engine picks the rank on this route; "),
            None => Ok(()),
        };
        let _ = match self.policy {
            Policy::RoundRobin => write!(text, "round robin among {count}"),
            Policy::Random => write!(text, "random among {count}"),
            Policy::Seam => self.write_cost(demand, &mut text),
        };
        if self.purpose != Purpose::Prefill
            && let Some(ms) = endpoint.load.token_time_ms
        {
            let _ = write!(text, ", {ms} ms per token");
        }
        let is_stored_here = self.placer.history.affinity.storing_engine(demand) == Some(self.engine.id);
        for (applies, remark) in [
            (is_stored_here, "; it has the previous response"),
            (self.is_in_session, "; it has the session"),
            (
                matches!(self.prefix_use, Some(PrefixUse::Spread { .. })),
                "; chosen to spread a hot prefix, which is computed here too",
            ),
            (self.verdict != EndpointHealth::Usable, "; it is a last resort, as no better one could take the request"),
        ] {
            text.push_str(if applies { remark } else { "" });
        }
        let mut faults = KnownFaults { accepted: self.own_faults(demand), ..KnownFaults::default() };
        if self.policy == Policy::Seam {
            for fault in &faults.accepted {
                let _ = write!(text, "; {}", fault.fault);
            }
            self.find_avoided(demand, needs, &mut faults);
            for (index, avoided) in faults.avoided.iter().enumerate() {
                let _ = write!(text, "{}{avoided}", if index == 0 { "; avoided " } else { ", " });
            }
            if faults.more_avoided > 0 {
                let _ = write!(text, " and {} more", faults.more_avoided);
            }
        }
        Explanation { text, faults }
    }

    /// The faults of the picked endpoint and of its KV path.
    fn own_faults(&self, demand: &RequestProfile) -> Vec<EndpointFault> {
        let mut faults = Vec::new();
        let mut add = |fault: String| {
            let has_own_rank = self.engine.endpoints.len() > 1 && self.engine.obeys_rank(demand);
            let rank = if has_own_rank { self.endpoint.global_rank } else { None };
            let endpoint = EndpointName { engine: self.engine.contact.name.clone(), rank };
            faults.push(EndpointFault { endpoint, fault });
        };
        if self.purpose != Purpose::Aggregated
            && let Some(fault) = self.engine.status.nic_fault(self.id.rank)
        {
            add(format!("its NIC {}", fault.text));
        }
        if let Some(fault) = self.rank_problem(self.id).or_else(|| self.path_problem(self.engine)) {
            add(fault);
        }
        faults
    }

    /// What is wrong with the KV path that this leg would take on any rank of `engine`.
    fn path_problem(&self, engine: &Engine) -> Option<String> {
        match self.purpose {
            _ if self.placer.paths.is_all_clear() => None,
            Purpose::Prefill => self.placer.paths.describe_sender(engine.end(None)),
            Purpose::Decode { prefill } => {
                self.placer.paths.inspect(self.placer.path_between(prefill, engine)?).describe()
            }
            Purpose::Aggregated => None,
        }
    }

    /// What is wrong with the transfers of one rank.
    fn rank_problem(&self, id: EndpointId) -> Option<String> {
        let side = match self.purpose {
            _ if self.placer.paths.is_all_clear() => return None,
            Purpose::Prefill => Side::Prefill,
            Purpose::Decode { .. } => Side::Decode,
            Purpose::Aggregated => return None,
        };
        let end = self.placer.engines.by_id(id.engine)?.end(Some(id.rank));
        self.placer.paths.exposures_of_rank(side, end).next().map(|it| it.to_string())
    }

    /// Whether the faults of its KV paths make an engine costlier for this request than the picked one.
    fn has_costlier_path(&self, engine: &Engine, tokens: u64, needs: Needs) -> bool {
        let Placer { paths, .. } = self.placer;
        if let Purpose::Decode { prefill } = self.purpose
            && self.placer.path_between(prefill, engine).is_some_and(|path| paths.is_gray_at_no_cost(path, needs))
        {
            return false;
        }
        let penalty_us = |engine: &Engine| match self.purpose {
            Purpose::Decode { prefill } => self.placer.penalty_between(prefill, engine, needs).total_us(tokens),
            _ => paths.penalty_of_end(Side::Prefill, engine.end(None), needs).total_us(tokens),
        };
        let has_refused_link = || {
            let mut links = paths.link_faults().iter();
            links.any(|((from, _), fault)| *from == engine.id && !link_admits(fault, needs.limits))
        };
        // A pair's penalty includes the extra time that a distant pair needs. Distance is not a fault, so the penalty
        // must exceed that time to count.
        let distance_us = match self.purpose {
            Purpose::Decode { prefill } => {
                paths.distance_cost_us((prefill.engine, engine.id), needs.limits).saturating_mul(tokens)
            }
            _ => 0,
        };
        penalty_us(engine) > penalty_us(self.engine).max(distance_us) || self.is_prefill() && has_refused_link()
    }

    /// Like `has_costlier_path`, for the faults of one rank.
    fn has_costlier_rank(&self, id: EndpointId, tokens: u64, needs: Needs) -> bool {
        let Placer { engines, paths, .. } = self.placer;
        if let Purpose::Decode { prefill } = self.purpose
            && engines.path(prefill, id).is_some_and(|path| paths.is_gray_at_no_cost(path, needs))
        {
            return false;
        }
        let penalty_us = |id: EndpointId| {
            let path = if let Purpose::Decode { prefill } = self.purpose { engines.path(prefill, id) } else { None };
            Some(paths.penalty_of_rank(engines.by_id(id.engine)?.end(Some(id.rank)), path, needs).total_us(tokens))
        };
        penalty_us(id) > penalty_us(self.id)
    }

    /// Adds the other endpoints for this leg that are unhealthy or slow. A path's fault counts only if it has raised
    /// the cost, because a class that tolerates the fault did not avoid the path on that account.
    fn find_avoided(&self, demand: &RequestProfile, needs: Needs, faults: &mut KnownFaults) {
        let Placer { now, engines, health, .. } = self.placer;
        let role = if self.purpose == Purpose::Prefill { Role::Prefill } else { Role::Decode };
        let mut add = |engine: &Engine, rank: Option<u32>, fault: &str| {
            if faults.avoided.len() < MAX_NAMED {
                let endpoint = EndpointName { engine: engine.contact.name.clone(), rank };
                faults.avoided.push(EndpointFault { endpoint, fault: fault.to_owned() });
            } else {
                faults.more_avoided += 1;
            }
        };
        for engine in engines.iter().filter(|it| it.has_role(role) && it.serves(demand)) {
            let of_pair =
                self.purpose.source().map(|from| health.of_pair(now, from, engine.id)).filter(|it| it.is_out());
            let of_engine = of_pair.unwrap_or_else(|| health.of_engine(now, engine));
            let mut path = self.path_problem(engine);
            if path.is_some() && !self.has_costlier_path(engine, demand.tokens, needs) {
                path = None;
            }
            if engine.id != self.id.engine
                && let Some(fault) = of_engine.fault().or(path.as_deref())
            {
                add(engine, None, fault);
                continue;
            }
            for (id, rank) in engine.ranks().filter(|(id, _)| *id != self.id && !engine.is_removed()) {
                let slow = if role == Role::Decode && rank.speed.if_slow().is_some() { Some("slow") } else { None };
                let nic = if self.purpose != Purpose::Aggregated && rank.nic_is_down.is_some() {
                    engine.status.nic_fault(id.rank).map(|fault| fault.text.as_str())
                } else {
                    None
                };
                let mut path = self.rank_problem(id);
                if path.is_some() && !self.has_costlier_rank(id, demand.tokens, needs) {
                    path = None;
                }
                if let Some(problem) =
                    health.of_leg(now, (id, rank), self.purpose).fault().or(slow).or(nic).or(path.as_deref())
                {
                    let global_rank = if engine.endpoints.len() > 1 { rank.global_rank } else { None };
                    add(engine, global_rank, problem);
                }
            }
        }
    }

    fn write_cost(&self, demand: &RequestProfile, text: &mut String) -> std::fmt::Result {
        let endpoint = self.endpoint;
        write!(text, "lowest cost of {}: {}, with ", self.candidates, self.cost)?;
        if self.purpose != Purpose::Prefill {
            write!(text, "a batch of {}, ", endpoint.batch_size())?;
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
