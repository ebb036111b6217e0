use super::CounterKind::{CongestionNotices, LinkDowns, LinkErrors, Retransmissions, SentBytes, SentPackets};
use super::*;

/// A host whose ports are read once a second.
struct Host {
    monitor: Monitor,
    ports: Vec<Reading>,
    required: Vec<String>,
    seconds: u64,
}

impl Host {
    fn new(rates: &[f64]) -> Self {
        let port = |(number, gbps): (usize, &f64)| Reading {
            name: format!("mlx5_{number}"),
            rdma_layer: Some("InfiniBand".to_owned()),
            model: Some("ConnectX-7".to_owned()),
            is_up: true,
            gbps: Some(*gbps),
            ..Reading::default()
        };
        Self {
            monitor: Monitor::default(),
            ports: rates.iter().enumerate().map(port).collect(),
            required: Vec::new(),
            seconds: 0,
        }
    }

    fn counter(&mut self, kind: CounterKind) -> &mut Counter {
        let name = ["downs", "errors", "resent", "notices", "packets", "sent", "received"][kind as usize];
        self.ports[0].counters.entry(name).or_insert(Counter { kind, value: 0, is_saturated: false })
    }

    /// Takes `count` readings, before each of which the first port's counters grow. Returns that port's last state.
    fn read(&mut self, count: u64, growth: &[(CounterKind, u64)]) -> Nic {
        let mut nics = Vec::new();
        for _ in 0..count {
            growth.iter().for_each(|(kind, more)| self.counter(*kind).value += more);
            self.seconds += 1;
            let now = Now { mono: Mono(0).plus_ms(self.seconds * 1_000), wall_ms: self.seconds * 1_000 };
            nics = self.monitor.update(now, &self.ports, &self.required);
        }
        nics.remove(0)
    }

    fn fault(&mut self, count: u64, growth: &[(CounterKind, u64)]) -> String {
        self.read(count, growth).fault.unwrap_or_default()
    }
}

#[test]
fn a_lower_rate_is_reported_at_the_second_reading_and_cleared_at_the_tenth() {
    let mut host = Host::new(&[400.0]);
    assert_eq!(host.fault(5, &[]), "");
    host.ports[0].gbps = Some(100.0);
    assert_eq!(host.fault(1, &[]), "");
    let nic = host.read(1, &[]);
    assert_eq!((nic.fault.as_deref(), nic.since_ms), (Some("runs at 100 of 400 Gb/s"), Some(6_000)));
    assert_eq!(nic.bandwidth_ratio, Some(0.25));
    host.ports[0].gbps = Some(400.0);
    assert_eq!(host.read(9, &[]).since_ms, Some(6_000));
    assert_eq!(host.fault(1, &[]), "");
}

#[test]
fn a_port_that_starts_slow_is_judged_by_the_majority_of_its_model() {
    assert_eq!(Host::new(&[100.0, 400.0, 400.0]).fault(2, &[]), "runs at 100 of 400 Gb/s");
    for rates in [&[100.0, 400.0][..], &[100.0, 100.0, 400.0, 400.0], &[400.0, 100.0, 100.0]] {
        assert_eq!(Host::new(rates).fault(2, &[]), "", "{rates:?}");
    }
    let mut host = Host::new(&[100.0, 400.0, 400.0, 400.0]);
    host.ports[0].model = Some("ConnectX-5".to_owned());
    assert_eq!(host.fault(2, &[]), "");
}

#[test]
fn only_a_port_that_has_been_up_can_be_down() {
    let mut host = Host::new(&[10.0, 400.0, 400.0, 400.0]);
    host.ports[0].is_up = false;
    assert_eq!(host.fault(3, &[]), "");
    (host.ports[0].is_up, host.ports[0].gbps) = (true, Some(400.0));
    host.read(1, &[]);
    host.ports[0].is_up = false;
    assert_eq!(host.fault(2, &[]), "is down");
}

#[test]
fn a_narrow_pcie_link_is_a_fault_only_if_it_limits_the_port() {
    let pcie = Some((PcieLink { gt_per_s: 32.0, lanes: 8 }, PcieLink { gt_per_s: 32.0, lanes: 16 }));
    for (gbps, fault) in [(200.0, ""), (400.0, "has a PCIe link of x8 at 32 GT/s instead of x16 at 32 GT/s")] {
        let mut host = Host::new(&[gbps]);
        host.ports[0].pcie = pcie;
        assert_eq!(host.fault(2, &[]), fault);
    }
}

