//! KV that a prefill engine holds for a request. Unless another engine fetches it, it is held for half a minute:
//! dropped unused it is fetched for nobody.

use std::sync::Arc;
use std::time::Duration;

use super::Gateway;
use super::intake::Caller;
use super::legs::{Handed, Leg};
use crate::gateway::{Ask, Chosen};

/// What is not fetched by then has expired.
const HELD_FOR: Duration = Duration::from_secs(30);

pub(super) struct Kv {
    handed: Option<Handed>,
    request: Arc<Request>,
}

/// What it takes to fetch it.
struct Request {
    gateway: Arc<Gateway>,
    prefill: Chosen,
    ask: Arc<Ask>,
    caller: Arc<Caller>,
    name: String,
}

impl Kv {
    /// That of a request which `prefill` is about to compute.
    pub(super) fn new(
        gateway: &Arc<Gateway>,
        prefill: &Chosen,
        ask: &Arc<Ask>,
        caller: &Arc<Caller>,
        name: &str,
    ) -> Self {
        let (gateway, prefill, ask) = (gateway.clone(), prefill.clone(), ask.clone());
        let request = Request { gateway, prefill, ask, caller: caller.clone(), name: [name, ".0"].concat() };
        Self { handed: None, request: Arc::new(request) }
    }

    /// It is there.
    pub(super) fn with(self, handed: Handed) -> Self {
        Self { handed: Some(handed), request: self.request.clone() }
    }

    pub(super) fn handed(&self) -> Option<&Handed> {
        self.handed.as_ref()
    }

    /// An engine is told of it: it is not to be fetched again, unless that engine is not reached.
    pub(super) fn tell(&mut self) -> Option<Handed> {
        self.handed.take()
    }
}

impl Drop for Kv {
    fn drop(&mut self) {
        let Some(handed) = self.handed.take() else { return };
        let request = self.request.clone();
        self.request.gateway.links.runtime.spawn(async move { request.fetch_for_nobody(handed).await });
    }
}

impl Request {
    async fn fetch_for_nobody(&self, handed: Handed) {
        let Self { gateway, prefill, ask, caller, name } = self;
        let now = gateway.links.clock.now().mono;
        let Some((host, url)) = gateway.fleet.lock().fetcher(now, ask, &prefill.node) else { return };
        if handed.hidden_at(&prefill.url, &url).is_some() {
            return;
        }
        let leg = Leg { gateway, host: &host, url: &url, route: ask.route, caller, name, fetches: false, rank: None };
        let last = leg.drop_answer(ask.last_leg(&handed.parameters, handed.tokens.as_deref()).into());
        let _ = tokio::time::timeout(HELD_FOR, last).await;
    }
}
