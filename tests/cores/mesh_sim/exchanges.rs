//! The two forms of an exchange, and the records that have field names.

use seam_cores::mesh::{Form, Input, MeshCore, MeshSize, Output, Settings, SyncAsk, SyncReply};
use seam_types::codec::Blob;
use seam_types::core::{Core, Mono, Now};
use seam_types::model::HostRecord;

use super::net::{CLUSTER, Net, SECOND, WALL0, name};

#[test]
fn a_host_record_reaches_every_member() {
    let mut net = Net::of(6, 3);
    net.run_until(5 * SECOND, |net| net.converged()).unwrap();
    let record = HostRecord { build: "0.9.0+a69b6ac3f1e2".to_owned(), ..HostRecord::default() };
    net.give(0, Input::PublishHost(record.clone()));
    net.run_until(5 * SECOND, |net| net.nodes[1..].iter().all(|node| node.hosts.get(&name(0)) == Some(&record)))
        .unwrap();
}

/// An agent of the last release repeats a failed exchange without field names, so such a request must be served.
#[test]
fn a_request_is_answered_in_its_own_form() {
    let mut core = MeshCore::new(Settings {
        node: name(0),
        cluster: CLUSTER.to_owned(),
        ca_der: Vec::new(),
        addr: "127.0.0.1:1".parse().unwrap(),
        generation: WALL0,
        size: MeshSize::Lan,
        seed: 1,
    });
    for form in [Form::First, Form::Named] {
        let bytes = Blob(form.encode(&SyncAsk::Roots { members: 1, records: 1 }).unwrap());
        let mut out = Vec::new();
        core.step(
            Now { mono: Mono(0), wall_ms: WALL0 },
            Input::SyncAsked { exchange: 1, from: name(1), bytes },
            &mut out,
        );
        let Some(Output::SyncReply { bytes, .. }) = out.iter().find(|it| matches!(it, Output::SyncReply { .. })) else {
            panic!("{out:?}")
        };
        assert_eq!(Form::of(bytes), form);
        assert!(matches!(Form::decode(bytes), Ok(SyncReply::Buckets { .. })));
    }
}
