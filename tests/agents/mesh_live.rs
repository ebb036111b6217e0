//! Real meshes on loopback: joining, records, leases, leaving, and admission.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use seam_cores::mesh::{MemberState, MeshEvent, MeshSize};
use seam_daemon::mesh::{LeaseServer, MeshHandle, MeshSettings, MeshStartError, TrafficKind};
use seam_io::net::NodeIdentity;
use seam_types::model::{
    LeaseAsk, LeaseCall, LeaseCallReply, LeaseRefusal, LeaseReply, LoadRecord, NodeName, NodeRecord, ObservedPath,
    PathHealth, PathsRecord, Role,
};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Node {
    mesh: MeshHandle,
    events: Arc<Mutex<Vec<MeshEvent>>>,
}

/// A lease server that grants nothing, and whose replies reveal the caller's identity.
struct Echo;

impl LeaseServer for Echo {
    fn call<'a>(&'a self, from: &'a NodeName, call: LeaseCall) -> BoxFuture<'a, LeaseCallReply> {
        Box::pin(async move {
            match call {
                LeaseCall::Ask(_) => {
                    LeaseCallReply::Lease(LeaseReply::Refused { refusal: LeaseRefusal::Draining, quote: None })
                }
                LeaseCall::Release(lease) | LeaseCall::GiveUp(lease) => LeaseCallReply::Changed(lease.node == *from),
                LeaseCall::Renew { .. } => LeaseCallReply::Changed(false),
            }
        })
    }
}

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn settings(dir: &Path, node: &str, seeds: &[SocketAddr]) -> MeshSettings {
    MeshSettings {
        node: name(node),
        cluster: "live".to_owned(),
        bind: loopback(),
        advertise: None,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        size: MeshSize::Local,
        data_dir: dir.join(node),
        seed: 7,
    }
}

async fn start_with(dir: &Path, settings: MeshSettings) -> Result<Node, MeshStartError> {
    let identity = Arc::new(NodeIdentity::dev("live", &settings.node, dir).unwrap());
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&events);
    let node = settings.node.clone();
    let sink = Arc::new(move |event| sink.lock().unwrap().push(event));
    let mesh = MeshHandle::start(settings, Arc::clone(&identity), sink, Arc::new(Echo)).await?;
    mesh.publish_node(NodeRecord {
        node,
        roles: vec![Role::Decode],
        pool: None,
        model: None,
        compat: None,
        risk_group: None,
        rails: Vec::new(),
        certificate: identity.certificate_der().to_vec(),
    });
    Ok(Node { mesh, events })
}

async fn start(dir: &Path, node: &str, seeds: &[SocketAddr]) -> Node {
    start_with(dir, settings(dir, node, seeds)).await.unwrap()
}

/// Three nodes that know each other.
async fn three(dir: &Path) -> [Node; 3] {
    let a = start(dir, "a", &[]).await;
    let b = start(dir, "b", &[a.mesh.addr()]).await;
    let c = start(dir, "c", &[a.mesh.addr()]).await;
    let nodes = [a, b, c];
    until("every node knows the other two", || nodes.iter().all(|node| node.knows().len() == 2)).await;
    nodes
}

async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting until: {what}"));
}

impl Node {
    fn events(&self) -> Vec<MeshEvent> {
        self.events.lock().unwrap().clone()
    }

    /// The latest load record that this node has received from another.
    fn load_of(&self, of: &str) -> Option<LoadRecord> {
        let select = |event: &MeshEvent| match event {
            MeshEvent::Load { node, record, .. } if *node == name(of) => Some(record.clone()),
            _ => None,
        };
        self.events().iter().rev().find_map(select)
    }

    /// The live peers whose records this node has, with their generations.
    fn knows(&self) -> Vec<(NodeName, u64)> {
        let mut known = Vec::new();
        for event in self.events() {
            match event {
                MeshEvent::Node { generation, record } => {
                    known.retain(|(name, _)| *name != record.node);
                    known.push((record.node.clone(), generation));
                }
                MeshEvent::Gone { node, .. } => known.retain(|(name, _)| *name != node),
                MeshEvent::Load { .. } | MeshEvent::Paths { .. } | MeshEvent::Host { .. } => {}
            }
        }
        known
    }
}

