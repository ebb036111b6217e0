//! Several gateways that share their load and their prompts.

use super::*;

/// A gateway's update for a new peer, in its wire form.
fn update_of(gateway: &Gateway) -> Value {
    serde_json::to_value(gateway.fleet().peer_update(&mut Some(0)).0).unwrap()
}

fn three_ranks() -> Gateway {
    Gateway::with_agents([("w0", ranked(worker(), 0..3))])
}

#[test]
fn a_departed_peers_load_is_dropped_but_its_prefixes_are_kept() {
    let mut there = mesh();
    let mut here = mesh();
    there.begin(&long('a'), "prefill p0");
    here.send(peer_input(update_of(&there)));
    assert_eq!(here.clone().route(&long('b')), "place p1", "1,000 tokens are queued on p0");
    here.send(Input::Peer(name("g1"), PeerUpdate::default()));
    assert_eq!(here.start(&long('b')), "prefill p0");
    assert_eq!(here.start(&long('a')), "prefill p0", "it is cached there");
}

#[test]
fn a_lagging_peer_learns_how_many_prompts_it_missed() {
    let mut gateway = mesh();
    let mut cursor = Some(0);
    let demand = long('a');
    (0..5_000).for_each(|_| _ = gateway.route(&demand));
    assert_eq!([(); 2].map(|()| gateway.fleet().peer_update(&mut cursor).1), [5_000 - 4_096, 0]);
}

#[test]
fn load_and_prompts_are_shared_by_rank() {
    let mut there = three_ranks();
    let mut here = three_ranks();
    there.route(&short());
    there.begin(&long('a'), "aggregated w0 rank 1");
    there.begin(&long('a'), "aggregated w0 rank 1");
    for _ in 0..2 {
        here.send(peer_input(update_of(&there)));
        assert_eq!(here.requests(), [0, 2, 0]);
    }
    assert_eq!(update_of(&here)["work"], json!({}), "a peer's load is not passed on");
    assert_eq!(here.route(&long('a')), "aggregated w0 rank 1");
}

#[test]
fn an_update_has_each_engines_total() {
    let mut gateway = three_ranks();
    gateway.start(&long('a'));
    gateway.start(&long('b'));
    let update = update_of(&gateway);
    let work = json!({
        "tokens": 2_000, "computing": 0, "answering": 2, "cancelled": 0, "working_set_tokens": 2_048, "least_urgency": 100,
        "turns": {"owed_ms": 202, "recovery_ms": 0, "claimed_tokens": 0, "claimants": 0, "most_urgent_stream": 100}
    });
    assert_eq!(update["work"], json!({"w0": work}));
    assert_eq!(update["sent"], json!([["w0", long('a').blocks], ["w0", long('b').blocks]]));
}

#[test]
fn a_total_without_ranks_is_spread_over_them() {
    let mut gateway = three_ranks();
    gateway.report("w1", worker());
    let sent = json!([["unknown", long('c').blocks], ["w1", long('b').blocks]]);
    let work = json!({"w0": {"answering": 4}, "w1": {"answering": 2}});
    gateway.send(peer_input(json!({"sent": sent, "sent_ranks": [0, 0], "work": work})));
    assert_eq!(gateway.requests(), [2, 1, 1, 2]);
    assert_eq!(gateway.route(&long('b')), "aggregated w1");
}

#[test]
fn an_update_with_another_rank_count_keeps_its_total() {
    let mut there = three_ranks();
    let mut here = Gateway::with_agents([("w0", ranked(worker(), 0..2))]);
    ['a', 'b', 'c'].into_iter().for_each(|letter| _ = there.start(&long(letter)));
    here.send(peer_input(update_of(&there)));
    assert_eq!(here.requests(), [2, 1]);
}

#[test]
fn a_peers_load_counts_under_either_name_of_an_engine() {
    let mut there = Gateway::direct([("w0", worker())]);
    let mut here = there.clone();
    here.send(status_input(Some("gpu0"), "gpu0", "w0", worker()));
    there.start(&short());
    here.send(peer_input(update_of(&there)));
    assert_eq!(here.requests(), [1]);
}

#[test]
fn a_new_gateway_inherits_the_prefix_index_of_each_rank() {
    let mut there = three_ranks();
    let mut here = three_ranks();
    let steps = ['a', 'b', 'c'].map(|letter| there.route(&long(letter)));
    for rank in 0..4 {
        here.send(Input::PeerPrefixes(name("w0"), rank, there.fleet().engines.prefixes(&name("w0"), rank)));
    }
    for (letter, step) in ['a', 'b', 'c'].into_iter().zip(steps).rev() {
        assert_eq!(here.route(&long(letter)), step);
    }
}

#[test]
fn prompts_with_another_kind_of_hash_are_dropped_and_the_load_is_kept() {
    let update = |version: Option<u32>| {
        let mut json = json!({"sent": [["w0", [1, 2]]], "sent_ranks": [0], "work": {"w0": {"answering": 3}}});
        json.as_object_mut().unwrap().extend(version.map(|version| ("hash_version".to_owned(), version.into())));
        let mut update: PeerUpdate = serde_json::from_value(json).unwrap();
        update.keep_hashes_of(PREFIX_HASH_VERSION);
        let mut gateway = pool();
        gateway.send(Input::Peer(name("g1"), update));
        (gateway.fleet().engines.prefixes(&name("w0"), 0).len(), gateway.requests()[0])
    };
    assert_eq!([None, Some(PREFIX_HASH_VERSION), Some(99)].map(update), [(0, 3), (2, 3), (0, 3)]);
}
