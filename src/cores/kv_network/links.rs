//! Tracks the links of a prefill host. Decides which link to probe next, and which end of a bad link is at fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use seam_types::core::Mono;
use seam_types::diagnosis::Cause;
use seam_types::model::NodeName;

use super::fault::Fault;
use super::loss::LossTrack;
use super::ports::Port;
use super::tcp::{Connection, Retransmissions};
use super::train::{Ack, Train};

/// The maximum number of links. Any beyond it are not probed.
const MAX_LINKS: usize = 8_192;
/// The maximum number of faulty links that are remembered after their removal.
const MAX_GONE: usize = 256;
/// The interval between two trains (bursts of UDP probes) on one link, in milliseconds. The real interval is longer if
/// the host's limit on probes per second does not allow this rate on all links.
pub const TRAIN_INTERVAL_MS: u64 = 250;
/// The minimum interval between two RDMA writes that probe one link, in milliseconds.
const WRITE_INTERVAL_MS: u64 = 500;
/// RDMA writes are retried with exponential backoff on a link where none has ever succeeded. This is the longest
/// backoff, in milliseconds.
const MAX_WRITE_BACKOFF_MS: u64 = 60_000;
/// When the host cannot probe all links at the full rate, it probes a suspect link this many times as often as a
/// healthy link.
const SUSPECT_WEIGHT: u64 = 64;
/// When the host cannot probe all links at the full rate, it probes a faulty link this many times as often as a healthy
/// link.
const FAULTY_WEIGHT: u64 = 8;
/// This many consecutive failed RDMA writes mark a link as faulty. Twice as many successful writes clear the fault.
const WRITES_TO_FAIL: u32 = 3;
/// If more than this many RDMA writes in a row could not be sent on a link, its earlier write results no longer count.
const MAX_UNSENT_WRITES: u32 = 20;

#[derive(Debug)]
pub struct Link {
    pub peer: NodeName,
    pub own: Port,
    pub theirs: Port,
    pub(super) trains: LossTrack,
    pub(super) writes: WriteTrack,
    pub(super) retransmissions: Retransmissions,
    next_train: u32,
    probed_at: Mono,
}

/// The RDMA writes of one link. The transport resends lost packets, so writes cannot measure loss, and show only
/// whether the link works at all.
#[derive(Debug, Default)]
pub(super) struct WriteTrack {
    /// The time of the quickest write; `None` until one has passed.
    pub(super) shortest_us: Option<u32>,
    pub(super) is_failing: bool,
    /// The results in a row that contradict `is_failing`.
    streak: u32,
    /// The writes in a row that could not be sent.
    unsent: u32,
    /// The number of writes that have failed while none has succeeded yet.
    vain_attempts: u32,
    is_in_flight: bool,
    began_at: Mono,
}

impl Link {
    pub fn key(&self) -> (&NodeName, &str, &str) {
        (&self.peer, &self.own.name, &self.theirs.name)
    }

    pub fn fault(&self) -> Option<Fault> {
        if self.trains.fault.is_none() && self.writes.shortest_us.is_some() && self.writes.is_failing {
            return Some(Fault { cause: Cause::Rdma { udp_passes: self.trains.is_measured() }, loss: 1.0 });
        }
        self.trains.fault
    }

    /// The fault, unless the KV caches bypass the link.
    pub fn kv_fault(&self) -> Option<Fault> {
        if self.theirs.is_bypassed { None } else { self.fault() }
    }

    pub fn is_measured(&self) -> bool {
        self.trains.is_measured() || self.writes.shortest_us.is_some()
    }

    pub fn base_round_trip_us(&self) -> Option<u32> {
        self.trains.base_round_trip_us().or(self.writes.shortest_us)
    }

    fn frame_bytes(&self) -> u16 {
        self.own.frame_bytes.min(self.theirs.frame_bytes)
    }

    /// The link's next train; `None` if its ports have no addresses of the same IP family.
    pub(super) fn train(&self, id: u64) -> Option<Train> {
        let from = self.own.address()?;
        let to = self.theirs.address()?;
        let listener = self.theirs.listener?;
        if from.is_ipv4() != to.is_ipv4() {
            return None;
        }
        let to = SocketAddr::new(to, listener.udp_port);
        Some(Train { link: id, number: self.next_train, to, token: listener.token, frame_bytes: self.frame_bytes() })
    }

