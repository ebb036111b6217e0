//! Read-only queries of the mesh core, for the API and the metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use seam_cores::mesh::{Envelope, Form, Member, MemberState, MeshCore, RecordKind, RecordView, first};
use seam_types::api::MemberLine;
use seam_types::codec;
use seam_types::core::Now;
use seam_types::model::{Generation, HostRecord, LoadRecord, NodeName, NodeRecord, PathsRecord};
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// A query to the gossip actor.
#[derive(Debug)]
pub(super) enum View {
    /// Live members, and those that went down recently.
    Members(oneshot::Sender<Vec<MemberLine>>),
    /// Every current record.
    Records(oneshot::Sender<Vec<Value>>),
    /// The kind of every current record, and its age in milliseconds.
    Ages(oneshot::Sender<Vec<(&'static str, u64)>>),
    /// The number of members in each state.
    Counts(oneshot::Sender<[u64; 3]>),
    /// The latest generation of a name, and its address.
    Incarnation(NodeName, oneshot::Sender<Option<(Generation, SocketAddr)>>),
}

/// Runs a query and sends its result.
pub(super) fn respond(core: &MeshCore, now: Now, view: View) {
    // The caller may be gone.
    match view {
        View::Members(reply) => _ = reply.send(members(core, now)),
        View::Records(reply) => _ = reply.send(core.records(now).filter_map(|record| to_json(&record)).collect()),
        View::Ages(reply) => {
            let age = |record: RecordView<'_>| (record.envelope.kind.as_str(), record.age_ms);
            _ = reply.send(core.records(now).map(age).collect());
        }
        View::Counts(reply) => _ = reply.send(counts(core, now)),
        View::Incarnation(name, reply) => {
            let all = core.members().map(|(member, _)| member).chain([core.identity()]);
            let incarnation =
                all.filter(|member| member.name == name).map(|member| (member.generation, member.addr)).next();
            _ = reply.send(incarnation);
        }
    }
}

fn members(core: &MeshCore, now: Now) -> Vec<MemberLine> {
    let loads: BTreeMap<_, _> = core
        .records(now)
        .filter(|record| record.envelope.kind == RecordKind::Load)
        .filter_map(|record| {
            Some((&record.envelope.origin, codec::decode::<first::Load>(&record.envelope.body.0).ok()?))
        })
        .collect();
    let hosts: BTreeMap<_, _> =
        core.records(now).filter_map(|record| Some((&record.envelope.origin, host(record.envelope)?))).collect();
    let line = |(member, state): (&Member, MemberState)| {
        let host = hosts.get(&member.name);
        let engine = host.and_then(|host| host.engine.as_ref());
        let record = core.node_record(&member.name);
        let load = loads.get(&member.name);
        MemberLine {
            node: member.name.clone(),
            generation: member.generation,
            state: state.as_str().to_owned(),
            mesh_addr: member.addr.to_string(),
            roles: record.map(|record| record.roles.clone()).unwrap_or_default(),
            pool: record.and_then(|record| record.pool.clone()),
            sessions: load.map(|load| (load.active_sessions, load.max_sessions)),
            kv_bytes_free: load.map(|load| load.kv_bytes_free),
            draining: load.is_some_and(|load| load.draining),
            version: host.map(|host| host.build.clone()),
            recovering: host.zip(load).is_some_and(|(host, load)| host.recovers(load.kv_bytes_free)),
            engine_url: engine.map(|engine| engine.url.clone()),
            engine: None,
        }
    };
    let me = (core.identity(), MemberState::Alive);
    let is_other_node = |(member, _): &(&Member, MemberState)| member.name != core.identity().name;
    let mut lines: Vec<_> = core.listed_members(now).filter(is_other_node).chain([me]).map(line).collect();
    lines.sort_by(|a, b| a.node.cmp(&b.node));
    lines
}

fn host(envelope: &Envelope) -> Option<HostRecord> {
    (envelope.kind == RecordKind::Host).then(|| Form::decode(&envelope.body.0).ok())?
}

fn counts(core: &MeshCore, now: Now) -> [u64; 3] {
    let mut counts = [1, 0, 0];
    for (member, state) in core.listed_members(now) {
        if member.name != core.identity().name
            && let Some(count) = counts.get_mut(state as usize)
        {
            *count += 1;
        }
    }
    counts
}

fn to_json(record: &RecordView<'_>) -> Option<Value> {
    let Envelope { origin, kind, generation, seq, ttl_ms, body, .. } = record.envelope;
    let content = match kind {
        RecordKind::Node => serde_json::to_value(NodeRecord::from(codec::decode::<first::Node>(&body.0).ok()?)),
        RecordKind::Load => serde_json::to_value(LoadRecord::from(codec::decode::<first::Load>(&body.0).ok()?)),
        RecordKind::Paths(_) => serde_json::to_value(PathsRecord::from(codec::decode::<first::Paths>(&body.0).ok()?)),
        RecordKind::Host => serde_json::to_value(host(record.envelope)?),
    };
    let mut content = content.ok()?;
    // The certificate is long and of no use in this view.
    if let Some(object) = content.as_object_mut() {
        object.remove("certificate");
    }
    Some(json!({
        "origin": origin,
        "kind": kind.as_str(),
        "generation": generation,
        "seq": seq,
        "age_ms": record.age_ms,
        "ttl_ms": ttl_ms,
        "record": content,
    }))
}
