//! Judges a host's NICs by successive readings of their state and counters, which `io/nics.rs` takes from sysfs.
//!
//! A fault is reported after two bad readings in a row, and cleared after ten good ones. Congestion is load, not a fault.

pub mod paths;
pub mod ranks;

use std::collections::BTreeMap;

use seam_types::core::{Mono, Now};
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

const READINGS_TO_REPORT: u32 = 2;
const READINGS_TO_CLEAR: u32 = 10;
/// A link flaps if it has gone down twice within this many milliseconds.
const FLAP_WINDOW_MS: u64 = 600_000;
/// A saturated or unreadable error counter cannot show a repair, so its fault ends after this many milliseconds.
const SATURATED_HOLD_MS: u64 = 600_000;
/// The rate at which link errors count as a fault. It is far above the background rate of a healthy link, which is a
/// few errors an hour.
const MAX_ERRORS_PER_S: f64 = 5.0;
/// Sequence errors count as a fault if they reach both the first value, in errors per second, and the second value, as
/// a share of the data packets. Each error causes a whole window to be resent, so this share is far lower than a
/// threshold for lost packets would be.
const MAX_SEQUENCE_ERRORS: (f64, f64) = (5.0, 0.000_1);
/// The rate per second and the share of the data packets that adaptive retransmissions must both reach to count as a
/// fault. They are higher than for sequence errors, because a healthy network also causes some of these
/// retransmissions.
const MAX_EARLY_RETRANSMISSIONS: (f64, f64) = (100.0, 0.01);
/// The rate at which timeouts count as a fault. It does not scale with traffic, because each timeout stalls a transfer,
/// however busy the port is. It is above the rate that the agent's own probes of unreachable peers cause.
const MAX_TIMEOUTS_PER_S: f64 = 20.0;
/// The rate at which broken connections count as a fault. Like the limit for timeouts, it does not scale with traffic,
/// and is above the rate that the agent's own probes cause.
const MAX_BROKEN_CONNECTIONS_PER_S: f64 = 5.0;
/// A port's expected rate is inferred from the majority of the host's ports of the same model only if there are at
/// least this many of them.
const MIN_SIBLINGS: usize = 3;

/// The NICs of each host that has any.
pub type NicsByHost = BTreeMap<NodeName, Vec<Nic>>;

/// What a counter counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterKind {
    /// Times that the link went down.
    LinkDowns,
    /// Corrupt symbols and packets.
    LinkErrors,
    /// Sequence errors (NAKs), each of which makes the transport send again.
    Retransmissions,
    /// Congestion notices about this port's own packets.
    CongestionNotices,
    /// Packets sent.
    SentPackets,
    /// Bytes sent.
    SentBytes,
    /// Bytes received.
    ReceivedBytes,
    /// Acknowledgements that did not come in time.
    Timeouts,
    /// Adaptive retransmissions, which begin before the timeout.
    EarlyRetransmissions,
    /// Queue pairs that have used up their retries.
    BrokenConnections,
    /// Congestion notices that this port has sent about incoming packets.
    SentNotices,
    /// Packets received.
    ReceivedPackets,
    /// Gaps in the data that this port reads (implied NAKs), each of which makes it repeat the read.
    ReadRetries,
}

/// One counter of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter {
    /// What it counts.
    pub kind: CounterKind,
    /// The count since some reset.
    pub value: u64,
    /// The counter is stuck at its maximum value, and gives no information until it is reset.
    pub is_saturated: bool,
}

/// The speed and width of a PCIe link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PcieLink {
    /// Gigatransfers per second on each lane.
    pub gt_per_s: f64,
    /// The number of lanes.
    pub lanes: u32,
}