    pub(super) fn has_verbs(&self) -> bool {
        self.own.has_verbs && self.theirs.has_verbs
    }

    /// Drops the results of each kind of probe that the link no longer supports. No probe could revise them, so they
    /// would otherwise last forever.
    fn forget_unprobed(&mut self) {
        if self.train(0).is_none() {
            self.trains = LossTrack::default();
        }
        if !self.has_verbs() {
            self.writes = WriteTrack::default();
        }
    }

    fn weight(&self) -> u64 {
        if self.fault().is_some() {
            FAULTY_WEIGHT
        } else if self.trains.has_recent_loss || self.writes.streak > 0 || self.retransmissions.excess().is_some() {
            SUSPECT_WEIGHT
        } else {
            1
        }
    }
}

/// The result of an RDMA write.
#[derive(Clone, Copy, Debug)]
pub enum Written {
    Passed {
        us: u32,
    },
    Failed,
    /// One of the hosts could not take part, which says nothing about the network.
    NotSent,
}

/// The probes of one link that are due.
pub struct Turn {
    pub link: u64,
    pub train: Option<Train>,
    /// Send an RDMA write, and report it to [`Links::record_write`].
    pub writes: bool,
}

/// The narrowest set of transfers that a link's fault counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The ranks that use this host's port.
    OwnRanks,
    /// The ranks that use the peer's port.
    TheirRanks,
    /// The ranks at both ends of the link. This is the scope if no other link shows which of the two ports is at fault.
    BothRanks,
    /// All transfers between the two hosts.
    Pair,
}

/// The links by their ids, which are never reused.
#[derive(Debug, Default)]
pub struct Links {
    all: BTreeMap<u64, Link>,
    next_id: u64,
    /// The links that were faulty when they were removed, newest first. They are kept because a restart of the peer's
    /// agent does not repair a link.
    gone: Vec<Link>,
    /// The drained hosts. Maintenance may explain their bad links, so those links are not evidence against this host's
    /// ports.
    pub drained: BTreeSet<NodeName>,
}

