//! Wall clocks that are off by an hour.

use seam_cores::mesh::Input;

use super::net::{Net, SECOND, WALL0, load, name};

const HOUR_MS: i64 = 3_600_000;

/// Publishes a load from `index`. Returns the milliseconds until the mesh has converged and every node knows that load.
fn converge_with(net: &mut Net, index: usize, sessions: u32) -> Option<u64> {
    net.give(index, Input::PublishLoad(load(sessions)));
    net.run_until(5 * SECOND, |net| net.converged() && net.load_is_known_everywhere(index, sessions))
}

#[test]
fn a_node_rejoins_when_its_clock_jumps_an_hour_between_restarts() {
    let mut net = Net::of(20, 61);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    let mut generation = 0;
    for (round, off) in [HOUR_MS, -HOUR_MS, 0].into_iter().enumerate() {
        net.kill(4);
        net.run(500);
        net.set_clock(4, off);
        // The new generation exceeds the stored one, and is the wall clock if that is later.
        generation = net.now().wall_ms.saturating_add_signed(off).max(generation + 1);
        net.start(4, generation);
        let took = converge_with(&mut net, 4, round as u32 + 1);
        println!("clock off by {off} ms: converged after {took:?} ms");
        assert!(took.is_some());
        assert_eq!(net.nodes[4].renewals, 0, "no peer knew a later generation, so the node did not have to rejoin");
        assert!(net.running().all(|node| node.name == name(4) || node.nodes[&name(4)] == generation));
    }
}

#[test]
fn a_mesh_converges_when_its_seed_and_another_node_are_an_hour_off() {
    for off in [HOUR_MS, -HOUR_MS] {
        let mut net = Net::of_which_started(20, 0, 62);
        net.set_clock(0, off);
        net.set_clock(7, -off);
        for index in 0..20 {
            let off = [(0, off), (7, -off)].into_iter().find(|(node, _)| *node == index).map_or(0, |(_, off)| off);
            net.start(index, WALL0.saturating_add_signed(off));
        }
        for index in [0, 3, 7] {
            let took = converge_with(&mut net, index, 1);
            println!("seed's clock off by {off} ms: converged with the load of node {index} after {took:?} ms");
            assert!(took.is_some());
        }
    }
}
