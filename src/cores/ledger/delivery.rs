//! The receiving side of a transfer: authorises writes into a lease, and records the delivery.

use seam_types::core::Now;
use seam_types::model::{Extent, LeaseId, NodeName};
use serde::{Deserialize, Serialize};

use super::{Arrived, Held, Ledger, OpenRefusal, Output, Stage};

/// The bytes delivered into a lease.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Landed {
    /// The number of bytes.
    pub bytes: u64,
    /// Their BLAKE3 hash, if that was the checksum.
    pub hash: Option<[u8; 32]>,
}

impl Held {
    fn arrived(&self) -> Arrived {
        Arrived {
            request_id: self.ask.request_id.clone(),
            source: self.ask.holder.clone(),
            extents: self.lease.extents.clone(),
        }
    }
}

impl Ledger {
    /// Returns the deliveries that the engine has not adopted yet, oldest first.
    pub fn landed(&self) -> impl Iterator<Item = (&LeaseId, Arrived, Landed)> {
        let waits = |held: &&Held| held.stage == Stage::Delivered && !held.taken_up;
        let mut landed: Vec<&Held> = self.held.values().filter(waits).collect();
        landed.sort_by_key(|held| held.delivered_ms);
        landed.into_iter().filter_map(|held| Some((&held.lease.id, held.arrived(), held.landed?)))
    }

    /// Whether the engine reports its start time. An engine without one may not recognise a repeated notification of a
    /// lease, and may run its request twice.
    #[must_use]
    pub fn engine_tells_its_lives(&self) -> bool {
        self.engine.started_ms.is_some()
    }

    /// Returns the holder of a lease that is waiting for its bytes.
    #[must_use]
    pub fn holder_of(&self, lease: &LeaseId) -> Option<&NodeName> {
        self.find(lease).filter(|held| held.stage == Stage::Granted).map(|held| &held.ask.holder)
    }

    pub(super) fn open_write(
        &mut self,
        lease: &LeaseId,
        sender: &NodeName,
        bytes: u64,
    ) -> Result<Vec<Extent>, OpenRefusal> {
        let held = self.find(lease).ok_or_else(|| OpenRefusal::Unknown(lease.clone()))?;
        if held.ask.holder != *sender {
            return Err(OpenRefusal::NotHolder(lease.clone()));
        }
        match held.stage {
            Stage::Granted => {}
            stage @ (Stage::Delivered | Stage::Fenced) => {
                return Err(OpenRefusal::Stage { lease: lease.clone(), stage });
            }
        }
        if held.open {
            return Err(OpenRefusal::Busy(lease.clone()));
        }
        let granted = held.lease.kv_bytes;
        if bytes == 0 || bytes > granted {
            return Err(OpenRefusal::Size { lease: lease.clone(), granted, found: bytes });
        }
        let extents = held.lease.extents.clone();
        if let Some(held) = self.held.get_mut(&lease.number) {
            held.open = true;
        }
        Ok(extents)
    }

    pub(super) fn accept_delivery(
        &mut self,
        now: Now,
        lease: &LeaseId,
        landed: Landed,
        out: &mut Vec<Output>,
    ) -> Result<Arrived, OpenRefusal> {
        let held = self.find(lease).ok_or_else(|| OpenRefusal::Unknown(lease.clone()))?;
        match held.stage {
            Stage::Granted => {}
            stage @ (Stage::Delivered | Stage::Fenced) => {
                return Err(OpenRefusal::Stage { lease: lease.clone(), stage });
            }
        }
        let granted = held.lease.kv_bytes;
        let found = landed.bytes;
        if found == 0 || found > granted {
            return Err(OpenRefusal::Size { lease: lease.clone(), granted, found });
        }
        let arrived = held.arrived();
        self.mark_delivered(now, lease.number, Some(landed), out);
        Ok(arrived)
    }

    /// Marks a granted lease as delivered, which passes it to the engine.
    pub(super) fn mark_delivered(&mut self, now: Now, number: u64, landed: Option<Landed>, out: &mut Vec<Output>) {
        let Some(held) = self.held.get_mut(&number) else { return };
        held.stage = Stage::Delivered;
        held.landed = landed;
        held.delivered_ms = now.wall_ms;
        if let Some(until) = held.until.take() {
            self.deadlines.remove(&(until, number));
        }
        self.inbound_bytes -= held.lease.kv_bytes;
        let lease = held.lease.id.clone();
        out.push(Output::Staged { lease, from: Some(Stage::Granted), to: Some(Stage::Delivered) });
    }

    pub(super) fn on_stream_closed(&mut self, lease: &LeaseId, out: &mut Vec<Output>) {
        if self.find(lease).is_none() {
            return;
        }
        let Some(held) = self.held.get_mut(&lease.number) else { return };
        held.open = false;
        match held.stage {
            Stage::Fenced => self.free(lease.number, out),
            Stage::Granted | Stage::Delivered => {}
        }
    }
}
