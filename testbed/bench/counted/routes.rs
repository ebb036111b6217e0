//! One prefill host's policy and the ledgers of its decode hosts, in a mesh of which half are prefill hosts. Every
//! tenth decode host is degraded as seen from this host, and the first is degraded for all hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_cores::health::{PathReport, Thresholds};
use seam_cores::ledger::{self, Ledger};
use seam_cores::policy::view::Own;
use seam_cores::policy::{Input, Output, Policy, Settings};
use seam_types::api::RouteRequest;
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{
    BackendKind, LeaseCall, LeaseCallReply, LeaseId, Mover, NodeName, NodeRecord, ObservedPath, PathHealth, PathId,
    PathState, PathsRecord, Profile, RailRecord, Role, builtin_workloads,
};

use super::Work;

const NOW: Now = Now { mono: Mono(1), wall_ms: 1_700_000_000_000 };

/// A route, lease and release in a mesh of `members` hosts while `held` other leases are active. Each iteration starts
/// with a new complaint, so blame is recomputed too.
pub fn among(members: usize, held: usize) -> Work {
    let mut hosts = Hosts::new(members);
    (0..held).for_each(|number| _ = hosts.route(&format!("held-{number}")));
    Box::new(move |round| {
        hosts.complain(round);
        let lease = hosts.route(&format!("request-{round}"));
        hosts.tell(Input::Release { key: 0, lease });
    })
}

/// Another host's report on its paths, in a mesh of `members` hosts.
pub fn complaints(members: usize) -> Work {
    let mut hosts = Hosts::new(members);
    Box::new(move |round| hosts.complain(round))
}

struct Hosts {
    own: NodeName,
    policy: Policy,
    ledgers: BTreeMap<NodeName, Ledger>,
}

impl Hosts {
    fn new(members: usize) -> Self {
        let own = Own { node: name("prefill", 0), rails: vec![rail()], model: None, compat: None };
        let mut hosts =
            Self { own: own.node.clone(), policy: Policy::new(1, own, settings()), ledgers: BTreeMap::new() };
        for number in 0..members / 2 {
            let node = name("decode", number);
            hosts.join(name("prefill", number + 1), Role::Prefill);
            hosts.join(node.clone(), Role::Decode);
            let report = PathReport { path: path(0, number), version: 1, age_ms: 0, health: health(number % 10 == 0) };
            hosts.tell(Input::Report(report));
            hosts.ledgers.insert(node.clone(), Ledger::new(node.clone(), 1, ledger_settings()));
            hosts.tell_ledger(&node, ledger::Input::Tick);
        }
        (0..members / 2).for_each(|number| hosts.complain(number));
        hosts
    }

    fn join(&mut self, node: NodeName, role: Role) {
        let record = NodeRecord {
            node,
            roles: vec![role],
            pool: Some("pool".parse().unwrap()),
            model: None,
            compat: None,
            risk_group: None,
            rails: vec![rail()],
            certificate: Vec::new(),
        };
        self.tell(Input::Peer { generation: 1, record: Arc::new(record) });
    }

    fn complain(&mut self, round: usize) {
        let path = path(1 + round % self.ledgers.len(), 0);
        let observer = path.source.clone();
        let record = PathsRecord { chunk: 0, paths: vec![ObservedPath { path, health: health(true) }] };
        self.tell(Input::Paths { observer, record });
    }

    fn route(&mut self, name: &str) -> LeaseId {
        let request = RouteRequest {
            workload: "interactive".parse().unwrap(),
            kv_bytes: 65_536,
            request_id: None,
            model: None,
            source: None,
            exclude: Vec::new(),
            transfer_budget_ms: None,
            dry_run: false,
        };
        self.tell(Input::Route {
            key: 0,
            request_id: name.parse().unwrap(),
            request,
            traceparent: None,
            forecast: None,
        })
        .unwrap()
    }

    /// Feeds `input` to the policy and executes its outputs. Returns the lease reported to the caller, if any.
    fn tell(&mut self, input: Input) -> Option<LeaseId> {
        let (mut said, mut leased) = (Vec::new(), None);
        self.policy.step(NOW, input, &mut said);
        for output in said {
            match output {
                Output::Ask { node, ask, .. } => {
                    let number = ask.ask;
                    let Some(LeaseCallReply::Lease(reply)) = self.call(&node, LeaseCall::Ask(ask)) else { continue };
                    leased = self.tell(Input::LeaseAnswer { ask: number, reply }).or(leased);
                }
                Output::GiveBack(lease) => _ = self.call(&lease.node.clone(), LeaseCall::Release(lease)),
                Output::Answer { result, .. } => leased = result.unwrap().lease.as_ref().map(|lease| lease.id.clone()),
                _ => {}
            }
        }
        leased
    }

    fn call(&mut self, node: &NodeName, call: LeaseCall) -> Option<LeaseCallReply> {
        self.tell_ledger(node, ledger::Input::Call { key: 0, from: self.own.clone(), call })
    }

    fn tell_ledger(&mut self, node: &NodeName, input: ledger::Input) -> Option<LeaseCallReply> {
        let (mut said, mut answer) = (Vec::new(), None);
        self.ledgers.get_mut(node)?.step(NOW, input, &mut said);
        for output in said {
            match output {
                ledger::Output::Load(record) => {
                    _ = self.tell(Input::Load { node: node.clone(), generation: 1, record })
                }
                ledger::Output::Reply { reply, .. } => answer = Some(reply),
                _ => {}
            }
        }
        answer
    }
}

fn name(role: &str, number: usize) -> NodeName {
    format!("{role}-{number:04}").parse().unwrap()
}

fn path(from: usize, to: usize) -> PathId {
    format!("{}>{}/rail-0/quic", name("prefill", from), name("decode", to)).parse().unwrap()
}

fn health(is_degraded: bool) -> PathHealth {
    let (state, gfs) = if is_degraded { (PathState::DegradedUsable, 0.3) } else { (PathState::Healthy, 0.0) };
    PathHealth { state, gfs, p99_latency_ms: 2.0, sample_count: 20, ..PathHealth::UNKNOWN }
}

fn rail() -> RailRecord {
    RailRecord {
        name: "rail-0".parse().unwrap(),
        group: "fabric".parse().unwrap(),
        backend: BackendKind::Quic,
        address: "127.0.0.1:1".to_owned(),
        bandwidth_gbps: 100.0,
    }
}

fn settings() -> Settings {
    Settings {
        profile: Profile::Mesh,
        thresholds: Thresholds::of(Profile::Mesh),
        workloads: builtin_workloads().into_iter().map(Arc::new).collect(),
        config_hash: "09af27c1".into(),
        mover: Mover::Seam,
        max_kv_bytes: 1 << 30,
        lease_ttl_ms: 10_000,
        lease_timeout_ms: 250,
        lease_rounds: 8,
        transfer_budget_ms: 4_000,
        transfer_attempts: 2,
        max_excluded_fraction: 0.5,
        max_requests: 65_536,
        request_ttl_ms: 600_000,
        max_paths: 4_096,
    }
}

fn ledger_settings() -> ledger::Settings {
    ledger::Settings {
        max_sessions: 60_000,
        soft_fraction: 0.75,
        kv_bytes: 1 << 36,
        arena_bytes: Some(1 << 36),
        model: None,
        max_leases: 65_536,
        max_ttl_ms: 60_000,
        fence_max_ms: 5_000,
        writes_are_gated: true,
        load_interval_ms: 100,
    }
}
