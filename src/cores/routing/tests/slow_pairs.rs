//! Pairs of engines whose KV transfers take much longer than they did.

use super::*;
use crate::cores::health::Handover;

fn transfers(gateway: &mut Gateway, (prefill, decode): (&str, &str), count: usize, ms: f64) {
    let handover = || Handover { least_ms: ms, most_ms: ms, bytes: 10_000, new_bytes: 10_000, beside_bytes: 0 };
    for _ in 0..count {
        gateway.send(Input::Transfer { prefill: name(prefill), decode: name(decode), handover: handover() });
    }
}

pub(super) fn slow_down(gateway: &mut Gateway, pair: (&str, &str)) {
    transfers(gateway, pair, 16, 20.0);
    transfers(gateway, pair, 5, 500.0);
}

fn slow_pairs(gateway: &Gateway) -> Vec<String> {
    gateway.fleet().slow_pairs().map(|(prefill, decode)| format!("{prefill} to {decode}")).collect()
}

/// Serves a split request, and describes its decode leg.
fn serve(gateway: &mut Gateway, letter: char) -> String {
    let (request, _) = gateway.begin_as(&long(letter), Class::FIRST, None);
    let step = gateway.next(request, prefilled());
    gateway.end(request);
    step
}

#[test]
fn a_slow_pair_is_avoided_while_both_engines_serve_with_others() {
    let mut gateway = Gateway::direct(two_pairs());
    slow_down(&mut gateway, ("p0", "d0"));
    assert_eq!(slow_pairs(&gateway), ["p0 to d0"]);
    let steps = ['a', 'a', 'b'].map(|letter| serve(&mut gateway, letter));
    assert_eq!(steps, ["decode d1 from p0", "decode d1 from p0", "decode d0 from p1"]);
}

#[test]
fn neither_one_outlier_nor_a_steadily_long_transfer_makes_a_pair_slow() {
    let mut gateway = Gateway::direct(two_pairs());
    transfers(&mut gateway, ("p0", "d0"), 16, 20.0);
    transfers(&mut gateway, ("p0", "d0"), 1, 500.0);
    transfers(&mut gateway, ("p0", "d1"), 30, 500.0);
    assert!(slow_pairs(&gateway).is_empty());
}

#[test]
fn a_slow_pair_is_used_when_the_others_are_full() {
    let mut gateway = Gateway::direct(two_pairs());
    slow_down(&mut gateway, ("p0", "d0"));
    gateway.change("d1", |status| status.load.running = 4);
    assert_eq!(serve(&mut gateway, 'a'), "decode d0 from p0");
}

#[test]
fn a_prefill_engine_with_only_slow_pairs_comes_last() {
    let mut gateway = Gateway::direct(two_pairs());
    assert_eq!(gateway.route(&long('a')), "prefill p0");
    slow_down(&mut gateway, ("p0", "d0"));
    slow_down(&mut gateway, ("p0", "d1"));
    assert_eq!(gateway.route(&long('a')), "prefill p1");
}

#[test]
fn all_ranks_of_two_engines_share_their_path() {
    let mut gateway =
        Gateway::direct([("p0", ranked(prefill(), 0..2)), ("d0", ranked(decode(), 0..2)), ("d1", decode())]);
    slow_down(&mut gateway, ("p0", "d0"));
    assert_eq!(
        ['a', 'b'].map(|letter| serve(&mut gateway, letter)),
        ["decode d1 from p0 rank 0", "decode d1 from p0 rank 1"]
    );
}

#[test]
fn a_slow_pair_recovers_after_fast_transfers_or_when_its_samples_expire() {
    for (fast_transfers, recovered_by_s) in [(5, 30), (0, 120)] {
        let mut gateway = Gateway::direct(two_pairs());
        slow_down(&mut gateway, ("p0", "d0"));
        transfers(gateway.at(1_000), ("p0", "d0"), fast_transfers, 20.0);
        assert_eq!(slow_pairs(&gateway), ["p0 to d0"]);
        (2..=recovered_by_s).for_each(|second| _ = gateway.at(second * 1_000));
        assert!(slow_pairs(&gateway).is_empty(), "after {fast_transfers} fast transfers");
        assert_eq!(serve(&mut gateway, 'a'), "decode d0 from p0");
    }
}

#[test]
fn a_removed_engine_is_forgotten() {
    let mut gateway = Gateway::direct(two_pairs());
    slow_down(&mut gateway, ("p0", "d0"));
    gateway.send(Input::EngineRemoved(name("d0")));
    transfers(&mut gateway, ("p0", "d0"), 1, 500.0);
    gateway.poll("d0", decode());
    assert!(slow_pairs(&gateway).is_empty());
}

/// One transfer from p0 to d0 that another gateway has timed.
fn timed_by(gateway: &mut Gateway, peer: &str, ms: f64) {
    let handover = Handover { least_ms: ms, most_ms: ms, bytes: 10_000, new_bytes: 10_000, beside_bytes: 0 };
    let update = serde_json::from_value(json!({"transfers": [["p0", "d0", handover]]})).unwrap();
    gateway.send(Input::Peer(name(peer), update));
}

#[test]
fn the_transfers_of_all_gateways_are_pooled_but_one_stall_counts_once() {
    for (apart_ms, expected) in [(600, &["p0 to d0"][..]), (100, &[])] {
        let mut gateway = Gateway::direct(two_pairs());
        (0..16).for_each(|_| timed_by(&mut gateway, "g1", 20.0));
        gateway.after(1_000);
        ["g1", "g2", "g3"].into_iter().for_each(|peer| timed_by(gateway.after(apart_ms), peer, 500.0));
        assert_eq!(slow_pairs(&gateway), expected, "{apart_ms} ms apart");
    }
}

#[test]
fn an_impossible_time_from_a_peer_is_ignored() {
    let mut gateway = Gateway::direct(two_pairs());
    (0..16).for_each(|_| timed_by(&mut gateway, "g1", 20.0));
    (0..5).for_each(|_| timed_by(&mut gateway, "g1", 1e300));
    assert!(slow_pairs(&gateway).is_empty());
}
