//! Determines which engines can serve a request as a prefill/decode pair, and which can serve it aggregated.

use std::hash::{BuildHasher, Hash, Hasher};

use foldhash::fast::FixedState;
use seam_engines::{Feature, Features, Load};
use seam_types::core::Mono;
use seam_types::model::Role;

use super::engine::Engine;
use super::registry::Engines;
use super::target::{EngineId, Target};
use crate::placement::Exclusions;
use crate::request::RequestProfile;

/// The maximum number of engines reported as having no compatible partner.
const MAX_MISMATCHES: usize = 5;

impl Engines {
    /// The longest prompt, in tokens, that any engine or pair accepts for this request; `u64::MAX` if the engines check
    /// the length themselves. Engines that are down count too, so that an outage is not reported to the client as a
    /// prompt that is too long.
    pub fn max_prompt_tokens(&self, demand: &RequestProfile) -> u64 {
        self.largest(demand, |_| true, Engine::max_prompt_tokens, Engine::max_prompt_tokens)
    }

    fn max_context(&self, demand: &RequestProfile, counts: fn(&Engine) -> bool) -> u64 {
        self.largest(demand, counts, |engine| engine.context(demand), |engine| engine.prefill_context(demand))
    }

    /// The largest limit among the request's aggregated engines and pairs. A pair's limit is the lower of its two
    /// legs'.
    fn largest(
        &self,
        demand: &RequestProfile,
        counts: fn(&Engine) -> bool,
        limit: impl Fn(&Engine) -> u64,
        prefill_limit: impl Fn(&Engine) -> u64,
    ) -> u64 {
        let mut aggregated = None;
        let mut prefill = None;
        let mut decode = None;
        for engine in self.iter().filter(|engine| counts(engine) && engine.serves(demand)) {
            aggregated = aggregated.max(engine.status.serves_aggregated().then(|| limit(engine)));
            if aggregated == Some(u64::MAX) {
                break;
            }
            prefill = prefill.max(engine.has_role(Role::Prefill).then(|| prefill_limit(engine)));
            decode = decode.max(engine.has_role(Role::Decode).then(|| limit(engine)));
        }
        aggregated.max(prefill.min(decode)).unwrap_or(u64::MAX)
    }

    /// The context length that an engine needs for this request, in tokens. The request's size is only an estimate, so
    /// if it seems too long for all available engines, the result is lowered to the largest available context. The
    /// request is then tried on that engine, unless the engine has already rejected it as too long.
    pub(crate) fn needed_context(&self, demand: &RequestProfile) -> u64 {
        let needed = demand.tokens + demand.max_output_tokens.unwrap_or(0);
        let fits =
            |engine: &Engine| engine.is_available() && engine.serves(demand) && engine.can_aggregate(demand, needed);
        let largest = || self.max_context(demand, Engine::is_available);
        demand.min_context.max(if self.iter().any(fits) { needed } else { needed.min(largest()) })
    }

    /// The minimum context for the retry after `target` rejected a request as too long; `None` if no engine has a
    /// longer one.
    pub fn longer_context(&self, demand: &RequestProfile, target: &Target, is_prefill: bool) -> Option<u64> {
        let engine = self.by_id(target.endpoint.engine)?;
        let own = if is_prefill { engine.prefill_context(demand) } else { engine.context(demand) };
        (own < self.max_context(demand, |_| true) && demand.previous_response.is_none()).then(|| own + 1)
    }

