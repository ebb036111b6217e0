//! The TCP connections between this host and other members, and what they have carried between two readings.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Below this port are system services, such as SSH and Lustre.
const FIRST_USER_PORT: u16 = 1_024;
const NFS_PORT: u16 = 2_049;
/// Retransmissions are excessive if they make up at least the first value, as a share of the recent segments. The
/// second value is the minimum number of recent segments for this test to apply.
const MAX_RESENT: (f64, f64) = (0.01, 2_000.0);
/// Retransmissions must recur in this many readings before they are reported. The wait avoids a false report after a
/// burst of load, which causes retransmissions before the probes have had time to detect the full queue.
const MIN_BAD_READINGS: u32 = 10;
/// At each reading, the running totals of segments and bytes are multiplied by this, so that old traffic fades.
pub(super) const DECAY: f64 = 0.875;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub received_bytes: u64,
    /// The number of data segments sent, including retransmissions.
    pub sent_segments: u64,
    pub resent_segments: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// The kernel's unique number of the socket.
    pub cookie: u64,
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub counts: Counts,
}

impl Connection {
    /// Whether the connection could carry KV caches, which is assumed unless it uses the port of a known service.
    /// Checking that the socket belongs to an engine would be more precise, but needs privileges.
    pub fn may_carry_kv(&self, http_ports: &[u16]) -> bool {
        let is_service = |port: u16| port < FIRST_USER_PORT || port == NFS_PORT || http_ports.contains(&port);
        !is_service(self.local.port()) && !is_service(self.remote.port())
    }
}

/// The counts of each socket at the last reading.
#[derive(Default)]
pub struct Meter(BTreeMap<u64, Counts>);

impl Meter {
    /// Replaces each connection's totals with their increase. A new connection keeps its totals.
    pub fn subtract_previous(&mut self, connections: &mut [Connection]) {
        let previous = std::mem::take(&mut self.0);
        for Connection { cookie, counts, .. } in connections {
            self.0.insert(*cookie, *counts);
            let before = previous.get(cookie).copied().unwrap_or_default();
            counts.received_bytes = counts.received_bytes.saturating_sub(before.received_bytes);
            counts.sent_segments = counts.sent_segments.saturating_sub(before.sent_segments);
            counts.resent_segments = counts.resent_segments.saturating_sub(before.resent_segments);
        }
    }
}

/// The recent segments of one link, as exponentially decaying sums.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retransmissions {
    sent: f64,
    resent: f64,
    bad_readings: u32,
}

impl Retransmissions {
    pub(super) fn add_reading(&mut self, increases: &mut dyn Iterator<Item = Counts>) {
        self.sent *= DECAY;
        self.resent *= DECAY;
        let mut has_resent = false;
        for counts in increases {
            self.sent += counts.sent_segments as f64;
            self.resent += counts.resent_segments as f64;
            has_resent |= counts.resent_segments > 0;
        }
        self.bad_readings = self.excess().map_or(0, |_| self.bad_readings.saturating_add(has_resent.into()));
    }

    pub(super) fn lasting_excess(self) -> Option<f64> {
        if self.bad_readings >= MIN_BAD_READINGS { self.excess() } else { None }
    }

    /// The share that was resent, if it is too high.
    pub(super) fn excess(self) -> Option<f64> {
        let (share, least) = MAX_RESENT;
        if self.sent >= least && self.resent >= self.sent * share { Some(self.resent / self.sent) } else { None }
    }
}
