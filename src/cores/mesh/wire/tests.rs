//! Tests of the mesh's wire format, whose bytes they pin.

use proptest::prelude::*;
use seam_types::codec::{PacketCodec, PacketReader, append_named, decode, decode_named, encode};
use seam_types::model::{
    BackendKind, HostEngine, HostRecord, LoadRecord, NodeRecord, ObservedPath, PathHealth, PathState, PathsRecord,
    RailRecord, Role,
};
use serde_json::json;

use super::*;

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

fn member(text: &str) -> Member {
    Member { name: name(text), addr: "10.0.0.1:7".parse().unwrap(), generation: 5, renewals: 1 }
}

fn envelope() -> Envelope {
    Envelope {
        origin: name("d0"),
        kind: RecordKind::Paths(3),
        generation: 5,
        seq: 2,
        ttl_ms: 60_000,
        body: Blob(vec![9, 8]),
        signature: Blob(vec![1; 3]),
    }
}

#[test]
fn positional_message_bytes_are_pinned() {
    let record = [1, 2, b'd', b'0', 2, 3, 5, 2, 251, 96, 234, 2, 9, 8, 3, 1, 1, 1];
    assert_eq!(encode(&envelope()).unwrap(), record);

    let aged = |age_ms| vec![Aged { age_ms, envelope: envelope() }];
    let push = [&[1, 1, 7][..], &record[1..]].concat();
    assert_eq!(encode(&SyncPush { records: aged(7) }).unwrap(), push);

    let members = vec![foca::Member::new(member("d0"), 4, foca::State::Suspect)];
    let member = [1, 2, b'd', b'0', 0, 10, 0, 0, 1, 7, 5, 1, 4, 1];
    let want = vec![(name("p"), RecordKind::Load)];
    let delta = SyncReply::Delta { members: members.clone(), records: vec![], want };
    assert_eq!(encode(&delta).unwrap(), [&[1, 2][..], &member, &[0, 1, 1, b'p', 1]].concat());
    assert_eq!(encode(&SyncReply::Same).unwrap(), [1, 0]);
    let buckets = SyncReply::Buckets { members: vec![], records: vec![7, 300] };
    assert_eq!(encode(&buckets).unwrap(), [1, 1, 0, 2, 7, 251, 44, 1]);

    assert_eq!(encode(&SyncAsk::Roots { members: 9, records: 300 }).unwrap(), [1, 0, 9, 251, 44, 1]);
    let digest = vec![OriginDigest { origin: name("p"), generation: 5, seqs: vec![(RecordKind::Node, 1)] }];
    let entries = SyncAsk::Entries { member_buckets: 3, members, record_buckets: 8, digest };
    assert_eq!(encode(&entries).unwrap(), [&[1, 1, 3][..], &member, &[8, 1, 1, b'p', 5, 1, 0, 1]].concat());
}

/// Records that use every field of the positional form.
fn sample_records() -> (NodeRecord, LoadRecord, PathsRecord) {
    let rail = |backend| RailRecord {
        name: "r0".parse().unwrap(),
        group: "g".parse().unwrap(),
        backend,
        address: "10.0.0.1:9".to_owned(),
        bandwidth_gbps: 25.0,
    };
    let node = NodeRecord {
        node: name("d0"),
        roles: vec![Role::Prefill, Role::Decode, Role::Router],
        pool: Some("a".parse().unwrap()),
        model: Some("m".parse().unwrap()),
        compat: None,
        risk_group: Some("rack".parse().unwrap()),
        rails: BackendKind::ALL.map(rail).to_vec(),
        certificate: vec![1, 255],
    };
    let load = LoadRecord {
        revision: 300,
        active_sessions: 3,
        max_sessions: 8,
        soft_fraction: 0.75,
        kv_bytes_free: 70_000,
        inbound_bytes: 7,
        token_time_ms: Some(12.5),
        draining: true,
    };
    let observed = |state: PathState| ObservedPath {
        path: "p0>d0/r0/quic".parse().unwrap(),
        health: PathHealth {
            state,
            gfs: 0.5,
            p99_latency_ms: 2.0,
            jitter_ms: 0.25,
            mean_drop_rate: 0.0,
            sample_count: 20,
            bandwidth_ratio: Some(1.0),
            failed_bytes: 9,
        },
    };
    let paths = PathsRecord { chunk: 3, paths: PathState::ALL.iter().map(|state| observed(*state)).collect() };
    (node, load, paths)
}