    /// The decode engines that can pair with `prefill`.
    pub(crate) fn partners<'a>(
        &'a self,
        prefill: &'a Engine,
        demand: &'a RequestProfile,
        context: u64,
    ) -> impl Iterator<Item = &'a Engine> {
        self.iter().filter(move |engine| engine.can_decode(demand) && prefill.pairs_with(engine, demand, context))
    }

    /// One representative of each group of interchangeable prefill engines. There are few groups, however large the
    /// fleet is.
    pub(crate) fn prefill_groups(&self, demand: &RequestProfile, context: u64) -> Vec<&Engine> {
        let mut groups: Vec<&Engine> = Vec::new();
        for engine in self.iter().filter(|engine| engine.can_prefill(demand, context)) {
            if !groups.iter().any(|group| group.is_interchangeable(engine, demand)) {
                groups.push(engine);
            }
        }
        groups
    }

    /// The decode engines that can pair with at least one prefill engine.
    pub(crate) fn paired_decodes<'a>(&'a self, demand: &'a RequestProfile) -> impl Iterator<Item = &'a Engine> {
        let context = self.needed_context(demand);
        let groups = self.prefill_groups(demand, context);
        let engines = if groups.is_empty() { &[] } else { self.as_slice() };
        engines.iter().filter(move |engine| {
            engine.can_decode(demand) && groups.iter().any(|group| group.pairs_with(engine, demand, context))
        })
    }

    /// Whether one of the [`paired_decodes`](Self::paired_decodes) passes `test`. A partner of the first prefill engine
    /// is tried first. It usually passes, which saves the work of grouping all prefill engines.
    pub(crate) fn any_paired_decode(&self, demand: &RequestProfile, test: impl Fn(&Engine) -> bool) -> bool {
        let context = self.needed_context(demand);
        let Some(first) = self.iter().find(|engine| engine.can_prefill(demand, context)) else { return false };
        let partner = self.iter().find(|engine| engine.can_decode(demand) && first.pairs_with(engine, demand, context));
        partner.is_some_and(&test) || self.paired_decodes(demand).any(test)
    }

    /// Whether there are engines for both legs.
    pub(crate) fn can_split(&self, demand: &RequestProfile) -> bool {
        self.any_paired_decode(demand, |_| true)
    }

    /// Returns a feature of the request that none of its prefill engines supports in a split request, if there is one.
    pub(crate) fn unsplittable_feature(
        &self,
        demand: &RequestProfile,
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
        let prefills = self.iter().filter(|it| it.has_role(Role::Prefill) && it.serves(demand));
        let mut features = prefills.map(|engine| engine.unsplittable.intersection(demand.features).first());
        let first = features.next()??;
        if features.all(|feature| feature.is_some()) { Some(first) } else { None }
    }

    /// Whether a decode engine is left for the request, full or not.
    pub(crate) fn has_decode(&self, demand: &RequestProfile, excluded: &Exclusions) -> bool {
        let has_rank = |engine: &Engine| engine.ranks().any(|(id, _)| !excluded.covers_rank(id));
        self.paired_decodes(demand).any(|engine| !excluded.covers_engine(engine.id) && has_rank(engine))
    }

    /// Whether an engine that is up could generate the request's response, full or not.
    pub(crate) fn has_healthy_decode(&self, demand: &RequestProfile, excluded: &Exclusions) -> bool {
        self.iter().any(|it| it.is_serving() && it.can_decode(demand) && !excluded.covers_engine(it.id))
    }

    /// As `has_healthy_decode`, but an engine also counts if it is only a last resort.
    pub(crate) fn has_available_decode(&self, demand: &RequestProfile, excluded: &Exclusions) -> bool {
        self.iter().any(|it| it.can_decode(demand) && !excluded.covers_engine(it.id))
    }

    /// Whether there is a prefill engine, but no decode engine that can pair with one.
    pub(crate) fn has_only_unpaired_prefill(&self, demand: &RequestProfile) -> bool {
        self.iter().any(|engine| engine.can_prefill(demand, 0)) && !self.can_split(demand)
    }

    /// Excludes each prefill engine whose connector runs both legs concurrently, if the request has already failed on
    /// it with every one of its partners.
    pub(crate) fn exclude_cut_off(
        &self,
        demand: &RequestProfile,
        has_failed: impl Fn(EngineId, EngineId) -> bool,
        from: &mut Exclusions,
    ) {
        let context = self.needed_context(demand);
        let cut_off = self.iter().filter(|engine| {
            engine.status.pairing.connector.is_concurrent()
                && engine.can_prefill(demand, context)
                && self.partners(engine, demand, context).all(|partner| has_failed(engine.id, partner.id))
        });
        cut_off.for_each(|engine| from.add_engine(engine.id));
    }

    /// The number of running prefill legs that will each need a session on the decode endpoints that this request would
    /// use.
    pub(crate) fn claimed_sessions(&self, demand: &RequestProfile) -> u32 {
        let ranks = self.iter().filter(|engine| engine.serves(demand)).flat_map(|engine| &engine.endpoints);
        ranks.map(|rank| rank.work().prefills).fold(0, u32::saturating_add)
    }

    /// Whether the agents of all the request's decode endpoints are short of KV memory.
    pub(crate) fn is_short_of_leases(&self, demand: &RequestProfile) -> bool {
        !self.any_paired_decode(demand, |engine| engine.endpoints.iter().any(|rank| !rank.is_short_of_leases(demand)))
    }

    /// A hash of which engines can serve the request. Two requests have the same hash if the same engines can serve
    /// them, and the hash changes when the engines or their models change.
    pub fn fingerprint(&self, demand: &RequestProfile, more: impl Hash) -> u64 {
        let mut hasher = FixedState::default().build_hasher();
        let context = self.needed_context(demand);
        for engine in self.iter() {
            let fits = engine.context(demand) >= context;
            let can_split = !engine.unsplittable.intersects(demand.features);
            (engine.id, engine.status.models.len(), engine.serves(demand), fits, can_split).hash(&mut hasher);
        }
        (demand.route.is_auxiliary(), more).hash(&mut hasher);
        hasher.finish()
    }

    /// The size of the request's lease. For each decode engine, the size of the KV cache is capped at the engine's free
    /// memory, and the largest result is used. The cap is needed because the request may share blocks with others, so
    /// only the engine can tell whether it fits.
    pub fn kv_bytes(&self, demand: &RequestProfile) -> u64 {
        let decodes = self.iter().filter(|engine| engine.has_role(Role::Decode));
        let free = |load: &Load| if load.kv_tokens == 0 { u64::MAX } else { load.kv_tokens_free };
        let bytes = |load: &Load| load.bytes_per_token.saturating_mul(demand.tokens.min(free(load)));
        decodes.fold(1, |largest, engine| match bytes(&engine.status.load) {
            bytes if bytes > largest && engine.serves(demand) => bytes,
            _ => largest,
        })
    }

    /// Whether all the request's engines are aggregated engines, so that there is nothing to split.
    pub(crate) fn is_pool(&self, demand: &RequestProfile) -> bool {
        self.iter().all(|engine| engine.status.is_pooled || !engine.serves(demand))
    }

    /// Whether an engine is known, up or not, that would serve the request aggregated.
    pub(crate) fn knows_aggregated(&self, demand: &RequestProfile) -> bool {
        self.iter().any(|engine| engine.serves(demand) && engine.can_aggregate(demand, 0))
    }

    /// Whether the request has a decode engine that serves only in pairs.
    pub(crate) fn has_paired_only_decode(&self, demand: &RequestProfile) -> bool {
        self.iter().any(|engine| engine.can_decode(demand) && !engine.status.serves_aggregated())
    }

    /// Whether engines are available for the request, but none that serves it aggregated.
    pub(crate) fn needs_pair(&self, demand: &RequestProfile) -> bool {
        let mut engines = self.iter().filter(|engine| engine.is_available() && engine.serves(demand)).peekable();
        let context = self.needed_context(demand);
        engines.peek().is_some() && !engines.any(|engine| engine.can_aggregate(demand, context))
    }

    /// A message for each engine that has no compatible partner among the engines with the same model and the opposite
    /// role.
    pub fn mismatches(&self) -> Vec<String> {
        let engines = || self.iter().filter(|engine| engine.is_serving() && !engine.status.aggregated_only);
        let mismatch = |engine: &Engine| {
            let role = if engine.has_role(Role::Prefill) { Role::Decode } else { Role::Prefill };
            let names = engine.base_models();
            let mut others = engines()
                .filter(|other| other.has_role(role) && names.clone().any(|model| other.has_model(Some(&model.id))))
                .peekable();
            let first = *others.peek()?;
            others.all(|other| !engine.is_compatible(other)).then(|| {
                let difference = super::checkpoint::difference(&engine.status, &first.status);
                let name = &engine.contact.name;
                let other = &first.contact.name;
                format!(
                    "{name} gets no split requests, as it has no compatible partner: it and {other} have {difference}"
                )
            })
        };
        engines().filter_map(mismatch).take(MAX_MISMATCHES).collect()
    }

    /// Removes from the exclusions the serving engines that have come up after `since`, so that they can be tried
    /// again.
    pub(crate) fn readmit_restarted(&self, since: Mono, from: &mut Exclusions) {
        from.failed.retain(|(id, _)| !self.has_restarted_since(since, *id));
    }

    /// Whether an engine serves, and has come up after this time.
    pub(crate) fn has_restarted_since(&self, since: Mono, id: EngineId) -> bool {
        self.by_id(id).is_some_and(|it| it.is_serving() && it.up_since > since)
    }
}
