//! Finds what carries a decode host's KV caches, by comparing the bytes that its engines report with those that its
//! RDMA ports and its TCP connections to prefill hosts have received.
//!
//! An engine's metrics lag behind the kernel's counters, so all are compared as exponentially decaying sums.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use seam_types::model::NodeName;

use super::tcp::DECAY;

/// The minimum number of recent bytes that is needed for a verdict.
const MIN_BYTES: f64 = 1_048_576.0;
/// If the engine reports no byte count, RDMA and TCP each count as carrying KV caches only from this many recent bytes.
/// The first value is for RDMA, and is higher than the traffic that probes cause. The second is for TCP.
const MIN_UNCOUNTED_BYTES: (f64, f64) = (256.0 * MIN_BYTES, 16.0 * MIN_BYTES);
/// A port, an interface or a peer counts as a carrier if it has at least this share of the busiest channel's bytes.
const MIN_SHARE: f64 = 0.02;
/// The network counts as idle if it receives less than this share of the engines' bytes. The margin allows for probes
/// and side channels.
const MAX_IDLE_SHARE: f64 = 0.05;
/// The number of consecutive readings with traffic that must contradict the current verdict before it is replaced.
const READINGS_TO_CHANGE: u32 = 3;
/// A suspended verdict is restored after this many readings in a row in which requests have waited and nothing has
/// arrived.
const READINGS_TO_RESTORE: u32 = 3;

/// The ports and interfaces that have carried the KV caches. If all fields are empty, the caches came over shared
/// memory, NVLink or another route that the agent cannot observe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Carrier {
    pub rdma: Vec<String>,
    /// The interfaces, each with the address that the connections use.
    pub tcp: Vec<(String, IpAddr)>,
    /// The prefill hosts whose KV caches came over TCP.
    pub tcp_peers: Vec<NodeName>,
    /// The interfaces by which each prefill host's KV caches last came.
    pub routes: BTreeMap<NodeName, BTreeSet<String>>,
}

/// An RDMA port or a TCP route over which bytes arrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Channel {
    Rdma(String),
    Tcp { interface: String, address: IpAddr, peer: NodeName },
}

impl Carrier {
    /// Whether a prefill host uses this interface. Also true if the host's route is not known yet.
    pub fn serves(&self, peer: &NodeName, interface: &str) -> bool {
        self.routes.get(peer).is_none_or(|used| used.contains(interface))
    }

    /// Copies a peer's route from `recent` only if the peer has started to use a new interface. A new interface shows
    /// that the route has really changed. An interface that has merely fallen idle does not, because requests may be
    /// avoiding a faulty link.
    fn follow_moves(&mut self, recent: &Self) {
        for (peer, used) in &recent.routes {
            if self.routes.get(peer).is_some_and(|known| used.is_subset(known)) {
                continue;
            }
            self.routes.remove(peer);
            for (interface, address) in recent.tcp.iter().filter(|(name, _)| used.contains(name)).cloned() {
                self.add(&Channel::Tcp { interface, address, peer: peer.clone() });
            }
        }
        self.tcp.retain(|(name, _)| self.routes.values().any(|used| used.contains(name)));
    }

    /// Copies from `earlier` the route of each peer that is now idle, provided that one of the route's interfaces is
    /// still in use.
    fn inherit_routes(&mut self, earlier: Self) {
        for (peer, used) in earlier.routes {
            if self.tcp.iter().any(|(name, _)| used.contains(name)) {
                self.routes.entry(peer).or_insert(used);
            }
        }
    }

    fn kinds(&self) -> (bool, bool) {
        (self.rdma.is_empty(), self.tcp.is_empty())
    }