#[test]
fn positional_record_bytes_are_pinned() {
    let (node, load, paths) = sample_records();
    let mut bytes = vec![1, 2, b'd', b'0', 3, 0, 1, 2, 1, 1, b'a', 1, 1, b'm', 0, 1, 4, b'r', b'a', b'c', b'k', 5];
    for backend in 0..5 {
        bytes.extend([&[2, b'r', b'0', 1, b'g', backend, 10][..], b"10.0.0.1:9", &25.0_f64.to_le_bytes()].concat());
    }
    bytes.extend([2, 1, 255]);
    assert_eq!(encode(&first::Node::from(node.clone())).unwrap(), bytes);
    assert_eq!(NodeRecord::from(decode::<first::Node>(&bytes).unwrap()), node);

    let numbers = [&[1, 251, 44, 1, 3, 8][..], &0.75_f64.to_le_bytes(), &[252, 112, 17, 1, 0, 7, 1]].concat();
    let bytes = [&numbers[..], &12.5_f64.to_le_bytes(), &[1]].concat();
    assert_eq!(encode(&first::Load::from(load.clone())).unwrap(), bytes);
    assert_eq!(LoadRecord::from(decode::<first::Load>(&bytes).unwrap()), load);

    let mut bytes = vec![1, 3, 6];
    for state in 0..6 {
        bytes.extend([2, b'p', b'0', 2, b'd', b'0', 2, b'r', b'0', 0, state]);
        bytes.extend([0.5_f64, 2.0, 0.25, 0.0].map(f64::to_le_bytes).concat());
        bytes.extend([&[20, 1][..], &1.0_f64.to_le_bytes(), &[9]].concat());
    }
    assert_eq!(encode(&first::Paths::from(paths.clone())).unwrap(), bytes);
    assert_eq!(PathsRecord::from(decode::<first::Paths>(&bytes).unwrap()), paths);
}

/// New node or load data goes into the host record.
#[test]
fn a_host_record_may_gain_fields_in_any_later_version() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Later {
        build: String,
        #[serde(default)]
        load: Option<LaterLoad>,
        #[serde(default)]
        zone: String,
    }
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct LaterLoad {
        batch_sessions: u32,
    }
    let today = HostRecord { build: "0.2.0+a".to_owned(), recovering: true, ..HostRecord::default() };
    let bytes = Form::Named.encode(&today).unwrap();
    let later: Later = decode_named("record", &bytes).unwrap();
    assert_eq!(later, Later { build: "0.2.0+a".to_owned(), load: None, zone: String::new() });
    let later = Later { load: Some(LaterLoad { batch_sessions: 3 }), zone: "z".to_owned(), ..later };
    let mut bytes = Vec::new();
    append_named("record", &later, &mut bytes).unwrap();
    assert_eq!(Form::decode::<HostRecord>(&bytes).unwrap(), HostRecord { recovering: false, ..today });
}

