//! Engines behind `https://`.

use seam::api::Status;
use seam::net::certs;

use crate::engines::{Leg, expected_text, options};
use crate::mesh::{Host, Mesh, PLAIN, plain};
use crate::support::common::until;
use crate::support::tls_proxy::{TlsProxy, start_tls_proxy};

impl Mesh {
    async fn behind_tls(&mut self, name: &str, role: &str, has_ca: bool) -> (Host, TlsProxy) {
        let engine = self.engines.start(options());
        let dir = self.dir.path().join(format!("{name}-engine"));
        let front = start_tls_proxy(&dir, engine.address()).await;
        let ca = if has_ca { format!("ca = \"{}\"", dir.join(certs::CA_CERT).display()) } else { String::new() };
        let section = format!("[engine]\nurl = \"https://{}\"\n{ca}\n", front.address);
        let (agent, client) = self.agent(name, role, &section).await;
        (Host { agent, engine: Some(engine), client }, front)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_tls_engine_is_verified_against_its_own_ca() {
    let mut mesh = Mesh::new();
    let (p0, _p0) = mesh.behind_tls("p0", "prefill", true).await;
    let (d0, _d0) = mesh.behind_tls("d0", "decode", true).await;
    let (d1, _d1) = mesh.behind_tls("d1", "decode", false).await;
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    for number in 0..8 {
        let reply = gateway.ask(PLAIN, &plain(number)).await;
        assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&plain(number))), "{}", reply.text());
    }
    assert_eq!(d0.engine().legs(Leg::Decode), 8, "all were split");
    mesh.engines.assert_all_kv_is_fetched().await;
    until("d1 reports its engine's untrusted certificate", async || {
        let status: Status = d1.client.get("/v1/status").await.unwrap();
        status.notes.iter().any(|note| note.contains("certificate"))
    })
    .await;
    for host in [gateway, p0, d0, d1] {
        host.ends().await;
    }
}
