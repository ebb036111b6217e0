//! Times the handovers of KV between engines, and tells each prefill host's agent of its own.

use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::{Gateway, ask};
use crate::agent::serve::questions::{Heard, Question};
use crate::gateway::{Handovers, Moving, UnderWay};

/// How often agents are told.
const SPACING: Duration = Duration::from_millis(250);
/// Handovers in one message at most, well within the bytes of a question.
const AT_ONCE: usize = 512;

/// A handover that is being timed. Dropped before its answer it says nothing of its path.
pub(super) struct Timed {
    gateway: Arc<Gateway>,
    under_way: Option<UnderWay>,
}

impl Timed {
    pub(super) fn begin(gateway: &Arc<Gateway>, moving: Moving) -> Self {
        let under_way = lock(gateway).begin(gateway.links.clock.now().mono, moving);
        Self { gateway: gateway.clone(), under_way: Some(under_way) }
    }

    /// The answer has begun with so many tokens, where that is known.
    pub(super) fn end(&mut self, tokens: Option<u64>) {
        if let Some(under_way) = self.under_way.take() {
            lock(&self.gateway).end(self.gateway.links.clock.now().mono, under_way, tokens);
        }
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        self.end(None);
    }
}

/// Tells agents for as long as the gateway is there.
pub(super) async fn tell(gateway: Weak<Gateway>) {
    loop {
        tokio::time::sleep(SPACING).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let due = {
            let fleet = gateway.fleet.lock();
            lock(&gateway).due(gateway.links.clock.now().mono, |node| fleet.load(node))
        };
        for (prefill, handovers) in due {
            let (links, own) = (gateway.links.clone(), gateway.node.clone());
            // A host that does not answer, or does not know the question, holds up no other.
            tokio::spawn(async move {
                for some in handovers.chunks(AT_ONCE) {
                    ask::<Heard>(&links, &own, &prefill, &Question::Handovers { to: some.to_vec() }).await;
                }
            });
        }
    }
}

fn lock(gateway: &Gateway) -> MutexGuard<'_, Handovers> {
    gateway.handovers.lock().unwrap_or_else(PoisonError::into_inner)
}
