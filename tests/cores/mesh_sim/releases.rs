//! Mixed-version meshes: agents of the first release among newer ones.

use std::collections::BTreeSet;

use seam_cores::mesh::{Input, RecordKind, Refusal};
use seam_types::model::HostRecord;

use super::net::{Net, SECOND, WALL0, load, name};

/// Refusals that indicate a fault. The others occur in every healthy mesh.
const FAULTS: [Refusal; 5] =
    [Refusal::Malformed, Refusal::TooLarge, Refusal::BadSignature, Refusal::BadCertificate, Refusal::Protocol];

/// A mesh, and which of its nodes are of the first release.
struct Mixed {
    net: Net,
    first: BTreeSet<usize>,
}

impl Mixed {
    fn set_release(&mut self, index: usize, first: bool) {
        match first {
            true => self.first.insert(index),
            false => self.first.remove(&index),
        };
        self.net.world.set_first_release(index, first);
    }

    /// Publishes a node's load and, on a newer node, the records that the first release lacks.
    fn publish(&mut self, index: usize) {
        self.net.give(index, Input::PublishLoad(load(7)));
        if !self.first.contains(&index) {
            let record = HostRecord { build: format!("0.2.0+{index}"), ..HostRecord::default() };
            self.net.give(index, Input::PublishHost(record));
        }
    }

    /// Runs until every node knows every load, and newer nodes have the extra records of exactly the newer nodes.
    fn until_all_is_known(&mut self, at_most_ms: u64) -> Option<u64> {
        let Self { net, first } = self;
        let later = |index: &usize| !first.contains(index);
        net.run_until(at_most_ms, |net| {
            let hosts = |index: usize| (0..net.nodes.len()).filter(move |other| *other != index).filter(later);
            let knows = |index: usize| {
                let known: BTreeSet<_> = net.nodes[index].hosts.keys().cloned().collect();
                known == if later(&index) { hosts(index).map(name).collect() } else { BTreeSet::new() }
            };
            net.converged() && net.know_all_loads(7) && (0..net.nodes.len()).all(knows)
        })
    }
}

#[test]
fn a_rolling_upgrade_from_the_first_release_and_a_rollback_converge() {
    for seed in 0..8 {
        let mut mixed = Mixed { net: Net::of_which_started(6, 0, seed), first: BTreeSet::new() };
        for index in 0..6 {
            mixed.set_release(index, true);
            mixed.net.start(index, WALL0);
            mixed.publish(index);
        }
        mixed.until_all_is_known(5 * SECOND).unwrap();
        let steps = (0..6).map(|index| (index, false)).chain((0..6).map(|index| (index, true)));
        for (index, rollback) in steps {
            mixed.net.kill(index);
            mixed.net.run(200);
            mixed.set_release(index, rollback);
            mixed.net.start(index, mixed.net.now().wall_ms);
            mixed.publish(index);
            let took = mixed.until_all_is_known(5 * SECOND);
            assert!(took.is_some(), "seed {seed}, node {index}, rollback {rollback}");
        }
        for reason in FAULTS {
            assert_eq!(mixed.net.refusals(reason), 0, "seed {seed}: {reason}");
        }
        assert!((0..6).all(|node| !mixed.net.has_record(node, &name(0), RecordKind::Host)));
    }
}

#[test]
fn a_newer_agent_mistaken_for_the_first_release_is_detected() {
    let mut mixed = Mixed { net: Net::of_which_started(4, 3, 3), first: BTreeSet::new() };
    // Only the first release's format gets through for a while.
    mixed.set_release(3, true);
    mixed.net.start(3, WALL0);
    (0..4).for_each(|index| mixed.publish(index));
    mixed.until_all_is_known(5 * SECOND).unwrap();
    mixed.set_release(3, false);
    mixed.publish(3);
    let took = mixed.until_all_is_known(70 * SECOND);
    println!("detected after {took:?} ms");
    assert!(took.is_some());
}