/// Later versions depend on these field names.
#[test]
fn named_message_fields_are_pinned() {
    let named = |bytes: Vec<u8>| decode_named::<serde_json::Value>("message", &bytes).unwrap();
    let members = vec![foca::Member::new(member("d0"), 4, foca::State::Suspect)];
    let id = json!({"name": "d0", "addr": {"V4": [[10, 0, 0, 1], 7]}, "generation": 5, "renewals": 1});
    let members_json = json!([{"id": id, "incarnation": 4, "state": "Suspect"}]);
    let kinds = [RecordKind::Node, RecordKind::Load, RecordKind::Paths(3), RecordKind::Host];
    let digest = OriginDigest { origin: name("p"), generation: 5, seqs: kinds.map(|kind| (kind, 1)).to_vec() };
    let entries =
        SyncAsk::Entries { member_buckets: 3, members: members.clone(), record_buckets: 8, digest: vec![digest] };
    let seqs = json!([["Node", 1], ["Load", 1], [{"Paths": 3}, 1], ["Host", 1]]);
    let digest = json!([{"origin": "p", "generation": 5, "seqs": seqs}]);
    let expected = json!({"member_buckets": 3, "members": members_json, "record_buckets": 8, "digest": digest});
    assert_eq!(named(Form::Named.encode(&entries).unwrap()), json!({"Entries": expected}));
    let roots = Form::Named.encode(&SyncAsk::Roots { members: 9, records: 300 }).unwrap();
    assert_eq!(named(roots), json!({"Roots": {"members": 9, "records": 300}}));

    let want = vec![(name("p"), RecordKind::Load)];
    let delta = SyncReply::Delta { members, records: vec![], want };
    let expected = json!({"Delta": {"members": members_json, "records": [], "want": [["p", "Load"]]}});
    assert_eq!(named(Form::Named.encode(&delta).unwrap()), expected);
    let buckets = SyncReply::Buckets { members: vec![], records: vec![7] };
    assert_eq!(named(Form::Named.encode(&buckets).unwrap()), json!({"Buckets": {"members": [], "records": [7]}}));
    assert_eq!(named(Form::Named.encode(&SyncReply::Same).unwrap()), json!("Same"));

    let record = HostRecord {
        build: "0.2.0+a".to_owned(),
        recovering: true,
        engine_silent: true,
        engine: Some(HostEngine { kind: "vllm".to_owned(), url: "http://h:1".to_owned() }),
        orders: Vec::new(),
    };
    let engine = json!({"kind": "vllm", "url": "http://h:1"});
    let expected = json!({"build": "0.2.0+a", "recovering": true, "engine_silent": true, "engine": engine});
    assert_eq!(named(Form::Named.encode(&record).unwrap()), expected);
}

