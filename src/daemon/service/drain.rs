//! The local drain: `seamctl drain` and `seamctl undrain` without a host name.

use seam_findings::{Kind, OrderLine, OrderRequest};
use seam_types::api::Done;
use seam_types::model::Action;
use tokio::time::Instant;

use super::{Service, ServiceError, ServiceInner, not_decode};

impl Service {
    /// Starts or ends the local drain of a decode host, a host with an engine, or a gateway. A host can also be drained
    /// by an order, and one call ends only one of the two drains. It ends the local drain if there is one, even one
    /// from before a restart, and otherwise it ends the order.
    ///
    /// # Errors
    /// This node is none of these.
    pub async fn drain(&self, on: bool) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let ServiceInner { cores, parts, node, order_sync, .. } = inner;
        if cores.ledger.get().is_none() && parts.hosted.get().is_none() && parts.gateway.get().is_none() {
            return Err(not_decode());
        }
        let mut changed = cores.drain.set_operator(on, |input| cores.send_to_own_ledger(input));
        if changed {
            let text = if on {
                format!("{node} is drained")
            } else if cores.drain.is_operator_drained() {
                format!("{node} is now drained only by an order")
            } else {
                format!("{node} is not drained")
            };
            parts.console.history.record(node, Kind::Order, text);
            parts.console.given.send_replace(Some(Instant::now()));
        }
        let has_seeds = !inner.config.borrow().mesh.seeds.is_empty();
        if !on && has_seeds {
            order_sync.await_orders().await;
        }
        let was_drained_before_restart = order_sync.announce_local_drain().await;
        let detail = match inner.own_drain_order() {
            None => inner.drain_effect(on),
            Some(order) if on => format!("{}; an order also applies: {}", inner.drain_effect(on), order.text),
            Some(order) if changed || was_drained_before_restart => format!(
                "the local drain has ended, but an order remains: {}; `seamctl undrain {node}` ends it",
                order.text
            ),
            Some(order) => {
                self.order(OrderRequest { host: Some(node.clone()), ..OrderRequest::of(Action::Undrain) }).await?;
                changed = true;
                format!("{}; this ends the order: {}", inner.drain_effect(on), order.text)
            }
        };
        Ok(Done { changed, detail })
    }
}

impl ServiceInner {
    fn own_drain_order(&self) -> Option<OrderLine> {
        let lines = OrderLine::all(&self.parts.console.orders.shared(), self.cores.clock.now().wall_ms);
        lines.into_iter().find(|it| it.order.action == Action::Drain && it.order.host.as_ref() == Some(&self.node))
    }

    fn drain_effect(&self, on: bool) -> String {
        let effect = match (self.cores.ledger.get().is_some(), on) {
            (true, true) => "no new leases are granted",
            (true, false) => "leases are granted again",
            (false, true) => {
                "gateways send it no new requests; a gateway's own /health returns 503, so load balancers avoid it"
            }
            (false, false) => "requests are accepted again",
        };
        let engines = self.engine_views();
        let drained = engines.iter().find(|it| !on && it.draining && it.agent.is_none());
        match drained.map(|engine| &engine.name) {
            Some(first) => {
                format!("{effect}, except on drained engines: undrain each by name, as in `seamctl undrain {first}`")
            }
            None => effect.to_owned(),
        }
    }
}
