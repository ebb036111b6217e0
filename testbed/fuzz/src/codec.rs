//! Fuzzes mesh and lease messages.

use std::net::SocketAddr;

use seam_cores::mesh::{Aged, Envelope, Form, OriginDigest, RecordKind, SyncAsk, SyncPush, SyncReply, first};
use seam_types::codec::Wire;
use seam_types::codec::{self, Blob};
use seam_types::model::{Generation, HostRecord, LeaseAsk, LoadRecord, NodeName, NodeRecord, Role};
use serde::{Deserialize, Serialize};

/// Mirrors the request that a starting node sends; Seam's own type is private.
#[derive(Serialize, Deserialize)]
struct Hello(NodeName);

/// Mirrors the response to that request.
#[derive(Serialize, Deserialize)]
struct HelloReply(Option<(Generation, SocketAddr)>, u64);

impl Wire for Hello {
    const NAME: &'static str = "hello";
    const LIMIT: usize = 128;
}

impl Wire for HelloReply {
    const NAME: &'static str = "hello answer";
    const LIMIT: usize = 128;
}

/// The first byte selects the message type; the rest is the message.
pub fn run(data: &[u8]) {
    let Some((choice, bytes)) = data.split_first() else { return };
    match choice % 16 {
        0 => decode::<Envelope>(bytes),
        1 => decode::<SyncAsk>(bytes),
        2 => decode::<SyncReply>(bytes),
        3 => decode::<SyncPush>(bytes),
        4 => decode::<first::Node>(bytes),
        5 => decode::<first::Load>(bytes),
        6 => decode::<first::Paths>(bytes),
        7 => decode::<first::Call>(bytes),
        8 => decode::<first::CallReply>(bytes),
        9 => decode::<Hello>(bytes),
        10 => decode::<HelloReply>(bytes),
        11 => named::<Envelope>(bytes),
        12 => named::<SyncAsk>(bytes),
        13 => named::<SyncReply>(bytes),
        14 => named::<SyncPush>(bytes),
        _ => named::<HostRecord>(bytes),
    }
}

/// Checks the round trip of messages with named fields, which may include unknown ones.
fn named<T: Wire>(bytes: &[u8]) {
    if Form::of(bytes) == Form::First {
        return;
    }
    let Ok(value) = Form::decode::<T>(bytes) else { return };
    let Ok(sent) = Form::Named.encode(&value) else { return };
    let again: T = Form::decode(&sent).expect("what was sent can be received");
    assert_eq!(Form::Named.encode(&again).expect("and sent again"), sent);
}

/// An accepted message re-encodes to no more bytes, with the same meaning.
fn decode<T: Wire>(bytes: &[u8]) {
    let Ok(value) = codec::decode::<T>(bytes) else { return };
    let sent = codec::encode(&value).expect("what was received can be sent");
    assert!(sent.len() <= bytes.len(), "{} grew from {} to {} bytes", T::NAME, bytes.len(), sent.len());
    let again: T = codec::decode(&sent).expect("what was sent can be received");
    assert_eq!(codec::encode(&again).expect("and sent again"), sent);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let node = |name: &str| NodeName::new(name).expect("a name");
    let envelope = Envelope {
        origin: node("d0"),
        kind: RecordKind::Load,
        generation: 7,
        seq: 3,
        ttl_ms: 60_000,
        body: Blob(codec::encode(&first::Load::from(load())).expect("small")),
        signature: Blob(vec![7; 64]),
    };
    let digest = OriginDigest {
        origin: node("d0"),
        generation: 7,
        seqs: vec![(RecordKind::Node, 1), (RecordKind::Load, 300), (RecordKind::Paths(2), 70_000)],
    };
    let entries = SyncAsk::Entries { member_buckets: 1, members: Vec::new(), record_buckets: 6, digest: vec![digest] };
    let aged = Aged { age_ms: 12, envelope: envelope.clone() };
    let want = vec![(node("d0"), RecordKind::Node)];
    let delta = SyncReply::Delta { members: Vec::new(), records: vec![aged.clone()], want };
    let ask = LeaseAsk {
        holder: node("p0"),
        holder_generation: 4,
        ask: 3,
        request_id: "r".parse().expect("a name"),
        kv_bytes: 300,
        ttl_ms: 250,
        model: None,
    };
    let lease = "d0.7.300".parse().expect("a lease");
    let bytes = [
        (0, codec::encode(&envelope)),
        (1, codec::encode(&SyncAsk::Roots { members: 1, records: u64::MAX })),
        (1, codec::encode(&entries)),
        (2, codec::encode(&SyncReply::Buckets { members: Vec::new(), records: vec![300; 64] })),
        (2, codec::encode(&delta)),
        (3, codec::encode(&SyncPush { records: vec![aged] })),
        (4, codec::encode(&first::Node::from(node_record(node("d0"), vec![1; 40])))),
        (5, codec::encode(&first::Load::from(load()))),
        (6, codec::encode(&first::Paths { chunk: 1, paths: Vec::new() })),
        (7, codec::encode(&first::Call::Ask(ask.into()))),
        (7, codec::encode(&first::Call::Renew { lease, ttl_ms: 9 })),
        (8, codec::encode(&first::CallReply::Changed(true))),
        (9, codec::encode(&Hello(node("d0")))),
        (10, codec::encode(&HelloReply(Some((5, SocketAddr::from(([10, 0, 0, 1], 7)))), 300))),
    ];
    let host = HostRecord { build: "0.2.0+a".to_owned(), ..HostRecord::default() };
    let named = [
        (11, Form::Named.encode(&Envelope { kind: RecordKind::Host, ..envelope })),
        (12, Form::Named.encode(&SyncAsk::Roots { members: 1, records: u64::MAX })),
        (13, Form::Named.encode(&SyncReply::Same)),
        (15, Form::Named.encode(&host)),
    ];
    bytes
        .into_iter()
        .chain(named)
        .flat_map(|(choice, bytes)| crate::chosen(choice, &[&bytes.expect("small")]))
        .collect()
}

pub(crate) fn load() -> LoadRecord {
    LoadRecord {
        revision: 1,
        active_sessions: 3,
        max_sessions: 64,
        soft_fraction: 0.75,
        kv_bytes_free: 1 << 30,
        inbound_bytes: 0,
        token_time_ms: Some(12.5),
        draining: false,
    }
}

pub(crate) fn node_record(node: NodeName, certificate: Vec<u8>) -> NodeRecord {
    NodeRecord {
        node,
        roles: vec![Role::Decode],
        pool: None,
        model: None,
        compat: None,
        risk_group: None,
        rails: Vec::new(),
        certificate,
    }
}
