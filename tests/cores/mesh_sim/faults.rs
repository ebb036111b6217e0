//! Meshes under faults: which are declared down, and how soon the mesh converges again.

use seam_cores::mesh::{Input, OriginDigest, RecordKind, SyncAsk, SyncReply};
use seam_sim::Action;
use seam_types::sweep::sweep;

use super::net::{Net, SECOND, WALL0, addr, load, name};

const MINUTE: u64 = 60 * SECOND;

/// A mesh that has settled.
fn settled(count: usize, seed: u64) -> Net {
    let mut net = Net::of(count, seed);
    net.run_until(8 * SECOND, Net::converged).unwrap();
    net.run(3 * SECOND);
    net
}

/// Like `settled`, with every node's load published.
fn settled_with_loads(count: usize, seed: u64) -> Net {
    let mut net = settled(count, seed);
    for index in 0..count {
        net.give(index, Input::PublishLoad(load(1)));
    }
    net.run_until(8 * SECOND, |net| net.know_all_loads(1)).unwrap();
    net
}

/// Asserts that no healthy node declared another healthy node down.
fn healthy_nodes_stayed_up(net: &Net, faulty: &[usize]) {
    let faulty: Vec<_> = faulty.iter().map(|index| name(*index)).collect();
    for node in net.running().filter(|node| !faulty.contains(&node.name)) {
        let wrong: Vec<_> = node.gone.iter().filter(|(gone, _)| !faulty.contains(gone)).collect();
        assert!(wrong.is_empty(), "{} declared {wrong:?} down", node.name);
    }
}

/// Asserts that no healthy node had to rejoin.
fn healthy_nodes_never_rejoined(net: &Net, faulty: usize) {
    assert_eq!(net.running().filter(|node| node.name != name(faulty)).map(|node| node.renewals).sum::<u32>(), 0);
}

#[test]
fn one_deaf_node_takes_nobody_healthy_down() {
    let mut net = settled(sweep(12, 50), 31);
    net.world.act(Action::Deafen(7));
    net.run(2 * MINUTE);
    healthy_nodes_stayed_up(&net, &[7]);
    assert!(net.running().filter(|node| node.name != name(7)).all(|node| node.gone == [(name(7), WALL0)]));
    net.world.act(Action::Heal);
    let took = net.run_until(15 * SECOND, Net::converged);
    println!("deaf node can receive again: converged after {took:?} ms");
    assert!(took.is_some());
    healthy_nodes_stayed_up(&net, &[7]);
    healthy_nodes_never_rejoined(&net, 7);
}

#[test]
fn one_node_that_half_the_others_cannot_reach_takes_nobody_down() {
    let nodes = sweep(20, 50);
    let mut net = settled(nodes, 32);
    (10..10 + nodes / 2).for_each(|other| net.sever(7, other));
    net.run(2 * MINUTE);
    healthy_nodes_stayed_up(&net, &[]);
    healthy_nodes_never_rejoined(&net, 7);
    net.give(7, Input::PublishLoad(load(2)));
    let took = net.run_until(4 * SECOND, |net| net.load_is_known_everywhere(7, 2));
    println!("half-reachable node's load known everywhere after {took:?} ms");
    assert!(took.is_some());
}

#[test]
#[ignore = "slow; .ci/run simulation runs it"]
fn one_node_of_a_hundred_with_50_percent_loss_takes_no_healthy_node_down() {
    let mut net = settled(100, 33);
    net.lose(7, 0.5);
    net.run(2 * MINUTE);
    let rejoined: u32 = net.nodes.iter().map(|node| node.renewals).sum();
    println!(
        "node 0 declared the lossy node down {} times; {rejoined} rejoins; lossy node: {} rejoins, {} declared down",
        net.nodes[0].gone.len(),
        net.nodes[7].renewals,
        net.nodes[7].gone.len()
    );
    healthy_nodes_stayed_up(&net, &[7]);
}

