//! The engines of this agent's gateway: listing them, changing them, and showing them in the console.

use std::time::Duration;

use seam_findings::engines::as_member;
use seam_findings::{Condition, Host, Report};
use seam_router::{EngineRole, EngineView, Part};
use seam_types::api::MemberLine;
use seam_types::diagnosis::{Fault, Topic};
use seam_types::model::{Action, NodeName, Role};

use super::{Service, ServiceError, ServiceInner};
use crate::console::Drained;
pub use crate::engine::admin::NewEngine;
use crate::engine::drain::EngineWork;

/// How long to wait for a drain order to take effect on a direct engine. An order is applied at the engine's next poll,
/// so this is longer than the poll interval plus one poll timeout.
const ORDER_TIMEOUT: Duration = Duration::from_secs(3);

impl Service {
    /// The engines that this agent's router knows.
    pub fn engines(&self) -> Result<Vec<EngineView>, ServiceError> {
        self.inner()?.engine_admin.list()
    }

    /// Adds an engine. It is not persisted, so a restart of the gateway removes it.
    pub async fn add_engine(&self, new: NewEngine) -> Result<EngineView, ServiceError> {
        self.inner()?.engine_admin.add(new).await
    }

    /// Removes an engine, so that it gets no new requests, and returns its name.
    pub(crate) fn remove_engine(&self, name_or_url: &str) -> Result<NodeName, ServiceError> {
        self.inner()?.engine_admin.remove(name_or_url)
    }
}

impl ServiceInner {
    pub(super) fn engine_views(&self) -> Vec<EngineView> {
        self.cores.router.read(|fleet, now| fleet.views(now))
    }

    /// Waits until the engine's drain state equals `is_draining`, and returns `false` on a timeout. The task that
    /// watches the engine applies a drain or undrain order at its next poll.
    pub(super) async fn await_draining(&self, engine: &NodeName, is_draining: bool) -> bool {
        let mut changes = self.cores.router.subscribe();
        let is_applied = || self.engine_views().iter().any(|it| it.name == *engine && it.draining == is_draining);
        let applied = async { while !is_applied() && changes.changed().await.is_ok() {} };
        tokio::time::timeout(ORDER_TIMEOUT, applied).await.is_ok()
    }

    /// The direct engines, each presented as a mesh member with a report, as if it had an agent.
    pub(super) fn direct_members(&self) -> Vec<(MemberLine, Report)> {
        let now_ms = self.cores.clock.now().wall_ms;
        let orders = self.parts.console.orders.shared();
        let direct = self.engine_views().into_iter().filter(|engine| engine.agent.is_none());
        let member = |engine: EngineView| {
            let (member, mut report) = as_member(&engine, now_ms);
            let drain =
                orders.iter().find(|(it, _)| it.action == Action::Drain && it.host.as_ref() == Some(&engine.name));
            let drained_ms = drain.map_or(0, |(order, left_ms)| order.for_ms.saturating_sub(*left_ms));
            if engine.draining {
                report.draining_since_ms = Some(now_ms.saturating_sub(drained_ms));
                report.busy = self.direct_busy(&engine);
            }
            (member, report)
        };
        direct.map(member).collect()
    }

    /// Adds what only the router knows to the hosts of an overview: that a host's engine is failing, or that it serves
    /// both prefill and decode.
    pub(super) fn add_routing_state(&self, hosts: &mut [Host]) {
        for engine in self.engine_views() {
            let Some(host) = hosts.iter_mut().find(|host| host.node == engine.name) else { continue };
            let states = [
                (engine.unreachable, "engine unreachable"),
                (engine.ranks.iter().all(|rank| rank.ejected), "engine ejected"),
                (engine.ranks.iter().all(|rank| rank.wrong), "wrong output"),
                (engine.ranks.iter().all(|rank| rank.failing), "engine failing"),
            ];
            if host.condition == Condition::Ready
                && let Some((_, words)) = states.into_iter().find(|(is_so, _)| *is_so)
            {
                host.condition = Condition::EngineDown;
                host.words = words.to_owned();
            }
            if engine.agent.is_none() && engine.role == EngineRole::Both {
                host.roles = vec![Role::Prefill, Role::Decode];
            }
        }
    }

    /// What a drain of an engine without an agent still waits for.
    fn direct_busy(&self, engine: &EngineView) -> Vec<String> {
        let Some(stuck_after) = self.parts.direct.stuck_after(&engine.name) else { return Vec::new() };
        let work = EngineWork::of_direct(engine);
        let now = self.cores.clock.now().mono;
        let pending = self.parts.drain_timers.pending(&engine.name, work, now, stuck_after);
        pending.describe().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}")).collect()
    }

    /// The engines that get no requests at all, because they give wrong output.
    pub(super) fn excluded_engines(&self) -> Vec<NodeName> {
        let findings = self.cores.router.findings();
        let whole = findings.iter().filter(|it| it.part == Part::Engine && it.ranks.is_empty());
        whole.filter(|it| it.not_excluded.is_none()).map(|it| it.engine.clone()).collect()
    }

    /// The problems that this member knows of, other than those that its host's condition already shows.
    pub(super) fn faults(&self) -> Vec<Fault> {
        let router = &self.cores.router;
        let mut all = Vec::new();
        if let Some(mesh) = self.cores.mesh.get().filter(|mesh| !mesh.joined()) {
            let (figures, advice) =
                mesh.stats().join_failure().unwrap_or_else(|| ("no seed has responded yet".to_owned(), "check --seed"));
            let found = Fault::note(Topic::Membership, format!("{} has not joined its mesh", self.node), advice);
            all.push(Fault { is_critical: true, figures, ..found });
        }
        let nics = self.parts.nics.borrow().clone();
        all.extend(self.parts.kv_network.faults(&self.node, &nics));
        let wrong = router.findings();
        all.extend(self.router_faults(&wrong));
        all.extend(self.parts.gateway.get().into_iter().flat_map(|gateway| gateway.faults()));
        all.extend(self.config.borrow().keys_without_effect.iter().map(|text| Fault::note(Topic::Other, text, "")));
        let drained = Drained::read(&self.cores, &self.parts.console.orders);
        all.iter_mut().for_each(|fault| drained.mark(fault, &wrong));
        all
    }
}
