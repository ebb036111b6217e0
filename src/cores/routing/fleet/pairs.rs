//! Determines which engines can serve a request as a prefill/decode pair, and which can serve it aggregated.

use super::breaker::Key;
use super::{DecodeSearch, Engine, EngineId, Exclusions, Fleet, Scope, Target};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::cores::routing::{Demand, Policy, Transfer};
use crate::engines::{Feature, Features};

/// The maximum number of engines reported as having no compatible partner.
const MAX_MISMATCHES: usize = 5;
/// The maximum number of hosts that a placement query excludes.
const MAX_EXCLUDED_HOSTS: usize = 1_000;

impl Fleet {
    /// The longest prompt, in tokens, that an engine or a pair accepts for this request; `u64::MAX` if they check that
    /// themselves. Engines that are down count too, since that is not the client's fault.
    pub(crate) fn max_prompt_tokens(&self, demand: &Demand) -> u64 {
        self.largest(demand, Engine::max_prompt_tokens, Engine::max_prompt_tokens)
    }

    fn max_context(&self, demand: &Demand) -> u64 {
        self.largest(demand, |engine| engine.context(demand), |engine| engine.prefill_context(demand))
    }

    /// The largest limit among the request's aggregated engines and pairs. A pair's limit is the lower of its two
    /// legs'.
    fn largest(&self, demand: &Demand, limit: impl Fn(&Engine) -> u64, prefill_limit: impl Fn(&Engine) -> u64) -> u64 {
        let (mut aggregated, mut prefill, mut decode) = (None, None, None);
        for engine in self.engines.iter().filter(|engine| engine.serves(demand)) {
            aggregated = aggregated.max(engine.status.serves_aggregated().then(|| limit(engine)));
            if aggregated == Some(u64::MAX) {
                break;
            }
            prefill = prefill.max(engine.has_role(Role::Prefill).then(|| prefill_limit(engine)));
            decode = decode.max(engine.has_role(Role::Decode).then(|| limit(engine)));
        }
        aggregated.max(prefill.min(decode)).unwrap_or(u64::MAX)
    }

    /// The context that an engine must have. Tokens are estimated, so a request that seems too long for all engines is
    /// tried on the largest.
    pub(super) fn needed_context(&self, demand: &Demand) -> u64 {
        let needed = demand.min_context.max(demand.tokens + demand.max_output_tokens.unwrap_or(0));
        let fits = |engine: &Engine| engine.serves(demand) && engine.can_aggregate(demand, needed);
        if self.engines.iter().any(fits) { needed } else { needed.min(self.max_context(demand)) }
    }

    /// The minimum context for the retry after `target` rejected a request as too long; `None` if no engine has a
    /// longer one.
    pub(crate) fn longer_context(&self, demand: &Demand, target: &Target, is_prefill: bool) -> Option<u64> {
        let engine = self.engine(target.endpoint.engine)?;
        let own = if is_prefill { engine.prefill_context(demand) } else { engine.context(demand) };
        (own < self.max_context(demand) && demand.previous_response.is_none()).then(|| own + 1)
    }

