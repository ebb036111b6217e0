//! Member churn with random names, as with the pods of a Deployment: what is reported, and what state remains.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_cores::health::HealthCore;
use seam_cores::host::directory::Directory;
use seam_cores::host::{Step, Told};
use seam_cores::ledger::Ledger;
use seam_cores::mesh::{self, Input, MemberState, MeshCore, MeshEvent, MeshSize, Output, RecordSigner, Refusal};
use seam_cores::policy::Policy;
use seam_sim::{START_MS, Settings, World};
use seam_types::codec::Blob;
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{BackendKind, NodeName, NodeRecord, RailRecord, Role};
use seam_types::sweep::sweep;

use crate::mesh_sim::net::{Authority, CLUSTER, SECOND, load};

const MINUTE: u64 = 60 * SECOND;
const TICK_MS: u64 = 250;

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn rail() -> RailRecord {
    let (name, group) = ("r0".parse().unwrap(), "default".parse().unwrap());
    RailRecord { name, group, backend: BackendKind::Mock, address: "192.0.2.1:7000".to_owned(), bandwidth_gbps: 100.0 }
}

/// Mesh cores on a network without delay. The first node, p0, is the seed, and only its events are recorded.
struct Cluster {
    authority: Authority,
    nodes: BTreeMap<NodeName, (MeshCore, Arc<RecordSigner>)>,
    now_ms: u64,
    events: Vec<MeshEvent>,
    refusals: Vec<Refusal>,
}

impl Cluster {
    fn of(names: &[&str]) -> Self {
        let (nodes, events, refusals) = Default::default();
        let mut cluster = Self { authority: Authority::new(), nodes, now_ms: 0, events, refusals };
        names.iter().for_each(|node| cluster.start(&name(node)));
        cluster.run(2 * SECOND);
        cluster
    }

    fn now(&self) -> Now {
        Now { mono: Mono(1).plus_ms(self.now_ms), wall_ms: START_MS + self.now_ms }
    }

    fn start(&mut self, node: &NodeName) {
        let (key, addr) = (self.authority.issue(node), World::mesh_address(0));
        let core = MeshCore::new(mesh::Settings {
            node: node.clone(),
            cluster: CLUSTER.to_owned(),
            ca_der: self.authority.der.clone(),
            addr,
            generation: self.now().wall_ms,
            size: MeshSize::Lan,
            seed: 1,
        });
        self.nodes.insert(node.clone(), (core, key.signer));
        let record = NodeRecord {
            node: node.clone(),
            roles: vec![Role::Decode],
            pool: Some("pool".parse().unwrap()),
            model: None,
            compat: None,
            risk_group: None,
            rails: vec![rail()],
            certificate: key.certificate,
        };
        let inputs =
            [Input::PublishNode(record), Input::PublishLoad(load(1)), Input::SeedSeen { node: name("p0"), addr }];
        inputs.into_iter().for_each(|input| self.give(node, input));
    }

    /// Leaves gracefully, as an agent does. The farewell packets reach every node except `missed`.
    fn leave(&mut self, node: &NodeName, missed: Option<&str>) {
        let (core, _) = self.nodes.remove(node).unwrap();
        for packet in core.farewell_packets() {
            let Output::Packet { to, bytes, .. } = packet else { panic!("{packet:?}") };
            if Some(to.as_str()) != missed {
                self.give(&to, Input::Packet { from: node.clone(), bytes: Blob(bytes) });
            }
        }
    }

