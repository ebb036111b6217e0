//! Presents the engines of a gateway as members of the mesh.

use std::collections::BTreeSet;

use seam_router::{EngineRole, EngineView, Fleet, RankView};
use seam_types::api::MemberLine;
use seam_types::core::Now;
use seam_types::model::{NodeName, Role};

use super::failures::Failures;
use super::{Happening, Kind, Overview, Report, Traffic};

fn member(node: &NodeName, role: Role, state: &str) -> MemberLine {
    MemberLine {
        node: node.clone(),
        generation: 0,
        state: state.to_owned(),
        mesh_addr: String::new(),
        roles: vec![role],
        pool: None,
        sessions: None,
        kv_bytes_free: None,
        draining: false,
        version: None,
        recovering: false,
        engine_url: None,
        engine: None,
    }
}

/// Describes an engine as if it were a mesh member. Also builds the report that an agent on the engine's host would
/// send, except that this report does not show the progress of a drain.
pub fn as_member(engine: &EngineView, now_ms: u64) -> (MemberLine, Report) {
    let sum = |of: fn(&RankView) -> u64| engine.ranks.iter().map(of).fold(0, u64::saturating_add);
    let kv_tokens = sum(|rank| rank.kv_tokens);
    let max_sessions = sum(|rank| rank.max_sessions.into()) as u32;
    let report = Report {
        now_ms,
        engine: Some(engine.into()),
        engine_since_ms: Some(engine.since_ms),
        sessions: (max_sessions > 0).then_some((engine.requests(), max_sessions)),
        waiting: Some(sum(|rank| rank.waiting.into()) as u32),
        kv_used: (kv_tokens > 0).then(|| 1.0 - sum(|rank| rank.kv_tokens_free) as f64 / kv_tokens as f64),
        token_time_ms: engine.ranks.iter().filter_map(|rank| rank.token_time_ms).reduce(f64::max),
        slow_times: engine.ranks.iter().try_fold(f64::MAX, |least, rank| Some(least.min(rank.slow?))),
        ..Report::default()
    };
    let role = if engine.role == EngineRole::Prefill { Role::Prefill } else { Role::Decode };
    let member = MemberLine {
        sessions: report.sessions,
        draining: engine.draining,
        engine_url: Some(engine.url.clone()),
        engine: report.engine.clone(),
        ..member(&engine.name, role, "alive")
    };
    (member, report)
}

/// Builds an overview from nothing but a gateway's router, for simulations. `requests` and `failed` are the counts of
/// the last minute, and `down` lists the members that are down.
#[must_use]
pub fn gateway_overview(
    gateway: &NodeName,
    fleet: &Fleet,
    now: Now,
    (requests, failed): (u64, u64),
    down: &[NodeName],
) -> Overview {
    let faults = fleet.faults(gateway, fleet.checker().findings(), |_| None, |finding| finding.fault.clone());
    let own = Report {
        now_ms: now.wall_ms,
        traffic: Traffic { requests, failed, ..Traffic::default() },
        failures: Some(Failures { requests, failed, last: None }),
        diagnoses: faults.into_iter().map(Into::into).collect(),
        coverage: Some(fleet.coverage()),
        ..Report::default()
    };
    let mut members = vec![(member(gateway, Role::Router, "alive"), Some(own))];
    for engine in fleet.views(now.mono).iter().filter(|engine| !down.contains(&engine.name)) {
        let (member, report) = as_member(engine, now.wall_ms);
        members.push((member, Some(report)));
    }
    members.extend(down.iter().map(|node| (member(node, Role::Decode, "down"), None)));
    let gone = |node: &NodeName| Happening {
        ts: now.wall_ms,
        node: node.clone(),
        kind: Kind::Gone,
        text: String::new(),
        path: None,
    };
    Overview::of((gateway.clone(), now.wall_ms), members, BTreeSet::new(), Vec::new(), down.iter().map(gone).collect())
}