/// One reading of a port. Values that the driver does not report are absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    /// The device's name. For every port but the device's first, `:PORT` is appended.
    pub name: String,
    /// The link layer of an RDMA port, such as `InfiniBand`; `None` for a plain network device.
    pub rdma_layer: Option<String>,
    /// An identifier of the hardware model, which is equal for ports of the same type.
    pub model: Option<String>,
    /// An identifier of the individual card, which changes when the card is replaced.
    pub identity: Option<String>,
    /// The host should have this port, but has no such device.
    pub is_missing: bool,
    /// The link carries traffic.
    pub is_up: bool,
    /// The negotiated rate.
    pub gbps: Option<f64>,
    /// The negotiated width.
    pub lanes: Option<u32>,
    /// For a bond, its rate with all of its members up.
    pub bonded_gbps: Option<f64>,
    /// The device's PCIe link, and the best that both the device and its slot can do.
    pub pcie: Option<(PcieLink, PcieLink)>,
    /// As in [`Nic`].
    pub rdma_received_bytes: Option<u64>,
    /// The counters, by name.
    pub counters: BTreeMap<&'static str, Counter>,
}

/// One port as operators see it. Rates are those since the previous reading, and are absent if the port has no such
/// counter that can be read. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Nic {
    /// As in [`Reading`].
    pub name: String,
    /// As in [`Reading`].
    pub rdma_layer: Option<String>,
    /// Whether the link is up. A port that has never been up counts as unused rather than faulty, unless an engine
    /// lists it.
    pub is_up: bool,
    /// The negotiated rate, while the link is up.
    pub gbps: Option<f64>,
    /// The highest rate that the port has had, or that of most ports of its model on this host.
    pub expected_gbps: Option<f64>,
    /// The negotiated width.
    pub lanes: Option<u32>,
    /// Bytes sent per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes_per_s: Option<f64>,
    /// Bytes received per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_bytes_per_s: Option<f64>,
    /// Link errors per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub errors_per_s: Option<f64>,
    /// Retransmissions per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retransmissions_per_s: Option<f64>,
    /// Congestion notices per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub congestion_notices_per_s: Option<f64>,
    /// The counters that have stopped at their largest value.
    pub saturated: Vec<String>,
    /// What is wrong, worded to follow the port's name: `runs at 100 of 400 Gb/s`.
    pub fault: Option<String>,
    /// The time of the first reading that showed the fault, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// The fraction of its bandwidth that is left, if the fault lowers its rate: 0 for a port that is down.
    pub bandwidth_ratio: Option<f64>,
    /// The fault may be caused by a single bad peer or switch, so it is not evidence against the port's other paths.
    #[serde(skip)]
    pub may_be_remote: bool,
    /// The bytes received over RDMA since the counter was last reset, excluding the traffic of the kernel's network
    /// stack.
    #[serde(skip)]
    pub rdma_received_bytes: Option<u64>,
    /// Whether the engines' KV caches take this port, if the agent has found that out.
    #[serde(skip)]
    pub carries_kv: Option<bool>,
    /// The GPUs for which this is the nearest port in the PCIe tree, or one of the nearest. GPUs are numbered from 0 in
    /// the order of their PCI addresses.
    pub gpus: Vec<u16>,
    /// The numbers that CUDA or HIP gives to those GPUs. Empty if they are not known.
    #[serde(skip)]
    pub gpu_ordinals: Vec<u16>,
}

impl Nic {
    /// Whether engines are likely to send KV caches over this port. On a host with RDMA ports, engines are assumed to
    /// use only those.
    pub fn may_carry_kv(&self, all: &[Self]) -> bool {
        self.carries_kv.unwrap_or_else(|| self.rdma_layer.is_some() || all.iter().all(|nic| nic.rdma_layer.is_none()))
    }
}

/// What is wrong with a port. [`Nic`] describes the fields.
#[derive(Clone, Debug)]
struct Problem {
    text: String,
    bandwidth_ratio: Option<f64>,
    may_be_remote: bool,
}

impl Problem {
    fn local(text: String, bandwidth_ratio: Option<f64>) -> Self {
        Self { text, bandwidth_ratio, may_be_remote: false }
    }
}

