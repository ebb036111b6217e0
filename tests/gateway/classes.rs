//! Request classification, and the effect of the class when engines are at capacity.

use seam_router::EngineRole::{Decode, Prefill};
use seam_types::api::Status;
use serde_json::json;

use crate::direct::aggregated;
use crate::engines::{Engines, Leg, Options, options};
use crate::mesh::{Host, Mesh, chat, end, plain, with};
use crate::support::common::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn class_comes_from_header_key_model_or_route_and_sets_the_engine_priority() {
    let mut mesh = Mesh::new();
    let keys = mesh.dir.path().join("keys");
    std::fs::write(&keys, "web the-long-key-of-web\nnightly the-long-key-of-nightly\n").unwrap();
    let options = Options { models: vec!["tiny".to_owned(), "judge".to_owned()], ..options() };
    let p0 = mesh.host_with("p0", "prefill", options.clone(), "").await;
    let engine = mesh.engines.start(options);
    let d0 = mesh.beside("d0", "decode", engine, "priority = true").await;
    let rules = r#"classes = [{model = "judge", workload = "release"}, {client = "nightly", workload = "batch"},
        {route = "/v1/chat/completions", workload = "strict-online"}]"#;
    let gateway = mesh.gateway_with("g0", &format!("token_file = {keys:?}\n{rules}")).await;
    gateway.knows(2).await;
    let judge = with(plain(0), &json!({"model": "judge"}));
    for (client, named, body, class, priority) in [
        ("web", None, with(plain(0), &json!({"priority": 0})), "interactive", 30),
        ("web", None, judge.clone(), "release", 5),
        ("web", None, chat(0), "strict-online", 18),
        ("web", Some("batch"), chat(0), "batch", 80),
        ("nightly", None, judge, "batch", 80),
        ("nightly", Some("release"), plain(0), "batch", 80),
    ] {
        let key = format!("the-long-key-of-{client}");
        let headers: Vec<_> =
            named.map(|named| ("x-seam-workload", named)).into_iter().chain([("x-api-key", &*key)]).collect();
        let reply = gateway.ask_with(&headers, &body).await;
        assert_eq!((reply.status, gateway.record(&reply).await.workload.as_str()), (200, class));
        assert_eq!(d0.engine().newest().pop().unwrap().json()["priority"], priority);
        assert_eq!(
            p0.engine().newest().pop().unwrap().json()["priority"],
            body["priority"],
            "the prefill engine gets the client's priority unchanged"
        );
    }
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_queues_at_the_reserve_until_its_deadline_while_interactive_is_served() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host("p0", "prefill").await;
    let engine = mesh.engines.start(options());
    engine.set_faults(|faults| faults.extra_running = 8);
    let d0 = mesh.beside("d0", "decode", engine, "[decode]\nmax_sessions = 10\n").await;
    let (gateway, hasty) = (mesh.gateway().await, mesh.gateway_with("g1", "wait = \"0s\"").await);
    tokio::join!(gateway.knows(2), hasty.knows(2));
    let (batch, body) = ([("x-seam-workload", "batch")], plain(0));
    until("batch requests get a 503 with Retry-After", async || {
        let reply = hasty.ask_with(&batch, &body).await;
        reply.status == 503 && reply.headers.contains_key("retry-after") && reply.text().contains("gateway.reserve")
    })
    .await;
    let (waited, ()) = tokio::join!(gateway.ask_with(&batch, &body), async {
        gateway.shows("seam_gateway_requests{state=\"waiting\"} 1").await;
        let computed = p0.engine().legs(Leg::Prefill);
        for (deadline, status) in [("50", 504), ("0", 504), ("soon", 400), ("-1", 400), ("1798175926000", 400)] {
            let reply = gateway.ask_with(&[batch[0], ("x-seam-deadline-ms", deadline)], &body).await;
            assert!(reply.status == status && reply.text().contains("x-seam-deadline-ms: "), "{}", reply.text());
        }
        assert_eq!(p0.engine().legs(Leg::Prefill), computed, "no prefill leg was started");
        assert_eq!(gateway.ask_with(&[("x-seam-deadline-ms", "600000")], &body).await.status, 200);
        d0.engine().set_faults(|faults| faults.extra_running = 0);
    });
    assert_eq!(waited.status, 200);
    end([gateway, hasty, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_class_that_only_the_gateway_defines_is_split_and_recorded_with_and_without_agents() {
    let class = "name = 'own', criticality = 0.3, latency_sla = '1s', transfer_sla = '3s', jitter_tolerance = 1.0";
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let beside_agents = mesh.gateway_with("g0", &format!("[[policy.workloads]]\n{}", class.replace(", ", "\n"))).await;
    beside_agents.knows(2).await;
    let [prefill, decode] = [(); 2].map(|()| mesh.engines.start(options()));
    let alone =
        Host::direct(&[(&prefill, Prefill), (&decode, Decode)], &[&format!("policy.workloads=[{{{class}}}]")]).await;
    let schema = serde_json::from_str(include_str!("../../docs/decision.schema.json")).unwrap();
    let (schema, mut number) = (jsonschema::draft202012::new(&schema).unwrap(), 0);
    for (gateway, has_lease) in [(&beside_agents, true), (&alone, false)] {
        // A request goes on without an agent that is slow.
        until("the expected member has decided", async || {
            number += 1;
            let reply = gateway.ask_with(&[("x-seam-workload", "own")], &plain(number)).await;
            let request = gateway.record(&reply).await;
            let [attempt] = &request.tries[..] else { panic!("{request:?}") };
            let found = gateway.found(&request.request_id).await.decisions;
            let Some(record) = found.iter().find(|it| Some(&it.id) == attempt.decision.as_ref()) else { return false };
            assert_eq!((record.workload.name.as_str(), record.transfer_sla_ms), ("own", Some(3_000.0)));
            assert_eq!(record.workload.latency_sla_ms, 1_000.0);
            assert!(attempt.prefill.is_some() && schema.is_valid(&json!(record)), "{record:?}");
            record.lease.is_some() == has_lease
        })
        .await;
    }
    end([alone, beside_agents, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objectives_and_tenants_select_classes_and_whatever_has_no_effect_is_a_finding() {
    let engine = Engines::default().start(aggregated());
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, "proxy the-long-key-of-proxy").unwrap();
    let rules = "gateway.classes=[{client='proxy/free', workload='batch'}, {client='gone', workload='batch'}]";
    let token_file = format!("gateway.token_file={}", keys.path().display());
    let settings = [rules, &token_file, "gateway.tenant_header=x-tenant", "nics.kv=['eth0']"];
    let gateway = Host::pool_with(&[&engine.url()], &settings).await;
    let objective = "x-llm-d-inference-objective";
    let old_objective = "x-gateway-inference-objective";
    for (headers, class) in [
        (vec![(objective, "release")], "release"),
        (vec![(old_objective, "batch")], "batch"),
        (vec![(old_objective, "batch"), (objective, "release")], "release"),
        (vec![(objective, "release"), ("x-seam-workload", "batch")], "batch"),
        (vec![(objective, "gold"), ("x-llm-d-inference-ttl", "soon")], "interactive"),
        (vec![("x-tenant", "paid")], "interactive"),
        (vec![("x-tenant", "free")], "batch"),
        (vec![("x-tenant", "free"), (objective, "release")], "batch"),
    ] {
        let headers = [&headers[..], &[("x-api-key", "the-long-key-of-proxy")]].concat();
        let reply = gateway.ask_with(&headers, &plain(0)).await;
        assert_eq!((reply.status, gateway.record(&reply).await.workload.as_str()), (200, class), "{headers:?}");
    }
    let notes = gateway.client.get::<Status>("/v1/status").await.unwrap().notes.concat();
    for words in
        [r#""gold""#, r#""soon""#, "gateway.classes[1] has no effect", "nics.kv (--kv-interface) has no effect"]
    {
        assert!(notes.contains(words) && !notes.contains("gateway.classes[0]"), "{notes}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_leaves_the_queue_after_the_wait_of_its_class_or_its_time_to_live() {
    let engine = Engines::default().start(aggregated());
    let class = "name = 'hasty', criticality = 0.9, latency_sla = '1s', jitter_tolerance = 1.0, wait = '20ms'";
    let settings = [&*format!("policy.workloads=[{{{class}}}]"), "decode.max_sessions=1"];
    let gateway = Host::pool_with(&[&engine.url()], &settings).await;
    engine.set_faults(|faults| faults.extra_running = 1);
    until("the request times out in the queue", async || {
        gateway.ask_with(&[("x-seam-workload", "hasty")], &plain(0)).await.text().contains("engines_full")
    })
    .await;
    let reply = gateway.ask_with(&[("x-llm-d-inference-ttl", "20ms")], &plain(0)).await;
    assert_eq!((reply.status, reply.json()["error"]["code"].as_str()), (429, Some("ttl_expired")));
    assert_eq!(reply.headers["x-llm-d-request-dropped-reason"], "rejected-ttl-expired");
    assert_eq!(reply.headers["x-should-retry"], "false");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seamctl_rejects_a_filter_for_a_class_that_does_not_exist() {
    let gateway = Host::pool(&[]).await;
    for (class, code, words) in [("batch", 0, ""), ("btach", 2, "--class: found btach, allowed one of batch, ")] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_seamctl"));
        command.args(["decisions", "--class", class, "--agent", &format!("http://{}", gateway.agent.api_addr())]);
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(code) && errors.contains(words), "{class}: {errors}");
    }
    gateway.ends().await;
}
