//! Determinism: a seed reproduces its run, and an input log its outputs.

use seam_cores::health::HealthCore;
use seam_cores::mesh::{MeshCore, MeshSize};
use seam_cores::policy::Policy;
use seam_sim::{Action, Fault, Gossip, Settings, Tapes, World};
use seam_types::core::{Core, Now};
use seam_types::sweep::sweep;

use super::common::{MIB, SECOND, assert_safe, cores, mixed, world};

fn busy(seed: u64, gossip: Gossip) -> World {
    let arrivals = Some(mixed(4.0, 16 * MIB, 20 * SECOND));
    let mut world = world(Settings { gossip, arrivals, taped: Some("p0".to_owned()), ..Settings::new(seed, 3, 4) });
    let gray = world.path(world.prefill(0), world.decode(0)).unwrap();
    world.at(6 * SECOND, Action::Fault { path: gray, fault: Some(Fault::Jitter { base_ms: 7.0 }) });
    world.at(8 * SECOND, Action::Kill(world.decode(1)));
    world.at(10 * SECOND, Action::Stop(world.decode(2)));
    world.at(13 * SECOND, Action::Continue(world.decode(2)));
    world.at(14 * SECOND, Action::Start(world.decode(1)));
    world.run(18 * SECOND);
    world
}

fn decisions(world: &World) -> String {
    let lines = world.audit().decisions.iter().map(|record| serde_json::to_string(&**record).unwrap());
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_same_seed_gives_the_same_decisions_byte_for_byte_and_another_seed_others() {
    let direct = Settings::new(1, 3, 4).gossip;
    for gossip in [direct, cores(MeshSize::Local, 3, 4)].into_iter().take(sweep(1, 2)) {
        let (one, same, other) = (busy(1, gossip.clone()), busy(1, gossip.clone()), busy(2, gossip));
        assert_safe(&one, "seed 1");
        println!("{} decisions, {} delivered", one.audit().decisions.len(), one.audit().delivered);
        assert!(one.audit().decisions.len() > 100 && one.audit().delivered > 100);
        assert!(decisions(&one) == decisions(&same), "two runs of one seed differ");
        assert_eq!(one.audit().transitions, same.audit().transitions);
        assert!(decisions(&one) != decisions(&other), "different seeds gave the same decisions");
    }
}

/// Feeds a core its input log and returns the outputs.
fn play<C: Core>(mut core: C, tape: &[(Now, C::Input)]) -> Vec<C::Output> {
    let mut out = Vec::new();
    for (now, input) in tape {
        core.step(*now, input.clone(), &mut out);
    }
    out
}

#[test]
fn replaying_a_nodes_input_logs_gives_the_same_outputs() {
    let gossip = cores(MeshSize::Local, 3, 4);
    let world = busy(3, gossip.clone());
    let Tapes { health, policy, mesh, .. } = world.tapes().unwrap();
    assert!(health.inputs.len() > 100 && policy.inputs.len() > 100 && mesh.inputs.len() > 100);
    assert_eq!(play(HealthCore::default(), &health.inputs), health.outputs);

    // A node's initial state is its state before any input.
    let fresh = unstarted_world(gossip);
    let snapshot = |policy: &Policy| policy.snapshot();
    assert_eq!(play(Policy::restore(snapshot(fresh.policy(0).unwrap())), &policy.inputs), policy.outputs);
    let first = MeshCore::restore(fresh.mesh(0).unwrap().snapshot());
    assert_eq!(play(first, &mesh.inputs), mesh.outputs);
}

fn unstarted_world(gossip: Gossip) -> World {
    world(Settings { gossip, ..Settings::new(3, 3, 4) })
}
