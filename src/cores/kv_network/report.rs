//! Turns what a host knows about its KV network into summaries and faults.

use std::collections::BTreeSet;

use seam_types::diagnosis::{Fault, Sensor, Site, Symptom, Topic, names};
use seam_types::model::NodeName;

use super::carrier::Carrier;
use super::links::{Link, Links};
use super::ports::{Basis, rdma_ports};
use crate::nics::Nic;

/// The maximum number of link faults for one host.
const MAX_NAMED: usize = 16;

/// What a host has found out about its own ports.
pub struct HostView<'a> {
    pub node: &'a NodeName,
    pub basis: Basis,
    pub ports: &'a [String],
    pub carrier: Option<&'a Carrier>,
    pub nics: &'a [Nic],
    /// Why the host's TCP connections cannot be read.
    pub socket_error: Option<&'a str>,
}

pub fn unmeasured(what: &str, advice: &str) -> Fault {
    Fault::note(Topic::Unmeasured, format!("not measured: {what}"), advice)
}

impl HostView<'_> {
    /// What carries a decode host's KV caches, and which of its ports are probed.
    pub fn summary(&self) -> String {
        let why = match self.basis {
            Basis::Observed => return self.carrier_text(),
            Basis::Unknown => return format!("not measured; {}", self.carrier_text()),
            Basis::Configured if self.ports.is_empty() => return "not measured; no named device exists".to_owned(),
            Basis::Configured => "as configured",
            Basis::RdmaPorts => "its RDMA ports",
            Basis::Rails => "its rails",
            Basis::OnlyInterface => "its only interface",
        };
        format!("{} ({why}); {}", names(self.ports), self.carrier_text())
    }

    fn carrier_text(&self) -> String {
        let over = |how: &str, ports: String| if ports.is_empty() { None } else { Some(format!("{how} on {ports}")) };
        let ways = self.carrier.map(|it| [over("RDMA", names(&it.rdma)), over("TCP", tcp_interfaces(it))]);
        let ways = Vec::from_iter(ways.into_iter().flatten().flatten());
        if !ways.is_empty() {
            format!("KV arrives over {}", ways.join(" and over "))
        } else if let Some(error) = self.socket_error {
            format!("its TCP connections cannot be read: {error}")
        } else if self.carrier.is_none() {
            "no KV transfer has been seen yet".to_owned()
        } else if rdma_ports(self.nics).any(|nic| nic.is_up && nic.rdma_received_bytes.is_none()) {
            "KV does not arrive over TCP, and the RDMA counters cannot be read".to_owned()
        } else {
            "KV is seen on neither TCP nor RDMA, as with shared memory, NVLink or another network namespace".to_owned()
        }
    }

    pub fn finding(&self) -> Option<Fault> {
        let node = self.node;
        if self.basis == Basis::Unknown {
            let advice = "if KV caches cross a network, name its devices with --kv-interface";
            return Some(unmeasured(&format!("the KV network of {node}"), advice).with_figures(self.carrier_text()));
        }
        let carrier = self.carrier.filter(|carrier| !carrier.tcp.is_empty())?;
        let is_intended = self.basis == Basis::Configured && carrier.tcp.iter().all(|(it, _)| self.ports.contains(it));
        let unused = match rdma_ports(self.nics).filter(|nic| nic.is_up).count() {
            _ if is_intended => return None,
            0 if self.basis != Basis::Configured || self.ports.is_empty() => return None,
            0 => format!("its KV interface is {}", names(self.ports)),
            1 => "it has an active RDMA port".to_owned(),
            count => format!("it has {count} active RDMA ports"),
        };
        let from = if carrier.rdma.is_empty() { String::new() } else { format!(" from {}", names(&carrier.tcp_peers)) };
        let interfaces = tcp_interfaces(carrier);
        let line = format!("{node} moves its KV{from} over TCP on {interfaces}, though {unused}");
        let advice = "check /dev/infiniband, UCX_TLS and UCX_NET_DEVICES of the engines at both ends; \
                      if TCP is intended, name its device with --kv-interface";
        Some(Fault::note(Topic::KvNetwork, line, advice).blaming([node]))
    }
}

fn tcp_interfaces(carrier: &Carrier) -> String {
    names(carrier.tcp.iter().map(|(interface, _)| interface))
}

impl Link {
    fn ends(&self) -> String {
        format!("from {} to {}", self.own.name, self.theirs.name)
    }

