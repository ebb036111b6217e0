//! Reconciles this host with the orders in effect, and reverts their changes when they expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::Console;
use super::orders::Done;
use crate::agent::actors::handles::Links;
use crate::agent::actors::responses::PolicyResponse;
use crate::agent::rpc::Question;
use crate::agent::rpc::client::{Said, ask_all};
use crate::base::core::Mono;
use crate::base::model::{Action, Generation, NodeName, Order, PathState};
use crate::cores::console::Kind;
use crate::cores::policy::overrides::{Override, OverrideTarget};
use crate::cores::policy::{CostedPolicy, Input};
use crate::io::config::AgentConfig;

/// Anti-entropy: an order's issuer may be gone, or be this host before a restart, so members are asked in turn for
/// their orders. One is asked per second for the first `.0` requests, then one every `.1` seconds.
const ASKING: (usize, u64) = (5, 30);

/// Applies orders to this host's drain state and policy.
pub(crate) struct OrderApplier {
    pub(crate) links: Arc<Links>,
    pub(crate) console: Arc<Console>,
    pub(crate) config: watch::Receiver<Arc<AgentConfig>>,
    pub(crate) node: NodeName,
    pub(crate) generation: Generation,
}

impl OrderApplier {
    /// Samples the traffic counters once a second and applies orders, until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let links = &self.links;
        let mut seconds = tokio::time::interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let follow = async {
            loop {
                tokio::select! {
                    _ = seconds.tick() => self.console.memory.second(links.metrics.traffic()),
                    () = self.console.orders.heard.notified() => {}
                }
                self.obey().await;
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.catch_up() => {}
        }
    }

    async fn catch_up(&self) {
        let (links, mut asked) = (&self.links, 0);
        loop {
            let pause_s = if asked < ASKING.0 { 1 } else { ASKING.1 };
            tokio::time::sleep(Duration::from_secs(pause_s)).await;
            // Each agent starts with a different peer.
            let turn = usize::try_from(self.generation).unwrap_or_default().wrapping_add(asked);
            let host = links.known(|known| known.peers().keys().nth(turn.checked_rem(known.peers().len())?).cloned());
            for (_, said) in ask_all::<Vec<(Order, u64)>>(links, &self.node, host, &Question::Orders).await {
                asked += 1;
                if let Said::Answer(orders) = said {
                    orders.iter().for_each(|(order, left_ms)| _ = self.console.orders.hear_order(order, *left_ms));
                }
            }
        }
    }

    /// Accepts an order that was just given. Returns whether it is in effect and applied here.
    pub(crate) async fn take_order(&self, order: &Order, left_ms: u64) -> bool {
        let links = &self.links;
        self.console.orders.hear_order(order, left_ms);
        let holds = self.console.orders.book().holding(links.clock.now().mono).any(|(known, _)| known == order);
        // Only for a fresh order: one that arrives late may predate a local drain.
        if holds && order.action == Action::Undrain && order.host.as_ref() == Some(&self.node) {
            links.doors.operator(false, |word| links.tell_own_ledger(word));
        }
        self.obey().await && holds
    }

    /// Applies the orders, and returns whether that succeeded. A failure is retried within a second.
    async fn obey(&self) -> bool {
        let links = &self.links;
        let mut done = self.console.orders.done.lock().await;
        if let Some(mesh) = links.mesh.get() {
            mesh.publish_orders(
                self.console.orders.shared().into_iter().map(|(it, _)| it).filter(|it| it.by == self.node).collect(),
            );
        }
        let now = links.clock.now().mono;
        let (holding, drains) = {
            let book = self.console.orders.book();
            let holding: Vec<_> = book.holding(now).map(|(order, ends)| (order.clone(), ends)).collect();
            (holding, book.drains(now, &self.node, self.generation))
        };
        if holding.is_empty() && !done.is_left {
            return true;
        }
        done.is_left = true;
        let before = std::mem::replace(&mut done.holding, holding);
        for (order, _) in before.iter().filter(|(order, ends)| *ends <= now && !order.action.is_end()) {
            tracing::info!(%order, "order ended");
            self.console.memory.saw(order.host.as_ref().unwrap_or(&order.by), Kind::Order, format!("over: {order}"));
        }
        links.doors.ordered(drains, |word| links.tell_own_ledger(word));
        // Boxed because the future is large and rarely needed.
        let is_steered = Box::pin(self.steer_policy(&mut done)).await.is_some();
        done.is_left = !is_steered || !done.holding.is_empty();
        is_steered
    }

    /// Compares against the policy's actual state, not against earlier inputs: a path may have appeared, or an override
    /// been withdrawn by hand. Returns `None` if the policy did not accept every change.
    async fn steer_policy(&self, Done { taken_out, .. }: &mut Done) -> Option<()> {
        let (console, config) = (self.console.clone(), self.config.borrow().clone());
        let policy = self.links.policy.get()?;
        let read = policy.read(move |core: &CostedPolicy, now| {
            let wanted =
                Some(console.orders.policy_settings(&config)).filter(|it| it.workloads != core.settings().workloads);
            let book = console.orders.book();
            let out = core.view().paths(now).filter_map(|path| {
                let (order, ends) = book.takes_out(now.mono, &path.spec.id)?;
                let target = OverrideTarget::Path(path.spec.id.clone());
                let has = core.overrides().on(&path.spec.id, now.mono).filter(|(word, _)| word.target == target);
                let wants = Override { target, state: PathState::Quarantined, reason: order.reason.clone() };
                Some((path.spec.id, ((wants, ends), has.map(|(word, left_ms)| (word, now.mono.plus_ms(left_ms))))))
            });
            (wanted, out.collect::<BTreeMap<_, _>>())
        });
        let (settings, out) = read.await.ok()??;
        if let Some(settings) = settings {
            self.links.tell_policy(Input::Configure(Box::new(settings)));
        }
        let set = async |(said, ends): (Override, Mono)| {
            let ttl_ms = ends.ms_since(self.links.clock.now().mono).max(1);
            let answer = policy.ask(move |key| Input::Override { key, said, ttl_ms }.into()).await;
            matches!(answer, Ok(Some(PolicyResponse::Done(true)))).then_some(())
        };
        for (path, displaced) in taken_out.clone().into_iter().filter(|(path, _)| !out.contains_key(path)) {
            let target = OverrideTarget::Path(path.clone());
            match displaced {
                Some(word) => set(word).await?,
                None => _ = policy.ask(move |key| Input::Withdraw { key, target }.into()).await.ok()??,
            }
            taken_out.remove(&path);
        }
        for (path, (wants, has)) in out {
            let is_near = |one: Mono, other: Mono| one.ms_since(other).max(other.ms_since(one)) < 1_000;
            let is_out = has.as_ref().is_some_and(|(word, ends)| *word == wants.0 && is_near(*ends, wants.1));
            taken_out.entry(path).or_insert(has);
            if !is_out {
                set(wants).await?;
            }
        }
        Some(())
    }
}
