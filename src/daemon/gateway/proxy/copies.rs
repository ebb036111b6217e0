//! Hedges a request that shows no progress, by racing it against a copy on another endpoint. The client gets whichever
//! responds first.

use std::pin::pin;
use std::sync::Arc;

use seam_router::{Cause, Input, Remedy, Request};
use tokio::time::Instant;

use super::super::accounting::Accounting;
use super::super::body;
use super::super::call::Started;
use super::super::caller::Caller;
use super::super::stall::Stall;
use super::super::state::Gateway;
use super::{Proxy, Unserved};

/// The data that a copy needs from the original request. It is kept separately, because the original is borrowed while
/// it is being routed.
struct Origin {
    id: u64,
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    accounting: Accounting,
}

impl Origin {
    /// Routes a copy until its response begins; `None` if it fails.
    async fn copy(&self, request: &Arc<Request>, why: &str, is_hedge: bool) -> Option<(Box<Proxy>, Started)> {
        let permit = body::reserve(&self.gateway, self.caller.client, 0).ok()?;
        let accounting = self.accounting.for_continuation();
        let (mut copy, name) =
            Proxy::new(self.gateway.clone(), self.caller.clone(), &request.demand, accounting, permit);
        if let Some(clock) = &mut copy.clock {
            clock.begin_copy(Instant::now());
        }
        let input = if is_hedge {
            tracing::info!(request_id = name, why, "a KV transfer is overdue; hedging the request");
            Input::Hedge { request: copy.id, name, origin: self.id }
        } else {
            tracing::warn!(request_id = name, why, "a request shows no progress; sending a copy to another endpoint");
            self.gateway.cores.metrics.gateway_retried(Cause::Lost.label());
            Input::Copy { request: copy.id, name, origin: self.id }
        };
        let started = copy.route(input, request, None).await.ok()?;
        started.parts.status.is_success().then_some((copy, started))
    }
}

impl Proxy {
    /// Like [`route`](Self::route), but starts a copy when the router asks for one. If the copy responds first, it
    /// replaces `self`.
    pub(super) async fn route_with_copies(
        self: &mut Box<Self>,
        input: Input,
        request: &Arc<Request>,
    ) -> Result<Started, Unserved> {
        let gateway = self.gateway.clone();
        let caller = self.caller.clone();
        let accounting = self.accounting.for_continuation();
        let origin = Origin { id: self.id, gateway, caller, accounting };
        let stall = Stall::default();
        let mut why;
        let (mut copy, started) = {
            let mut original = pin!(self.route(input, request, Some(&stall)));
            loop {
                tokio::select! {
                    biased;
                    result = &mut original => return result,
                    () = stall.raised() => {}
                }
                let is_hedge;
                (why, is_hedge) = match stall.take_remedy() {
                    Some(Remedy::Copy(why)) => (why, false),
                    Some(Remedy::Hedge(why)) => (why, true),
                    Some(Remedy::Abandon(_) | Remedy::Reroute(_) | Remedy::Discard(_)) | None => continue,
                };
                let mut copy = Box::pin(origin.copy(request, &why, is_hedge));
                tokio::select! {
                    biased;
                    result = &mut original => match result {
                        Err(Unserved::Rejected(rejection)) => break copy.await.ok_or(Unserved::Rejected(rejection))?,
                        result => return result,
                    },
                    won = &mut copy => if let Some(won) = won { break won },
                }
            }
        };
        if let Some((of_copy, of_original)) = copy.clock.as_mut().zip(self.clock.as_ref()) {
            of_copy.inherit_queue(of_original);
        }
        self.release(Input::End(self.id));
        self.end_attempt(format!("{why}; a copy was served instead"));
        std::mem::swap(&mut self.accounting, &mut copy.accounting);
        std::mem::swap(self, &mut copy);
        Ok(started)
    }
}