/// The history of one host's ports.
#[derive(Debug, Default)]
pub struct Monitor(BTreeMap<String, Port>);

#[derive(Debug, Default)]
struct Port {
    counters: BTreeMap<&'static str, Counter>,
    read_at: Mono,
    identity: Option<String>,
    was_up: bool,
    is_required: bool,
    peak_gbps: Option<f64>,
    /// The last two times that the link went down, the earlier first.
    downs: [Option<Mono>; 2],
    /// The number of consecutive bad readings.
    bad: u32,
    /// The number of consecutive good readings.
    good: u32,
    /// The wall time of the first of the consecutive bad readings.
    bad_since_ms: u64,
    fault: Option<(Problem, u64)>,
    /// The last bad reading had link errors.
    had_errors: bool,
    /// The time of the last reading with too many link errors.
    errors_at: Mono,
}

impl Monitor {
    /// Processes one reading of each port, and forgets the ports that are missing from `readings`. The ports in
    /// `required` are meant to be up. Other network devices that have never had a rate, such as virtual and wireless
    /// ones, are left out.
    pub fn update(&mut self, now: Now, readings: &[Reading], required: &[String]) -> Vec<Nic> {
        let mut before = std::mem::take(&mut self.0);
        let judge = |reading: &Reading| {
            let is_required = required.contains(&reading.name);
            let is_watched = is_required || reading.rdma_layer.is_some() || reading.rate().is_some();
            let mut port = before.remove(&reading.name).or_else(|| is_watched.then(Port::default))?;
            port.forget_replaced_card(reading);
            port.is_required = is_required;
            let nic = port.update(now, reading, usual_gbps(reading, readings));
            self.0.insert(reading.name.clone(), port);
            Some(nic)
        };
        readings.iter().filter_map(judge).collect()
    }
}

impl Reading {
    /// The port's rate, or `None` if the link is down, because the driver then reports a meaningless default.
    fn rate(&self) -> Option<f64> {
        if self.is_up { self.gbps } else { None }
    }
}

/// Returns the rate at which most active ports like `port` run, if there is such a majority. Ports are alike if they
/// have the same model and link layer.
fn usual_gbps(port: &Reading, all: &[Reading]) -> Option<f64> {
    let is_alike = |it: &&Reading| port.model.is_some() && it.model == port.model && it.rdma_layer == port.rdma_layer;
    let rates: Vec<f64> = all.iter().filter(is_alike).filter_map(Reading::rate).collect();
    let is_usual = |rate: &&f64| rates.iter().filter(|other| other == rate).count() * 2 > rates.len();
    if rates.len() >= MIN_SIBLINGS { rates.iter().find(is_usual).copied() } else { None }
}

impl PcieLink {
    /// The link's usable bandwidth. Links below 8 GT/s use 8b/10b encoding, and faster links are taken to use
    /// 128b/130b.
    fn gbps(self) -> f64 {
        self.gt_per_s * f64::from(self.lanes) * if self.gt_per_s < 8.0 { 0.8 } else { 128.0 / 130.0 }
    }
}

impl Port {
    /// Resets the port's history once a replacement card's link is up, so that the new card inherits neither the faults
    /// nor the rate of the old card.
    fn forget_replaced_card(&mut self, reading: &Reading) {
        if reading.is_up && reading.identity.is_some() && reading.identity != self.identity {
            *self = Self { identity: reading.identity.clone(), ..Self::default() };
        }
    }

