//! Ranks whose KV caches cross a faulty NIC.

use seam_engines::NicFault;

use super::*;

const SLOW: &str = "mlx5_3 runs at 100 of 400 Gb/s";

fn set_fault(gateway: &mut Gateway, engine: &str, ranks: &[u16], is_down: bool) {
    let text = if is_down { "mlx5_3 is down" } else { SLOW }.to_owned();
    gateway.change(engine, |status| status.nic_faults = vec![NicFault { text, is_down, ranks: ranks.to_vec() }]);
}

#[test]
fn only_the_tied_rank_is_avoided_and_only_until_the_others_are_full() {
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", ranked(decode(), 0..2))]);
    set_fault(&mut gateway, "d0", &[0], false);
    let mut requests = Vec::new();
    for (letter, rank) in ('a'..).zip([1, 1, 1, 1, 0]) {
        requests.push(gateway.begin(&long(letter), "prefill p0"));
        assert_eq!(gateway.next(*requests.last().unwrap(), prefilled()), format!("decode d0 rank {rank} from p0"));
    }
    let [first, last] = [0, 4].map(|at| gateway.end(requests[at]).attempts[0].decode_why.clone());
    assert!(first.ends_with(&format!("; avoided d0 rank 0 ({SLOW})")), "{first}");
    assert!(last.contains(" + NIC 1000,") && last.ends_with(&format!("; its NIC {SLOW}")), "{last}");
    let faults = gateway.views().pop().unwrap().ranks.into_iter().map(|rank| rank.nic_fault);
    assert!(faults.eq([Some(SLOW.to_owned()), None]));
}

#[test]
fn a_prefill_engine_with_a_slow_nic_relieves_a_long_queue_but_one_whose_nic_is_down_does_not() {
    for is_down in [false, true] {
        let mut gateway = Gateway::direct([("p0", prefill()), ("p1", prefill()), ("d0", unlimited(decode()))]);
        set_fault(&mut gateway, "p0", &[0], is_down);
        let steps = Vec::from_iter(('a'..='z').map(|letter| gateway.start(&long(letter))));
        assert_eq!(steps[..2], ["prefill p1"; 2]);
        assert_eq!(steps.contains(&"prefill p0".to_owned()), !is_down, "{steps:?}");
    }
}

#[test]
fn an_agent_is_told_the_cost_of_a_faulty_nic_while_it_lasts() {
    let mut gateway = mesh();
    let costs = |gateway: &Gateway| {
        let mut gateway = gateway.clone();
        let request = gateway.begin(&long('a'), "prefill p0");
        Vec::from_iter(gateway.offered_costs(request).iter().map(|(_, ms)| *ms))
    };
    let healthy = costs(&gateway);
    set_fault(&mut gateway, "d0", &[0], false);
    assert_eq!(costs(&gateway), [healthy[0] + 1_000, healthy[1]]);
    gateway.change("d0", |status| status.nic_faults.clear());
    assert_eq!(costs(&gateway), healthy);
}

#[test]
fn aggregated_requests_ignore_nics() {
    let mut gateway = pool();
    set_fault(&mut gateway, "w0", &[0], true);
    assert_eq!(gateway.route(&short()), "aggregated w0");
}
