//! Input from a broken or hostile member only increments a counter.

use proptest::prelude::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_cores::mesh::first::{Load, Node, Paths};
use seam_cores::mesh::{
    Aged, Envelope, Input, MAX_MEMBERS, Member, MeshCore, MeshSize, RecordKind, Refusal, Settings, SyncAsk,
};
use seam_sim::Key;
use seam_types::codec::{self, Blob, Wire};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{LoadRecord, NodeName};

use super::net::{Authority, CLUSTER, Net, SECOND, WALL0, load, name, paths};

/// A record of node `origin`, signed by node `by`.
fn record<T: Wire>(net: &Net, origin: usize, by: usize, kind: RecordKind, seq: u64, body: &T) -> Envelope {
    let mut envelope = Envelope {
        origin: name(origin),
        kind,
        generation: WALL0,
        seq,
        ttl_ms: 60_000,
        body: Blob(codec::encode(body).unwrap()),
        signature: Blob::default(),
    };
    sign(net, by, &mut envelope);
    envelope
}

fn sign(net: &Net, by: usize, envelope: &mut Envelope) {
    envelope.signature = Blob(net.nodes[by].signer.sign(&envelope.signed_bytes(CLUSTER).unwrap()));
}

/// A mesh of four in which node 1 has published its load once.
fn quiet() -> Net {
    let mut net = Net::of(4, 21);
    net.give(1, Input::PublishLoad(load(7)));
    net.run_until(5 * SECOND, |net| net.converged() && net.nodes[0].loads.contains_key(&name(1))).unwrap();
    net
}

/// Node 0's view of the mesh.
fn view(net: &Net) -> Vec<String> {
    let core = net.core(0);
    let records = core.records(net.now()).map(|record| format!("{:?}", record.envelope));
    let members = core.members().map(|(member, state)| format!("{member:?} {state:?}"));
    let mut view: Vec<_> = records.chain(members).collect();
    view.sort();
    view
}

/// Pushes a record from node 3 to node 0 and asserts that it is refused.
fn refused(net: &mut Net, reason: Refusal, envelope: Envelope) {
    let (before, count) = (view(net), net.refusals(reason));
    let loads = net.nodes[0].loads.clone();
    net.push(3, 0, vec![envelope]);
    assert_eq!(net.refusals(reason), count + 1, "{reason}: {:?}", net.nodes[0].refused);
    assert_eq!(view(net), before, "{reason}");
    assert_eq!(net.nodes[0].loads, loads, "{reason}");
}

#[test]
fn forged_or_impossible_records_are_refused() {
    let mut net = quiet();
    let good = record(&net, 1, 1, RecordKind::Load, 2, &Load::from(load(8)));

    let forged = record(&net, 1, 3, RecordKind::Load, 2, &Load::from(load(8)));
    refused(&mut net, Refusal::BadSignature, forged);
    let changed = Envelope { body: Blob(codec::encode(&Load::from(load(9))).unwrap()), ..good.clone() };
    refused(&mut net, Refusal::BadSignature, changed);
    let stolen = Envelope { origin: name(2), ..good.clone() };
    refused(&mut net, Refusal::BadSignature, stolen);

    let jump = record(&net, 1, 1, RecordKind::Load, u64::MAX, &Load::from(load(8)));
    refused(&mut net, Refusal::SequenceJump, jump);
    let known = net.record(0, &name(1), RecordKind::Load).seq;
    net.push(3, 0, vec![record(&net, 1, 1, RecordKind::Load, known + 1, &Load::from(load(8)))]);
    let old = record(&net, 1, 1, RecordKind::Load, known, &Load::from(load(3)));
    refused(&mut net, Refusal::Stale, old);

    let mut later = good.clone();
    later.generation += 1;
    sign(&net, 1, &mut later);
    refused(&mut net, Refusal::UnknownOrigin, later);
    let nobody = record(&net, 9, 1, RecordKind::Load, 1, &Load::from(load(1)));
    refused(&mut net, Refusal::UnknownOrigin, nobody);
    let mine = record(&net, 0, 0, RecordKind::Load, 5, &Load::from(load(1)));
    refused(&mut net, Refusal::OwnName, mine);

    let impossible = LoadRecord { token_time_ms: Some(f64::NAN), ..load(1) };
    let impossible = record(&net, 1, 1, RecordKind::Load, known + 2, &Load::from(impossible));
    refused(&mut net, Refusal::Malformed, impossible);
    let foreign = record(&net, 1, 1, RecordKind::Paths(0), 1, &Paths::from(paths(0, &name(2), 1)));
    refused(&mut net, Refusal::ForeignPath, foreign);
    let mut large = record(&net, 1, 1, RecordKind::Paths(0), 1, &Paths::from(paths(0, &name(1), 1)));
    large.body.0.resize(2_000, 0);
    sign(&net, 1, &mut large);
    refused(&mut net, Refusal::TooLarge, large);
}

