//! The autoscaling gauge `seam_gateway_demand`: the number of engines of each model and role that the load would fill.
//!
//! The gauge is sampled from state that routing keeps anyway, so it adds no work to a served request.

use std::collections::BTreeMap;

use seam_engines::State;
use seam_types::core::Mono;

use super::Queue;
use super::demand_meter::{Backlog, Backlogs, DemandMeter};
use super::utilization::RoleLoad;
use crate::engines::{ByStrictness, Endpoint, EndpointId, Engine, EngineRole, Engines};

/// A prefill backlog counts as the number of engines needed to clear it in this many microseconds.
const BACKLOG_HORIZON_US: f64 = 5e6;
/// The demand that is reported for a role that has requests but no engines. With any usual target value, it makes an
/// autoscaler start one replica.
const FIRST_ENGINE: f64 = 0.5;
/// The time for which a rejected request counts as demand, in milliseconds.
const REJECTED_MS: u64 = 30_000;
/// The time for which a rejected request shows that clients want its model, in milliseconds.
const WANTED_MS: u64 = 600_000;
/// A batch that keeps its size for this many milliseconds while requests wait is at the engine's limit.
const PLATEAU_MS: u64 = 2_000;
/// The smallest batch that can count as a plateau. Smaller ones often keep their size by chance.
const MIN_PLATEAU: u32 = 8;

/// The engines of one base model, and the requests that all gateways have queued for them.
#[derive(Default)]
struct Deployment<'a> {
    engines: Vec<&'a Engine>,
    backlog: Option<Backlog>,
}

/// The engines of one role, summed.
#[derive(Default)]
struct Pool {
    /// The pool's load, as a number of fully used engines.
    used: f64,
    engines: f64,
    sessions: f64,
    kv_tokens: f64,
    tokens_per_us: f64,
    load: RoleLoad,
}

impl Pool {
    /// The number of additional engines, of the pool's mean size, that a backlog would fill.
    fn needed_for(&self, role: EngineRole, backlog: Backlog) -> f64 {
        let requests = backlog.requests as f64;
        let tokens = backlog.tokens as f64;
        let pools = match role {
            EngineRole::Prefill if backlog.deferred > backlog.requests / 2 => ratio(tokens, self.kv_tokens),
            EngineRole::Prefill => ratio(tokens, self.tokens_per_us * BACKLOG_HORIZON_US),
            EngineRole::Decode | EngineRole::Both => ratio(requests, self.sessions).max(ratio(tokens, self.kv_tokens)),
        };
        pools * self.engines
    }
}

