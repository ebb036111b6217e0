use serde_json::{Value, json};

use super::*;

fn config() -> DiscoveryConfig {
    toml::from_str("port = 8000\nrack_label = 'rack'\nselector = 'app=llm'\nprefill_selector = 'app=llm,role=prefill'")
        .unwrap()
}

fn pod(name: &str, ip: &str) -> Value {
    json!({
        "metadata": {"name": name, "uid": name, "resourceVersion": "1", "labels": {"app": "llm"}},
        "status": {"phase": "Running", "podIP": ip, "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

/// Sets a field of `metadata` or `status`.
fn with(mut pod: Value, path: &str, value: Value) -> Value {
    let (section, field) = path.split_once('.').unwrap();
    pod[section][field] = value;
    pod
}

fn unready(pod: Value) -> Value {
    with(
        pod,
        "status.conditions",
        json!([{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "False"}]),
    )
}

fn apply(pods: &mut Pods, kind: &str, pod: &Value) -> bool {
    pods.apply(&config(), serde_json::from_value(json!({"type": kind, "object": pod})).unwrap())
}

fn pods(objects: &[Value]) -> Pods {
    let mut pods = Pods::default();
    objects.iter().for_each(|pod| _ = apply(&mut pods, "ADDED", pod));
    pods
}

fn ready(pods: &Pods) -> Vec<String> {
    let line = |it: &PodEngine| format!("{} {} {} {:?}", it.name, it.role, it.socket, it.bootstrap_port);
    pods.ready().into_values().map(line).collect()
}

#[test]
fn only_ready_selected_pods_with_an_address_are_engines() {
    let pods = pods(&[
        pod("v4", "10.0.0.1"),
        with(pod("v6", "fd00::2"), "metadata.labels", json!({"app": "llm", "role": "prefill"})),
        unready(pod("loading", "10.0.0.3")),
        with(pod("stopping", "10.0.0.4"), "metadata.deletionTimestamp", "2026-01-01T00:00:00Z".into()),
        with(pod("evicted", "10.0.0.5"), "status.phase", "Failed".into()),
        with(pod("other", "10.0.0.6"), "metadata.labels", json!({"app": "web"})),
        pod("unscheduled", ""),
    ]);
    assert_eq!(ready(&pods), ["v4 both 10.0.0.1:8000 None", "v6 prefill [fd00::2]:8000 None"]);
    let unready = Vec::from_iter(pods.unready(&pods.ready()).iter().map(ToString::to_string));
    assert_eq!(unready, ["10.0.0.3:8000", "10.0.0.4:8000"]);
    assert_eq!(PodState::ALL.map(|state| pods.count(EngineRole::Both, state)), [1, 2, 1]);
    assert_eq!(pods.notes(&config(), "ns"), [""; 0]);
}

#[test]
fn annotations_name_the_ports() {
    let cases: [(Value, &[&str], &str); 6] = [
        (json!({"vllm.ai/bootstrap-port": "9"}), &["p 8000 Some(9)"], ""),
        (json!({WORKER_PORTS: "1, 2,1", BOOTSTRAP_PORTS[0]: "9"}), &["p-1 1 Some(9)", "p-2 2 Some(9)"], ""),
        (json!({WORKER_PORTS: "2,1", BOOTSTRAP_PORTS[0]: "8,9"}), &["p-1 1 Some(9)", "p-2 2 Some(8)"], ""),
        (json!({WORKER_PORTS: "1", BOOTSTRAP_PORTS[0]: "8,9"}), &["p 1 None"], "pod p has 2 ports in sglang.ai"),
        (json!({WORKER_PORTS: "1,http"}), &["p 8000 None"], "pod p has an invalid smg.ai/worker-ports"),
        (json!({BOOTSTRAP_PORTS[0]: "0"}), &["p 8000 None"], "pod p has an invalid sglang.ai/bootstrap-port"),
    ];
    for (annotations, engines, note) in cases {
        let prefill = with(pod("p", "10.0.0.1"), "metadata.labels", json!({"app": "llm", "role": "prefill"}));
        let pods = pods(&[with(prefill, "metadata.annotations", annotations)]);
        assert_eq!(Vec::from_iter(ready(&pods).iter().map(|it| it.replace("prefill 10.0.0.1:", ""))), engines);
        let found = pods.notes(&config(), "ns").into_iter().find(|it| it.starts_with("pod ")).unwrap_or_default();
        assert!(found.starts_with(note) && found.is_empty() == note.is_empty(), "{found}");
    }
}

#[test]
fn a_pod_that_declares_only_another_port_gets_a_warning() {
    let object = with(pod("a", "10.0.0.1"), "spec.containers", json!([{"ports": [{"containerPort": 30000}]}]));
    let config = toml::from_str("selector = 'app=llm'").unwrap();
    let pod = Pod::select(&config, &serde_json::from_value(object).unwrap()).unwrap();
    assert_eq!(pod.engines[0].socket.port(), 80);
    assert!(pod.problem.unwrap().contains("declares port 30000"));
}

#[test]
fn selectors_without_ready_pods_get_a_warning() {
    let expected = [
        "no pod in the namespace ns matches --prefill-selector app=llm,role=prefill; compare with \
         `kubectl -n ns get pods --show-labels`",
        "no pod that matches --selector app=llm is ready; see `kubectl -n ns get pods -l app=llm`",
    ];
    assert_eq!(pods(&[unready(pod("a", "10.0.0.1"))]).notes(&config(), "ns"), expected);
}

#[test]
fn every_event_advances_the_version_but_only_some_are_changes() {
    let mut pods = Pods::default();
    let a = pod("a", "10.0.0.1");
    let relabelled = with(a.clone(), "metadata.labels", json!({"app": "debug"}));
    for (version, (kind, object, is_change, engines)) in [
        ("ADDED", a.clone(), true, 1),
        ("MODIFIED", with(a.clone(), "metadata.annotations", json!({"note": "x"})), false, 1),
        ("BOOKMARK", json!({}), false, 1),
        ("MODIFIED", relabelled.clone(), true, 0),
        ("DELETED", relabelled, false, 0),
        ("ADDED", a.clone(), true, 1),
        ("DELETED", a, true, 0),
    ]
    .into_iter()
    .enumerate()
    {
        let object = with(object, "metadata.resourceVersion", version.to_string().into());
        assert_eq!((apply(&mut pods, kind, &object), pods.ready().len()), (is_change, engines), "{version}");
        assert_eq!(pods.resource_version(), version.to_string());
    }
}

#[test]
fn an_engine_is_gone_when_its_pod_restarts_or_loses_its_address() {
    let a = with(pod("a", "10.0.0.1"), "metadata.creationTimestamp", "2026-01-02T00:00:00Z".into());
    let created = |name, time: &str| with(pod(name, "10.0.0.1"), "metadata.creationTimestamp", time.into());
    for (later, is_gone) in [
        (vec![unready(a.clone())], false),
        (vec![a.clone(), created("older", "2026-01-01T00:00:00Z")], false),
        (vec![a.clone(), created("0-newer", "2026-01-03T00:00:00Z")], true),
        (vec![with(a.clone(), "metadata.uid", "recreated".into())], true),
        (vec![with(a.clone(), "status.containerStatuses", json!([{"restartCount": 1}]))], true),
        (vec![], true),
    ] {
        let mut served = Served::default();
        let before = pods(std::slice::from_ref(&a));
        let after = pods(&later);
        assert_eq!(served.update(&before, &before.ready()), []);
        assert_eq!(served.update(&after, &after.ready()).len(), usize::from(is_gone), "{later:?}");
        assert_eq!(served.update(&after, &after.ready()), []);
        assert_eq!(served.into_sockets().len(), later.len().min(1));
    }
}

#[test]
fn pods_beyond_the_limit_are_counted() {
    let mut pods = pods(&Vec::from_iter((0..MAX_PODS + 2).map(|number| pod(&number.to_string(), ""))));
    assert_eq!((pods.by_name.len(), pods.take_overflow()), (MAX_PODS, 2));
    assert!(apply(&mut pods, "MODIFIED", &pod("0", "10.0.0.1")));
    assert_eq!((pods.ready().len(), pods.take_overflow()), (1, 0));
}

#[test]
fn each_role_has_its_own_ports() {
    let keys =
        "port = 1\ndecode_port = '8200-8201'\nprefill_selector = 'role=prefill'\ndecode_selector = 'role!=prefill'";
    let ports = |role: &str| {
        let object = with(pod("a", "10.0.0.1"), "metadata.labels", json!({"role": role}));
        let pod = Pod::select(&toml::from_str(keys).unwrap(), &serde_json::from_value(object).unwrap()).unwrap();
        Vec::from_iter(pod.engines.iter().map(|engine| engine.socket.port()))
    };
    assert_eq!((ports("prefill"), ports("decode")), (vec![1], vec![8200, 8201]));
}

#[test]
fn only_a_restart_of_the_engines_container_makes_a_new_engine() {
    let gpu = json!({"name": "vllm", "resources": {"limits": {"cpu": "8", "nvidia.com/gpu": "8"}}});
    let with_port = |name| json!({"name": name, "ports": [{"containerPort": 8000}]});
    for (containers, restarts) in [
        (json!([gpu, with_port("other")]), 1),
        (json!([with_port("vllm"), {"name": "other", "resources": {"limits": {"rdma/ib": "1"}}}]), 1),
        (json!([{"name": "vllm"}, {"name": "other"}]), 11),
    ] {
        let statuses = json!([{"name": "vllm", "restartCount": 1}, {"name": "other", "restartCount": 10}]);
        let object =
            with(with(pod("a", "10.0.0.1"), "spec.containers", containers), "status.containerStatuses", statuses);
        assert_eq!(pods(&[object]).ready().into_values().next().unwrap().restarts, restarts);
    }
}

#[test]
fn a_new_rack_label_does_not_make_a_new_engine() {
    let mut pods = Pods::default();
    let mut served = Served::default();
    for label in ["", "r1", "r2"] {
        let labelled = with(pod("p", "10.0.0.1"), "metadata.labels", json!({"app": "llm", "rack": label}));
        assert!(apply(&mut pods, "MODIFIED", &labelled));
        let ready = pods.ready();
        assert_eq!(pods.rack_of(ready.values().next().unwrap()), Rack::new(label).ok());
        assert!(served.update(&pods, &ready).is_empty());
    }
}
