//! Decides when a draining engine has finished its work.
//!
//! A drain waits for requests as long as the engine reports them and makes progress. Other metrics are unreliable: vLLM
//! up to 0.19.1 leaves its KV gauge above zero when it is idle, and an engine whose status routes fail may be busy or
//! not. A drain waits for those only until they have been unchanged for twice `engine.stuck_after`, so that every drain
//! ends.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_engines::{EngineStatus, State};
use seam_router::{EngineRole, EngineView};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};

use super::hosted::HostedEngines;
use crate::actors::handles::Cores;
use crate::settings::millis;

/// The work that one engine reports. Any change restarts the engine's drain timer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct EngineWork {
    /// The number of requests on the ranks that are not stuck. A rank whose gauge still counts an aborted request is
    /// marked stuck, so that request is not included.
    requests: u64,
    /// Whether `requests` is known to be current.
    is_confirmed: bool,
    kv_tokens: u64,
    /// Whether decode engines fetch KV caches from this engine.
    offers_kv: bool,
    /// The engine has reported its load before, but now its status routes fail or time out.
    is_unreadable: bool,
    /// `token_time_ms` and `is_draining` do not count as work that a drain waits for. They are here only so that a
    /// change in either restarts the timer.
    token_time_ms: Option<f64>,
    is_draining: bool,
}

impl EngineWork {
    pub(crate) fn of_hosted(status: &EngineStatus, is_draining: bool) -> Self {
        let is_up = status.state == State::Up;
        let had_metrics = !status.ranks.is_empty();
        // Record `is_draining` only for an engine that is up. An engine that is down gets no requests anyway, so
        // starting a drain must not restart its timer.
        let idle = Self { is_draining: is_draining && is_up, ..Self::default() };
        if !is_up || !status.load.is_read {
            return Self { is_unreadable: had_metrics && (is_up || status.is_late), ..idle };
        }
        let loads = || status.ranks.iter().filter(|rank| rank.state == State::Up).map(|rank| &rank.load);
        Self {
            requests: loads().map(|load| u64::from(load.requests())).sum(),
            is_confirmed: true,
            kv_tokens: loads().map(|it| it.kv_tokens.saturating_sub(it.kv_tokens_free)).fold(0, u64::saturating_add),
            offers_kv: status.roles.contains(&Role::Prefill) && !status.aggregated_only,
            ..idle
        }
    }

    pub(crate) fn of_direct(engine: &EngineView) -> Self {
        let ranks = || engine.ranks.iter().filter(|rank| rank.state == State::Up);
        Self {
            // Count the requests of dead ranks too. An engine that times out or is shutting down is marked dead, but
            // may still be streaming responses.
            requests: engine.ranks.iter().filter(|it| it.state != State::Stuck).map(|it| u64::from(it.requests)).sum(),
            // The request count is known to be current only if no rank reports a KV capacity. That means the engine has
            // no metrics, so the count comes from the gateways. A count from an engine's metrics may be stale.
            is_confirmed: engine.state == State::Up && ranks().all(|rank| rank.kv_tokens == 0),
            kv_tokens: ranks().map(|it| it.kv_tokens.saturating_sub(it.kv_tokens_free)).fold(0, u64::saturating_add),
            offers_kv: engine.role == EngineRole::Prefill,
            is_unreadable: false,
            token_time_ms: ranks().filter_map(|rank| rank.token_time_ms).reduce(|sum, ms| sum + ms),
            is_draining: engine.draining,
        }
    }
}

/// What a drain still waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pending {
    requests: u64,
    kv_tokens: u64,
    unreadable_engines: u64,
}

impl Pending {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            kv_tokens: self.kv_tokens.saturating_add(other.kv_tokens),
            unreadable_engines: self.unreadable_engines + other.unreadable_engines,
        }
    }

    /// Each count, with its label for the `busy` list of `GET /v1/status`.
    pub(crate) fn describe(self) -> impl Iterator<Item = (u64, &'static str)> {
        [
            (self.requests, "requests in its engine"),
            (self.kv_tokens, "tokens of KV in use, which other engines may still fetch"),
            (self.unreadable_engines, "engines that do not report their load, and may still have requests"),
        ]
        .into_iter()
    }
}

type Timers = BTreeMap<NodeName, (EngineWork, Mono)>;

/// The reported work of each engine that this agent polls, and when it last changed.
#[derive(Default)]
pub(crate) struct DrainTimers(Mutex<Timers>);

