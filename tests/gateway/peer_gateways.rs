//! Several gateways sharing what they know of prefix caches.

use crate::mesh::{Host, Mesh, NO_CHECKS_TOML, PLAIN, end, plain};
use crate::support::common::until;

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
