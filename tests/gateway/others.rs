//! Several gateways as one.

use crate::common::until;
use crate::mesh::{Host, Mesh, PLAIN, end, plain};

/// Whether a gateway takes a prompt for cached where it sends it, and where that is.
async fn goes(gateway: &Host, number: usize) -> (bool, String) {
    let this = gateway.record(&gateway.ask(PLAIN, &plain(number)).await).await.tries.remove(0);
    (!this.prefill_why.contains(", 0 of "), this.prefill.unwrap().to_string())
}

/// Waits until a gateway sends one of these prompts, none of which it has had itself, to where it is cached.
async fn knows_one_of(gateway: &Host, mut prompts: impl Iterator<Item = (usize, String)>) {
    until("a gateway knows what another one sent", async || {
        let (number, host) = prompts.next().expect("it has learned of none");
        let (is_cached, went) = goes(gateway, number).await;
        assert!(!is_cached || went == host);
        is_cached
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_gateway_sent_is_known_to_those_beside_it_and_to_one_that_comes_when_it_is_gone() {
    let mut mesh = Mesh::new();
    let hosts = [mesh.host("p0", "prefill").await, mesh.host("p1", "prefill").await, mesh.host("d0", "decode").await];
    let (first, second) = (mesh.gateway().await, mesh.gateway_with("g1", "").await);
    tokio::join!(first.knows(3), second.knows(3));
    let mut sent = Vec::new();
    for number in 0..250 {
        sent.push((number, goes(&first, number).await.1));
    }
    let mut sent = sent.into_iter().rev();
    knows_one_of(&second, &mut sent).await;
    first.ends().await;
    let third = mesh.gateway_with("g2", "").await;
    third.knows(3).await;
    knows_one_of(&third, &mut sent).await;
    end(hosts.into_iter().chain([second, third])).await;
}