    /// If the link is not measured or only partly measured, returns the reason and advice on how to fix it.
    fn gap(&self) -> Option<(&'static str, String)> {
        if self.writes.is_failing && self.writes.shortest_us.is_none() {
            Some((
                "no RDMA connection works",
                "check RDMA between these ports, for example with ib_write_bw".to_owned(),
            ))
        } else if self.is_measured() {
            None
        } else if self.trains.has_answered && self.trains.has_expired() {
            Some((
                "probes cannot be sent, or their receiver is overloaded",
                "check both agents' logs and CPU time".to_owned(),
            ))
        } else if let Some(train) = self.train(0) {
            let advice = format!(
                "check that these ports are connected, and allow UDP port {}; \
                 if the engines use other ports, name them with --kv-interface on both hosts",
                train.to.port()
            );
            if self.trains.is_unanswered() { Some(("no probe has ever been answered", advice)) } else { None }
        } else if self.has_verbs() {
            None
        } else {
            Some((
                "neither UDP nor RDMA probes are possible",
                "see both agents' logs, or name other devices with --kv-interface".to_owned(),
            ))
        }
    }
}

impl Links {
    /// How a prefill host's links are probed.
    pub fn summary(&self) -> String {
        let measured = self.iter().filter(|link| link.is_measured());
        let ports = names(BTreeSet::from_iter(measured.clone().map(|link| &link.own.name)));
        if ports.is_empty() {
            return "not measured".to_owned();
        }
        let mut text = format!("probes {} of {} links from {ports}", measured.clone().count(), self.iter().count());
        if measured.clone().any(|link| link.own.is_rdma) {
            let over_rdma = measured.clone().filter(|link| link.writes.shortest_us.is_some()).count();
            text += &format!(", {over_rdma} of them over RDMA");
        }
        let counts = measured.filter(|link| link.trains.is_measured()).map(|link| link.trains.counts());
        if let Some((lost, sent)) = counts.reduce(|sum, it| (sum.0 + it.0, sum.1 + it.1)) {
            text += &format!("; {lost} of the last {sent} packets were lost");
        }
        text
    }

    /// The faulty links of `node`, followed by the links that are not measured.
    pub fn findings(&self, node: &NodeName) -> Vec<Fault> {
        let own_ports = self.faulty_ports(&|link| link.kv_fault().is_some());
        let mut all = Vec::<Fault>::new();
        // Unused links come last, so that they do not push links in use out of the limited list.
        let (unused, used): (Vec<_>, Vec<_>) = self.iter().partition(|link| link.theirs.is_bypassed);
        for link in used.into_iter().chain(unused) {
            let is_local = own_ports.contains(&link.own.name.as_str());
            // Report each pair of hosts, or each faulty local port, only once.
            let is_known = |new: &Fault| {
                all.iter().any(|it| it.parts == new.parts && it.topic == new.topic && it.ends == new.ends)
            };
            if all.len() < MAX_NAMED
                && let Some(found) = diagnose(node, link, is_local)
                && !is_known(&found)
            {
                all.push(found);
            }
        }
        let mut gaps = self.iter().filter(|link| !link.theirs.is_bypassed).filter_map(|link| Some((link, link.gap()?)));
        let peers = names(BTreeSet::from_iter(gaps.clone().map(|(link, _)| &link.peer)));
        if let Some((link, (why, advice))) = gaps.next() {
            let found = unmeasured(&format!("the KV network from {node} to {peers}"), &advice);
            all.push(found.with_figures(format!("{}, {why}", link.ends())));
        }
        all
    }
}

fn diagnose(node: &NodeName, link: &Link, is_local: bool) -> Option<Fault> {
    let peer = &link.peer;
    let Some(fault) = link.fault() else {
        // Report TCP retransmissions only as a hint, and only for a link that seems idle, because a full queue also
        // causes them.
        let share = link.retransmissions.lasting_excess()?;
        if link.trains.is_busy() {
            return None;
        }
        let line = format!("{node} resends {:.1} % of its TCP segments to {peer}", share * 100.0);
        let found = Fault::note(Topic::Hint, line, "check the switch ports' drop counters").blaming([node, peer]);
        return Some(found.with_figures(format!("probes {} have found no fault", link.ends())));
    };
    if link.theirs.is_bypassed {
        let line = format!("the idle RDMA network from {node} to {peer} {fault}");
        let figures = format!("probes {}; the KV caches bypass this link, so no request avoids it", link.ends());
        return Some(Fault::note(Topic::Hint, line, fault.cause.advice()).with_figures(figures).blaming([node, peer]));
    }
    let (site, figures) = if is_local {
        (Site::From(node.clone()), format!("probes from {} to most hosts", link.own.name))
    } else {
        (Site::Pair { from: node.clone(), to: peer.clone() }, format!("probes {}", link.ends()))
    };
    let symptom = Symptom::LostProbes { cause: fault.cause, loss: fault.loss };
    let mut found = Fault::of_network(Sensor::KvProbes, site, symptom).with_figures(figures);
    found.is_lost = fault.is_severe();
    if is_local {
        found.ends.from = Some(link.own.name.clone());
    }
    Some(found.with_alert(if fault.is_severe() { "SeamPathQuarantined" } else { "SeamPathGray" }))
}
