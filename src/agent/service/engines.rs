//! The engines of this agent's gateway: listing them, changing them, and showing them in the console.

use std::time::Duration;

use super::{Service, ServiceError, ServiceInner};
pub use crate::agent::engine::admin::NewEngine;
use crate::agent::engine::drain::EngineWork;
use crate::base::api::{EngineLine, MemberLine};
use crate::base::model::{Action, NodeName, Role};
use crate::cores::console::failures::WrongOutput;
use crate::cores::console::{Condition, Host, Report, names};
use crate::cores::routing::{CacheView, EngineRole, EngineView};
use crate::engines::State;

/// How long to wait for a direct engine's drain order to apply. It exceeds the poll interval plus one poll timeout.
const ORDER_TIMEOUT: Duration = Duration::from_secs(3);
/// From this share of recomputed tokens on, KV memory is reported as the limit although no request waits for it.
const NOTABLE_RECOMPUTED_SHARE: f64 = 0.5;

impl Service {
    /// The engines that this agent's router knows.
    pub(crate) fn engines(&self) -> Result<Vec<EngineView>, ServiceError> {
        self.inner()?.engine_admin.list()
    }

    /// Adds an engine. It is not persisted, so a restart of the gateway removes it.
    pub(crate) async fn add_engine(&self, new: NewEngine) -> Result<EngineView, ServiceError> {
        self.inner()?.engine_admin.add(new).await
    }

    /// Removes an engine, so that it gets no new requests, and returns its name.
    pub(crate) fn remove_engine(&self, name_or_url: &str) -> Result<NodeName, ServiceError> {
        self.inner()?.engine_admin.remove(name_or_url)
    }
}

impl From<&EngineView> for EngineLine {
    fn from(engine: &EngineView) -> Self {
        Self {
            state: engine.state.as_str().to_owned(),
            url: engine.url.clone(),
            detail: engine.detail.clone(),
            models: engine.models.clone(),
            requests: engine.requests(),
        }
    }
}

impl ServiceInner {
    pub(super) fn engine_views(&self) -> Vec<EngineView> {
        self.cores.router.read(|fleet, now| fleet.views(now))
    }

    /// Waits until the watcher of an engine has applied an order, which it does at its next poll.
    pub(super) async fn await_draining(&self, engine: &NodeName, is_draining: bool) -> bool {
        let mut changes = self.cores.router.subscribe();
        let is_applied = || self.engine_views().iter().any(|it| it.name == *engine && it.draining == is_draining);
        let applied = async { while !is_applied() && changes.changed().await.is_ok() {} };
        tokio::time::timeout(ORDER_TIMEOUT, applied).await.is_ok()
    }

    /// The direct engines, each presented as a mesh member with a report, as if it had an agent.
    pub(super) fn direct_members(&self) -> Vec<(MemberLine, Report)> {
        let (now_ms, orders) = (self.cores.clock.now().wall_ms, self.parts.console.orders.shared());
        let direct = self.engine_views().into_iter().filter(|engine| engine.agent.is_none());
        let member = |engine: EngineView| {
            let sum = |of: fn(&crate::cores::routing::RankView) -> u64| {
                engine.ranks.iter().map(of).fold(0, u64::saturating_add)
            };
            let (kv_tokens, max_sessions) = (sum(|rank| rank.kv_tokens), sum(|rank| rank.max_sessions.into()) as u32);
            let (requests, line) = (engine.requests(), EngineLine::from(&engine));
            let drain =
                orders.iter().find(|(it, _)| it.action == Action::Drain && it.host.as_ref() == Some(&engine.name));
            let drained_ms = drain.map_or(0, |(order, left_ms)| order.for_ms.saturating_sub(*left_ms));
            let busy = if engine.draining { self.direct_busy(&engine) } else { Vec::new() };
            let report = Report {
                now_ms,
                engine: Some(line.clone()),
                engine_since_ms: Some(engine.since_ms),
                sessions: (max_sessions > 0).then_some((requests, max_sessions)),
                waiting: Some(sum(|rank| rank.waiting.into()) as u32),
                kv_used: (kv_tokens > 0).then(|| 1.0 - sum(|rank| rank.kv_tokens_free) as f64 / kv_tokens as f64),
                token_time_ms: engine.ranks.iter().filter_map(|rank| rank.token_time_ms).reduce(f64::max),
                slow_times: slowdown(&engine),
                draining_since_ms: engine.draining.then(|| now_ms.saturating_sub(drained_ms)),
                busy,
                ..Report::default()
            };
            let member = MemberLine {
                node: engine.name,
                generation: 0,
                state: "alive".to_owned(),
                mesh_addr: String::new(),
                roles: vec![if engine.role == EngineRole::Prefill { Role::Prefill } else { Role::Decode }],
                pool: None,
                sessions: report.sessions,
                kv_bytes_free: None,
                draining: engine.draining,
                version: None,
                recovering: false,
                engine_url: Some(engine.url),
                engine: Some(line),
            };
            (member, report)
        };
        direct.map(member).collect()
    }