    /// Delivers an input and every message that it causes.
    fn give(&mut self, node: &NodeName, input: Input) {
        let (now, mut queue) = (self.now(), VecDeque::from([(node.clone(), input, node.clone())]));
        while let Some((node, input, sender)) = queue.pop_front() {
            let Some((core, signer)) = self.nodes.get_mut(&node) else { continue };
            let mut outputs = Vec::new();
            core.step(now, input, &mut outputs);
            for output in outputs {
                let from = node.clone();
                let (to, input) = match output {
                    Output::Packet { to, bytes, .. } => (to, Input::Packet { from, bytes: Blob(bytes) }),
                    Output::SyncAsk { exchange, to, bytes, .. } => {
                        (to, Input::SyncAsked { exchange, from, bytes: Blob(bytes) })
                    }
                    Output::SyncReply { exchange, bytes } => {
                        (sender.clone(), Input::SyncReplied { exchange, from, bytes: Blob(bytes) })
                    }
                    Output::SyncPush { bytes, .. } => (sender.clone(), Input::SyncPushed { from, bytes: Blob(bytes) }),
                    Output::Sign { kind, seq, bytes } => {
                        (from, Input::Signed { kind, seq, signature: Blob(signer.sign(&bytes)) })
                    }
                    Output::Event(event) => {
                        self.events.extend((node.as_str() == "p0").then_some(event));
                        continue;
                    }
                    Output::Refused { reason, .. } => {
                        self.refusals.push(reason);
                        continue;
                    }
                    Output::Member { .. } | Output::Renewed(_) | Output::Rival { .. } => continue,
                };
                queue.push_back((to, input, node.clone()));
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            Vec::from_iter(self.nodes.keys().cloned()).iter().for_each(|node| self.give(node, Input::Tick));
        }
    }

    fn core(&self, node: &str) -> &MeshCore {
        &self.nodes[&name(node)].0
    }

    /// The members that `node` shows as down.
    fn down(&self, node: &str) -> Vec<&str> {
        let down = self.core(node).listed_members(self.now()).filter(|(_, state)| *state == MemberState::Down);
        down.map(|(member, _)| member.name.as_str()).collect()
    }
}

#[test]
fn a_departed_member_is_never_shown_down_and_a_dead_one_is_for_ten_minutes() {
    let mut cluster = Cluster::of(&["p0", "p1", "left", "unmarked", "died"]);
    cluster.leave(&name("left"), None);
    // This member declares itself down without the packets that mark a farewell.
    cluster.give(&name("unmarked"), Input::Leave);
    cluster.nodes.retain(|node, _| !["unmarked", "died"].contains(&node.as_str()));
    assert_eq!((cluster.down("p0"), cluster.core("p0").live_count()), (vec![], 2));
    assert_eq!(Vec::from_iter(cluster.core("p0").members_that_left()), [&name("left"), &name("unmarked")]);
    cluster.run(10 * MINUTE);
    assert_eq!([cluster.down("p0"), cluster.down("p1")], [["died"]; 2]);
    cluster.run(10 * SECOND);
    assert_eq!(cluster.down("p0"), [""; 0]);
    let mut tombstones = Vec::from_iter(cluster.core("p0").members().map(|(member, _)| member.name.as_str()));
    tombstones.sort_unstable();
    assert_eq!(tombstones, ["died", "p1", "unmarked"], "stored journals replay only if these are kept");
}

#[test]
fn a_node_that_missed_a_farewell_learns_of_it_from_others() {
    let mut cluster = Cluster::of(&["p0", "p1", "p2", "left"]);
    cluster.leave(&name("left"), Some("p1"));
    for _ in 0..40 {
        cluster.run(TICK_MS);
        assert_eq!(cluster.down("p1"), [""; 0]);
    }
    assert_eq!(Vec::from_iter(cluster.core("p1").members_that_left()), [&name("left")]);
}

#[test]
fn a_member_that_returns_after_leaving_and_then_dies_is_shown_as_down() {
    let mut cluster = Cluster::of(&["p0", "p1", "d0"]);
    cluster.leave(&name("d0"), None);
    cluster.run(SECOND);
    cluster.start(&name("d0"));
    cluster.run(2 * SECOND);
    assert_eq!((cluster.core("p0").live_count(), cluster.core("p0").members_that_left().count()), (2, 0));
    cluster.nodes.remove(&name("d0"));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.down("p0"), ["d0"]);
}

#[test]
fn replacements_reach_no_limit_and_leave_nothing_in_any_core() {
    let (mut cluster, mut rng) = (Cluster::of(&["p0", "p1"]), ChaCha8Rng::seed_from_u64(1));
    let mut killed = Vec::new();
    let pods = sweep(300, 1_000);
    for _ in 0..pods {
        let pod = name(&format!("pod-{:08x}", rng.random::<u32>()));
        cluster.start(&pod);
        cluster.run(SECOND);
        if rng.random_range(0..50) == 0 {
            cluster.nodes.remove(&pod);
            killed.push(pod.to_string());
        } else {
            cluster.leave(&pod, None);
        }
        assert!(cluster.core("p0").members().count() < 270, "at most 256 tombstones are kept besides the live members");
        assert!(cluster.down("p0").iter().all(|node| killed.iter().any(|killed| killed == node)));
    }
    cluster.run(11 * MINUTE);
    let limits = [Refusal::TooManyMembers, Refusal::TooManyOrigins, Refusal::TooLarge];
    assert!(!cluster.refusals.iter().any(|refusal| limits.contains(refusal)));
    for node in ["p0", "p1"] {
        let (core, is_pod) = (cluster.core(node), |name: &NodeName| name.as_str().starts_with("pod-"));
        assert_eq!((cluster.down(node), core.live_count(), core.members_that_left().count()), (vec![], 1, 0));
        assert!(core.members().all(|(it, _)| !is_pod(&it.name) || killed.contains(&it.name.to_string())));
        assert!(!core.records(cluster.now()).any(|record| is_pod(&record.envelope.origin)));
    }

    let world = World::new(Settings::new(1, 1, 1)).unwrap();
    let mut policy = Policy::restore(world.policy(world.prefill(0)).unwrap().snapshot());
    let mut ledger = Ledger::restore(world.ledger(world.decode(0)).unwrap().snapshot());
    let (mut directory, mut health) = (Directory::new(name("p0"), vec![rail()], true), HealthCore::default());
    let (now, mut steps, mut paths) = (cluster.now(), Vec::new(), 0);
    cluster.events.into_iter().for_each(|event| directory.mesh_said(event, &mut steps));
    for step in steps {
        paths += usize::from(matches!(step, Step::Tell(Told::Health(seam_cores::health::Input::PathUp(_)))));
        match step {
            Step::Tell(Told::Health(input)) => health.step(now, input, &mut Vec::new()),
            Step::Tell(Told::Policy(input)) => policy.step(now, input, &mut Vec::new()),
            Step::Tell(Told::Ledger(input)) => ledger.step(now, input, &mut Vec::new()),
            _ => {}
        }
    }
    assert!(paths > pods, "every pod had a path: {paths}");
    let state = format!("{directory:?} {:?} {policy:?} {ledger:?}", health.snapshot());
    assert!(state.contains("p1") && !state.contains("pod-"), "{state}");
    assert_eq!(policy.view().refused_paths(), 0);
}
