//! What carries the KV caches, and which ports are probed.

use super::super::carrier::{Carrier, Channel, Detector};
use super::super::ports::{Basis, Clues, RailDistance, choose, pair};
use super::super::report::HostView;
use super::*;
use crate::nics::Nic;

/// Feeds the same reading `times` times. It gives the megabytes that the engine reports, and those received over RDMA
/// and over TCP.
fn read(detector: &mut Detector, times: u32, (fetched, rdma, tcp): (Option<u64>, u64, u64)) -> Option<(usize, usize)> {
    let over_tcp = Channel::Tcp { interface: "eth0".to_owned(), address: [10, 0, 0, 1].into(), peer: name("p0") };
    let received = vec![(Channel::Rdma("mlx5_0".to_owned()), rdma << 20), (over_tcp, tcp << 20)];
    (0..times).for_each(|_| detector.update(fetched.map(|mb| mb << 20), received.clone()));
    detector.verdict.as_ref().map(|it| (it.rdma.len(), it.tcp.len()))
}

fn rdma(count: u16) -> Vec<Nic> {
    let nic = |number| Nic {
        name: format!("mlx5_{number}"),
        rdma_layer: Some("Ethernet".to_owned()),
        is_up: true,
        gpus: vec![number],
        ..Nic::default()
    };
    (0..count).map(nic).collect()
}

#[test]
fn the_carrier_is_what_matches_the_engines_bytes() {
    for (megabytes, expected, why) in [
        ((Some(100), 102, 1), Some((1, 0)), "a side channel is no fallback"),
        ((Some(100), 0, 100), Some((0, 1)), "TCP"),
        ((Some(100), 900, 100), Some((0, 1)), "collectives fill the RDMA port"),
        ((Some(100), 102, 500), Some((1, 0)), "a file is copied"),
        ((Some(100), 75, 25), Some((1, 1)), "one prefill host has fallen back"),
        ((Some(100), 0, 0), Some((0, 0)), "shared memory"),
        ((Some(0), 0, 500), None, "the engine fetches nothing"),
        ((None, 0, 100), Some((0, 1)), "the engine does not count"),
        ((None, 900, 100), None, "either may carry the KV of such an engine"),
        ((None, 0, 1), None, "too little for such an engine"),
    ] {
        assert_eq!(read(&mut Detector::default(), 3, megabytes), expected, "{why}");
    }
}

#[test]
fn a_verdict_outlasts_idleness_and_follows_a_fallback() {
    let mut detector = Detector::default();
    assert_eq!(read(&mut detector, 1, (Some(90_000), 0, 0)), None, "the engine is older than the agent");
    assert_eq!(read(&mut detector, 1, (Some(100), 100, 0)), Some((1, 0)));
    assert_eq!(read(&mut detector, 500, (Some(0), 0, 0)), Some((1, 0)));
    assert_eq!(read(&mut detector, 2, (Some(100), 0, 100)), Some((1, 0)));
    assert_eq!(read(&mut detector, 1, (Some(100), 0, 100)), Some((0, 1)));
}

#[test]
fn hidden_counters_and_avoided_links_prove_nothing() {
    let blind = || {
        let mut detector = Detector::default();
        detector.lacks_rdma_counters = true;
        detector
    };
    let verdicts = [(None, 0, 100), (Some(100), 0, 20), (Some(100), 0, 100)].map(|it| read(&mut blind(), 3, it));
    assert_eq!(verdicts, [None, Some((0, 0)), Some((0, 1))]);
    let mut detector = Detector::default();
    read(&mut detector, 1, (Some(100), 75, 25));
    detector.has_faulty_link = true;
    assert_eq!(read(&mut detector, 100, (Some(100), 100, 0)), Some((1, 1)));
}

#[test]
fn the_best_clue_chooses_the_ports_and_a_fallback_is_named() {
    let list = |names: &str| Vec::from_iter(names.split_whitespace().map(str::to_owned));
    let tcp = Carrier { tcp: vec![("eth0".to_owned(), [10, 0, 0, 1].into())], ..Carrier::default() };
    let mut nics = rdma(3);
    nics[2].gpus.clear();
    let fallback = "d0 moves its KV over TCP on eth0, though it has 2 active RDMA ports";
    for (configured, carrier, nics, interfaces, expected) in [
        ("eth0", Some(&tcp), &nics[..], "eth0 kv0", (Basis::Configured, "eth0", "")),
        ("", Some(&tcp), &nics, "eth0 kv0", (Basis::Observed, "eth0", fallback)),
        ("", Some(&tcp), &[], "eth0 kv0", (Basis::Observed, "eth0", "")),
        ("", None, &nics, "eth0", (Basis::RdmaPorts, "mlx5_0 mlx5_1", "")),
        ("", None, &[], "eth0", (Basis::OnlyInterface, "eth0", "")),
        ("", None, &[], "eth0 kv0", (Basis::Unknown, "", "not measured: the KV network of d0")),
    ] {
        let (basis, ports) =
            choose(&Clues { configured: &list(configured), carrier, nics, rails: &[], interfaces: &list(interfaces) });
        let found = HostView { node: &name("d0"), basis, ports: &ports, carrier, nics, socket_error: None }.finding();
        assert_eq!((basis, &*ports.join(" "), &*found.map(|it| it.line()).unwrap_or_default()), expected);
    }
}