impl Deployment<'_> {
    fn pools(&self, now: Mono, plateaus: &BTreeMap<EndpointId, (u32, Mono)>) -> BTreeMap<EngineRole, Pool> {
        let held = self.share_held_by_prompts();
        let mut pools = BTreeMap::<EngineRole, Pool>::new();
        for engine in &self.engines {
            let role = engine.role();
            let pool = pools.entry(engine.role()).or_default();
            if engine.status.state != State::Up && !engine.status.is_late {
                continue;
            }
            pool.engines += 1.0;
            for (id, rank) in engine.ranks().filter(|(_, rank)| engine.status.is_late || !rank.state.is_down()) {
                let plateau = plateaus.get(&id).filter(|(_, since)| now.ms_since(*since) >= PLATEAU_MS);
                let sessions = f64::from(plateau.map_or(rank.load.max_sessions, |(size, _)| *size));
                let (prefill_use, decode_use) = match role {
                    EngineRole::Prefill => (rank.prefill_use(), 0.0),
                    EngineRole::Decode => (0.0, rank.decode_use(sessions, held)),
                    EngineRole::Both => (rank.prefill_use(), rank.decode_use(sessions, 0.0)),
                };
                pool.used += prefill_use.max(decode_use).max(rank.young_share()) / engine.endpoints.len() as f64;
                // An engine that queues requests is full, even if its limit is not known.
                let is_full = role == EngineRole::Decode && rank.queued > Some(0) && rank.load.running > 0;
                pool.load.add(rank, prefill_use, if is_full { 1.0 } else { decode_use });
                pool.sessions += sessions;
                pool.kv_tokens += rank.load.kv_tokens as f64;
                pool.tokens_per_us += ratio(1.0, rank.pace.own_us as f64);
            }
        }
        pools
    }

    fn demand(&self, pools: &BTreeMap<EngineRole, Pool>) -> BTreeMap<EngineRole, f64> {
        let mut demand: BTreeMap<_, _> = pools.iter().map(|(role, pool)| (*role, pool.used)).collect();
        let awaited = self.awaited_role();
        if let Some((backlog, pool)) = self.backlog.zip(pools.get(&awaited)) {
            demand.insert(awaited, pool.used + pool.needed_for(awaited, backlog));
        }
        let has_requests = self.backlog.is_some() || demand.values().any(|engines| *engines > 0.0);
        for role in EngineRole::ALL.iter().filter(|role| self.lacks(**role)) {
            let engines = demand.entry(*role).or_default();
            *engines = engines.max(if has_requests { FIRST_ENGINE } else { 0.0 });
        }
        demand
    }

    fn with_role(&self, role: EngineRole) -> impl Iterator<Item = &Engine> {
        self.engines.iter().copied().filter(move |engine| engine.role() == role)
    }

    /// Whether the model needs this role, as far as its known engines show, and has no available engine for it.
    fn lacks(&self, role: EngineRole) -> bool {
        let is_split = role != EngineRole::Both;
        let is_needed = self.engines.iter().any(|engine| (engine.role() != EngineRole::Both) == is_split);
        (is_needed || self.engines.is_empty()) && !self.with_role(role).any(Engine::is_serving)
    }

    /// The share of the decode engines' requests that are only waiting for their prefill to finish. This happens with
    /// connectors that send both legs at once.
    fn share_held_by_prompts(&self) -> f64 {
        let ranks = |role| {
            let engines = self.with_role(role).filter(|engine| engine.status.pairing.connector.is_concurrent());
            engines.flat_map(|engine| &engine.endpoints)
        };
        let prompts: f64 = ranks(EngineRole::Prefill).map(|rank| f64::from(rank.load.requests())).sum();
        let waiting: f64 = ranks(EngineRole::Decode).map(|rank| f64::from(rank.load.waiting)).sum();
        ratio(prompts.min(waiting), ranks(EngineRole::Decode).map(|rank| f64::from(rank.batch_size())).sum())
    }

    /// The role whose capacity the gateways' queues wait for.
    fn awaited_role(&self) -> EngineRole {
        let available = |role| self.with_role(role).filter(|engine| engine.is_serving());
        let lacks_prefill = self.backlog.is_some_and(|it| it.for_prefill.max(it.deferred) > it.requests / 2);
        if available(EngineRole::Prefill).next().is_some() && (lacks_prefill || self.share_held_by_prompts() > 0.5) {
            EngineRole::Prefill
        } else if available(EngineRole::Decode).next().is_some() || self.with_role(EngineRole::Both).next().is_none() {
            EngineRole::Decode
        } else {
            EngineRole::Both
        }
    }
}

impl Endpoint {
    /// The rank's prefill utilisation: 1 if it is computing any prompt, plus a term for its backlog. Averaged over
    /// time, the first term gives the share of time spent computing prompts.
    fn prefill_use(&self) -> f64 {
        let tokens = self.queued_tokens();
        f64::from(u8::from(tokens > 0)) + tokens as f64 * self.pace.own_us as f64 / BACKLOG_HORIZON_US
    }

    /// The rank's decode utilisation. `held` is the share of its requests that count for prefill instead.
    fn decode_use(&self, sessions: f64, held: f64) -> f64 {
        let load = &self.load;
        let requests = f64::from(self.batch_size());
        // Some versions of vLLM leave their KV gauge above zero when they are idle.
        if requests == 0.0 {
            return 0.0;
        }
        let with_waiting = ratio(f64::from(load.requests()) * (1.0 - held), f64::from(load.running)).max(1.0);
        ratio(requests * (1.0 - held), sessions).max(load.kv_use() * with_waiting)
    }
}

/// Divides `amount` by `capacity`; 0 if the capacity is unknown.
fn ratio(amount: f64, capacity: f64) -> f64 {
    if capacity > 0.0 { amount / capacity } else { 0.0 }
}

impl Engines {
    /// The base model of the engines that list this model, adapter or alias.
    pub(crate) fn base_model_of(&self, model: Option<&str>) -> Option<&str> {
        self.iter().filter(|engine| engine.has_model(model)).find_map(Engine::base_model)
    }
}

impl Queue {
    /// The queued requests of each model. Unknown model names are left out, because clients can send any number of
    /// different names.
    pub(crate) fn backlogs<'a>(&'a self, engines: &'a Engines) -> impl Iterator<Item = (Option<&'a str>, Backlog)> {
        let all = self.by_model.iter().map(|(model, backlog)| (Some(&**model).filter(|it| !it.is_empty()), *backlog));
        all.filter(|(model, _)| model.is_none_or(|model| engines.has_model(model) || engines.catalog.expects(model)))
    }
}

