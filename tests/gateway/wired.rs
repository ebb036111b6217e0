//! Checks the wiring between cores against the journals of hosts whose engines transfer the KV.

use crate::mesh::{Mesh, PLAIN, end, plain};
use crate::support::journals::read_segments;
use crate::support::wiring::check_wiring;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn journaled_core_inputs_match_the_wiring_of_core_outputs() {
    let mut mesh = Mesh::new();
    let folders = ["p0", "d0"].map(|name| mesh.dir.path().join(format!("{name}-journal")));
    let mut hosts = Vec::new();
    for ((name, role), folder) in [("p0", "prefill"), ("d0", "decode")].into_iter().zip(&folders) {
        let journal = format!("[journal]\ndir = \"{}\"\n", folder.display());
        hosts.push(mesh.host_with(name, role, crate::engines::options(), &journal).await);
    }
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    for number in 0..8 {
        assert_eq!(gateway.ask(PLAIN, &plain(number)).await.status, 200);
    }
    crate::support::common::until("no lease is left", async || hosts[1].leases().await.is_empty()).await;
    gateway.ends().await;
    end(hosts).await;
    for (folder, inputs) in folders.iter().zip([&["policy Serve"][..], &["ledger Begun", "ledger Read"]]) {
        let mut segments = read_segments(folder);
        let (header, entries) = segments.remove(0);
        assert!(segments.is_empty());
        let found = check_wiring(&header.node, header.generation, &entries);
        assert!(inputs.iter().all(|input| found.inputs.contains(*input)), "{found:?}");
    }
}