#[test]
fn signed_bytes_of_a_host_record_are_pinned() {
    let text = |text: &str| [&[0xa0 + u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let signed = Envelope { kind: RecordKind::Host, ..envelope() }.signed_bytes("c").unwrap();
    let fields = [
        (text("domain"), text("seam.record/2")),
        (text("cluster"), text("c")),
        (text("origin"), text("d0")),
        (text("kind"), text("Host")),
        (text("generation"), vec![5]),
        (text("seq"), vec![2]),
        (text("ttl_ms"), vec![0xcd, 0xea, 0x60]),
        (text("body"), vec![0xc4, 2, 9, 8]),
    ];
    let expected: Vec<u8> = fields.into_iter().flat_map(|(name, value)| [name, value].concat()).collect();
    assert_eq!(signed, [&[0x88][..], &expected].concat());
}

#[test]
fn first_byte_identifies_the_form_of_a_message() {
    let roots = SyncAsk::Roots { members: 9, records: 300 };
    let replies = [SyncReply::Same, SyncReply::Buckets { members: vec![], records: vec![7] }];
    for form in [Form::First, Form::Named] {
        let bytes = form.encode(&roots).unwrap();
        assert_eq!((Form::of(&bytes), Form::decode::<SyncAsk>(&bytes).unwrap()), (form, roots.clone()));
        for reply in &replies {
            let bytes = form.encode(reply).unwrap();
            assert_eq!((Form::of(&bytes), Form::decode::<SyncReply>(&bytes).unwrap()), (form, reply.clone()));
        }
        let push = SyncPush { records: vec![Aged { age_ms: 7, envelope: envelope() }] };
        let bytes = form.encode(&push).unwrap();
        assert_eq!((Form::of(&bytes), Form::decode::<SyncPush>(&bytes).unwrap()), (form, push));
    }
    assert!(Form::Named.encode(&HostRecord { build: "x".repeat(4 * MAX_RECORD), ..HostRecord::default() }).is_err());
}

#[test]
fn a_signature_covers_everything_else_and_the_cluster() {
    let signed = envelope().signed_bytes("c").unwrap();
    assert!(signed.starts_with(b"\x01\x0dseam.record/1\x01c\x02d0"), "{signed:?}");
    let changes: [fn(&mut Envelope); 6] = [
        |e| e.origin = name("d1"),
        |e| e.kind = RecordKind::Load,
        |e| e.generation += 1,
        |e| e.seq += 1,
        |e| e.ttl_ms += 1,
        |e| e.body.0.push(0),
    ];
    for change in changes {
        let mut other = envelope();
        change(&mut other);
        assert_ne!(other.signed_bytes("c").unwrap(), signed);
    }
    assert_ne!(envelope().signed_bytes("d").unwrap(), signed);
    assert_eq!(Envelope { signature: Blob(vec![]), ..envelope() }.signed_bytes("c").unwrap(), signed);
}

fn packet() -> Vec<u8> {
    use foca::Codec;
    let mut bytes = Vec::new();
    let message = foca::Message::PingReq { target: member("x"), probe_number: 9 };
    let header = foca::Header { src: member("p0"), src_incarnation: 3, dst: member("d0"), message };
    PacketCodec.encode_header(&header, &mut bytes).unwrap();
    bytes.extend(2u16.to_be_bytes());
    for state in [foca::State::Alive, foca::State::Down] {
        PacketCodec.encode_member(&foca::Member::new(member("x"), 1, state), &mut bytes).unwrap();
    }
    let record = encode(&envelope()).unwrap();
    bytes.extend(u16::try_from(record.len()).unwrap().to_be_bytes());
    bytes.extend(record);
    bytes
}

#[test]
fn packet_bytes_are_pinned_and_split_into_header_members_and_records() {
    let id = |n: &[u8]| [&[u8::try_from(n.len()).unwrap()][..], n, &[0, 10, 0, 0, 1, 7, 5, 1]].concat();
    let header = [&[1][..], &id(b"p0"), &[3], &id(b"d0"), &[2], &id(b"x"), &[9]].concat();
    let members = [&[0, 2][..], &id(b"x"), &[1, 0], &id(b"x"), &[1, 2]].concat();
    let bytes = packet();
    assert_eq!(bytes[..header.len() + members.len()], [header, members].concat());

    let read = PacketReader::<Member>::read(&bytes, 1150).unwrap();
    assert_eq!(read.header.src, member("p0"));
    assert_eq!(read.members.len(), 2);
    assert_eq!(read.records, [&encode(&envelope()).unwrap()[..]]);
    assert_eq!(read.membership.len() + 2 + read.records[0].len(), bytes.len());
    assert!(PacketReader::<Member>::read(&bytes, bytes.len() - 1).is_err());
}

proptest! {
    #[test]
    fn any_bytes_give_a_message_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..1200)) {
        let mut bytes = bytes;
        if let Some(first) = bytes.first_mut() {
            *first = 1;
        }
        for form in [1, 0x81] {
            if let Some(first) = bytes.first_mut() {
                *first = form;
            }
            let _ = (Form::decode::<Envelope>(&bytes), Form::decode::<SyncAsk>(&bytes),
                Form::decode::<SyncReply>(&bytes));
            let _ = (Form::decode::<SyncPush>(&bytes), Form::decode::<HostRecord>(&bytes));
        }
        let _ = decode::<Envelope>(&bytes);
        let _ = decode::<SyncAsk>(&bytes);
        let _ = decode::<SyncReply>(&bytes);
        let _ = decode::<SyncPush>(&bytes);
        let _ = PacketReader::<Member>::read(&bytes, 1150);
    }

    #[test]
    fn a_damaged_packet_gives_a_packet_or_an_error(cut in 0usize..200, bit in 0usize..1600) {
        let mut bytes = packet();
        let _ = PacketReader::<Member>::read(&bytes[..cut.min(bytes.len())], 1150);
        let bit = bit % (bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        let _ = PacketReader::<Member>::read(&bytes, 1150);
    }
}
