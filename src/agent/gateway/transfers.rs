//! Times the KV transfers between engines, and reports each to the router, for the cost of its pair. If both engines
//! have agents, the prefill host's agent gets it too, because that one judges the path.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::state::Gateway;
use crate::agent::rpc::client::call_one;
use crate::agent::rpc::{Ack, Rpc};
use crate::base::model::NodeName;
use crate::cores::health::Handover;
use crate::cores::routing::{Input, PendingTransfer, Transfer, TransferTimer};

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The samples in one message, well within the size limit of a mesh call.
const MAX_BATCH: usize = 512;

/// A transfer that is being timed. If it is dropped before the response, it yields no sample.
pub(super) struct TimedTransfer<'a> {
    gateway: &'a Gateway,
    pending: Option<PendingTransfer>,
}

impl<'a> TimedTransfer<'a> {
    pub(super) fn begin(gateway: &'a Gateway, transfer: Transfer) -> Self {
        Self { gateway, pending: Some(timer(gateway).begin(gateway.cores.clock.now().mono, transfer)) }
    }

    /// The response has begun with this many tokens, if that is known.
    pub(super) fn end(&mut self, tokens: Option<u64>) {
        if let Some(pending) = self.pending.take() {
            timer(self.gateway).end(self.gateway.cores.clock.now().mono, pending, tokens);
        }
    }
}

impl Drop for TimedTransfer<'_> {
    fn drop(&mut self) {
        self.end(None);
    }
}

/// Reports samples until the gateway is dropped.
pub(super) async fn report(gateway: Weak<Gateway>) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let (mut for_agents, mut for_router) = (BTreeMap::<NodeName, Vec<_>>::new(), Vec::new());
        gateway.cores.router.read(|fleet, now| {
            let agent = |engine: &NodeName| fleet.contact(engine)?.agent.clone();
            for (prefill, samples) in timer(&gateway).due(now, |engine| fleet.load(engine)) {
                for (decode, handover) in samples {
                    if let Some((source, destination)) = agent(&prefill).zip(agent(&decode)) {
                        for_agents.entry(source).or_default().push((destination, handover));
                    }
                    for_router.push(Input::Transfer { prefill: prefill.clone(), decode, handover });
                }
            }
        });
        for_router.into_iter().for_each(|input| _ = gateway.cores.router.step(input));
        for (host, samples) in for_agents {
            // An agent that does not respond must not delay the others.
            tokio::spawn(send(gateway.clone(), host, samples));
        }
    }
}

async fn send(gateway: Arc<Gateway>, host: NodeName, samples: Vec<(NodeName, Handover)>) {
    for batch in samples.chunks(MAX_BATCH) {
        call_one::<Ack>(&gateway.cores, &gateway.node, &host, &Rpc::Handovers { to: batch.to_vec() }).await;
    }
}

fn timer(gateway: &Gateway) -> MutexGuard<'_, TransferTimer> {
    gateway.transfers.lock().unwrap_or_else(PoisonError::into_inner)
}