#[test]
fn a_valid_record_is_accepted() {
    let mut net = quiet();
    let known = net.record(0, &name(1), RecordKind::Load).seq;
    net.push(3, 0, vec![record(&net, 1, 1, RecordKind::Load, known + 1, &Load::from(load(8)))]);
    assert_eq!(net.nodes[0].loads[&name(1)].1, load(8));
}

#[test]
fn a_relay_cannot_expire_records_by_inflating_their_age() {
    let mut net = quiet();
    let known = net.record(0, &name(1), RecordKind::Load).seq;
    let node = net.core(1).node_record(&name(1)).unwrap().clone();
    let node_seq = net.record(0, &name(1), RecordKind::Node).seq;
    let newer = |net: &Net| {
        let node = Envelope {
            ttl_ms: 300_000,
            ..record(net, 1, 1, RecordKind::Node, node_seq + 1, &Node::from(node.clone()))
        };
        let mut node = node;
        sign(net, 1, &mut node);
        [record(net, 1, 1, RecordKind::Load, known + 1, &Load::from(load(8))), node]
    };

    let before = (view(&net), net.nodes[0].loads.clone());
    for (age_ms, refused) in [(u32::MAX, 2), (300_000, 4), (60_000, 5)] {
        let aged = newer(&net).into_iter().map(|envelope| Aged { age_ms, envelope });
        // An age of a minute is possible for a node record.
        let aged = aged.filter(|aged| age_ms > 60_000 || aged.envelope.kind == RecordKind::Load).collect();
        net.push_aged(3, 0, aged);
        assert_eq!(net.refusals(Refusal::Stale), refused, "{age_ms}");
        assert_eq!((view(&net), net.nodes[0].loads.clone()), before);
    }

    let aged = newer(&net).into_iter().map(|envelope| Aged { age_ms: envelope.ttl_ms - 1, envelope });
    net.push_aged(3, 0, aged.collect());
    assert_eq!(net.nodes[0].loads[&name(1)].1, load(8), "the refused records did not use up their sequence numbers");
    net.run(29 * SECOND);
    assert_eq!(
        net.record(0, &name(1), RecordKind::Load).seq,
        known + 1,
        "the record is kept long enough for its origin to refresh it"
    );
    net.run(110 * SECOND);
    assert!(net.has_record(0, &name(1), RecordKind::Node));
    assert!(net.nodes[0].gone.is_empty());
}

#[test]
fn a_live_member_whose_node_record_expires_is_not_gone_and_its_load_stays_known() {
    let mut net = quiet();
    let node = net.core(1).node_record(&name(1)).unwrap().clone();
    let seq = net.record(0, &name(1), RecordKind::Node).seq;
    net.give(1, Input::PublishPaths(vec![paths(0, &name(1), 1)]));
    net.run(SECOND);
    let (load, chunk) = (net.nodes[0].loads[&name(1)].clone(), net.nodes[0].paths[&(name(1), 0)].clone());
    let mut short = record(&net, 1, 1, RecordKind::Node, seq + 1, &Node::from(node.clone()));
    short.ttl_ms = 1_000;
    sign(&net, 1, &mut short);
    net.push(3, 0, vec![short]);
    net.run_until(3 * SECOND, |net| !net.has_record(0, &name(1), RecordKind::Node)).unwrap();

    let known = |net: &Net| {
        assert!(net.nodes[0].gone.is_empty(), "the member must not be reported as gone, which would void its leases");
        assert_eq!(net.nodes[0].nodes[&name(1)], WALL0);
        assert_eq!(net.nodes[0].loads[&name(1)], load);
        assert_eq!(net.nodes[0].paths[&(name(1), 0)], chunk);
    };
    known(&net);
    net.push(3, 0, vec![record(&net, 1, 1, RecordKind::Node, seq + 2, &Node::from(node.clone()))]);
    assert!(net.has_record(0, &name(1), RecordKind::Node));
    known(&net);
}