    /// The decode engines that can pair with `prefill`.
    pub(super) fn partners<'a>(
        &'a self,
        prefill: &'a Engine,
        demand: &'a Demand,
        context: u64,
    ) -> impl Iterator<Item = &'a Engine> {
        self.engines
            .iter()
            .filter(move |engine| engine.can_decode(demand) && prefill.pairs_with(engine, demand, context))
    }

    /// One of each group of interchangeable prefill engines. There are few groups, however large the fleet is.
    pub(super) fn prefill_groups(&self, demand: &Demand, context: u64) -> Vec<&Engine> {
        let mut groups: Vec<&Engine> = Vec::new();
        for engine in self.engines.iter().filter(|engine| engine.can_prefill(demand, context)) {
            if !groups.iter().any(|group| group.is_interchangeable(engine, demand)) {
                groups.push(engine);
            }
        }
        groups
    }

    /// The decode engines that can pair with at least one prefill engine.
    pub(super) fn paired_decodes<'a>(&'a self, demand: &'a Demand) -> impl Iterator<Item = &'a Engine> {
        let context = self.needed_context(demand);
        let groups = self.prefill_groups(demand, context);
        let engines = if groups.is_empty() { &[] } else { self.engines.as_slice() };
        engines.iter().filter(move |engine| {
            engine.can_decode(demand) && groups.iter().any(|group| group.pairs_with(engine, demand, context))
        })
    }

    /// Whether there are engines for both legs.
    pub(in crate::cores::routing) fn can_split(&self, demand: &Demand) -> bool {
        self.paired_decodes(demand).next().is_some()
    }

    /// The request feature that none of its prefill engines can split, if any.
    pub(in crate::cores::routing) fn unsplittable_feature(
        &self,
        demand: &Demand,
        may_aggregate: impl Fn() -> bool,
    ) -> Option<Feature> {
        if demand.features == Features::default() {
            return None;
        }
        // Prefer a single engine for prompt logprobs. Some pairs can merge them from both legs, but only a single
        // engine's are exact.
        if demand.features.contains(Feature::PromptLogprobs) && may_aggregate() {
            return Some(Feature::PromptLogprobs);
        }
        let prefills = self.engines.iter().filter(|it| it.has_role(Role::Prefill) && it.serves(demand));
        let mut features = prefills.map(|engine| engine.unsplittable.intersection(demand.features).first());
        features.next()?.filter(|_| features.all(|feature| feature.is_some()))
    }

    /// Whether a prefill engine is left for the request.
    pub(in crate::cores::routing) fn has_prefill(&self, now: Mono, demand: &Demand, excluded: &Exclusions) -> bool {
        self.choose_prefill(now, demand, Policy::RoundRobin, excluded).is_ok()
    }

    /// Whether a decode engine is left for the request, full or not.
    pub(in crate::cores::routing) fn has_decode(&self, demand: &Demand, excluded: &Exclusions) -> bool {
        let has_rank = |engine: &Engine| engine.ranks().any(|(id, _)| !excluded.covers_rank(id));
        self.paired_decodes(demand).any(|engine| !excluded.covers_engine(engine.id) && has_rank(engine))
    }

    /// Whether there is a prefill engine, but no decode engine that can pair with one.
    pub(in crate::cores::routing) fn has_only_unpaired_prefill(&self, demand: &Demand) -> bool {
        self.engines.iter().any(|engine| engine.can_prefill(demand, 0)) && !self.can_split(demand)
    }

    pub(super) fn is_bad_pair(&self, now: Mono, prefill: EngineId, decode: EngineId) -> bool {
        self.slowness.is_slow_pair(prefill, decode) || self.breakers.is_open(now, Key::Pair { prefill, decode })
    }

    /// The prefill engines that send concurrent legs and have no usable partner: each of their pairs is ejected or has
    /// failed this request.
    pub(in crate::cores::routing) fn cut_off_prefills<'a>(
        &'a self,
        now: Mono,
        demand: &'a Demand,
        has_failed: impl Fn(EngineId, EngineId) -> bool,
    ) -> impl Iterator<Item = EngineId> {
        let context = self.needed_context(demand);
        let is_out = move |prefill, decode| {
            has_failed(prefill, decode) || self.breakers.is_open(now, Key::Pair { prefill, decode })
        };
        let cut_off = self.engines.iter().filter(move |engine| {
            engine.status.pairing.connector.is_concurrent()
                && engine.can_prefill(demand, context)
                && self.partners(engine, demand, context).all(|partner| is_out(engine.id, partner.id))
        });
        cut_off.map(|engine| engine.id)
    }

    /// The decode hosts with no endpoint that can pair with `prefill`, sorted. An agent decides by paths and leases
    /// alone, so the placement query must exclude these.
    pub(in crate::cores::routing) fn unsuitable_hosts(
        &self,
        now: Mono,
        demand: &Demand,
        prefill: EngineId,
        excluded: &Exclusions,
    ) -> Vec<NodeName> {
        let (source, context) = (self.engine(prefill), self.needed_context(demand));
        let is_suitable = |engine: &Engine| {
            engine.is_up()
                && engine.serves(demand)
                && source.is_some_and(|source| source.pairs_with(engine, demand, context))
                && self.admits(now, engine, excluded)
                && !self.breakers.is_open(now, Key::Pair { prefill, decode: engine.id })
                && engine.ranks().any(|rank| self.admits_rank(now, rank, excluded) && !rank.1.is_blocked_by_cancelled())
        };
        let decodes = self.engines.iter().filter(|engine| engine.has_role(Role::Decode));
        let hosted = decodes.filter_map(|engine| Some((&engine.agent.as_ref()?.host, engine)));
        let unsuitable = hosted.clone().filter(|(_, engine)| !is_suitable(engine)).map(|(host, _)| host);
        let mut hosts: Vec<NodeName> = unsuitable.chain(&self.unreported_hosts).cloned().collect();
        hosts.sort();
        hosts.dedup();
        // A host with several engines stays a candidate while one of them is suitable.
        for (host, engine) in hosted {
            if let Some(at) = hosts.binary_search(host).ok().filter(|_| is_suitable(engine)) {
                hosts.remove(at);
            }
        }
        hosts.truncate(MAX_EXCLUDED_HOSTS);
        hosts
    }

    /// The size of a request's KV cache on the decode engine where it is largest.
    pub(crate) fn kv_bytes(&self, demand: &Demand) -> u64 {
        let decodes = self.engines.iter().filter(|engine| engine.has_role(Role::Decode) && engine.serves(demand));
        let per_token = decodes.map(|engine| engine.status.load.bytes_per_token).max().unwrap_or(0);
        per_token.saturating_mul(demand.tokens).max(1)
    }

    /// The KV transfer of a request from `prefill` to the engine named `decode`.
    pub(crate) fn transfer(&self, demand: &Demand, prefill: &Target, decode: &NodeName) -> Transfer {
        let per_token = self.load(decode).map_or(0, |load| load.bytes_per_token);
        Transfer {
            prefill: prefill.engine.name.clone(),
            decode: decode.clone(),
            bytes: per_token.saturating_mul(demand.tokens),
            new_bytes: per_token.saturating_mul(prefill.uncached_tokens),
        }
    }

    /// A decode endpoint that can fetch, and so free, an abandoned KV cache.
    pub(crate) fn discarder(&self, now: Mono, demand: &Demand, prefill: EngineId) -> Option<Target> {
        let (policy, excluded) = (Policy::Seam, &Exclusions::default());
        let pick = self.choose_decode(now, &DecodeSearch { demand, prefill, policy, excluded, scope: Scope::Any })?;
        Some(pick.target(demand))
    }

    /// Whether all the request's engines are aggregated engines, so that there is nothing to split.
    pub(in crate::cores::routing) fn is_pool(&self, demand: &Demand) -> bool {
        self.engines.iter().all(|engine| engine.status.is_pooled || !engine.serves(demand))
    }

    /// Whether a prefill engine is known for the request, up or not.
    pub(super) fn knows_prefill(&self, demand: &Demand) -> bool {
        self.engines.iter().any(|it| it.has_role(Role::Prefill) && !it.status.aggregated_only && it.serves(demand))
    }

    /// Whether an engine is known, up or not, that would serve the request aggregated.
    pub(in crate::cores::routing) fn knows_aggregated(&self, demand: &Demand) -> bool {
        self.engines.iter().any(|engine| engine.serves(demand) && engine.can_aggregate(demand, 0))
    }

    /// Whether the request has a decode engine that serves only in pairs.
    pub(in crate::cores::routing) fn has_paired_only_decode(&self, demand: &Demand) -> bool {
        self.engines.iter().any(|engine| engine.can_decode(demand) && !engine.status.serves_aggregated())
    }

    /// Whether engines are available for the request, but none that serves it aggregated.
    pub(in crate::cores::routing) fn needs_pair(&self, demand: &Demand) -> bool {
        let mut engines =
            self.engines.iter().filter(|engine| engine.is_available() && engine.serves(demand)).peekable();
        let context = self.needed_context(demand);
        engines.peek().is_some() && !engines.any(|engine| engine.can_aggregate(demand, context))
    }

    /// A message for each engine that is compatible with no engine of the other role that has its model.
    pub(crate) fn mismatches(&self) -> Vec<String> {
        let engines = || self.engines.iter().filter(|engine| engine.is_available() && !engine.status.aggregated_only);
        let mismatch = |engine: &Engine| {
            let role = if engine.has_role(Role::Prefill) { Role::Decode } else { Role::Prefill };
            let model = &engine.status.models.first()?.id;
            let mut others = engines().filter(|other| other.has_role(role) && other.has_model(Some(model))).peekable();
            let first = *others.peek()?;
            others.all(|other| !engine.is_compatible(other)).then(|| {
                let difference = engine.status.pairing.difference(&first.status.pairing);
                let (name, other) = (&engine.contact.name, &first.contact.name);
                format!(
                    "{name} gets no split requests, as it has no compatible partner: it and {other} have {difference}"
                )
            })
        };
        engines().filter_map(mismatch).take(MAX_MISMATCHES).collect()
    }
}