    fn update(&mut self, now: Now, reading: &Reading, usual_gbps: Option<f64>) -> Nic {
        let before = std::mem::replace(&mut self.counters, reading.counters.clone());
        let seconds = now.mono.ms_since(std::mem::replace(&mut self.read_at, now.mono)).max(1) as f64 / 1e3;
        // Skip a counter that is lower than before. It has wrapped or was reset, so its increase is unknown.
        let increases = |kind| {
            let counters = reading.counters.iter().filter(move |(_, counter)| counter.kind == kind);
            let before = &before;
            counters.filter_map(move |(name, counter)| counter.value.checked_sub(before.get(name)?.value))
        };
        let per_s = |kind| {
            let is_read = reading.counters.values().any(|counter| counter.kind == kind);
            is_read.then(|| increases(kind).fold(0.0, |sum, increase| sum + increase as f64) / seconds)
        };
        let sum_per_s = |kinds: &[CounterKind]| kinds.iter().filter_map(|kind| per_s(*kind)).reduce(|sum, it| sum + it);
        // Take the maximum and not the sum, because a RoCE port and its network device both count the same event.
        for _ in 0..increases(CounterKind::LinkDowns).max().unwrap_or(0).min(2) {
            let [_, last] = self.downs;
            self.downs = [last, Some(now.mono)];
        }
        self.was_up |= reading.is_up;
        self.peak_gbps = self.peak_gbps.into_iter().chain(reading.rate()).reduce(f64::max);
        let saturated = reading.counters.iter().filter(|(_, counter)| counter.is_saturated);
        let mut nic = Nic {
            name: reading.name.clone(),
            rdma_layer: reading.rdma_layer.clone(),
            is_up: reading.is_up,
            gbps: reading.rate(),
            expected_gbps: self.peak_gbps.into_iter().chain(usual_gbps).chain(reading.bonded_gbps).reduce(f64::max),
            lanes: if reading.is_up { reading.lanes } else { None },
            sent_bytes_per_s: per_s(CounterKind::SentBytes),
            received_bytes_per_s: per_s(CounterKind::ReceivedBytes),
            rdma_received_bytes: reading.rdma_received_bytes,
            errors_per_s: per_s(CounterKind::LinkErrors),
            retransmissions_per_s: sum_per_s(&[
                CounterKind::Retransmissions,
                CounterKind::ReadRetries,
                CounterKind::Timeouts,
                CounterKind::EarlyRetransmissions,
            ]),
            congestion_notices_per_s: sum_per_s(&[CounterKind::CongestionNotices, CounterKind::SentNotices]),
            saturated: saturated.map(|(name, _)| (*name).to_owned()).collect(),
            ..Nic::default()
        };
        let is_blind = nic.errors_per_s.is_none()
            || reading.counters.values().any(|it| it.is_saturated && it.kind == CounterKind::LinkErrors);
        if nic.errors_per_s >= Some(MAX_ERRORS_PER_S) {
            self.had_errors = true;
            self.errors_at = now.mono;
        } else {
            self.had_errors &= is_blind && now.mono.ms_since(self.errors_at) < SATURATED_HOLD_MS;
        }
        let problem = self.problem(now.mono, &nic, reading).or_else(|| loss(&|kind| per_s(kind).unwrap_or(0.0)));
        self.settle(now.wall_ms, problem);
        if let Some((problem, since_ms)) = self.fault.clone() {
            nic.fault = Some(problem.text);
            nic.since_ms = Some(since_ms);
            nic.bandwidth_ratio = problem.bandwidth_ratio;
            nic.may_be_remote = problem.may_be_remote;
        }
        nic
    }