#[test]
fn nodes_converge_within_15_s_after_a_two_minute_partition() {
    let nodes = sweep(12, 60);
    let mut net = settled(nodes, 35);
    net.world.act(Action::Partition((nodes / 2..nodes).collect()));
    net.run(2 * MINUTE);
    assert!(net.running().all(|node| node.nodes.len() == nodes / 2 - 1), "each half knows only its own nodes");
    for index in 0..nodes {
        net.give(index, Input::PublishLoad(load(2)));
    }
    net.run(2 * SECOND);
    net.world.act(Action::Heal);
    let took = net.run_until(15 * SECOND, |net| net.converged() && net.know_all_loads(2));
    println!("two-minute partition: members and records converged after {took:?} ms");
    assert!(took.is_some());
}

#[test]
#[ignore = "slow; .ci/run simulation runs it"]
fn two_hundred_nodes_converge_within_5_s_of_a_mass_start_or_restart() {
    let mut net = Net::of(200, 36);
    let took = net.run_until(5 * SECOND, Net::converged);
    println!("join storm of 200: converged after {took:?} ms");
    assert!(took.is_some());
    net.run(2 * SECOND);
    for index in 0..200 {
        net.kill(index);
    }
    net.run(300);
    let restarted = WALL0 + net.now_ms();
    for index in 0..200 {
        net.start(index, restarted);
    }
    let took = net.run_until(5 * SECOND, |net| {
        net.converged() && net.running().all(|node| node.nodes.values().all(|generation| *generation == restarted))
    });
    println!("mass restart of 200: converged after {took:?} ms");
    assert!(took.is_some());
}

#[test]
fn a_killed_node_and_its_records_are_gone_in_time_with_and_without_loss() {
    let (nodes, mut worst) = (sweep(12, 40), 0);
    for seed in 0..4 {
        let mut net = settled_with_loads(nodes, 40 + seed);
        let loss = if seed % 2 == 0 { 0.0 } else { 0.01 };
        net.lose_everywhere(loss);
        net.run(SECOND);
        net.kill(5);
        let gone = |net: &Net| {
            net.converged()
                && (0..nodes).filter(|node| *node != 5).all(|node| {
                    let has_record = |kind| net.has_record(node, &name(5), kind);
                    !has_record(RecordKind::Node) && !has_record(RecordKind::Load)
                })
        };
        let took = net.run_until(6_500, gone);
        println!("loss {loss}: gone after {took:?} ms");
        assert!(took.is_some(), "seed {seed}");
        worst = worst.max(took.unwrap());
        healthy_nodes_stayed_up(&net, &[5]);
    }
    println!("worst {worst} ms");
}

#[test]
fn a_sync_between_nodes_in_agreement_sends_few_bytes() {
    let mut net = settled_with_loads(40, 50);
    net.run(8 * SECOND);
    let before: usize = net.nodes.iter().map(|node| node.sync_bytes).sum();
    let total_syncs = |net: &Net| net.nodes.iter().map(|node| node.syncs).sum::<usize>();
    let exchanges = total_syncs(&net);
    net.run(2 * SECOND);
    let bytes = net.nodes.iter().map(|node| node.sync_bytes).sum::<usize>() - before;
    let exchanges = total_syncs(&net) - exchanges;
    println!("{exchanges} rounds, {bytes} bytes: {} a round", bytes / exchanges);
    assert!(exchanges > 20 && bytes / exchanges <= 48, "{exchanges} rounds, {bytes} bytes");

    // For comparison: the size of a full state exchange, as happens when everything differs.
    let member =
        |index| seam_cores::mesh::Member { name: name(index), addr: addr(index), generation: WALL0, renewals: 0 };
    let members: Vec<_> = (0..100).map(|index| foca::Member::alive(member(index))).collect();
    let seqs = vec![(RecordKind::Node, 1), (RecordKind::Load, 300)];
    let digest = (0..100).map(|index| OriginDigest { origin: name(index), generation: WALL0, seqs: seqs.clone() });
    let ask =
        SyncAsk::Entries { member_buckets: !0, members: members.clone(), record_buckets: !0, digest: digest.collect() };
    let reply = SyncReply::Delta { members, records: Vec::new(), want: Vec::new() };
    let flat = seam_types::codec::encode(&ask).unwrap().len() + seam_types::codec::encode(&reply).unwrap().len();
    println!("a full state exchange of 100 nodes: {flat} bytes");
    assert!(flat > 100 * bytes / exchanges);
}
