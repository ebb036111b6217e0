//! Exports the mesh's counters, members and records as metrics.

use seam_cores::mesh::{MemberState, RecordKind, Refusal};
use seam_types::model::NodeName;

use super::counters::Totals;
use crate::actors::handles::Cores;
use crate::actors::mesh::{Drops, TrafficKind};
use crate::console::Drained;
use crate::metrics::Direction;

pub(super) async fn update(cores: &Cores, totals: &mut Totals<(&'static str, &'static str)>) {
    let Some(mesh) = cores.mesh.get() else { return };
    let stats = mesh.stats();
    for kind in TrafficKind::ALL {
        let label = kind.as_str();
        if let Some(bytes) = totals.increase(("sent", label), stats.bytes_out(kind)) {
            cores.metrics.gossip(Direction::Sent, label, bytes);
        }
        if let Some(bytes) = totals.increase(("received", label), stats.bytes_in(kind)) {
            cores.metrics.gossip(Direction::Received, label, bytes);
        }
    }
    for queue in Drops::ALL {
        if let Some(count) = totals.increase(("dropped", queue.as_str()), stats.dropped(queue)) {
            cores.metrics.dropped_many(queue.as_str(), count);
        }
    }
    for &reason in Refusal::ALL {
        if let Some(count) = totals.increase(("refused", reason.as_str()), stats.refused(reason)) {
            cores.metrics.disbelieved(reason.as_str(), count);
        }
    }
    let connections = mesh.connections();
    for (label, total) in [("connection_refused", connections.refused), ("connection_failed", connections.failed)] {
        if let Some(count) = totals.increase(("refused", label), total) {
            cores.metrics.disbelieved(label, count);
        }
    }
    let ages = mesh.record_ages_ms().await;
    for kind in [RecordKind::Node, RecordKind::Load, RecordKind::Paths(0), RecordKind::Host].map(RecordKind::as_str) {
        let of_kind = || ages.iter().filter(|(found, _)| *found == kind).map(|(_, age_ms)| *age_ms);
        cores.metrics.set("seam_records", &[kind], of_kind().count() as f64);
        cores.metrics.set("seam_record_age_seconds", &[kind], of_kind().max().unwrap_or(0) as f64 / 1000.0);
    }
}

/// Counts the members, and lists those that are drained. A drained member that stops responding counts as down at once.
pub(super) async fn update_members(cores: &Cores, own: &NodeName, drained: &Drained) {
    let Some(mesh) = cores.mesh.get() else { return };
    let names = drained.names();
    let mut members = if names.is_empty() { Vec::new() } else { mesh.members().await };
    for member in &mut members {
        if member.state == MemberState::Suspect.as_str() && drained.contains(&member.node) {
            member.state = MemberState::Down.as_str().to_owned();
        }
    }
    for state in MemberState::ALL {
        let listed = members.iter().filter(|member| member.state == state.as_str()).count() as u64;
        let count = if members.is_empty() { mesh.stats().members(state) } else { listed };
        cores.metrics.set("seam_members", &[state.as_str()], count as f64);
    }
    let state_of = |host: &NodeName| match members.iter().find(|member| member.node == *host) {
        _ if host == own => "self",
        Some(member) if member.state == MemberState::Alive.as_str() => "alive",
        _ => "absent",
    };
    let series = names.iter().map(|host| (vec![host.to_string(), state_of(host).to_owned()], 1.0));
    cores.metrics.replace("seam_drained", series);
}
