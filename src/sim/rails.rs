//! Simulated rails. Writes share the bandwidth of the NICs at both ends, and of the path between them.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::model::{Extent, LeaseId, NodeName, PathId, PathSpec, RailName};

use super::fault::{Drawn, Fault};

/// The maximum number of bytes of bulk traffic that a small probe queues behind.
const QUEUE_BYTES: f64 = 64.0 * 1024.0;

/// The writes in flight on all rails, and the paths' faults.
pub(super) struct Rails {
    pub(super) writes: BTreeMap<u64, Write>,
    faults: BTreeMap<PathId, (Fault, u64)>,
    /// NICs limited to a fraction of their bandwidth.
    throttled: Vec<(NodeName, RailName, f64)>,
    /// When each path was last cleared of a fault.
    cleared_ns: BTreeMap<PathId, u64>,
    /// Bytes received by each destination on each rail, as of the last rate update.
    received: BTreeMap<(usize, RailName), f64>,
    pub(super) rng: ChaCha8Rng,
}

/// One transfer attempt in flight.
pub(super) struct Write {
    pub(super) source: usize,
    pub(super) destination: usize,
    pub(super) path: PathSpec,
    pub(super) transfer: LeaseId,
    pub(super) lease: LeaseId,
    /// The memory ranges that the write fills on the destination. They are set when the write is admitted.
    pub(super) extents: Vec<Extent>,
    pub(super) bytes: u64,
    pub(super) deadline_ms: u64,
    pub(super) started_ns: u64,
    /// Bytes that the source had in flight on the same rail when the write began.
    pub(super) shared_before: u64,
    /// Bytes of other writes that the source has delivered over the same rail since this write began.
    pub(super) landed_beside: u64,
    pub(super) extra_ns: u64,
    /// Whether the sender is still waiting for the result.
    pub(super) sending: bool,
    /// Whether the receiver may still write to memory.
    pub(super) receiving: bool,
    /// Whether the write's bytes have started to flow. Even then, they advance only while both the sending and the
    /// receiving process are running.
    pub(super) flows: bool,
    /// Bytes that the destination had received on this rail when the write was admitted.
    pub(super) received_before: f64,
    /// Bytes that had yet to arrive when they were last counted.
    pub(super) left: f64,
    /// The current rate, in bytes per nanosecond.
    pub(super) rate: f64,
    since_ns: u64,
    /// Incremented when the rate changes, which invalidates the scheduled completion.
    pub(super) version: u64,
}

impl Write {
    #[allow(clippy::too_many_arguments)]
    pub(super) fn new(
        source: usize,
        destination: usize,
        path: PathSpec,
        transfer: LeaseId,
        lease: LeaseId,
        bytes: u64,
        deadline_ms: u64,
        started_ns: u64,
    ) -> Self {
        Self {
            source,
            destination,
            path,
            transfer,
            lease,
            extents: Vec::new(),
            bytes,
            deadline_ms,
            started_ns,
            shared_before: 0,
            landed_beside: 0,
            extra_ns: 0,
            sending: true,
            receiving: false,
            flows: false,
            received_before: 0.0,
            left: bytes as f64,
            rate: 0.0,
            since_ns: started_ns,
            version: 0,
        }
    }

    /// Bytes transferred since they were last counted.
    fn uncounted_bytes(&self, now_ns: u64) -> f64 {
        (self.rate * now_ns.saturating_sub(self.since_ns) as f64).min(self.left)
    }
}

impl Rails {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            writes: BTreeMap::new(),
            faults: BTreeMap::new(),
            throttled: Vec::new(),
            cleared_ns: BTreeMap::new(),
            received: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    pub(super) fn set_fault(&mut self, path: PathId, fault: Option<Fault>, now_ns: u64) {
        match fault {
            Some(fault) => {
                self.faults.insert(path, (fault, now_ns));
            }
            None => {
                self.faults.remove(&path);
                self.cleared_ns.insert(path, now_ns);
            }
        }
    }

