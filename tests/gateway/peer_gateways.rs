//! Several gateways sharing what they know of prefix caches and drains.

use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Leg};
use crate::mesh::{Host, Mesh, NO_CHECKS_TOML, PLAIN, end, plain};
use crate::repair::seamctl;
use crate::support::common::until;
use crate::support::http::get;

/// Sends a prompt. Returns whether the gateway expected a cache hit, and the prefill engine that it chose.
async fn send(gateway: &Host, number: usize) -> (bool, String) {
    let attempt = gateway.record(&gateway.ask(PLAIN, &plain(number)).await).await.tries.remove(0);
    (!attempt.prefill_why.contains(", 0 of "), attempt.prefill.unwrap().to_string())
}

/// Waits until the gateway routes one of these prompts, all new to it, to the engine that has it cached.
async fn knows_one_of(gateway: &Host, mut prompts: impl Iterator<Item = (usize, String)>) {
    until("a gateway knows what another one sent", async || {
        let (number, host) = prompts.next().expect("the gateway learned of none of the cached prompts");
        let (is_cached, chosen) = send(gateway, number).await;
        assert!(!is_cached || chosen == host);
        is_cached
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_prefixes_are_shared_with_current_and_later_gateways() {
    let mut mesh = Mesh::new();
    let hosts = [mesh.host("p0", "prefill").await, mesh.host("p1", "prefill").await, mesh.host("d0", "decode").await];
    // A gateway with a journal keys its hashes, each with a key of its own.
    // A gateway that joins may wait a whole period for another's output checks.
    let journal =
        |name: &str| format!("{NO_CHECKS_TOML}[journal]\ndir = {:?}", mesh.dir.path().join(format!("journal-{name}")));
    let (first_journal, third_journal) = (journal("g0"), journal("g2"));
    let (first, second) =
        (mesh.gateway_with("g0", &first_journal).await, mesh.gateway_with("g1", NO_CHECKS_TOML).await);
    tokio::join!(first.knows(3), second.knows(3));
    let mut sent = Vec::new();
    // Each poll of `knows_one_of` uses up one prompt.
    for number in 0..250 {
        sent.push((number, send(&first, number).await.1));
    }
    let mut sent = sent.into_iter().rev();
    knows_one_of(&second, &mut sent).await;
    second.ends().await;
    let third = mesh.gateway_with("g2", &third_journal).await;
    third.knows(3).await;
    knows_one_of(&third, &mut sent).await;
    end(hosts.into_iter().chain([first, third])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_gateway_holds_its_requests_until_a_slow_peer_has_told_it_of_a_drain() {
    let dir = tempfile::tempdir().unwrap();
    let mocks = Engines::default();
    let [drained, other] = [(); 2].map(|()| mocks.start(aggregated()));
    let secret = dir.path().join("secret");
    let generated = std::process::Command::new(env!("CARGO_BIN_EXE_seamctl")).arg("secret").output().unwrap();
    std::fs::write(&secret, generated.stdout).unwrap();
    let start = async |name: &str, more: &[&str]| {
        let own = [format!("node.name={name}"), format!("tls.secret_file={}", secret.display())];
        let settings = [&[&*own[0], &own[1], "gateway.policy=round_robin"], more].concat();
        Host::pool_with(&[&drained.url(), &other.url()], &settings).await
    };
    let data_dir = format!("node.data_dir={}", dir.path().join("data").display());
    let peer = start("g0", &["mesh.bind=127.0.0.1:0", &data_dir]).await;
    let name = peer.engines().await.into_iter().find(|it| it.url == drained.url()).unwrap().name;
    seamctl(&peer, &format!("drain {name} --for 1h")).await;
    peer.ends().await;

    // The seed's port is open, but nothing responds there yet.
    let silent_seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent_seed.local_addr().unwrap();
    let seeds = format!("mesh.seeds=['{seed}']");
    let bind = format!("mesh.bind={seed}");
    let gateway = start("g1", &["mesh.bind=127.0.0.1:0", &seeds]).await;
    let readiness = get(&gateway.url(), "/readiness").await.unwrap();
    assert!(readiness.status == 503 && readiness.text().contains("waits for the drains"), "{}", readiness.text());
    assert_eq!(gateway.ask_with(&[("x-seam-deadline-ms", "20")], &plain(0)).await.status, 504);
    assert_eq!(gateway.ask_with(&[("x-llm-d-inference-ttl", "20ms")], &plain(0)).await.status, 429);
    let bodies = [plain(1), plain(2)];
    let (.., peer) = tokio::join!(serves(&gateway, &bodies[0]), serves(&gateway, &bodies[1]), async {
        drop(silent_seed);
        start("g0", &[&bind, &data_dir]).await
    });
    assert_eq!([&drained, &other].map(|engine| engine.legs(Leg::Aggregated)), [0, 2]);
    end([gateway, peer]).await;
}
