use seam_config::Config;
use seam_cores::health::PathReport;
use seam_cores::policy::forecast::{Forecast, PathEstimate};
use seam_cores::policy::limits::Limits;
use seam_cores::policy::{self, Policy};
use seam_journal::{Part, Said};
use seam_lab::replay::journal::{History, Verifier, What};
use seam_lab::replay::retrial::{self, Retrial};
use seam_types::model::{BackendKind, LoadRecord, NodeRecord, PathHealth, PathState, RailRecord, Role};

use super::*;
use crate::settings;

fn rail() -> RailRecord {
    let name = "r0".parse().unwrap();
    let group = "g".parse().unwrap();
    RailRecord { name, group, backend: BackendKind::Mock, address: "127.0.0.1:1".to_owned(), bandwidth_gbps: 100.0 }
}

/// The inputs that announce a healthy, idle decode host.
fn decode_host(name: &str) -> [policy::Input; 3] {
    let node: NodeName = name.parse().unwrap();
    let record = NodeRecord {
        node: node.clone(),
        roles: vec![Role::Decode],
        pool: Some("a".parse().unwrap()),
        model: None,
        compat: None,
        risk_group: None,
        rails: vec![rail()],
        certificate: Vec::new(),
    };
    let load = LoadRecord {
        revision: 1,
        active_sessions: 0,
        max_sessions: 64,
        soft_fraction: 0.75,
        kv_bytes_free: 500,
        inbound_bytes: 0,
        token_time_ms: None,
        draining: false,
    };
    let health = PathHealth { state: PathState::Healthy, sample_count: 10, ..PathHealth::UNKNOWN };
    let path = format!("p0>{name}/r0/mock").parse().unwrap();
    [
        policy::Input::Peer { generation: 1, record: Arc::new(record) },
        policy::Input::Load { node, generation: 1, record: load },
        policy::Input::Report(PathReport { path, version: 1, age_ms: 0, health }),
    ]
}

#[test]
fn decisions_by_the_gateways_costs_are_replayed_exactly() {
    let fixture = Fixture::new(|_| {});
    let config = Config::from_toml("node = {name = 'p0', roles = ['router']}\ntls.dev = true", "p0").unwrap();
    let mut core = Policy::new(GENERATION, settings::own(&config, &[rail()]), settings::policy(&config));
    let mut tape = fixture.journal.tape::<Policy>();
    let mut step = |input: policy::Input| {
        let mut out = Vec::new();
        let turn = Turn::begin(&mut tape, &core, Now::default(), &input);
        core.step(Now::default(), input, &mut out);
        turn.end(&out);
        out
    };
    ["d0", "d1"].into_iter().flat_map(decode_host).for_each(|input| drop(step(input)));
    let estimate = |cost_ms| PathEstimate { cost_ms: Some(cost_ms), ..PathEstimate::default() };
    let hosts = vec![("d0".parse().unwrap(), estimate(80)), ("d1".parse().unwrap(), estimate(50))];
    let (class, Limits { transfer_sla_ms, .. }) = Limits::builtin("interactive").unwrap();
    let request = serde_json::from_str(r#"{"workload": "interactive", "kv_bytes": 1}"#).unwrap();
    let input = policy::Input::Serve {
        key: 1,
        request_id: "r1".parse().unwrap(),
        request,
        traceparent: None,
        forecast: Some(Arc::new(Forecast { workload: class.into(), transfer_sla_ms, hosts, preferred: None })),
    };
    let out = step(input.clone());
    let [policy::Output::Ask { node: host, ask, .. }] = &out[..] else { panic!("{out:?}") };
    let id = seam_types::model::LeaseId { node: host.clone(), generation: 1, number: 1 };
    let lease = seam_types::model::Lease { id, kv_bytes: 1, extents: Vec::new(), ttl_ms: 1_000 };
    let quote = seam_types::model::Quote {
        revision: 2,
        active_sessions: 1,
        max_sessions: 64,
        kv_bytes_free: 499,
        inbound_bytes: 1,
        token_time_ms: None,
    };
    step(policy::Input::LeaseAnswer { ask: ask.ask, reply: seam_types::model::LeaseReply::Granted { lease, quote } });
    drop(tape);
    let folder = fixture.folder();
    let _kept = fixture.close();

    let history = History::open(&[folder]).unwrap();
    let items = || history.lives()[0].items();
    assert!(items().any(|item| match item.what {
        What::Entry(Entry::Turn(turn)) => matches!(turn.input, seam_journal::Input::Policy(read) if read == input),
        _ => false,
    }));
    let is_decided =
        |what: What| matches!(what, What::Entry(Entry::Turn(turn)) if matches!(turn.said[..], [Said::Decided(_)]));
    assert!(items().any(|item| is_decided(item.what)));

    let mut verifier = Verifier::new(node(), GENERATION);
    items().for_each(|item| verifier.take(item));
    let report = verifier.finish();
    let policy = report.cores.iter().find(|core| core.part == Part::Policy).unwrap();
    assert_eq!((policy.verified, policy.differences), (8, 0), "{:?}", policy.first_difference);

    let settings = retrial::Settings {
        rules: retrial::Rules::default(),
        policies: Vec::new(),
        rivals_see: seam_sim::baselines::Choosable::AdmissibleOnly,
        seed: 0,
        explain: Some("r1".parse().unwrap()),
        import: None,
    };
    let mut retrial = Retrial::new(settings).unwrap();
    retrial.next_life();
    items().for_each(|item| retrial.take(item));
    let (_, explained) = retrial.finish().unwrap();
    assert!(policy::explain::explain(&explained[0].seam).contains("gateway cost 80 ms > 50 ms"));
}