impl DemandMeter {
    /// Counts a request that was rejected on arrival as demand, unless its model is unknown.
    #[cold]
    pub(crate) fn record_rejection(&mut self, now: Mono, engines: &Engines, model: Option<&str>) {
        let expected = model.filter(|model| engines.catalog.expects(model));
        if let Some(model) = engines.base_model_of(model).or(expected).map(str::to_owned) {
            self.rejected.insert(model, now);
        }
    }

    /// The base models whose requests have been rejected lately.
    pub(crate) fn rejected_models(&self) -> impl Iterator<Item = &str> {
        self.rejected.keys().map(String::as_str)
    }

    /// The smoothed demand for each base model and role, in engines.
    pub fn gauges(&self) -> impl Iterator<Item = (&str, EngineRole, f64)> {
        self.averages.iter().map(|((model, role), engines)| (model.as_str(), *role, *engines))
    }

    /// Samples the demand. Call this a few times a second, at times that do not depend on requests.
    pub fn sample(&mut self, now: Mono, engines: &mut Engines, queue: &Queue) {
        // Expire prompts again here: the last upkeep may be 250 ms old, and a short prompt takes far less than that.
        for Endpoint { prompts, pace, .. } in engines.endpoints_mut() {
            prompts.expire(now, pace.own_us);
        }
        self.rejected.retain(|_, at| now.ms_since(*at) < WANTED_MS);
        self.backlogs = self.own_backlogs(now, engines, queue);
        self.plateaus = self.find_plateaus(now, engines);
        let mut models = BTreeMap::<&str, Deployment<'_>>::new();
        for engine in engines.iter().filter(|engine| engine.is_listed() || !engine.is_idle()) {
            if let Some(model) = engine.base_model() {
                models.entry(model).or_default().engines.push(engine);
            }
        }
        for model in &engines.catalog.configured {
            models.entry(engines.base_model_of(Some(model)).unwrap_or(model)).or_default();
        }
        for (model, backlog) in self.peer_backlogs.values().chain([&self.backlogs]).flatten() {
            models.entry(model).or_default().backlog.get_or_insert_default().add(*backlog);
        }
        let mut samples = BTreeMap::new();
        let mut loads = BTreeMap::new();
        for (model, deployment) in models {
            let pools = deployment.pools(now, &self.plateaus);
            for (role, engines) in deployment.demand(&pools) {
                samples.insert((model.to_owned(), role), engines);
            }
            for (role, pool) in pools {
                loads.insert((model.to_owned(), role), pool.load);
            }
        }
        self.smooth_loads(now, loads);
        self.smooth(now, samples);
        for endpoint in engines.endpoints_mut() {
            endpoint.turns.unsampled = ByStrictness::default();
        }
    }

    fn own_backlogs(&self, now: Mono, engines: &Engines, queue: &Queue) -> Backlogs {
        let recent = self.rejected.iter().filter(|(_, at)| now.ms_since(**at) < REJECTED_MS);
        let mut backlogs: Backlogs = recent.map(|(model, _)| (model.clone(), Backlog::default())).collect();
        for (model, backlog) in queue.backlogs(engines) {
            if let Some(model) = engines.base_model_of(model).or(model) {
                backlogs.entry(model.to_owned()).or_default().add(backlog);
            }
        }
        backlogs
    }

    fn find_plateaus(&self, now: Mono, engines: &Engines) -> BTreeMap<EndpointId, (u32, Mono)> {
        let plateau = |(id, rank): (EndpointId, &Endpoint)| {
            let running = rank.load.running;
            let is_queueing = rank.load.waiting > 0 && rank.load.running >= MIN_PLATEAU;
            let lasts = |&(size, since): &(u32, Mono)| {
                // Allow some slack: a full batch looks smaller if it is polled just after a request has ended.
                let slack = (size / 32).max(1);
                // Remember a detected batch limit after the rank's queue has drained. Otherwise an autoscaler would
                // undo each scale-up.
                if now.ms_since(since) >= PLATEAU_MS {
                    running <= size + slack
                } else {
                    is_queueing && size.abs_diff(running) <= slack
                }
            };
            let known = self.plateaus.get(&id).copied().filter(lasts);
            Some((id, known.or(is_queueing.then_some((running, now)))?))
        };
        engines.iter().flat_map(Engine::ranks).filter_map(plateau).collect()
    }
}