impl DrainTimers {
    /// Restarts the timer of each engine whose work has changed. Called once a second. `views` are the router's
    /// engines.
    pub(crate) fn update(&self, cores: &Cores, hosted: Option<&HostedEngines>, views: &[EngineView]) {
        let report = hosted.map(HostedEngines::report);
        let is_draining = cores.drain.is_draining();
        let hosted = report.iter().flat_map(|report| report.engines());
        let hosted = hosted.filter_map(|it| Some((it.name.clone()?, EngineWork::of_hosted(&it.status, is_draining))));
        let direct = views.iter().filter(|engine| engine.agent.is_none() && engine.draining);
        let direct = direct.map(|engine| (engine.name.clone(), EngineWork::of_direct(engine)));
        self.replace(hosted.chain(direct), cores.clock.now().mono);
    }

    fn replace(&self, engines: impl Iterator<Item = (NodeName, EngineWork)>, now: Mono) {
        let mut timers = self.lock();
        let timer = |(name, work): (NodeName, EngineWork)| {
            let since = unchanged_since(&timers, &name, work).unwrap_or(now);
            (name, (work, since))
        };
        let updated = engines.map(timer).collect();
        *timers = updated;
    }

    pub(crate) fn pending(&self, engine: &NodeName, work: EngineWork, now: Mono, stuck_after: Duration) -> Pending {
        let since = unchanged_since(&self.lock(), engine, work).unwrap_or(now);
        let is_busy = work.is_confirmed && work.requests > 0;
        if !is_busy && now.ms_since(since) >= 2 * millis(stuck_after) {
            return Pending::default();
        }
        Pending {
            requests: work.requests,
            kv_tokens: if work.offers_kv { work.kv_tokens } else { 0 },
            unreadable_engines: work.is_unreadable.into(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Timers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unchanged_since(timers: &Timers, engine: &NodeName, work: EngineWork) -> Option<Mono> {
    timers.get(engine).filter(|(last, _)| *last == work).map(|(_, since)| *since)
}

#[cfg(test)]
mod tests {
    use seam_engines::{Load, RankStatus};

    use super::*;

    /// A prefill engine. Each rank is given as (state, requests, KV tokens in use).
    fn engine(ranks: &[(State, u32, u64)]) -> EngineStatus {
        let rank = |&(state, running, used): &(State, u32, u64)| {
            let load = Load { running, kv_tokens: 1_000, kv_tokens_free: 1_000 - used, ..Load::default() };
            RankStatus { state, load, ..RankStatus::default() }
        };
        let load = Load { is_read: true, ..Load::default() };
        let ranks = ranks.iter().map(rank).collect();
        EngineStatus { state: State::Up, roles: vec![Role::Prefill], load, ranks, ..EngineStatus::default() }
    }

    fn is_busy(timers: &DrainTimers, second: u64, status: &EngineStatus, is_draining: bool) -> bool {
        let name: NodeName = "p0".parse().unwrap();
        let now = Mono(0).plus_ms(second * 1_000);
        let work = EngineWork::of_hosted(status, is_draining);
        timers.replace([(name.clone(), work)].into_iter(), now);
        timers.pending(&name, work, now, Duration::from_secs(30)) != Pending::default()
    }

    #[test]
    fn kv_counts_until_it_has_not_changed_for_a_minute_of_the_drain() {
        let timers = DrainTimers::default();
        let held = |tokens| engine(&[(State::Up, 0, tokens)]);
        assert!(is_busy(&timers, 0, &held(200), false));
        assert!(is_busy(&timers, 500, &held(200), true), "a new prompt may have the size of the last");
        assert!(is_busy(&timers, 550, &held(100), true));
        assert!(is_busy(&timers, 609, &held(100), true));
        assert!(!is_busy(&timers, 610, &held(100), true));
        let decode = EngineStatus { roles: vec![Role::Decode], ..held(300) };
        assert!(!is_busy(&timers, 611, &decode, true), "nobody fetches from a decode engine");
    }

    #[test]
    fn requests_count_without_a_limit_unless_their_rank_is_stuck() {
        let timers = DrainTimers::default();
        let busy = engine(&[(State::Up, 1, 0)]);
        assert!(is_busy(&timers, 0, &busy, true) && is_busy(&timers, 3_600, &busy, true));
        assert!(!is_busy(&timers, 3_601, &engine(&[(State::Up, 0, 0), (State::Stuck, 1, 50)]), true));
    }

    #[test]
    fn an_unreadable_engine_is_awaited_for_a_minute_and_a_dead_one_not_at_all() {
        let without_metrics = EngineStatus { load: Load::default(), ..engine(&[(State::Up, 1, 50)]) };
        let dead = EngineStatus { state: State::Dead, ..without_metrics.clone() };
        for status in [without_metrics, EngineStatus { is_late: true, ..dead.clone() }] {
            let timers = DrainTimers::default();
            assert!(is_busy(&timers, 0, &status, true) && is_busy(&timers, 59, &status, true));
            assert!(!is_busy(&timers, 60, &status, true));
        }
        assert!(!is_busy(&DrainTimers::default(), 0, &dead, true));
    }
}