#[test]
fn path_chunks_per_node_are_bounded() {
    let mut net = quiet();
    for chunk in 0..64 {
        net.push(3, 0, vec![record(&net, 1, 1, RecordKind::Paths(chunk), 1, &Paths::from(paths(chunk, &name(1), 1)))]);
    }
    assert_eq!(net.refusals(Refusal::TooManyChunks), 0);
    let more = record(&net, 1, 1, RecordKind::Paths(64), 1, &Paths::from(paths(64, &name(1), 1)));
    refused(&mut net, Refusal::TooManyChunks, more);

    let large = paths(0, &name(1), 40);
    net.give(1, Input::PublishPaths(vec![large, paths(64, &name(1), 1)]));
    assert_eq!(net.nodes[1].refused[&Refusal::TooLarge], 1);
    assert_eq!(net.nodes[1].refused[&Refusal::TooManyChunks], 1);
}

#[test]
fn a_node_record_needs_a_certificate_of_this_cluster_in_its_own_name() {
    let other = Authority::new();
    for Key { certificate, signer } in [other.issue(&name(1)), quiet().authority.issue(&name(2))] {
        let mut net = quiet();
        let core = net.core(1);
        let mut node = core.node_record(&name(1)).unwrap().clone();
        node.certificate = certificate;
        net.nodes[1].signer = signer;
        let envelope = record(&net, 1, 1, RecordKind::Node, 2, &Node::from(node.clone()));
        refused(&mut net, Refusal::BadCertificate, envelope);
    }
}

#[test]
fn an_incarnation_too_far_in_the_future_never_joins() {
    let mut net = Net::of_which_started(5, 4, 22);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.start(4, u64::MAX);
    net.run(5 * SECOND);
    assert!(net.refusals(Refusal::FutureGeneration) > 0);
    net.kill(4);
    assert!(net.converged());

    net.start(4, WALL0 + net.now_ms() + 500_000);
    assert!(net.run_until(3 * SECOND, Net::converged).is_some(), "a clock a little ahead is fine");

    // A member claims such an incarnation for another node and for itself.
    for victim in [1, 3] {
        let claim = Member { name: name(victim), addr: super::net::addr(victim), generation: u64::MAX, renewals: 0 };
        let before = (view(&net), net.refusals(Refusal::FutureGeneration));
        claims(&mut net, 3, 0, vec![foca::Member::alive(claim)]);
        assert_eq!(net.refusals(Refusal::FutureGeneration), before.1 + 1);
        assert_eq!(view(&net), before.0);
    }
}

/// Sends membership claims from node `from` to node `to` in a sync exchange.
fn claims(net: &mut Net, from: usize, to: usize, members: Vec<foca::Member<Member>>) {
    let ask = SyncAsk::Entries { member_buckets: 0, members, record_buckets: 0, digest: vec![] };
    net.ask(from, to, codec::encode(&ask).unwrap());
}

#[test]
fn a_flood_of_false_down_claims_is_refused_and_the_node_stays_up() {
    let (liar, victim) = (3, 5);
    let mut net = Net::of(12, 23);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.give(victim, Input::PublishLoad(load(7)));
    net.run(2 * SECOND);
    let targets: Vec<_> = (0..12).filter(|index| *index != liar).collect();
    for ms in 0..10_000 {
        let to = targets[ms % targets.len()];
        let core = net.core(victim);
        // The liar always knows its victim's current identity.
        let claim = foca::Member::new(core.identity().clone(), 7, foca::State::Down);
        claims(&mut net, liar, to, vec![claim]);
        net.run(1);
    }
    let refused = net.refusals(Refusal::UnprovenDown);
    println!("{refused} of 10000 claims refused, the victim rejoined {} times", net.nodes[victim].renewals);
    assert!(refused > 9_000);
    assert!(net.nodes[victim].renewals <= 3, "the victim rejoins at most once in five seconds");
    assert!(net.running().all(|node| node.gone.is_empty()), "no node accepted the false claim");
    assert!(net.running().filter(|node| node.name != name(victim)).all(|node| node.loads.contains_key(&name(victim))));
    assert!(net.run_until(5 * SECOND, Net::converged).is_some());
}

#[test]
fn repeated_suspicions_do_not_make_a_false_down_claim_count() {
    let (liar, victim) = (3, 5);
    let mut net = Net::of(12, 24);
    net.run_until(5 * SECOND, Net::converged).unwrap();
    net.run(2 * SECOND);
    for round in 0..2_000_u16 {
        let core = net.core(victim);
        let identity = core.identity().clone();
        let claim = |state| foca::Member::new(identity.clone(), round * 2, state);
        let to = usize::from(round) % 3;
        claims(&mut net, liar, to, vec![claim(foca::State::Suspect), claim(foca::State::Down)]);
        net.run(5);
    }
    println!("the victim rejoined {} times", net.nodes[victim].renewals);
    assert!(net.refusals(Refusal::UnprovenDown) > 1_000);
    assert!(net.running().all(|node| node.gone.is_empty()), "no node accepted the false claim");
}

