//! Tests what a gateway without agents reports about the KV paths between its engines.

use seam_findings::Paths;
use seam_findings::pairs::Pairs;
use seam_router::EngineRole::{Decode, Prefill};
use seam_types::api::{PathLine, Status};
use serde_json::json;

use crate::engines::{Engines, Leg, expected_text, options};
use crate::mesh::{Host, PLAIN, plain, text, with};
use crate::support::common::until;

/// The sum of the series whose lines begin with `start`.
async fn metric(gateway: &Host, start: &str) -> f64 {
    let text = gateway.client.text("/metrics").await.unwrap();
    let value = |line: &str| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap();
    text.lines().filter(|line| line.starts_with(start)).map(value).sum()
}

async fn names_a_pair(gateway: &Host) -> bool {
    let status: Status = gateway.client.get("/v1/status").await.unwrap();
    status.notes.iter().any(|note| note.contains("KV transfers from"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_pair_is_copied_around_named_and_restored_and_holds_no_kv() {
    let engines = Engines::default();
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &["gateway.local=false"]).await;
    let Pairs { pairs, .. } = gateway.documented("/v1/mesh/pairs", "MeshPairs").await;
    assert_eq!(Vec::from_iter(pairs.iter().map(|pair| pair.health())), [None, None]);
    assert_eq!(gateway.client.get::<Vec<PathLine>>("/v1/paths").await.unwrap(), []);
    assert_eq!(gateway.client.get::<Pairs>("/v1/mesh/pairs?from=p0").await.unwrap_err().status(), Some(400));
    let mut number = 0;
    let mut serve = async || {
        number += 1;
        let body = with(plain(number), &json!({"stream": true}));
        assert_eq!(text(&gateway.ask(PLAIN, &body).await, true), expected_text(&body));
    };

    until("the pair has a past", async || {
        serve().await;
        d0.legs(Leg::Decode) >= 16
    })
    .await;
    d0.set_faults(|faults| _ = faults.slow_fetch_ms.insert(p0.name().to_owned(), 6_000));
    until("the pair is named", async || {
        serve().await;
        names_a_pair(&gateway).await
    })
    .await;
    until("the metrics show the copy, the tests and the path's score", async || {
        metric(&gateway, "seam_gateway_hedges_total").await > 0.0
            && metric(&gateway, "seam_gateway_transfer_tests_total").await > 0.0
            && metric(&gateway, "seam_path_gfs{").await > 0.5
    })
    .await;
    gateway.shows("seam_gateway_engines{state=\"up\"} 3").await;
    let Pairs { pairs, .. } = gateway.documented("/v1/mesh/pairs", "MeshPairs").await;
    assert!(pairs[0].fault.as_ref().unwrap().inadmissible_for.contains(&"interactive".parse().unwrap()), "{pairs:?}");
    let Paths { paths, .. } = gateway.documented("/v1/mesh/paths", "MeshPaths").await;
    assert!(
        paths.iter().any(|it| it.path == pairs[0].path() && it.health.state.is_degraded() && it.since_ms.is_some())
    );
    assert!(gateway.client.get::<Vec<PathLine>>("/v1/paths").await.unwrap()[0].health.state.is_degraded());

    d0.clear_faults();
    until("the pair is restored", async || {
        serve().await;
        !names_a_pair(&gateway).await
    })
    .await;
    until("no KV is held", async || engines.kv().held == 0).await;
    assert_eq!(engines.kv().expired, 0);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_usual_handover_and_the_smallest_visible_stall_are_reported_once_they_are_measured() {
    const GAUGES: [&str; 2] = ["seam_gateway_usual_handover_seconds{", "seam_gateway_least_visible_stall_seconds{"];
    let engines = Engines::default();
    let [p0, d0] = [(); 2].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode)], &["gateway.local=false"]).await;
    let resolutions = async || gateway.documented::<Pairs>("/v1/mesh/pairs", "MeshPairs").await.resolutions;
    assert_eq!(resolutions().await.len(), 0);
    let metrics = gateway.client.text("/metrics").await.unwrap();
    assert!(GAUGES.iter().all(|gauge| !metrics.contains(gauge)), "{metrics}");

    let mut number = 0;
    until("the delays are ranked", async || {
        for _ in 0..16 {
            number += 1;
            gateway.ask(PLAIN, &with(plain(number), &json!({"stream": true}))).await;
        }
        !resolutions().await.is_empty()
    })
    .await;
    until("the gauges show the same figures as the API", async || {
        let (_, resolution) = resolutions().await.pop_first().unwrap();
        let [usual, least_stall] = GAUGES;
        metric(&gateway, usual).await == resolution.usual_ms as f64 / 1e3
            && metric(&gateway, least_stall).await == resolution.least_stall_ms as f64 / 1e3
    })
    .await;
    gateway.ends().await;
}
