//! Makes this host what the orders say, and what it was once they end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::{Said, ask_all};
use crate::agent::serve::questions::Question;
use crate::agent::serve::service::Agency;
use crate::console::Kind;
use crate::core::Mono;
use crate::model::{Action, Order, PathId, PathState};
use crate::policy::overrides::{Override, OverrideTarget};
use crate::policy::{self, Policy};

/// Members that an agent asks at its start which orders hold: whoever gave one may be gone, or be this very host.
const ASKED: usize = 3;

/// What orders have made of this host.
#[derive(Default)]
pub(super) struct Done {
    holding: Vec<(Order, Mono)>,
    taken_out: BTreeSet<PathId>,
}

/// Counts the seconds and follows the orders for as long as it is polled.
pub(crate) async fn keep(agency: Arc<Agency>) {
    let links = &agency.links;
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_asked = false;
    loop {
        tokio::select! {
            _ = seconds.tick() => links.console.memory.second(links.metrics.traffic()),
            () = links.console.orders.heard.notified() => {}
        }
        has_asked = has_asked || catch_up(&agency).await;
        agency.obey().await;
    }
}

/// Whether anybody was there to be asked.
async fn catch_up(agency: &Agency) -> bool {
    let hosts = agency.links.known(|known| known.peers().keys().take(ASKED).cloned().collect::<Vec<_>>());
    let mut is_done = false;
    for (_, said) in ask_all::<Vec<(Order, u64)>>(&agency.links, &agency.node, hosts, &Question::Orders).await {
        is_done |= !matches!(said, Said::Nothing);
        if let Said::Answer(orders) = said {
            orders.iter().for_each(|(order, left_ms)| _ = agency.links.hear_order(order, *left_ms));
        }
    }
    is_done
}

impl Agency {
    /// When this returns, what is decided here follows the orders that hold.
    pub(crate) async fn obey(&self) {
        let links = &self.links;
        let mut done = links.console.orders.done.lock().await;
        let now = links.clock.now().mono;
        let (holding, drains) = {
            let book = links.console.orders.book();
            let holding: Vec<_> = book.holding(now).map(|(order, ends)| (order.clone(), ends)).collect();
            (holding, book.drains(now, &self.node, self.generation))
        };
        if holding.is_empty() && done.holding.is_empty() {
            return;
        }
        let before = std::mem::replace(&mut done.holding, holding.clone());
        for (order, _) in before.iter().filter(|(order, ends)| *ends <= now && !order.action.is_end()) {
            tracing::info!(%order, "order ended");
            links.console.memory.saw(order.host.as_ref().unwrap_or(&order.by), Kind::Order, format!("over: {order}"));
        }
        let is_new = |order: &Order| !before.iter().any(|(known, _)| known == order);
        let undrains = |order: &Order| order.action == Action::Undrain && order.host.as_ref() == Some(&self.node);
        if holding.iter().any(|(order, _)| undrains(order) && is_new(order)) {
            links.doors.operator(false, |word| links.tell_own_ledger(word));
        }
        links.doors.ordered(drains, |word| links.tell_own_ledger(word));
        if let Some(mesh) = links.mesh.get() {
            mesh.publish_orders(holding.into_iter().map(|(order, _)| order).filter(|it| it.by == self.node).collect());
        }
        // Boxed, as it is seldom needed and large.
        Box::pin(self.steer_policy(&mut done.taken_out)).await;
    }

    /// Compared with what the policy has, and not with what it was told: a reload, a new path or an override that
    /// was withdrawn by hand may have come between.
    async fn steer_policy(&self, taken_out: &mut BTreeSet<PathId>) {
        let (links, config) = (self.links.clone(), self.config.borrow().clone());
        let Some(policy) = self.links.policy.get() else { return };
        let read = policy.read(move |core: &Policy, now| {
            let wanted = links.policy_settings(&config);
            // A reload that is under way tells its own settings.
            let differs =
                wanted.config_hash == core.settings().config_hash && wanted.workloads != core.settings().workloads;
            let book = links.console.orders.book();
            let out = core.view().paths(now).filter_map(|path| {
                let (order, ends) = book.takes_out(now.mono, &path.spec.id)?;
                let is_out = core.overrides().on(&path.spec.id, now.mono).is_some_and(|(word, left_ms)| {
                    (word.state, &word.reason) == (PathState::Quarantined, &order.reason)
                        && left_ms.abs_diff(ends.ms_since(now.mono)) < 1_000
                });
                Some((path.spec.id, (!is_out).then(|| (order.reason.clone(), ends.ms_since(now.mono).max(1)))))
            });
            (differs.then_some(wanted), out.collect::<Vec<_>>())
        });
        let Ok(Some((settings, out))) = read.await else { return };
        if let Some(settings) = settings {
            self.links.tell_policy(policy::Input::Configure(Box::new(settings)));
        }
        let before = std::mem::replace(taken_out, out.iter().map(|(path, _)| path.clone()).collect());
        for path in before.difference(taken_out) {
            let target = OverrideTarget::Path(path.clone());
            // What is not withdrawn ends with its order's time.
            let _ = policy.ask(move |key| policy::Input::Withdraw { key, target }).await;
        }
        for (path, (reason, ttl_ms)) in out.into_iter().filter_map(|(path, word)| Some((path, word?))) {
            let said = Override { target: OverrideTarget::Path(path), state: PathState::Quarantined, reason };
            // What is not taken now is tried again in a second.
            let _ = policy.ask(move |key| policy::Input::Override { key, said, ttl_ms }).await;
        }
    }
}