    /// Adds what only the router knows to the hosts of an overview: that an engine is ejected or wrong, or serves both legs.
    pub(super) fn add_routing_state(&self, hosts: &mut [Host]) {
        for engine in self.engine_views() {
            let Some(host) = hosts.iter_mut().find(|host| host.node == engine.name) else { continue };
            if host.condition == Condition::Ready && engine.ranks.iter().all(|rank| rank.ejected) {
                (host.condition, host.words) = (Condition::EngineDown, "engine ejected".to_owned());
            }
            if host.condition == Condition::Ready && engine.ranks.iter().all(|rank| rank.wrong) {
                (host.condition, host.words) = (Condition::EngineDown, "wrong output".to_owned());
            }
            if engine.agent.is_none() && engine.role == EngineRole::Both {
                host.roles = vec![Role::Prefill, Role::Decode];
            }
        }
    }

    /// What a drain of an engine without an agent still waits for.
    fn direct_busy(&self, engine: &EngineView) -> Vec<String> {
        let Some(stuck_after) = self.parts.direct.stuck_after(&engine.name) else { return Vec::new() };
        let (work, now) = (EngineWork::of_direct(engine), self.cores.clock.now().mono);
        let pending = self.parts.drain_timers.pending(&engine.name, work, now, stuck_after);
        pending.describe().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}")).collect()
    }

    pub(super) fn wrong_output(&self) -> Vec<WrongOutput> {
        self.cores.router.findings().iter().map(WrongOutput::from).collect()
    }

    /// Problems that only the router knows of, and that no host's condition shows.
    pub(super) fn routing_notes(&self) -> Vec<String> {
        let mut notes = self.cores.router.read(|fleet, now| {
            let gray = fleet.path_findings().into_iter().map(|finding| finding.to_string());
            let pairs = names(fleet.ejected_pairs(now).map(|(prefill, decode)| format!("{prefill} to {decode}")));
            let ejected = (!pairs.is_empty()).then(|| {
                format!(
                    "pairs ejected after failed requests (circuit breaker open): {pairs}; check both engines' logs, \
                     and run seamctl doctor for the prefill engine"
                )
            });
            let outliers = fleet.outliers().map(|(engine, numbers)| {
                let error = self.cores.router.last_errors.get(engine).map(|error| format!(" (last error: {error})"));
                format!("{numbers}{}: check its log and its flags", error.unwrap_or_default())
            });
            let caches = fleet.cache_views().into_iter().filter_map(memory_note);
            outliers.chain(fleet.engines.mismatches()).chain(gray).chain(ejected).chain(caches).collect::<Vec<_>>()
        });
        notes.extend(self.parts.direct.discovery.notes());
        for engine in self.engine_views().iter().filter(|engine| engine.state == State::Up) {
            if engine.agent.is_none() && !engine.detail.is_empty() {
                notes.push(format!("the engine {} is up, but {}", engine.name, engine.detail));
            }
            let ejected = engine.ranks.iter().filter(|rank| rank.ejected).map(|rank| rank.rank).collect::<Vec<_>>();
            match ejected.len() {
                0 => {}
                all if all == engine.ranks.len() => notes.push(format!(
                    "{} is ejected after failed requests (circuit breaker open): check its log",
                    engine.name
                )),
                _ => notes.push(format!(
                    "{} has ranks ejected after failed requests (circuit breaker open): {}; check its log",
                    engine.name,
                    names(ejected)
                )),
            }
            let slow_ranks = engine.ranks.iter().filter(|_| slowdown(engine).is_none());
            notes.extend(slow_ranks.filter_map(|rank| {
                let (name, times) = (&engine.name, rank.slow?);
                Some(format!(
                    "rank {} of {name} takes {times:.1} times the usual time per token, so requests avoid it",
                    rank.rank
                ))
            }));
        }
        notes
    }
}

/// How many times slower than usual an engine is, if all its ranks are slow.
pub(super) fn slowdown(engine: &EngineView) -> Option<f64> {
    engine.ranks.iter().try_fold(f64::MAX, |least, rank| Some(least.min(rank.slow?)))
}

fn memory_note(CacheView { model, lifetime_s, recomputed_share, waiting }: CacheView) -> Option<String> {
    let is_limit = waiting > 0 || lifetime_s.is_some() && recomputed_share >= NOTABLE_RECOMPUTED_SHARE;
    let lifetime = lifetime_s.map(|seconds| format!("cached prompts survive for {seconds:.0} s, ")).unwrap_or_default();
    let requests = if waiting == 1 { "request waits" } else { "requests wait" };
    is_limit.then(|| {
        format!(
            "KV memory limits {model}: {lifetime}{:.0} % of the prefill computes evicted tokens again, and {waiting} \
             {requests} for room; add engines, or offload the KV cache",
            100.0 * recomputed_share
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_memory_is_the_limit_if_requests_wait_or_full_caches_cause_most_of_the_prefill() {
        let note = |lifetime_s, recomputed_share, waiting| {
            memory_note(CacheView { model: "m".to_owned(), lifetime_s, recomputed_share, waiting })
        };
        assert_eq!(
            note(Some(41.2), 0.3, 12).unwrap(),
            "KV memory limits m: cached prompts survive for 41 s, 30 % of the prefill computes evicted tokens again, \
             and 12 requests wait for room; add engines, or offload the KV cache"
        );
        assert!(note(Some(5.0), 0.8, 0).is_some());
        assert_eq!([note(Some(600.0), 0.1, 0), note(None, 0.8, 0)], [None, None]);
    }
}