    fn add(&mut self, channel: &Channel) {
        match channel {
            Channel::Rdma(port) if self.rdma.contains(port) => {}
            Channel::Rdma(port) => self.rdma.insert(self.rdma.partition_point(|it| it < port), port.clone()),
            Channel::Tcp { interface, address, peer } => {
                self.tcp.retain(|(name, _)| name != interface);
                self.tcp.insert(self.tcp.partition_point(|(it, _)| it < interface), (interface.clone(), *address));
                self.routes.entry(peer.clone()).or_default().insert(interface.clone());
                if !self.tcp_peers.contains(peer) {
                    self.tcp_peers.push(peer.clone());
                }
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct Detector {
    fetched: f64,
    /// One entry for each channel that has lately carried bytes.
    received: Vec<(Channel, f64)>,
    /// The readings in a row that have contradicted the verdict.
    contradictions: u32,
    /// The host has RDMA ports whose bytes cannot be read.
    pub lacks_rdma_counters: bool,
    /// A link is faulty. Requests avoid it, so its lack of traffic does not mean that the engines have switched to
    /// another route.
    pub has_faulty_link: bool,
    pub verdict: Option<Carrier>,
    had_faulty_link: bool,
    /// An engine has restarted since the verdict was reached, so the next traffic replaces the whole verdict.
    is_outdated: bool,
    /// The verdict that a restart has suspended, and the number of consecutive readings that support restoring it.
    suspended: Option<(Carrier, u32)>,
    /// The readings in a row in which KV caches have arrived while the network was idle.
    idle_readings: u32,
    /// The network carried traffic at the last reading in which KV caches arrived and no link was faulty.
    was_network_used: bool,
}

impl Detector {
    /// Whether the KV caches arrive without crossing the network, as they do over NVLink.
    pub fn bypasses_network(&self) -> bool {
        self.idle_readings >= READINGS_TO_CHANGE && self.verdict.as_ref().is_some_and(|it| it.kinds() == (true, true))
    }

    /// Records an engine restart, after which the engine may use other ports. If a link is faulty, the verdict on what
    /// carries the KV caches is suspended. If it stayed in force, requests would keep avoiding the link, and no
    /// transfer would reveal the new ports.
    pub fn record_restart(&mut self) {
        self.forget_bytes();
        self.is_outdated = true;
        self.was_network_used = false;
        self.idle_readings = 0;
        if self.has_faulty_link
            && let Some(verdict) = self.verdict.take()
        {
            self.suspended = Some((verdict, 0));
        }
    }

    /// Restores a suspended verdict if requests keep waiting and nothing arrives, because that shows that the restart
    /// did not fix the fault.
    pub fn record_waiting(&mut self, is_waiting: bool) {
        let Some((_, readings)) = &mut self.suspended else { return };
        *readings = if is_waiting { *readings + 1 } else { 0 };
        if *readings >= READINGS_TO_RESTORE {
            self.verdict = self.suspended.take().map(|(verdict, _)| verdict);
        }
    }

    fn forget_bytes(&mut self) {
        self.fetched = 0.0;
        self.received.clear();
    }

    /// Updates the verdict with the bytes received since the last reading. `fetched` is the engines' own count, or
    /// `None` if they report none.
    pub fn update(&mut self, fetched: Option<u64>, received: Vec<(Channel, u64)>) {
        if self.has_faulty_link && !self.had_faulty_link {
            self.forget_bytes();
        }
        self.had_faulty_link = self.has_faulty_link;
        let is_first = self.fetched == 0.0;
        self.fetched = self.fetched * DECAY + fetched.unwrap_or(0) as f64;
        self.received.retain_mut(|(_, bytes)| {
            *bytes *= DECAY;
            *bytes >= 1.0
        });
        for (channel, bytes) in received {
            match self.received.iter_mut().find(|(known, _)| *known == channel) {
                Some((_, sum)) => *sum += bytes as f64,
                None => self.received.push((channel, bytes as f64)),
            }
        }
        let Some((over_rdma, over_tcp)) = self.kinds(fetched) else { return };
        if is_first && fetched.is_some() && !over_tcp && !over_rdma {
            // Discard the engine's first count if the network's bytes do not match it. The mismatch proves nothing,
            // because that count covers the engine's whole lifetime, whereas the kernel has counts only for connections
            // that are still open.
            self.fetched = f64::MIN_POSITIVE;
            return;
        }
        self.count_idle_reading();
        let is_confirmed = self.verdict.as_ref().is_none_or(|known| known.kinds() == (!over_rdma, !over_tcp));
        self.contradictions = if is_confirmed { 0 } else { self.contradictions + 1 };
        if (1..READINGS_TO_CHANGE).contains(&self.contradictions) {
            return;
        }
        let mut carrier = Carrier::default();
        for (is_tcp, carries) in [(false, over_rdma), (true, over_tcp)] {
            let most = self.channels(is_tcp).map(|(_, bytes)| *bytes).fold(0.0, f64::max);
            if carries {
                self.channels(is_tcp)
                    .filter(|(_, bytes)| *bytes >= most * MIN_SHARE)
                    .for_each(|(it, _)| carrier.add(it));
            }
        }
        match self.verdict.take() {
            None => {}
            Some(known) if self.is_outdated => carrier.inherit_routes(known),
            Some(mut known) if self.has_faulty_link => {
                known.follow_moves(&carrier);
                carrier = known;
            }
            Some(known) => {
                // Keep an RDMA port that no longer carries traffic, because it may be the broken one.
                if over_rdma {
                    known.rdma.iter().for_each(|port| carrier.add(&Channel::Rdma(port.clone())));
                }
                carrier.inherit_routes(known);
            }
        }
        self.verdict = Some(carrier);
        self.is_outdated = false;
        self.suspended = None;
        self.contradictions = 0;
    }

    fn count_idle_reading(&mut self) {
        let received: f64 = self.received.iter().map(|(_, bytes)| bytes).sum();
        let is_idle = !self.lacks_rdma_counters && received < self.fetched * MAX_IDLE_SHARE;
        if !self.has_faulty_link {
            self.was_network_used = !is_idle;
        }
        // Count an idle reading only if the network was not in use before. A network that was in use may have fallen
        // idle merely because requests avoid a faulty link.
        self.idle_readings = if is_idle && !self.was_network_used { self.idle_readings.saturating_add(1) } else { 0 };
    }

    fn channels(&self, is_tcp: bool) -> impl Iterator<Item = &(Channel, f64)> {
        self.received.iter().filter(move |(channel, _)| matches!(channel, Channel::Tcp { .. }) == is_tcp)
    }

    /// Whether RDMA carries KV caches, and whether TCP does. `None` if this reading shows nothing.
    fn kinds(&self, fetched: Option<u64>) -> Option<(bool, bool)> {
        let [rdma, tcp] = [false, true].map(|is_tcp| self.channels(is_tcp).map(|(_, bytes)| bytes).sum::<f64>());
        match fetched {
            None if self.lacks_rdma_counters => None,
            // Without the engine's count, the carrier is clear only if exactly one of RDMA and TCP has enough traffic.
            None => match (rdma >= MIN_UNCOUNTED_BYTES.0, tcp >= MIN_UNCOUNTED_BYTES.1) {
                (true, true) | (false, false) => None,
                kinds => Some(kinds),
            },
            Some(bytes) if bytes == 0 || self.fetched < MIN_BYTES => None,
            Some(_) => {
                let rdma = rdma / self.fetched;
                let tcp = tcp / self.fetched;
                // RDMA ports also carry collectives and storage traffic. So if the TCP bytes closely match the engines'
                // count, prefer TCP.
                let over_tcp = (0.8..=1.5).contains(&tcp) || tcp >= 0.1 && rdma < 0.95 && !self.lacks_rdma_counters;
                Some((rdma >= 0.2 && !(over_tcp && tcp >= 0.8), over_tcp))
            }
        }
    }
}
