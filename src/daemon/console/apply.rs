//! Reconciles this host with the orders in effect, and reverts their changes when they expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_cores::policy::overrides::{Override, OverrideTarget};
use seam_cores::policy::{Input, Policy};
use seam_findings::Kind;
use seam_types::core::Mono;
use seam_types::model::{Action, Generation, NodeName, Order, PathState};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::Console;
use super::orders::Applied;
use crate::actors::handles::Cores;
use crate::actors::responses::PolicyResponse;

/// Applies orders to this host's drain state and policy.
pub(crate) struct OrderApplier {
    pub(crate) cores: Arc<Cores>,
    pub(crate) console: Arc<Console>,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) node: NodeName,
    pub(crate) generation: Generation,
}

impl OrderApplier {
    /// Samples the traffic counters once a second and applies orders, until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let cores = &self.cores;
        let mut seconds = tokio::time::interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = seconds.tick() => self.console.history.sample_traffic(cores.metrics.traffic()),
                () = self.console.orders.arrived.notified() => {}
            }
            self.apply().await;
        }
    }

    /// Accepts an order that was just given. Returns whether it is in effect and applied here.
    pub(crate) async fn accept(&self, order: &Order, left_ms: u64) -> bool {
        let cores = &self.cores;
        self.console.orders.insert(order, left_ms);
        let now = cores.clock.now().mono;
        let is_same = |known: &Order| *known == Order { life: known.life, ..order.clone() };
        let is_in_effect = self.console.orders.book().holding(now).any(|(known, _)| is_same(known));
        // An undrain order ends a local drain only here, where the order is known to be new. An order that this agent
        // learns of later, from a peer, may be older than the drain and must not end it.
        if is_in_effect
            && order.action == Action::Undrain
            && let Some(host) = &order.host
        {
            self.console.orders.local_drains().end(now, host);
            if *host == self.node {
                cores.drain.set_operator(false, |input| cores.send_to_own_ledger(input));
            }
        }
        self.apply().await && is_in_effect
    }

    /// Applies the orders, and returns whether that succeeded. A failure is retried within a second.
    pub(crate) async fn apply(&self) -> bool {
        let cores = &self.cores;
        let mut applied = self.console.orders.applied.lock().await;
        if let Some(mesh) = cores.mesh.get() {
            mesh.publish_orders(
                self.console.orders.shared().into_iter().map(|(it, _)| it).filter(|it| it.by == self.node).collect(),
            );
        }
        let now = cores.clock.now().mono;
        let (holding, drains) = {
            let book = self.console.orders.book();
            let holding: Vec<_> = book.holding(now).map(|(order, ends)| (order.clone(), ends)).collect();
            (holding, book.drains(now, &self.node, self.generation))
        };
        if holding.is_empty() && !applied.has_changes {
            return true;
        }
        applied.has_changes = true;
        let before = std::mem::replace(&mut applied.holding, holding);
        for (order, _) in before.iter().filter(|(order, ends)| *ends <= now && !order.action.is_end()) {
            tracing::info!(%order, "operator order expired");
            self.console.history.record_shared(
                order.host.as_ref().unwrap_or(&order.by),
                Kind::Order,
                format!("order expired: {order}"),
            );
        }
        cores.drain.set_ordered(drains, |input| cores.send_to_own_ledger(input));
        self.console.orders.restrict_router();
        // Boxed because the future is large and rarely needed.
        let is_reconciled = Box::pin(self.reconcile_policy(&mut applied)).await.is_some();
        applied.has_changes = !is_reconciled || !applied.holding.is_empty();
        is_reconciled
    }

    /// Updates the policy's modes and overrides to match the orders. The orders are compared with the policy's actual
    /// state, and not with the inputs that were sent to it earlier, because a path may have appeared since, or an
    /// operator may have withdrawn an override. Returns `None` if the policy did not accept every change.
    async fn reconcile_policy(&self, Applied { taken_out, .. }: &mut Applied) -> Option<()> {
        let console = self.console.clone();
        let config = self.config.borrow().clone();
        let policy = self.cores.policy.get()?;
        let read = policy.read(move |core: &Policy, now| {
            let wanted =
                Some(console.orders.policy_settings(&config)).filter(|it| it.workloads != core.settings().workloads);
            let book = console.orders.book();
            let out = core.view().paths(now).filter_map(|path| {
                let (order, ends) = book.takes_out(now.mono, &path.spec.id)?;
                let target = OverrideTarget::Path(path.spec.id.clone());
                let has = core.overrides().on(&path.spec.id, now.mono).filter(|(entry, _)| entry.target == target);
                let wants = Override { target, state: PathState::Quarantined, reason: order.reason.clone() };
                Some((path.spec.id, ((wants, ends), has.map(|(entry, left_ms)| (entry, now.mono.plus_ms(left_ms))))))
            });
            (wanted, out.collect::<BTreeMap<_, _>>())
        });
        let (settings, out) = read.await.ok()??;
        if let Some(settings) = settings {
            self.cores.send_to_policy(Input::Configure(Box::new(settings)));
        }
        let set = async |(entry, ends): (Override, Mono)| {
            let ttl_ms = ends.ms_since(self.cores.clock.now().mono).max(1);
            let response = policy.request(move |key| Input::Override { key, said: entry, ttl_ms }).await;
            matches!(response, Ok(Some(PolicyResponse::Done(true)))).then_some(())
        };
        for (path, displaced) in taken_out.clone().into_iter().filter(|(path, _)| !out.contains_key(path)) {
            let target = OverrideTarget::Path(path.clone());
            match displaced {
                Some(entry) => set(entry).await?,
                None => _ = policy.request(move |key| Input::Withdraw { key, target }).await.ok()??,
            }
            taken_out.remove(&path);
        }
        for (path, (wants, has)) in out {
            let is_near = |one: Mono, other: Mono| one.ms_since(other).max(other.ms_since(one)) < 1_000;
            let is_out = has.as_ref().is_some_and(|(entry, ends)| *entry == wants.0 && is_near(*ends, wants.1));
            taken_out.entry(path).or_insert(has);
            if !is_out {
                set(wants).await?;
            }
        }
        Some(())
    }
}
