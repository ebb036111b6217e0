//! The ledger's two entry points: lease RPCs from other agents, and the transfer backends.

mod landings;
mod marker;

use std::sync::{Arc, Weak};
use std::time::Duration;

use seam_cores::ledger::{Arrived, Input, Landed};
use seam_io::transport::{BoxFuture, Landing};
use seam_types::api::Arrival;
use seam_types::model::{BackendKind, Extent, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::actors::handles::Cores;
use crate::actors::mesh::LeaseServer;
use crate::actors::responses::LedgerResponse;
use crate::arrivals::Arrivals;
use crate::metrics::Direction;
use landings::Landings;
pub(crate) use marker::LeaseMarker;

/// The transfers into this host's leases.
#[derive(Default)]
pub(crate) struct Inbound {
    /// Cancels the writes to voided leases.
    pub(crate) landings: Landings,
    /// The transfers that have completed.
    pub arrivals: Arrivals,
}

pub(crate) fn arrival_of((lease, arrived, landed): (&LeaseId, Arrived, Landed)) -> Arrival {
    Arrival {
        lease: lease.clone(),
        request_id: arrived.request_id,
        source: arrived.source,
        bytes: landed.bytes,
        extents: arrived.extents,
        hash: landed.hash.map(|hash| blake3::Hash::from_bytes(hash).to_hex().to_string()),
    }
}

/// Serves other agents' RPCs. A node without a ledger refuses lease calls.
pub(crate) struct LedgerServer(pub(crate) Arc<Cores>);

impl LeaseServer for LedgerServer {
    fn call<'a>(&'a self, from: &'a NodeName, call: LeaseCall) -> BoxFuture<'a, LeaseCallReply> {
        Box::pin(async move {
            let is_lease_request = matches!(call, LeaseCall::Ask(_));
            let refused = |refusal| {
                if is_lease_request {
                    LeaseCallReply::Lease(LeaseReply::Refused { refusal, quote: None })
                } else {
                    LeaseCallReply::Changed(false)
                }
            };
            let Some(ledger) = self.0.ledger.get() else { return refused(LeaseRefusal::NotDecode) };
            let from = from.clone();
            match ledger.request(move |key| Input::Call { key, from, call }).await {
                Ok(Some(LedgerResponse::Call(reply))) => reply,
                Ok(_) => refused(LeaseRefusal::Unreachable),
                Err(_) => {
                    self.0.metrics.dropped("ledger");
                    refused(LeaseRefusal::Overloaded)
                }
            }
        })
    }

    fn answer<'a>(&'a self, _: &'a NodeName, request: Vec<u8>, responses: mpsc::Sender<Vec<u8>>) -> BoxFuture<'a, ()> {
        // There is no handler before startup completes or after shutdown.
        let Some(rpc_handler) = self.0.rpc_handler.get().and_then(Weak::upgrade) else {
            return Box::pin(std::future::ready(()));
        };
        let task = self.0.runtime.spawn(async move { rpc_handler.handle(request, responses).await });
        // The task is aborted if the caller goes away. If the task panics, the stream of responses simply ends.
        let task = AbortOnDropHandle::new(task);
        Box::pin(async move { _ = task.await })
    }
}

/// The ledger as one rail's backend sees it.
pub(crate) struct LedgerLanding {
    pub(crate) cores: Arc<Cores>,
    pub(crate) inbound: Arc<Inbound>,
    pub(crate) backend: BackendKind,
    /// How long an unreachable sender may still be writing to its lease.
    pub(crate) fence_max: Duration,
}

impl LedgerLanding {
    async fn request(&self, make_input: impl FnOnce(u64) -> Input + Send + 'static) -> Result<LedgerResponse, String> {
        let ledger = self.cores.ledger.get().ok_or("this node is not a decode host")?;
        match ledger.request(make_input).await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err("this node is shutting down".to_owned()),
            Err(full) => {
                self.cores.metrics.dropped("ledger");
                Err(format!("the ledger's queue is full: {} waiting", full.limit))
            }
        }
    }
}

impl Landing for LedgerLanding {
    fn open<'a>(
        &'a self,
        lease: &'a LeaseId,
        sender: &'a NodeName,
        bytes: u64,
    ) -> BoxFuture<'a, Result<Vec<Extent>, String>> {
        Box::pin(async move {
            let id = lease.clone();
            let sender = sender.clone();
            match self.request(move |key| Input::Open { key, lease: id, sender, bytes }).await? {
                LedgerResponse::Opened(result) => result.map_err(|refusal| refusal.to_string()),
                LedgerResponse::Call(_) | LedgerResponse::Accepted(_) => {
                    Err("unexpected response from the ledger".to_owned())
                }
            }
        })
    }

    fn delivered<'a>(
        &'a self,
        lease: &'a LeaseId,
        bytes: u64,
        hash: Option<[u8; 32]>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let id = lease.clone();
            let arrived = match self.request(move |key| Input::Delivered { key, lease: id, bytes, hash }).await? {
                LedgerResponse::Accepted(result) => result.map_err(|refusal| refusal.to_string())?,
                LedgerResponse::Call(_) | LedgerResponse::Opened(_) => {
                    return Err("unexpected response from the ledger".to_owned());
                }
            };
            let arrival = arrival_of((lease, arrived, Landed { bytes, hash }));
            self.cores.metrics.moved(self.backend, Direction::Received, bytes);
            self.inbound.arrivals.publish(arrival);
            Ok(())
        })
    }

    fn voided<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            match self.inbound.landings.token(lease) {
                Some(token) => token.cancelled().await,
                None => std::future::pending().await,
            }
        })
    }

    fn unfinished<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            tokio::time::sleep(self.fence_max).await;
            self.quiet(lease).await;
        })
    }

    fn quiet<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.inbound.landings.end(lease);
            self.cores.send_to_ledger(Input::Quiet { lease: lease.clone() });
        })
    }
}
