//! KV transfers: starting one from this host, looking up its report, and subscribing to those that arrive here.

use std::sync::Arc;

use seam_types::api::{Arrival, Chunk, TransferAnswer, TransferReport, TransferRequest};
use seam_types::model::LeaseId;
use tokio::sync::broadcast;

use super::{Service, ServiceError, ServiceInner, overloaded};
use crate::actors::ledger::arrival_of;
use crate::traffic::transfer::check_blocks;

impl Service {
    /// Transfers blocks from this host's arena into a lease. Returns when the transfer ends or, for a chunk that is not
    /// the final one, once the chunk is in flight.
    ///
    /// # Errors
    /// Bad input, an unusable lease, or too many transfers in flight. A transfer that starts and then fails is
    /// described in the report; it is not an error.
    pub async fn transfer(&self, request: TransferRequest) -> Result<TransferAnswer, ServiceError> {
        let inner = self.inner()?;
        let Some(arena_bytes) = inner.arena_bytes else {
            return Err(ServiceError::Conflict(
                "this node has no arena; its engine transfers KV caches itself".to_owned(),
            ));
        };
        let bytes = check_blocks(&request.blocks, request.chunk, arena_bytes)?;
        if let Some(Chunk { index: 0, is_final: true }) = request.chunk {
            inner.check_covers_lease(&request.lease, bytes).await?;
        }
        let chunk_timeout = inner.config.borrow().transfer.lease_ttl;
        inner.parts.traffic.transfers.get().ok_or(ServiceError::ShuttingDown)?.start(request, chunk_timeout).await
    }

    /// The report of a finished transfer.
    ///
    /// # Errors
    /// No such transfer is known.
    pub(crate) async fn transfer_report(&self, id: LeaseId) -> Result<TransferReport, ServiceError> {
        let transfers = self.inner()?.parts.traffic.transfers.get().ok_or(ServiceError::ShuttingDown)?;
        let found = transfers.find(id.clone()).await;
        found.ok_or_else(|| ServiceError::NotFound(format!("no finished transfer {id} is known here")))
    }

    /// Subscribes to transfers that arrive on this decode host.
    #[must_use]
    pub fn arrivals(&self) -> broadcast::Receiver<Arc<Arrival>> {
        self.inner().map_or_else(|_| broadcast::channel(1).1, |inner| inner.parts.inbound.arrivals.subscribe())
    }

    /// Returns the transfers that have arrived and await adoption by the engine, oldest first, and a subscription to
    /// later arrivals. A transfer may appear both in the list and in the subscription. An engine that does not report
    /// its incarnation gets each arrival only once.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub(crate) async fn landed_and_arrivals(
        &self,
    ) -> Result<(Vec<Arc<Arrival>>, broadcast::Receiver<Arc<Arrival>>), ServiceError> {
        let inner = self.inner()?;
        let later = inner.parts.inbound.arrivals.subscribe();
        let Some(ledger) = inner.cores.ledger.get() else { return Ok((Vec::new(), later)) };
        let read = ledger.read(|ledger, _| {
            let landed: Vec<_> = ledger.landed().map(arrival_of).map(Arc::new).collect();
            (landed, ledger.engine_tells_its_lives())
        });
        let read = read.await.map_err(|full| overloaded("ledger", full))?;
        let (mut landed, may_repeat) = read.ok_or(ServiceError::ShuttingDown)?;
        // Take the undelivered arrivals last, so that they are not lost if an earlier step fails.
        let undelivered = inner.parts.inbound.arrivals.take_undelivered();
        landed.retain(|arrival| may_repeat || undelivered.contains(&arrival.lease));
        Ok((landed, later))
    }
}

impl ServiceInner {
    /// Checks that a single-chunk transfer covers the lease's whole size, as multi-chunk transfers must.
    async fn check_covers_lease(&self, lease: &LeaseId, bytes: u64) -> Result<(), ServiceError> {
        let policy = self.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let id = lease.clone();
        let kv_bytes = policy.read(move |core, _| {
            core.leases().find(|(_, lease, _)| lease.id == id).map(|(_, lease, _)| lease.kv_bytes)
        });
        match kv_bytes.await.map_err(|full| overloaded("policy", full))?.flatten() {
            Some(kv_bytes) if kv_bytes != bytes => Err(ServiceError::BadInput {
                field: "chunk.final",
                detail: format!("found {bytes} bytes in all chunks, allowed exactly the lease's {kv_bytes}"),
            }),
            // A lease that is not held fails later, with its own error.
            Some(_) | None => Ok(()),
        }
    }
}
