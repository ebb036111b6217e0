//! The mesh core in virtual time: joins, gossip, failures, restarts and rejected input.

mod clocks;
mod exchanges;
mod faults;
mod hostile;
pub(crate) mod net;

use seam_cores::mesh::{Input, RecordKind, Refusal};
use seam_sim::Action;
use seam_types::sweep::sweep;

use net::{Net, SECOND, WALL0, load, name, paths};

#[test]
fn small_and_large_meshes_converge_within_seconds() {
    for (count, at_most) in [(3, 3 * SECOND), (20, 5 * SECOND), (sweep(30, 100), 8 * SECOND)] {
        let mut net = Net::of(count, 7);
        let took = net.run_until(at_most, Net::converged);
        println!("{count} nodes converged after {took:?} ms");
        assert!(took.is_some(), "{count} nodes have not converged after {at_most} ms");
        assert_eq!(net.refusals(Refusal::BadSignature) + net.refusals(Refusal::Protocol), 0);
    }
}

#[test]
fn a_load_update_reaches_every_node_at_one_percent_loss() {
    let mut net = Net::of(20, 1);
    net.lose_everywhere(0.01);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    for update in 1..=5 {
        net.give(3, Input::PublishLoad(load(update)));
        let known = |net: &Net| {
            net.running()
                .filter(|node| node.name != name(3))
                .all(|node| node.loads.get(&name(3)).is_some_and(|(_, record)| record.active_sessions == update))
        };
        let took = net.run_until(4 * SECOND, known);
        println!("update {update} known after {took:?} ms");
        assert!(took.is_some(), "update {update} is not known everywhere");
    }
}

#[test]
fn a_late_joiner_gets_every_record() {
    let mut net = Net::of_which_started(11, 10, 2);
    for index in 0..10 {
        net.give(index, Input::PublishLoad(load(index as u32)));
    }
    net.run(20 * SECOND);
    net.start(10, WALL0 + net.now_ms());
    let took = net.run_until(3 * SECOND, |net| net.converged() && net.nodes[10].loads.len() == 10);
    println!("late joiner converged after {took:?} ms");
    assert!(took.is_some());
}

#[test]
fn a_killed_node_and_its_records_are_gone_everywhere_within_6500_ms() {
    for seed in 0..4 {
        let mut net = Net::of(12, seed);
        net.give(5, Input::PublishLoad(load(9)));
        net.run_until(5 * SECOND, Net::converged).unwrap();
        net.run(3 * SECOND);
        assert!((0..12).all(|node| net.has_record(node, &name(5), RecordKind::Load)));
        net.kill(5);
        let took = net.run_until(6_500, Net::converged);
        println!("gone after {took:?} ms");
        assert!(took.is_some(), "seed {seed}");
        for node in (0..12).filter(|node| *node != 5) {
            assert!(!net.has_record(node, &name(5), RecordKind::Load));
            assert!(!net.has_record(node, &name(5), RecordKind::Node));
            assert_eq!(net.nodes[node].gone, [(name(5), WALL0)]);
        }
    }
}

#[test]
fn a_restart_replaces_the_earlier_incarnation_and_its_records() {
    let mut net = Net::of(8, 3);
    net.give(4, Input::PublishLoad(load(40)));
    net.run_until(5 * SECOND, |net| net.converged() && net.nodes[0].loads.contains_key(&name(4))).unwrap();
    let old = net.record(0, &name(4), RecordKind::Load);

    // The node restarts before any peer detects the failure.
    net.kill(4);
    net.run(200);
    let generation = WALL0 + net.now_ms();
    net.start(4, generation);
    let took = net.run_until(3 * SECOND, |net| {
        net.converged() && net.running().all(|node| node.name == name(4) || node.nodes[&name(4)] == generation)
    });
    println!("restarted node known after {took:?} ms");
    assert!(took.is_some());
    assert!(net.running().all(|node| !node.loads.contains_key(&name(4))));
    assert!(net.running().filter(|node| node.name != name(4)).all(|node| node.gone == [(name(4), WALL0)]));

    let before = net.refusals(Refusal::Stale);
    net.push(1, 0, vec![old]);
    net.run(100);
    assert_eq!(net.refusals(Refusal::Stale), before + 1);
    assert!(!net.nodes[0].loads.contains_key(&name(4)));
}

#[test]
fn a_restart_with_an_earlier_clock_still_replaces_the_old_incarnation() {
    let mut net = Net::of(8, 4);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.kill(4);
    net.start(4, WALL0 - 3_600_000);
    let took = net.run_until(5 * SECOND, |net| {
        net.converged() && net.running().all(|node| node.name == name(4) || node.nodes[&name(4)] > WALL0)
    });
    println!("clock went back: known after {took:?} ms, {} renewals", net.nodes[4].renewals);
    assert!(took.is_some());
    assert!(net.nodes[4].renewals < 10);
}

#[test]
fn a_node_that_leaves_is_gone_at_once_and_stays_gone() {
    let mut net = Net::of(8, 5);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.give(2, Input::Leave);
    let left = |net: &Net| net.nodes.iter().filter(|node| node.name != name(2)).all(|node| node.gone.len() == 1);
    let took = net.run_until(2 * SECOND, left);
    println!("left: known after {took:?} ms");
    assert!(took.is_some());
    net.kill(2);
    net.run(20 * SECOND);
    assert!(net.converged());
    assert!(left(&net));
}

#[test]
fn a_partition_heals() {
    let mut net = Net::of(10, 6);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.world.act(Action::Partition((5..10).collect()));
    net.run(15 * SECOND);
    assert!(net.running().all(|node| node.nodes.len() < 9));
    net.world.act(Action::Heal);
    let took = net.run_until(15 * SECOND, Net::converged);
    println!("partition healed after {took:?} ms");
    assert!(took.is_some());
}

#[test]
fn a_node_that_cannot_receive_does_not_make_the_others_rejoin() {
    let mut net = Net::of(12, 8);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.run(5 * SECOND);
    net.world.act(Action::Deafen(7));
    net.run(20 * SECOND);
    assert!(net.running().filter(|node| node.name != name(7)).all(|node| node.gone == [(name(7), WALL0)]));
    net.world.act(Action::Heal);
    let took = net.run_until(15 * SECOND, Net::converged);
    println!("node can receive again: converged after {took:?} ms");
    assert!(took.is_some());
    assert_eq!(net.running().filter(|node| node.name != name(7)).map(|node| node.renewals).sum::<u32>(), 0);
}

#[test]
fn records_expire_unless_refreshed() {
    let mut net = Net::of(4, 9);
    net.give(1, Input::PublishLoad(load(1)));
    net.give(1, Input::PublishPaths(vec![paths(0, &name(1), 3), paths(1, &name(1), 1)]));
    net.run(10 * SECOND);
    net.give(1, Input::PublishPaths(vec![paths(0, &name(1), 2)]));
    net.run(320 * SECOND);
    for index in [0, 2, 3] {
        assert!(net.has_record(index, &name(1), RecordKind::Load));
        assert!(net.has_record(index, &name(1), RecordKind::Node));
        assert!(net.has_record(index, &name(1), RecordKind::Paths(0)));
        assert!(!net.has_record(index, &name(1), RecordKind::Paths(1)), "an empty chunk is not refreshed");
        let node = &net.nodes[index];
        assert_eq!(node.paths[&(name(1), 0)].paths.len(), 2);
        assert_eq!(node.paths[&(name(1), 1)].paths.len(), 0);
    }
}
