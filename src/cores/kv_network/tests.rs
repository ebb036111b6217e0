//! A prefill host's links over a simulated network.

mod discovery;

use std::net::IpAddr;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::core::Mono;
use seam_types::diagnosis::Cause;
use seam_types::model::NodeName;

use super::links::{Link, Links, Scope, Written};
use super::ports::{Listener, Port, Subnet};
use super::tcp::{Connection, Counts};
use super::train::{Ack, FLOWS, PACKETS, TIMED_PACKETS, is_large};

const BUDGET_PER_S: u32 = 40;
const IDLE_US: u32 = 20;

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn port(rail: u8, host: u8) -> Port {
    Port {
        name: format!("kv{rail}"),
        subnet: Some(Subnet { address: IpAddr::from([10, rail, 0, host]), prefix: 16 }),
        frame_bytes: 9_000,
        listener: Some(Listener { udp_port: 10_981, token: 1, overflows: 0 }),
        ..Port::default()
    }
}

struct Packet<'a> {
    link: &'a Link,
    train: u32,
    number: u8,
    /// Uniform from 0 to 1.
    chance: f64,
}

/// A packet's round trip in microseconds, or `None` if it is lost.
type Network<'a> = &'a dyn Fn(&Packet<'_>) -> Option<u32>;

fn losing(is_lost: impl Fn(&Packet<'_>) -> bool) -> impl Fn(&Packet<'_>) -> Option<u32> {
    move |packet| if is_lost(packet) { None } else { Some(IDLE_US) }
}

fn sound(_: &Packet<'_>) -> Option<u32> {
    Some(IDLE_US)
}

struct Lab {
    links: Links,
    own: Vec<Port>,
    peers: Vec<(NodeName, Vec<Port>)>,
    now: Mono,
    random: ChaCha8Rng,
    in_flight: Vec<(Mono, Ack)>,
    /// Lets a test change a peer's port before the peer responds. Returns whether the peer responds.
    respond: fn(&mut Port) -> bool,
    written: Written,
    trains: u64,
    writes: u64,
}

impl Lab {
    fn new(rails: u8, hosts: u8, seed: u64) -> Self {
        let ports = |host| Vec::from_iter((0..rails).map(|rail| port(rail, host)));
        let mut lab = Self {
            links: Links::new(seed),
            own: ports(200),
            peers: (0..hosts).map(|host| (name(&format!("d{host}")), ports(host))).collect(),
            now: Mono(0),
            random: ChaCha8Rng::seed_from_u64(seed),
            in_flight: Vec::new(),
            respond: |_| true,
            written: Written::Passed { us: IDLE_US },
            trains: 0,
            writes: 0,
        };
        lab.ask(&|_| true);
        lab
    }

    fn warm(hosts: u8, seed: u64) -> Self {
        let mut lab = Self::new(1, hosts, seed);
        lab.run(5, &sound);
        lab
    }

    fn ask(&mut self, is_asked: &dyn Fn(&NodeName) -> bool) {
        for (peer, ports) in self.peers.iter_mut().filter(|(peer, _)| is_asked(peer)) {
            if ports.iter_mut().all(self.respond) {
                self.links.update_peer(self.now, self.now, peer, self.own.iter().zip(&*ports).collect());
            }
        }
    }

    /// Runs the simulation for `seconds`, and returns the fault causes that any link had during that time.
    fn run(&mut self, seconds: u64, network: Network<'_>) -> Vec<Cause> {
        let end = self.now.plus_ms(seconds * 1_000);
        let mut review_at = self.now;
        let mut seen = Vec::new();
        while self.now < end {
            self.now = self.now.plus_ms(self.links.turn_interval_ms(BUDGET_PER_S));
            if self.now >= review_at {
                review_at = self.now.plus_ms(250);
                self.in_flight
                    .extract_if(.., |(at, _)| *at <= self.now)
                    .for_each(|(_, ack)| self.links.record_ack(&ack));
                let unconfirmed = self.links.settle(self.now);
                self.ask(&|peer| unconfirmed.contains(peer));
                seen.extend(self.causes());
                seen.dedup();
            }
            self.take_turn(network);
        }
        seen
    }

    fn take_turn(&mut self, network: Network<'_>) {
        let Some(turn) = self.links.next_turn(self.now) else { return };
        if turn.writes {
            self.writes += 1;
            self.links.record_write(turn.link, self.written);
        }
        let Some(train) = turn.train else { return };
        self.trains += 1;
        self.links.record_sent(self.now, &train);
        let link = self.links.get(turn.link).unwrap();
        for number in 0..PACKETS {
            if let Some(us) = network(&Packet { link, train: train.number, number, chance: self.random.random() }) {
                let round_trip_us = if number < TIMED_PACKETS { Some(us) } else { None };
                let ack = Ack { link: turn.link, train: train.number, packet: number, round_trip_us };
                self.in_flight.push((self.now.plus_ms((us / 1_000).into()), ack));
            }
        }
    }

    fn causes(&self) -> Vec<Cause> {
        self.links.iter().filter_map(|link| Some(link.fault()?.cause)).collect()
    }

    fn findings(&self) -> Vec<String> {
        self.links.findings(&name("p0")).into_iter().map(|it| it.line()).collect()
    }
}

#[test]
fn random_loss_is_found_in_time_and_stays_until_it_ends() {
    for (loss, within_s) in [(0.4, 4), (0.05, 5), (0.01, 30)] {
        for seed in 0..20 {
            let mut lab = Lab::warm(1, seed);
            let network = losing(|it| it.chance < loss);
            assert_eq!(lab.run(within_s, &network), [Cause::Loss], "{loss}, seed {seed}");
            for _ in 0..40 {
                lab.run(1, &network);
                assert_eq!(lab.causes(), [Cause::Loss], "{loss}, seed {seed}");
            }
            let measured = lab.links.iter().find_map(Link::fault).unwrap().health().mean_drop_rate;
            assert!((0.5..2.0).contains(&(measured / loss)), "{measured} for {loss}");
            lab.run(within_s + 2, &sound);
            assert_eq!(lab.causes(), [], "{loss}, seed {seed}");
        }
    }
}

#[test]
fn each_cause_is_named_and_ends_after_its_repair() {
    let networks: [(Network<'_>, &str); 3] = [
        (&losing(|_| true), "drops all packets"),
        (&losing(|it| is_large(it.train, it.number)), "drops all frames of 9000 bytes (an MTU black hole)"),
        (&losing(|it| it.number % FLOWS < 4), "loses packets on 4 of 16 flows (a bad ECMP member)"),
    ];
    for (network, text) in networks {
        let mut lab = Lab::warm(1, 0);
        // An earlier stray loss does not hide the pattern.
        lab.run(5, &losing(|it| (it.train, it.number) == (25, 25)));
        lab.run(4, network);
        assert_eq!(lab.findings(), [format!("the KV network from p0 to d0 {text}")]);
        assert_eq!(lab.run(5, &sound).len(), 1, "no other cause is named on the way");
        assert_eq!(lab.causes(), [], "{text}");
    }
}

#[test]
fn load_delay_and_rare_loss_are_no_fault() {
    let congested = |it: &Packet<'_>| match it.train % 10 < 6 {
        true if it.number > 24 && it.chance < 0.3 || it.train.is_multiple_of(50) => None,
        true => Some(3_000),
        false => Some(IDLE_US),
    };
    let networks: [Network<'_>; 4] =
        [&congested, &|_| Some(1_800_000), &losing(|it| it.chance < 0.000_2), &losing(|it| it.train % 400 < 3)];
    for (number, network) in networks.into_iter().enumerate() {
        assert_eq!(Lab::warm(1, 0).run(1_800, network), [], "network {number}");
    }
}

#[test]
fn a_peer_that_stalls_or_overflows_is_no_fault_of_the_network() {
    let overflows = |port: &mut Port| {
        port.listener.as_mut().unwrap().overflows += 1;
        true
    };
    for respond in [|_: &mut Port| false, overflows] {
        let mut lab = Lab { respond, ..Lab::warm(1, 0) };
        assert_eq!(lab.run(60, &losing(|_| true)), []);
        assert_eq!(lab.findings(), ["not measured: the KV network from p0 to d0"]);
    }
}

#[test]
fn a_link_that_has_never_answered_is_not_measured() {
    let mut lab = Lab::new(1, 1, 0);
    for _ in 0..3 {
        assert_eq!(lab.run(2, &losing(|_| true)), []);
        lab.ask(&|_| true);
    }
    assert_eq!(lab.findings(), ["not measured: the KV network from p0 to d0"]);
    assert_eq!((lab.run(3, &sound), lab.findings()), (vec![], vec![]));
}

#[test]
fn a_fault_to_most_hosts_is_that_of_the_own_port() {
    let mut lab = Lab::warm(3, 0);
    lab.run(4, &losing(|_| true));
    assert_eq!(lab.findings(), ["the KV network from p0 drops all packets"]);
}

#[test]
fn work_on_drained_hosts_is_not_blamed_on_the_own_port() {
    let mut lab = Lab::warm(2, 0);
    lab.links.drained = [name("d0"), name("d1")].into();
    lab.run(4, &losing(|_| true));
    assert_eq!(lab.findings(), ["d0", "d1"].map(|to| format!("the KV network from p0 to {to} drops all packets")));
}

#[test]
fn a_fault_counts_against_the_smallest_thing_that_explains_it() {
    for (hosts, spares_ranks, bad, expected) in [
        (3, true, "d0 kv1", Scope::TheirRanks),
        (3, true, "kv1", Scope::OwnRanks),
        (1, true, "kv1", Scope::BothRanks),
        (3, true, "d0", Scope::Pair),
        (3, false, "d0 kv1", Scope::Pair),
    ] {
        let mut lab = Lab::new(3, hosts, 0);
        let theirs = lab.peers.iter_mut().flat_map(|(_, ports)| ports);
        lab.own.iter_mut().chain(theirs).for_each(|port| port.spares_ranks = spares_ranks);
        lab.ask(&|_| true);
        lab.run(2, &sound);
        let is_bad = |link: &Link| format!("{} {}", link.peer, link.own.name).contains(bad);
        assert_eq!(lab.links.scope(lab.links.iter().find(|link| is_bad(link)).unwrap(), &is_bad), expected, "{bad}");
    }
}

#[test]
fn a_restart_of_the_peers_agent_repairs_nothing() {
    let mut lab = Lab::warm(1, 0);
    lab.run(4, &losing(|_| true));
    lab.links.retain_peers(&|_| false);
    lab.ask(&|_| true);
    assert_eq!((lab.run(5, &losing(|_| true)), lab.causes()), (vec![Cause::Dead], vec![Cause::Dead]));
    lab.run(5, &sound);
    assert_eq!(lab.causes(), []);
}

#[test]
fn failed_rdma_writes_are_a_fault_only_after_one_has_passed() {
    let mut lab = Lab::warm(1, 0);
    lab.own[0].has_verbs = true;
    lab.peers[0].1[0].has_verbs = true;
    lab.ask(&|_| true);
    for (written, expected) in [
        (Written::Failed, &["not measured: the KV network from p0 to d0"][..]),
        (Written::Passed { us: 9 }, &[]),
        (Written::NotSent, &[]),
        (Written::Failed, &["the KV network from p0 to d0 drops RDMA while UDP passes"]),
        (Written::Passed { us: 9 }, &[]),
    ] {
        lab.written = written;
        lab.run(4, &sound);
        assert_eq!(lab.findings(), expected, "{written:?}");
    }
}

#[test]
fn tcp_retransmissions_are_shown_for_their_peer_and_move_nothing() {
    let mut lab = Lab::warm(2, 0);
    let counts = Counts { received_bytes: 0, sent_segments: 10_000, resent_segments: 400 };
    let [local, remote] = ["10.0.0.200:5000", "10.0.0.1:6000"].map(|it| it.parse().unwrap());
    for _ in 0..10 {
        assert!(lab.findings().is_empty(), "a burst is no finding");
        lab.links.record_connections(&[Connection { cookie: 1, local, remote, counts }]);
    }
    assert_eq!(lab.findings(), ["p0 resends 4.0 % of its TCP segments to d1"]);
    assert_eq!(lab.causes(), []);
}

#[test]
fn eight_ports_and_a_hundred_hosts_stay_within_the_budget() {
    let mut lab = Lab::new(8, 100, 0);
    lab.run(42, &sound);
    assert!(lab.links.iter().all(Link::is_measured));
    // One link to each of ten hosts turns bad.
    let network = losing(|it| it.link.own.name == "kv3" && it.link.peer.as_str().ends_with('7') && it.chance < 0.05);
    let found = [30, 60].map(|seconds| {
        lab.run(seconds, &network);
        lab.causes().len()
    });
    assert!(found[0] >= 5 && found[1] == 10, "{found:?}");
    assert!(lab.trains <= 132 * u64::from(BUDGET_PER_S), "{}", lab.trains);
}

#[test]
fn rdma_writes_that_have_never_passed_back_off_and_still_find_a_repair() {
    for hosts in [1, 5] {
        let mut lab = Lab { written: Written::Failed, ..Lab::new(1, hosts, 0) };
        let theirs = lab.peers.iter_mut().flat_map(|(_, ports)| ports);
        lab.own.iter_mut().chain(theirs).for_each(|port| port.has_verbs = true);
        lab.ask(&|_| true);
        lab.run(70, &sound);
        lab.writes = 0;
        lab.run(120, &sound);
        assert_eq!((lab.writes, lab.findings().len()), (2, 1), "{hosts} hosts");
        lab.written = Written::Passed { us: IDLE_US };
        lab.run(62, &sound);
        assert_eq!(lab.findings(), [""; 0], "{hosts} hosts");
    }
}

#[test]
fn the_fault_of_a_bypassed_link_is_only_shown() {
    let mut lab = Lab::warm(1, 0);
    lab.run(4, &losing(|_| true));
    for (is_bypassed, network) in [(true, "idle RDMA"), (false, "KV")] {
        lab.peers[0].1[0].is_bypassed = is_bypassed;
        lab.ask(&|_| true);
        assert_eq!(lab.findings(), [format!("the {network} network from p0 to d0 drops all packets")]);
        assert_eq!(lab.links.iter().all(|link| link.kv_fault().is_none()), is_bypassed);
    }
}