    pub(super) fn throttle_nic(&mut self, node: NodeName, rail: RailName, share: f64) {
        self.throttled.retain(|(its_node, its_rail, _)| (its_node, its_rail) != (&node, &rail));
        self.throttled.extend((share < 1.0).then_some((node, rail, share)));
    }

    /// The capacities of the sender's NIC, the path and the receiver's NIC, in gigabits per second.
    pub(super) fn capacities_gbps(&self, path: &PathSpec) -> [f64; 3] {
        let nic = |end: &NodeName| {
            let throttled = self.throttled.iter().find(|(node, rail, _)| node == end && *rail == path.id.rail);
            path.bandwidth_gbps * throttled.map_or(1.0, |(.., share)| *share)
        };
        let between = match self.fault(&path.id) {
            Some(Fault::Collapse { bandwidth_gbps }) => bandwidth_gbps,
            _ => path.bandwidth_gbps,
        };
        [nic(&path.id.source), between, nic(&path.id.destination)]
    }

    pub(super) fn fault(&self, path: &PathId) -> Option<Fault> {
        self.faults.get(path).map(|(fault, _)| *fault)
    }

    /// Whether a path has a fault, or had one within the last `ms` milliseconds.
    pub(super) fn was_faulty(&self, path: &PathId, now_ns: u64, ms: u64) -> bool {
        let recent = |at: &u64| now_ns.saturating_sub(*at) < ms * 1_000_000;
        self.faults.contains_key(path) || self.cleared_ns.get(path).is_some_and(recent)
    }

    /// Draws the effect of a path's fault on one operation of `bytes` bytes.
    pub(super) fn draw(&mut self, path: &PathId, bytes: u64) -> Drawn {
        match self.fault(path) {
            Some(fault) => fault.draw(bytes, &mut self.rng),
            None => Drawn::Delay { ms: 0.0 },
        }
    }

    /// Bytes that a host is sending on the rail of `path`.
    pub(super) fn in_flight(&self, path: &PathId) -> u64 {
        let same =
            |write: &&Write| write.sending && write.path.id.source == path.source && write.path.id.rail == path.rail;
        self.writes.values().filter(same).map(|write| write.bytes).sum()
    }

    /// Bytes that a destination has received on a rail so far.
    pub(super) fn received(&self, destination: usize, rail: &RailName, now_ns: u64) -> f64 {
        let counted = self.received.get(&(destination, rail.clone())).copied().unwrap_or(0.0);
        let here = |write: &&Write| write.destination == destination && write.path.id.rail == *rail;
        counted + self.writes.values().filter(here).map(|write| write.uncounted_bytes(now_ns)).sum::<f64>()
    }

    /// Updates the byte counts with a write's progress up to `now_ns`.
    pub(super) fn update_progress(&mut self, id: u64, now_ns: u64) {
        let Some(write) = self.writes.get_mut(&id) else { return };
        let received = write.uncounted_bytes(now_ns);
        write.left -= received;
        write.since_ns = now_ns;
        *self.received.entry((write.destination, write.path.id.rail.clone())).or_default() += received;
    }

    /// A probe's transmission time under current traffic, in milliseconds. A small probe queues behind some bulk data;
    /// a large one gets its share of the rail.
    pub(super) fn busy_ms(&mut self, path: &PathSpec, bytes: u64) -> f64 {
        let flowing = |same: &dyn Fn(&PathId) -> bool| {
            let meets = |write: &&Write| {
                write.flows && write.rate > 0.0 && write.path.id.rail == path.id.rail && same(&write.path.id)
            };
            self.writes.values().filter(meets).count()
        };
        let sending = flowing(&|id| id.source == path.id.source);
        let receiving = flowing(&|id| id.destination == path.id.destination);
        let sharing = sending.max(receiving);
        let gbps = self.capacities_gbps(path).into_iter().fold(f64::MAX, f64::min);
        let ahead = if sharing > 0 { QUEUE_BYTES * self.rng.random::<f64>() } else { 0.0 };
        let large = bytes as f64 > QUEUE_BYTES;
        let wanted = if large { bytes as f64 * (sharing as f64 + 1.0) } else { bytes as f64 + ahead };
        wanted * 8.0 / (gbps * 1e6)
    }
}