fn load(active_sessions: u32) -> LoadRecord {
    LoadRecord {
        revision: u64::MAX,
        active_sessions,
        max_sessions: 8,
        soft_fraction: 0.75,
        kv_bytes_free: 1 << 20,
        inbound_bytes: 0,
        token_time_ms: None,
        draining: false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_join_see_each_others_records_and_notice_who_leaves() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    assert!(a.mesh.joined() && b.mesh.joined() && c.mesh.joined());

    c.mesh.publish_load(load(3));
    let path = "b>c/r0/quic".parse().unwrap();
    let paths = vec![ObservedPath { path, health: PathHealth { gfs: 0.4, ..PathHealth::UNKNOWN } }];
    b.mesh.publish_paths(vec![PathsRecord { chunk: 0, paths: paths.clone() }]);
    until("a and b receive c's load", || {
        [&a, &b].iter().all(|node| {
            let select = |event: &MeshEvent| matches!(event, MeshEvent::Load { record, .. } if *record == load(3));
            node.events().iter().any(select)
        })
    })
    .await;
    until("a receives b's paths", || {
        let select = |event: &MeshEvent| matches!(event, MeshEvent::Paths { record, .. } if record.paths == paths);
        a.events().iter().any(select)
    })
    .await;

    let line = a.mesh.members().await.into_iter().find(|line| line.node == name("c")).unwrap();
    assert_eq!((line.sessions, line.state.as_str(), line.generation), (Some((3, 8)), "alive", c.mesh.generation()));
    assert!(a.mesh.records().await.iter().any(|record| record["origin"] == "c" && record["kind"] == "load"));
    assert!(a.mesh.stats().bytes_in(TrafficKind::Packet) > 0 && a.mesh.stats().bytes_out(TrafficKind::Sync) > 0);

    c.mesh.leave().await;
    let gone = MeshEvent::Gone { node: name("c"), generation: c.mesh.generation() };
    until("a and b notice that c has left", || a.events().contains(&gone) && b.events().contains(&gone)).await;
    let counts = || MemberState::ALL.map(|state| a.mesh.stats().members(state));
    until("c is counted neither as alive nor as down", || counts() == [2, 0, 0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_call_reaches_the_other_nodes_ledger_and_names_the_caller() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, _c] = three(dir.path()).await;
    let deadline = Duration::from_secs(10);
    let release = |node: &str| LeaseCall::Release(format!("{node}.1.1").parse().unwrap());
    assert_eq!(a.mesh.call_lease(&name("b"), release("a"), deadline).await, Some(LeaseCallReply::Changed(true)));
    assert_eq!(b.mesh.call_lease(&name("c"), release("a"), deadline).await, Some(LeaseCallReply::Changed(false)));
    let (sent, received) =
        (a.mesh.stats().messages_out(TrafficKind::Lease), a.mesh.stats().messages_in(TrafficKind::Lease));
    assert_eq!((sent, received), (1, 1), "both the request and its response are counted");

    let ask = |holder: &str| LeaseAsk {
        holder: name(holder),
        holder_generation: a.mesh.generation(),
        ask: 1,
        request_id: "r1".parse().unwrap(),
        kv_bytes: 1,
        ttl_ms: 1_000,
        model: None,
    };
    let refused = LeaseReply::Refused { refusal: LeaseRefusal::Draining, quote: None };
    let reply = a.mesh.call_lease(&name("b"), LeaseCall::Ask(ask("a")), deadline).await;
    assert_eq!(reply, Some(LeaseCallReply::Lease(refused)));
    assert_eq!(
        a.mesh.call_lease(&name("b"), LeaseCall::Ask(ask("c")), deadline).await,
        None,
        "a call in another node's name gets no response"
    );
    assert_eq!(a.mesh.call_lease(&name("nobody"), release("a"), deadline).await, None);
}

/// More calls than one shared stream carries, and more than the stream limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_a_thousand_concurrent_calls_gets_its_own_response() {
    let dir = tempfile::tempdir().unwrap();
    let [a, _b, _c] = three(dir.path()).await;
    let call = async |number: usize| {
        let (is_own, to) = (number.is_multiple_of(3), name("b"));
        let lease = format!("{}.1.{number}", if is_own { "a" } else { "c" }).parse().unwrap();
        let reply = a.mesh.call_lease(&to, LeaseCall::Release(lease), TIMEOUT).await;
        assert_eq!(reply, Some(LeaseCallReply::Changed(is_own)), "{number}");
    };
    // The first round starts without a shared stream.
    for _ in 0..2 {
        futures_util::future::join_all((0..1_000).map(call)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_certificate_covers_new_connections_and_records_without_disruption() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, _c] = three(dir.path()).await;
    b.mesh.publish_load(load(1));
    until("the load is known", || a.load_of("b") == Some(load(1))).await;
    let renewed = NodeIdentity::dev("live", &name("b"), dir.path()).unwrap();
    b.mesh.set_identity(&renewed).unwrap();
    let has_new_certificate = |events: &[MeshEvent]| {
        let certificate = |event: &MeshEvent| match event {
            MeshEvent::Node { record, .. } => record.certificate == renewed.certificate_der(),
            _ => false,
        };
        events.iter().any(certificate)
    };
    until("the new certificate is known", || has_new_certificate(&a.events())).await;
    b.mesh.publish_load(load(2));
    until("a record signed with the new key is accepted", || a.load_of("b") == Some(load(2))).await;
    // A node that joins now sees only the new certificate.
    let d = start(dir.path(), "d", &[b.mesh.addr()]).await;
    until("the new node accepts the record too", || d.load_of("b") == Some(load(2))).await;
    for node in [&a, &b, &d] {
        assert!(!node.events().iter().any(|event| matches!(event, MeshEvent::Gone { .. })));
    }
    let other = NodeIdentity::dev("live", &name("c"), dir.path()).unwrap();
    assert!(b.mesh.set_identity(&other).unwrap_err().to_string().starts_with("node.name: "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_ca_is_kept_out() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let [a, b, c] = three(dir.path()).await;
    let stranger = start(other.path(), "x", &[a.mesh.addr()]).await;
    // Allow several attempts; there is no event to wait for when nothing must happen.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!stranger.mesh.joined());
    assert!(a.mesh.connections().failed > 0, "{:?}", a.mesh.connections());
    assert_eq!(stranger.mesh.members().await.len(), 1);
    for node in [&a, &b, &c] {
        assert_eq!(node.mesh.members().await.len(), 3);
        assert_eq!(node.knows().len(), 2);
        assert!(!node.events().iter().any(|event| matches!(event, MeshEvent::Gone { .. })));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_node_name_fails_to_start_and_names_the_holder() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, _c] = three(dir.path()).await;
    for seed in [a.mesh.addr(), b.mesh.addr()] {
        let error = start_with(dir.path(), settings(dir.path(), "b", &[seed])).await.err().unwrap();
        let text = error.to_string();
        assert!(text.contains("b is already a mesh member") && text.contains(&b.mesh.addr().to_string()), "{text}");
    }
    assert_eq!(a.knows().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_node_name_found_late_ends_the_newer_process() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, _c] = three(dir.path()).await;
    // If the two processes started within a second of each other, their addresses would decide which one stays.
    let known = std::time::Instant::now();
    until("the first process is more than a second old", || known.elapsed() > Duration::from_secs(1)).await;
    // The seed does not respond yet, so the second process starts.
    let late = std::net::UdpSocket::bind(loopback()).unwrap();
    let at = late.local_addr().unwrap();
    let other_data = MeshSettings { data_dir: dir.path().join("b2"), ..settings(dir.path(), "b", &[at]) };
    let second = start_with(dir.path(), other_data).await.unwrap();
    assert!(!second.mesh.joined() && second.mesh.fault().is_none());

    drop(late);
    let seed = MeshSettings { bind: at, ..settings(dir.path(), "d", &[a.mesh.addr()]) };
    let _seed = start_with(dir.path(), seed).await.unwrap();
    tokio::time::timeout(TIMEOUT, second.mesh.ended()).await.expect("the newer process should exit");
    let fault = second.mesh.fault().expect("the newer process should report why it exited").to_owned();
    assert!(fault.contains("b is already a mesh member") && fault.contains(&b.mesh.addr().to_string()), "{fault}");
    assert!(b.mesh.fault().is_none());
    until("a knows the first process as b", || {
        let incarnation = b.mesh.generation();
        a.knows().contains(&(name("b"), incarnation))
    })
    .await;
    let reply = a.mesh.call_lease(&name("b"), LeaseCall::Release("a.1.1".parse().unwrap()), TIMEOUT).await;
    assert_eq!(reply, Some(LeaseCallReply::Changed(true)), "calls still reach the first process");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_restarted_at_its_address_is_not_taken_for_a_duplicate() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let (addr, before) = (c.mesh.addr(), c.mesh.generation());
    // It exits without leaving, so the others still list it as a member.
    drop(c);
    let again = MeshSettings { bind: addr, ..settings(dir.path(), "c", &[a.mesh.addr()]) };
    let mut started = start_with(dir.path(), again.clone()).await;
    for _ in 0..200 {
        if !matches!(started, Err(MeshStartError::Net(_))) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        started = start_with(dir.path(), again.clone()).await;
    }
    let c = started.unwrap();
    assert!(c.mesh.generation() > before);
    let later = (name("c"), c.mesh.generation());
    until("every node knows the new incarnation", || [&a, &b].iter().all(|node| node.knows().contains(&later))).await;
    let reply = a.mesh.call_lease(&name("c"), LeaseCall::Release("a.1.1".parse().unwrap()), TIMEOUT).await;
    assert_eq!(reply, Some(LeaseCallReply::Changed(true)));
    assert_eq!(c.mesh.fault(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_node_rejoins_with_a_higher_generation_even_without_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let before = c.mesh.generation();
    drop(c);
    std::fs::remove_dir_all(dir.path().join("c")).unwrap();
    let c = start(dir.path(), "c", &[b.mesh.addr()]).await;
    assert!(c.mesh.generation() > before);
    let later = (name("c"), c.mesh.generation());
    until("every node knows the new incarnation", || [&a, &b].iter().all(|node| node.knows().contains(&later))).await;
    let gone = MeshEvent::Gone { node: name("c"), generation: before };
    assert!(a.events().contains(&gone) && b.events().contains(&gone));
    let reply = a.mesh.call_lease(&name("c"), LeaseCall::Release("a.1.1".parse().unwrap()), TIMEOUT).await;
    assert_eq!(reply, Some(LeaseCallReply::Changed(true)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_changes_address_keeps_its_incarnation_and_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = [start(dir.path(), "a", &[]).await, start(dir.path(), "b", &[]).await];
    let everywhere = MeshSettings {
        bind: SocketAddr::from(([0, 0, 0, 0], 0)),
        advertise: Some(loopback()),
        ..settings(dir.path(), "c", &[a.mesh.addr(), b.mesh.addr()])
    };
    let c = start_with(dir.path(), everywhere).await.unwrap();
    let incarnation = (name("c"), c.mesh.generation());
    until("a and b know c", || [&a, &b].iter().all(|node| node.knows().contains(&incarnation))).await;
    c.mesh.set_addr(SocketAddr::from(([127, 0, 0, 2], 0)));
    let moved = SocketAddr::from(([127, 0, 0, 2], c.mesh.addr().port()));
    assert_eq!(c.mesh.addr(), moved);
    let d = start(dir.path(), "d", &[a.mesh.addr()]).await;
    for node in [&a, &b, &d] {
        let found = async {
            let there = |members: Vec<seam_types::api::MemberLine>| {
                members.iter().any(|member| member.node == name("c") && member.mesh_addr == moved.to_string())
            };
            while !there(node.mesh.members().await) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, found).await.expect("every node should learn c's new address");
    }
    c.mesh.publish_load(load(5));
    until("every node receives c's load", || [&a, &b, &d].iter().all(|node| node.load_of("c") == Some(load(5)))).await;
    assert_eq!(c.mesh.generation(), incarnation.1);
    let gone = |event: &MeshEvent| matches!(event, MeshEvent::Gone { node, .. } if *node == name("c"));
    assert!(
        ![&a, &b, &d].iter().any(|node| node.events().iter().any(gone)),
        "c must not be reported as gone, which would void its leases"
    );
}

#[tokio::test]
async fn bad_mesh_addresses_are_refused_and_a_node_can_be_its_own_seed() {
    let dir = tempfile::tempdir().unwrap();
    let everywhere = MeshSettings { bind: SocketAddr::from(([0, 0, 0, 0], 0)), ..settings(dir.path(), "a", &[]) };
    let error = start_with(dir.path(), everywhere.clone()).await.err().unwrap();
    assert!(error.to_string().starts_with("mesh.advertise: missing"), "{error}");
    for advertise in ["0.0.0.0:7981", "[::]:7981"] {
        let nowhere = MeshSettings { advertise: Some(advertise.parse().unwrap()), ..settings(dir.path(), "a", &[]) };
        let error = start_with(dir.path(), nowhere).await.err().unwrap().to_string();
        assert!(error.starts_with(&format!("mesh.advertise: found {advertise}, allowed a concrete")), "{error}");
    }
    let bad = MeshSettings { seeds: vec!["[::1".to_owned()], ..settings(dir.path(), "a", &[]) };
    let error = start_with(dir.path(), bad).await.err().unwrap().to_string();
    assert!(error.starts_with("mesh.seeds[0]: found \"[::1\", allowed HOST"), "{error}");

    let port = std::net::UdpSocket::bind(loopback()).unwrap().local_addr().unwrap().port();
    let seeds = vec![format!("127.0.0.1:{port}")];
    let bind = SocketAddr::from(([0, 0, 0, 0], port));
    let itself = MeshSettings { bind, seeds, advertise: Some(SocketAddr::from(([10, 1, 1, 1], 0))), ..everywhere };
    let node = start_with(dir.path(), itself).await.unwrap();
    assert_eq!(node.mesh.addr(), SocketAddr::from(([10, 1, 1, 1], port)));
    assert!(node.mesh.joined());
    node.mesh.leave().await;
}