#[test]
fn ports_pair_by_subnet_then_by_name_and_none_is_left_out() {
    let named = |name: &str, rail| Port { name: name.to_owned(), ..port(rail, 1) };
    let own = [named("a", 0), named("b", 1)];
    for (theirs, expected) in [
        (vec![named("a", 1), named("b", 0)], "ba ab"),
        (vec![named("b", 7), named("a", 8)], "bb aa"),
        (vec![named("x", 7), named("y", 8)], "ax by"),
        (vec![named("x", 7)], "ax bx"),
        (vec![], ""),
    ] {
        let pairs = pair(&own.each_ref(), &Vec::from_iter(&theirs));
        assert_eq!(
            Vec::from_iter(pairs.iter().map(|(own, theirs)| format!("{}{}", own.name, theirs.name))).join(" "),
            expected
        );
    }
}

/// Takes a reading in which each peer has sent KV caches by an interface, and returns the verdict's interfaces.
fn receive(detector: &mut Detector, routes: &[(&str, &str)]) -> String {
    let channel = |&(peer, interface): &(&str, &str)| {
        (Channel::Tcp { interface: interface.to_owned(), address: [10, 0, 0, 1].into(), peer: name(peer) }, 8 << 20)
    };
    detector.update(Some(routes.len() as u64 * (8 << 20)), routes.iter().map(channel).collect());
    Vec::from_iter(detector.verdict.iter().flat_map(|it| &it.tcp).map(|(name, _)| name.as_str())).join(" ")
}

#[test]
fn each_peer_leaves_a_faulty_link_when_its_bytes_take_a_spare() {
    let mut detector = Detector::default();
    receive(&mut detector, &[("p0", "eth1"), ("p1", "eth1")]);
    detector.has_faulty_link = true;
    assert_eq!(receive(&mut detector, &[("p0", "eth2")]), "eth1 eth2");
    assert_eq!(["p0", "p1"].map(|peer| detector.verdict.as_ref().unwrap().serves(&name(peer), "eth1")), [false, true]);
    assert_eq!(receive(&mut detector, &[("p1", "eth2")]), "eth2");
}

#[test]
fn a_restart_suspends_a_faulty_link_until_bytes_arrive_or_requests_wait_in_vain() {
    let mut detector = Detector::default();
    receive(&mut detector, &[("p0", "eth1"), ("p0", "eth2")]);
    detector.has_faulty_link = true;
    assert_eq!(receive(&mut detector, &[("p0", "eth2")]), "eth1 eth2", "one of two rails is dead");
    detector.record_restart();
    (0..100).for_each(|_| detector.record_waiting(false));
    assert_eq!(receive(&mut detector, &[]), "");
    (0..3).for_each(|_| detector.record_waiting(true));
    assert_eq!(receive(&mut detector, &[]), "eth1 eth2");
    assert_eq!(receive(&mut detector, &[("p0", "eth2")]), "eth2");
}

#[test]
fn the_network_is_bypassed_while_kv_caches_arrive_and_its_counters_stand_still() {
    let mut detector = Detector::default();
    for (times, megabytes, has_faulty_link, expected, why) in [
        (9, (Some(0), 0, 0), true, false, "nothing has arrived"),
        (2, (Some(100), 0, 0), true, false, "the counters may lag"),
        (2, (Some(100), 0, 0), true, true, "test transfers arrive despite the fault"),
        (99, (Some(0), 0, 0), false, true, "the engine is idle"),
        (1, (Some(100), 10, 0), false, false, "one prefill host is in another rack"),
        (99, (Some(100), 0, 0), true, false, "requests avoid that host"),
        (3, (Some(100), 0, 0), false, true, "that host has left"),
    ] {
        detector.has_faulty_link = has_faulty_link;
        read(&mut detector, times, megabytes);
        assert_eq!(detector.bypasses_network(), expected, "{why}");
    }
    detector.record_restart();
    assert!(!detector.bypasses_network(), "the new process may use RDMA");
    detector.lacks_rdma_counters = true;
    read(&mut detector, 9, (Some(100), 0, 0));
    assert!(!detector.bypasses_network());
}

#[test]
fn a_routed_rail_is_found_by_subnet_then_by_name_then_by_address() {
    let subnet = |address: &str| Subnet { address: address.parse().unwrap(), prefix: 28 };
    let own = [("eth0", "10.0.0.5"), ("eth1", "10.1.5.2"), ("eth2", "10.2.5.2"), ("eth3", "fd00::5")];
    for (name, address, expected) in [
        ("eth1", "10.2.5.3", "eth2"),
        ("eth1", "10.2.6.2", "eth1"),
        ("kv", "10.2.6.2", "eth2"),
        ("kv", "10.0.1.6", "eth0"),
        ("eth1", "fd01::6", "eth3"),
    ] {
        let theirs = Port { name: name.to_owned(), subnet: Some(subnet(address)), ..Port::default() };
        let ranked = own.iter().filter_map(|(own, at)| Some((RailDistance::between(own, subnet(at), &theirs)?, *own)));
        assert_eq!(ranked.min().unwrap().1, expected, "{name} at {address}");
    }
}
