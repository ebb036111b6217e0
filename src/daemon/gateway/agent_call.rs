//! An RPC that the gateway makes to an agent on behalf of a request. The request can proceed without the response, so
//! it waits only briefly.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use seam_router::Input;
use seam_types::model::NodeName;
use tokio::time::{Instant, timeout_at};

use crate::actors::handles::Cores;

/// If a request is waiting for a call that has run for longer than this, the agent is reported as slow. The router then
/// stops relying on that agent for a while.
const SLOW_AFTER: Duration = Duration::from_millis(200);
/// A request stops waiting for a call this long after the call began. That is long enough for the agent to respond even
/// if one of its own lease requests times out.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// An RPC in flight. If this is dropped early, the RPC continues in the background, so that any lease in its late
/// response is released.
pub(super) struct AgentCall<T: Send + 'static> {
    cores: Arc<Cores>,
    host: NodeName,
    began: Instant,
    /// `None` once the call has ended.
    call: Option<BoxFuture<'static, T>>,
}

impl<T: Send + 'static> AgentCall<T> {
    pub(super) fn new(cores: Arc<Cores>, host: NodeName, call: BoxFuture<'static, T>) -> Self {
        Self { cores, host, began: Instant::now(), call: Some(call) }
    }

    /// Waits for the response with no timeout. Use this while the request is also doing other work. It is cancel safe.
    pub(super) async fn response(&mut self) -> T {
        let Some(call) = &mut self.call else { return std::future::pending().await };
        let response = call.await;
        self.call = None;
        response
    }

    /// Waits for the response until `MAX_WAIT` after the call began, and returns `None` if it has not arrived by then.
    /// Use this once the request has nothing else to do.
    pub(super) async fn finish(mut self) -> Option<T> {
        if let Ok(response) = timeout_at(self.began + SLOW_AFTER, self.response()).await {
            return Some(response);
        }
        self.cores.router.report(Input::SlowAgent(self.host.clone()));
        timeout_at(self.began + MAX_WAIT, self.response()).await.ok()
    }
}

impl<T: Send + 'static> Drop for AgentCall<T> {
    fn drop(&mut self) {
        if let Some(call) = self.call.take() {
            self.cores.runtime.spawn(async move { drop(call.await) });
        }
    }
}