impl Links {
    /// A random `first_id` keeps outsiders from forging acknowledgements.
    pub fn new(first_id: u64) -> Self {
        Self { next_id: first_id / 2, ..Self::default() }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Link> + Clone {
        self.all.values()
    }

    pub fn get(&self, id: u64) -> Option<&Link> {
        self.all.get(&id)
    }

    /// Replaces the links to a peer, based on its response to a request that was sent at `asked_at`. Returns the number
    /// of links that were left out because of the limit.
    pub fn update_peer(&mut self, now: Mono, asked_at: Mono, peer: &NodeName, mut pairs: Vec<(&Port, &Port)>) -> usize {
        self.retain(&mut |link| {
            if link.peer != *peer {
                return true;
            }
            let is_same = |(own, theirs): &(&Port, &Port)| own.name == link.own.name && theirs.name == link.theirs.name;
            let Some((own, theirs)) = pairs.iter().position(is_same).map(|at| pairs.remove(at)) else { return false };
            if (own, theirs) == (&link.own, &link.theirs) {
                link.trains.confirm(now, asked_at);
                return true;
            }
            link.trains.excuse();
            link.own.clone_from(own);
            link.theirs.clone_from(theirs);
            link.forget_unprobed();
            true
        });
        let free = MAX_LINKS.saturating_sub(self.all.len());
        for (own, theirs) in pairs.iter().copied().take(free) {
            let mut link = Link {
                peer: peer.clone(),
                own: own.clone(),
                theirs: theirs.clone(),
                trains: LossTrack::default(),
                writes: WriteTrack::default(),
                retransmissions: Retransmissions::default(),
                next_train: 0,
                probed_at: now,
            };
            if let Some(at) = self.gone.iter().position(|old| old.key() == link.key()) {
                let old = self.gone.remove(at);
                link.trains.inherit(&old.trains);
                link.writes = WriteTrack { is_in_flight: false, ..old.writes };
                link.forget_unprobed();
            }
            self.all.insert(self.next_id, link);
            self.next_id += 1;
        }
        pairs.len().saturating_sub(free)
    }

    pub fn retain_peers(&mut self, keep: &dyn Fn(&NodeName) -> bool) {
        self.retain(&mut |link| keep(&link.peer));
    }

    fn retain(&mut self, keep: &mut dyn FnMut(&mut Link) -> bool) {
        let unwanted =
            Vec::from_iter(self.all.iter_mut().filter_map(|(id, link)| if keep(link) { None } else { Some(*id) }));
        for link in unwanted.iter().filter_map(|id| self.all.remove(id)).filter(|link| link.fault().is_some()) {
            self.gone.insert(0, link);
            self.gone.truncate(MAX_GONE);
        }
    }

    /// Lost packets normally count only after the peer has confirmed that it did not drop them itself. This waives that
    /// confirmation for the trains sent up to `until`, on the links that `is_meant` selects.
    pub fn confirm(&mut self, now: Mono, until: Mono, is_meant: &dyn Fn(&Link) -> bool) {
        self.all.values_mut().filter(|link| is_meant(link)).for_each(|link| link.trains.confirm(now, until));
    }

    /// The time between two turns, in milliseconds. In each turn, one link is probed. Spreading the turns evenly keeps
    /// one train from queueing behind another.
    pub fn turn_interval_ms(&self, budget_per_s: u32) -> u64 {
        TRAIN_INTERVAL_MS.div_ceil(self.all.len().max(1) as u64).max(1_000_u64.div_ceil(budget_per_s.max(1).into()))
    }

    /// Starts the next turn. Of the links that are due, it probes the one whose waiting time, multiplied by its weight,
    /// is the greatest.
    pub fn next_turn(&mut self, now: Mono) -> Option<Turn> {
        // Allow 10 % of slack, so that timer jitter does not make a link miss its turn.
        let due = self.all.iter().filter(|(_, link)| now.ms_since(link.probed_at) >= TRAIN_INTERVAL_MS * 9 / 10);
        let (&id, link) = due.max_by_key(|(_, link)| now.ms_since(link.probed_at) * link.weight())?;
        let writes = self.is_write_due(now, link);
        let link = self.all.get_mut(&id)?;
        let train = link.train(id);
        link.trains.count_turn();
        link.probed_at = now;
        link.next_train = link.next_train.wrapping_add(1);
        if writes {
            link.writes.is_in_flight = true;
            link.writes.began_at = now;
        }
        Some(Turn { link: id, train, writes })
    }

    /// Whether the link should send an RDMA write now. Writes are limited because a failed one adds timeouts to the
    /// port's counters, which other monitoring tools also read. Each port has at most one write in flight. The port's
    /// links on which no write has ever succeeded take turns, and share one exponential backoff.
    fn is_write_due(&self, now: Mono, link: &Link) -> bool {
        let of_port = self.iter().filter(|other| other.own.name == link.own.name).map(|other| &other.writes);
        if !link.has_verbs() || of_port.clone().any(|it| it.is_in_flight) {
            return false;
        }
        if link.writes.vain_attempts < WRITES_TO_FAIL {
            return now.ms_since(link.writes.began_at) >= WRITE_INTERVAL_MS;
        }
        let mut waiting = of_port.filter(|it| it.vain_attempts >= WRITES_TO_FAIL);
        let doublings = waiting.clone().map(|it| it.vain_attempts - WRITES_TO_FAIL + 1).fold(0, u32::saturating_add);
        let backoff_ms = WRITE_INTERVAL_MS.saturating_mul(2_u64.saturating_pow(doublings)).min(MAX_WRITE_BACKOFF_MS);
        waiting.all(|it| it.began_at >= link.writes.began_at && now.ms_since(it.began_at) >= backoff_ms)
    }

    pub fn record_sent(&mut self, now: Mono, train: &Train) {
        if let Some(link) = self.all.get_mut(&train.link) {
            link.trains.record_sent(now, train.number);
        }
    }

    pub fn record_ack(&mut self, ack: &Ack) {
        if let Some(link) = self.all.get_mut(&ack.link) {
            link.trains.record_ack(ack);
        }
    }

    pub fn record_write(&mut self, link: u64, written: Written) {
        let Some(Link { writes, .. }) = self.all.get_mut(&link) else { return };
        writes.is_in_flight = false;
        writes.unsent = if matches!(written, Written::NotSent) { writes.unsent.saturating_add(1) } else { 0 };
        if writes.unsent > MAX_UNSENT_WRITES {
            writes.shortest_us = None;
        }
        if matches!(written, Written::Failed) && writes.shortest_us.is_none() {
            writes.vain_attempts = writes.vain_attempts.saturating_add(1);
        }
        let has_passed = match written {
            Written::NotSent if writes.shortest_us.is_some() => return,
            // Count both results as failures. Until a write has passed, though, failures mean only that the link is not
            // measured, and not that it is faulty.
            Written::NotSent | Written::Failed => false,
            Written::Passed { us } => {
                writes.vain_attempts = 0;
                writes.is_failing &= writes.shortest_us.is_some();
                writes.shortest_us = Some(writes.shortest_us.map_or(us, |known| known.min(us)));
                true
            }
        };
        writes.streak = if has_passed == writes.is_failing { writes.streak + 1 } else { 0 };
        if writes.streak >= if has_passed { 2 * WRITES_TO_FAIL } else { WRITES_TO_FAIL } {
            writes.is_failing = !has_passed;
            writes.streak = 0;
        }
    }

    /// Records what this host's TCP connections have sent since their last reading.
    pub fn record_connections(&mut self, connections: &[Connection]) {
        for link in self.all.values_mut().filter(|link| !link.theirs.is_rdma) {
            if link.fault().is_some() {
                // Reset the retransmissions, because the fault explains them and they must not be reported after it has
                // cleared.
                link.retransmissions = Retransmissions::default();
                continue;
            }
            let own = connections.iter().filter(|it| Some(it.remote.ip()) == link.theirs.address());
            link.retransmissions.add_reading(&mut own.map(|it| it.counts));
        }
    }

    /// Drops the unanswered trains of a port whose sockets are about to close.
    pub fn excuse_port(&mut self, port: &str) {
        self.all.values_mut().filter(|link| link.own.name == port).for_each(|link| link.trains.excuse());
    }

    /// Whether all links of a port are free of loss, so that the port can switch to probing other flows.
    pub fn is_lossless(&self, port: &str) -> bool {
        self.iter().all(|link| link.own.name != port || link.weight() == 1 && !link.trains.has_open_gaps())
    }

    /// Judges the trains that have ended. Returns the peers whose confirmation is needed before further trains can be
    /// judged.
    pub fn settle(&mut self, now: Mono) -> Vec<NodeName> {
        for link in self.all.values_mut() {
            link.trains.settle(now, link.frame_bytes());
        }
        self.iter().filter(|link| link.trains.needs_confirmation(now)).map(|link| link.peer.clone()).collect()
    }

    /// What a bad link counts against.
    pub fn scope(&self, link: &Link, is_bad: &dyn Fn(&Link) -> bool) -> Scope {
        let is_drained = self.drained.contains(&link.peer);
        let from_port = self.evidence_about(&link.own.name, is_bad);
        if are_mostly_bad(&mut self.iter().filter(|other| other.peer == link.peer), is_bad) {
            Scope::Pair
        } else if !is_drained && are_mostly_bad(&mut from_port.clone(), is_bad) {
            if link.own.spares_ranks { Scope::OwnRanks } else { Scope::Pair }
        } else if !link.theirs.spares_ranks {
            Scope::Pair
        } else if !is_drained && link.own.spares_ranks && from_port.count() == 1 {
            Scope::BothRanks
        } else {
            Scope::TheirRanks
        }
    }

    /// This host's ports from which most links are bad.
    pub(crate) fn faulty_ports(&self, is_bad: &dyn Fn(&Link) -> bool) -> Vec<&str> {
        let mut ports = Vec::from_iter(self.iter().filter(|link| is_bad(link)).map(|link| link.own.name.as_str()));
        ports.sort_unstable();
        ports.dedup();
        ports.retain(|port| are_mostly_bad(&mut self.evidence_about(port, is_bad), is_bad));
        ports
    }

    /// The links by which a port of this host is judged.
    fn evidence_about(&self, port: &str, is_bad: &dyn Fn(&Link) -> bool) -> impl Iterator<Item = &Link> + Clone {
        self.iter().filter(move |link| link.own.name == port && !(self.drained.contains(&link.peer) && is_bad(link)))
    }
}

/// Whether at least two links are bad, and they make up more than two thirds of the measured links.
fn are_mostly_bad(links: &mut dyn Iterator<Item = &Link>, is_bad: &dyn Fn(&Link) -> bool) -> bool {
    let mut bad = 0;
    let mut good = 0;
    for link in links {
        if is_bad(link) {
            bad += 1;
        } else if link.is_measured() {
            good += 1;
        }
    }
    bad >= 2 && bad > 2 * good
}