#[test]
fn a_packets_source_must_match_its_senders_certificate() {
    let mut net = quiet();
    net.run(SECOND);
    let packet = |input: &(Now, Input)| matches!(&input.1, Input::Packet { from, .. } if *from == name(1));
    let (_, packet) = net.inputs_of_first().iter().find(|input| packet(input)).unwrap().clone();
    let Input::Packet { bytes, .. } = packet else { unreachable!() };
    let before = view(&net);
    net.give(0, Input::Packet { from: name(3), bytes });
    assert_eq!(net.refusals(Refusal::WrongSource), 1);
    assert_eq!(view(&net), before);
}

#[test]
fn the_member_count_is_bounded() {
    let mut net = quiet();
    let member = |index| {
        let name = NodeName::new(&format!("x{index}")).unwrap();
        Member { name, addr: super::net::addr(9), generation: WALL0, renewals: 0 }
    };
    let members = (0..MAX_MEMBERS).map(|index| foca::Member::alive(member(index))).collect();
    let ask = SyncAsk::Entries { member_buckets: !0, members, record_buckets: 0, digest: vec![] };
    let bytes = Blob(codec::encode(&ask).unwrap());
    net.give(0, Input::SyncAsked { exchange: u64::MAX, from: name(3), bytes });
    assert_eq!(net.nodes[0].refused[&Refusal::TooManyMembers], 3);
    assert_eq!(net.core(0).members().count(), MAX_MEMBERS);
}

#[test]
fn unsolicited_responses_are_refused() {
    let mut net = quiet();
    let before = view(&net);
    net.give(0, Input::SyncReplied { exchange: 999, from: name(3), bytes: Blob(vec![1, 0, 0, 0]) });
    assert_eq!(net.refusals(Refusal::Unasked), 1);
    net.give(0, Input::Signed { kind: RecordKind::Load, seq: 1, signature: Blob(vec![0; 64]) });
    assert_eq!(view(&net), before);
}

#[test]
fn damaged_packets_change_no_record_and_stop_nobody() {
    let mut net = quiet();
    net.run(3 * SECOND);
    let packets: Vec<_> = net.inputs_of_first().iter().map(|(_, input)| input.clone()).collect();
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    for mut input in packets.iter().cycle().take(3_000).cloned() {
        let (Input::Packet { bytes, .. }
        | Input::SyncAsked { bytes, .. }
        | Input::SyncPushed { bytes, .. }
        | Input::SyncReplied { bytes, .. }) = &mut input
        else {
            continue;
        };
        if rng.random_bool(0.5) {
            bytes.0.truncate(rng.random_range(0..=bytes.0.len()));
        } else if let Some(byte) = {
            let at = rng.random_range(0..bytes.0.len().max(1));
            bytes.0.get_mut(at)
        } {
            *byte ^= 1 << rng.random_range(0..8);
        }
        net.give(0, input);
        assert!(net.nodes[0].loads.values().all(|(_, record)| *record == load(7)));
    }
    net.nodes[0].loads.clear();
    net.give(1, Input::PublishLoad(load(8)));
    let known = |net: &Net| net.nodes[0].loads.get(&name(1)).is_some_and(|(_, record)| *record == load(8));
    assert!(net.run_until(20 * SECOND, |net| net.converged() && known(net)).is_some());
}

proptest! {
    #[test]
    fn arbitrary_bytes_from_a_peer_are_refused_or_decoded(
        bytes in prop::collection::vec(any::<u8>(), 0..1300), kind in 0..4
    ) {
        let settings = Settings {
            node: NodeName::new("n0").unwrap(),
            cluster: CLUSTER.to_owned(),
            ca_der: vec![],
            addr: super::net::addr(0),
            generation: WALL0,
            size: MeshSize::Lan,
            seed: 1,
        };
        let mut core = MeshCore::new(settings);
        let mut bytes = bytes;
        if let Some(first) = bytes.first_mut() {
            *first = codec::VERSION;
        }
        let (from, bytes) = (name(1), Blob(bytes));
        let input = match kind {
            0 => Input::Packet { from, bytes },
            1 => Input::SyncAsked { exchange: 0, from, bytes },
            2 => Input::SyncPushed { from, bytes },
            _ => Input::SyncReplied { exchange: 0, from, bytes },
        };
        let mut out = Vec::new();
        core.step(Now { mono: Mono(1), wall_ms: WALL0 }, input, &mut out);
        prop_assert!(core.records(Now::default()).count() == 0);
    }
}
