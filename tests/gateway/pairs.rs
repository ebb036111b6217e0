//! Engine pairing, and the KV transfer samples that engines report.

use seam_cores::policy::record::DecisionRecord;
use seam_types::api::{SampleVerdict, Status};
use serde_json::{Value, json};

use crate::engines::{Leg, Options, Role, expected_text, options};
use crate::mesh::{Mesh, PLAIN, end, plain};
use crate::support::common::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn during_an_upgrade_only_compatible_engines_are_paired() {
    let (mut mesh, mut hosts) = (Mesh::new(), Vec::new());
    for (name, role, version, block_tokens, facts) in [
        ("old-p", "prefill", "0.32.0", 16, "revision = 'a'"),
        ("old-d", "decode", "0.32.1", 16, "version = '0.32.0'"),
        ("new-p", "prefill", "0.35.0", 16, "revision = 'a'"),
        ("new-d", "decode", "0.35.0", 16, "revision = 'a'"),
        ("blocks", "prefill", "0.35.0", 32, ""),
        ("weights", "decode", "0.35.0", 16, "revision = 'b'"),
    ] {
        let version = Some(version.to_owned());
        let engine = mesh.engines.start(Options { version, block_tokens, ..options() });
        hosts.push(mesh.beside(name, role, engine, &format!("facts = {{{facts}}}")).await);
    }
    let gateway = mesh.gateway().await;
    gateway.knows(6).await;
    let mut number = 0;
    until("the old and the new decode engine have each served several requests", async || {
        number += 1;
        for attempt in gateway.record(&gateway.ask(PLAIN, &plain(number)).await).await.tries {
            if let (Some(prefill), Some(decode)) = (attempt.prefill, attempt.decode) {
                assert_eq!(prefill.as_str()[..3], decode.as_str()[..3]);
            }
        }
        [1, 3].iter().all(|&at| hosts[at].engine().legs(Leg::Decode) >= 8)
    })
    .await;
    assert_eq!(hosts[4].engine().legs(Leg::Prefill), 0);
    let notes = gateway.client.get::<Status>("/v1/status").await.unwrap().notes.join("\n");
    assert!(
        notes.contains("blocks gets no split requests, as it has no compatible partner")
            && notes.contains(r#"block_size "32" and "16""#),
        "{notes}"
    );
    end(hosts.into_iter().chain([gateway])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_connectors_get_nixl_legs_and_shared_cache_connectors_get_plain_legs() {
    for (connector, names_kv) in [("NixlPushConnector", true), ("LMCacheConnectorV1", false)] {
        let (mut mesh, mut hosts) = (Mesh::new(), Vec::new());
        for role in ["prefill", "decode"] {
            let engine_role = if names_kv { Role::Decode } else { Role::Both };
            let engine = mesh.engines.start(Options { role: engine_role, ..options() });
            hosts.push(mesh.beside(role, role, engine, &format!("connector = {connector:?}")).await);
        }
        let gateway = mesh.gateway_with("g0", "local = false").await;
        until("a request is served", async || {
            gateway.ask(PLAIN, &plain(0)).await.choice(0) == expected_text(&plain(0))
        })
        .await;
        let mut transfer_ids = Vec::new();
        for (host, tokens) in hosts.iter().zip([1, 6]) {
            let mut legs = host.engine().newest().into_iter().map(|seen| seen.json());
            let leg = legs.find(|leg| leg["max_tokens"] == tokens).unwrap();
            assert_eq!(leg.get("kv_transfer_params").is_some(), names_kv);
            transfer_ids.push(leg["kv_transfer_params"]["transfer_id"].clone());
        }
        assert_eq!((transfer_ids[0].is_string(), &transfer_ids[0]), (names_kv, &transfer_ids[1]));
        end(hosts.into_iter().chain([gateway])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetches_that_an_engine_reports_count_against_the_path_from_their_source() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host_with("p0", "prefill", options(), "[probe]\nbulk = \"0B\"\n").await;
    let d0 = mesh.host("d0", "decode").await;
    let pulls = async |source: &str, ms: f64, count| {
        let pull = json!({"source": source, "destination": "d0", "duration_ms": ms, "bytes": 1 << 30, "outcome": "ok"});
        let verdicts: Vec<SampleVerdict> =
            d0.client.post("/v1/samples", &Value::from(vec![pull; count])).await.unwrap();
        verdicts.iter().all(|verdict| verdict.accepted)
    };
    let ratio = async || {
        let dry_run = json!({"workload": "batch", "kv_bytes": 1, "dry_run": true});
        let record: DecisionRecord = p0.client.post("/v1/route", &dry_run).await.unwrap();
        record.candidates.first()?.health.bandwidth_ratio
    };
    until("a tenth of the line rate is the path's baseline", async || {
        pulls("p0", 900.0, 12).await && ratio().await == Some(1.0)
    })
    .await;
    assert!(pulls("p0", 9_000.0, 3).await && !pulls("nobody", 900.0, 1).await && !pulls("p0", -1.0, 1).await);
    until("the path is slow", async || ratio().await.is_some_and(|ratio| ratio <= 0.2)).await;
    end([p0, d0]).await;
}