#[test]
fn two_link_drops_within_ten_minutes_are_a_flap() {
    let mut host = Host::new(&[400.0]);
    host.read(1, &[(LinkDowns, 40)]);
    host.read(1, &[(LinkDowns, 1)]);
    assert_eq!(host.fault(700, &[]), "");
    host.read(1, &[(LinkDowns, 1)]);
    assert_eq!(host.fault(60, &[]), "");
    host.read(1, &[(LinkDowns, 1)]);
    assert_eq!([host.fault(1, &[]), host.fault(600, &[])], ["flaps", ""]);
}

#[test]
fn an_old_count_a_burst_and_a_reset_are_no_fault() {
    let mut host = Host::new(&[400.0]);
    host.counter(LinkErrors).value = 60_000;
    assert_eq!([host.fault(3, &[]), host.fault(1, &[(LinkErrors, 500)]), host.fault(1, &[])], ["", "", ""]);
    host.counter(LinkErrors).value = 0;
    host.counter(SentBytes).value = u64::from(u32::MAX);
    assert_eq!(host.fault(1, &[]), "");
    host.counter(SentBytes).value = 7;
    assert_eq!([0, 1_000].map(|more| host.read(1, &[(SentBytes, more)]).sent_bytes_per_s), [0.0, 1_000.0].map(Some));
}

#[test]
fn a_saturated_error_counter_does_not_clear_the_fault() {
    let mut host = Host::new(&[400.0]);
    assert_eq!(host.fault(3, &[(LinkErrors, 30)]), "has 30 link errors a second");
    host.counter(LinkErrors).is_saturated = true;
    assert_eq!(host.fault(60, &[]), "has had more link errors than it can count");
    *host.counter(LinkErrors) = Counter { kind: LinkErrors, value: 0, is_saturated: false };
    assert_eq!(host.fault(10, &[]), "");
}

#[test]
fn the_fault_of_a_counter_that_nobody_resets_ends_and_the_counter_is_still_shown() {
    let mut host = Host::new(&[400.0]);
    host.read(3, &[(LinkErrors, 30)]);
    host.counter(LinkErrors).is_saturated = true;
    let nic = host.read(610, &[]);
    assert_eq!((nic.fault, nic.saturated.len()), (None, 1));
}

#[test]
fn retransmissions_are_a_fault_unless_they_are_rare_or_due_to_congestion() {
    for (packets, resent, notices, fault) in [
        (1_000, 50, 0, "retransmits 50 times a second"),
        (1_000_000, 50, 0, ""),
        (10, 2, 0, ""),
        (1_000, 50, 400, ""),
        (1_000, 0, 400, ""),
    ] {
        let growth = [(SentPackets, packets), (Retransmissions, resent), (CongestionNotices, notices)];
        assert_eq!(Host::new(&[400.0]).fault(5, &growth), fault, "{growth:?}");
    }
}

#[test]
fn a_network_device_without_a_rate_is_left_out() {
    let virtio = Reading { name: "eth0".to_owned(), is_up: true, ..Reading::default() };
    assert_eq!(Monitor::default().update(Now::default(), &[virtio], &[]), []);
}

#[test]
fn a_port_that_an_engine_lists_is_down_if_it_never_came_up() {
    let mut host = Host { required: vec!["mlx5_0".to_owned(), "misspelt".to_owned()], ..Host::new(&[400.0]) };
    host.ports[0].is_up = false;
    assert_eq!(host.fault(2, &[]), "is down");
    assert_eq!(host.monitor.0.len(), 1, "a name that never existed is no port");
}

#[test]
fn an_error_counter_that_vanishes_shows_no_repair() {
    let mut host = Host::new(&[400.0]);
    host.read(3, &[(LinkErrors, 30)]);
    host.ports[0].counters.clear();
    assert_eq!([60, 600].map(|seconds| host.read(seconds, &[]).fault.is_some()), [true, false]);
}

#[test]
fn a_new_card_has_no_history() {
    for (identity, expected) in [("old", "runs at 200 of 400 Gb/s"), ("new", "")] {
        let mut host = Host::new(&[400.0]);
        host.ports[0].identity = Some("old".to_owned());
        assert_eq!(host.fault(4, &[(LinkDowns, 1)]), "flaps");
        host.ports[0].identity = Some(identity.to_owned());
        host.ports[0].gbps = Some(200.0);
        assert_eq!(host.fault(2, &[]), expected);
    }
}