    /// The worst fault of the port's own link in one reading.
    fn problem(&self, now: Mono, nic: &Nic, reading: &Reading) -> Option<Problem> {
        if reading.is_missing {
            return Some(Problem::local("is down (its device is missing)".to_owned(), Some(0.0)));
        }
        if !nic.is_up {
            return (self.was_up || self.is_required).then(|| Problem::local("is down".to_owned(), Some(0.0)));
        }
        if let Some((gbps, expected)) = nic.gbps.zip(nic.expected_gbps).filter(|(gbps, expected)| gbps < expected) {
            return Some(Problem::local(format!("runs at {gbps} of {expected} Gb/s"), Some(gbps / expected)));
        }
        // Report a PCIe link that runs below its best speed, but only if it is also slower than the port. Otherwise it
        // does not limit the port's bandwidth.
        if let Some(((link, best), gbps)) = reading.pcie.zip(nic.gbps)
            && let ratio = link.gbps() / best.gbps().min(gbps)
            && ratio < 1.0
        {
            let [link, best] = [link, best].map(|it| format!("x{} at {} GT/s", it.lanes, it.gt_per_s));
            return Some(Problem::local(format!("has a PCIe link of {link} instead of {best}"), Some(ratio)));
        }
        let [earlier_down, _] = self.downs;
        if earlier_down.is_some_and(|at| now.ms_since(at) < FLAP_WINDOW_MS) {
            return Some(Problem::local("flaps".to_owned(), None));
        }
        if self.had_errors {
            let text = match nic.errors_per_s.filter(|errors| *errors >= MAX_ERRORS_PER_S) {
                Some(errors) => format!("has {errors:.0} link errors a second"),
                None => "has had more link errors than it can count".to_owned(),
            };
            return Some(Problem::local(text, None));
        }
        None
    }

    fn settle(&mut self, wall_ms: u64, problem: Option<Problem>) {
        let Some(problem) = problem else {
            self.bad = 0;
            self.good = self.good.saturating_add(1);
            self.fault.take_if(|_| self.good >= READINGS_TO_CLEAR);
            return;
        };
        if self.bad == 0 {
            self.bad_since_ms = wall_ms;
        }
        self.bad = self.bad.saturating_add(1);
        self.good = 0;
        match &mut self.fault {
            Some((known, _)) => *known = problem,
            None => self.fault = (self.bad >= READINGS_TO_REPORT).then_some((problem, self.bad_since_ms)),
        }
    }
}

/// What the transport's counters say about lost packets.
///
/// The port that starts a transfer counts its losses, whichever way the data flows. So the losses of writes are compared
/// with the outgoing traffic, and those of reads with the incoming traffic.
fn loss(per_s: &dyn Fn(CounterKind) -> f64) -> Option<Problem> {
    let outgoing = Traffic { packets: per_s(CounterKind::SentPackets), notices: per_s(CounterKind::CongestionNotices) };
    let incoming = Traffic { packets: per_s(CounterKind::ReceivedPackets), notices: per_s(CounterKind::SentNotices) };
    let broken = per_s(CounterKind::BrokenConnections);
    let timeouts = per_s(CounterKind::Timeouts);
    let resent = per_s(CounterKind::Retransmissions);
    let early = per_s(CounterKind::EarlyRetransmissions);
    let reread = per_s(CounterKind::ReadRetries);
    // Reads and writes share the counter of adaptive retransmissions.
    let are_early_explained = outgoing.explains(early, MAX_EARLY_RETRANSMISSIONS)
        || incoming.packets > outgoing.packets && incoming.explains(early, MAX_EARLY_RETRANSMISSIONS);
    let text = if broken >= MAX_BROKEN_CONNECTIONS_PER_S {
        format!("gives up {broken:.0} connections a second")
    } else if timeouts >= MAX_TIMEOUTS_PER_S {
        format!("has {timeouts:.0} timeouts a second")
    } else if !outgoing.explains(resent, MAX_SEQUENCE_ERRORS)
        || !incoming.explains(reread, MAX_SEQUENCE_ERRORS)
        || !are_early_explained
    {
        format!("retransmits {:.0} times a second", resent + reread + early)
    } else {
        return None;
    };
    Some(Problem { text, bandwidth_ratio: None, may_be_remote: true })
}

/// The packets per second in one direction, and the congestion notices about them.
struct Traffic {
    packets: f64,
    notices: f64,
}

impl Traffic {
    /// Whether the losses are below the thresholds or are explained by congestion. A congested switch also drops
    /// packets, but then causes at least as many congestion notices as losses.
    fn explains(&self, losses: f64, (least, share): (f64, f64)) -> bool {
        losses < least.max(self.packets * share) || losses <= self.notices
    }
}

#[cfg(test)]
mod tests;
