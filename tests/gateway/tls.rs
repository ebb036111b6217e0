//! Engines behind `https://`.

use std::path::Path;

use seam_io::net::certs;
use seam_types::api::Status;
use serde_json::json;

use crate::direct::{aggregated, serves};
use crate::engines::{Leg, expected_text, options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain};
use crate::support::common::until;
use crate::support::tls_proxy::{TlsProxy, start_mutual_tls_proxy, start_tls_proxy};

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
    end([gateway, p0, d0, d1]).await;
}

/// Writes a certificate from the CA in `ca` and its key into one file.
fn issue_client_cert(ca: &Path, file: &Path) {
    let out = tempfile::tempdir().unwrap();
    let issued = certs::issue(ca, out.path(), &"client".parse().unwrap(), &[]).unwrap();
    std::fs::write(file, [issued.cert, issued.key].map(|path| std::fs::read(path).unwrap()).concat()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listed_added_and_reported_engines_get_the_gateways_own_reloaded_certificate() {
    let mut mesh = Mesh::new();
    let [trusted, other, servers, of_agent, of_gateway] =
        ["trusted", "other", "servers", "agent.pem", "gateway.pem"].map(|name| mesh.dir.path().join(name));
    for (ca, file) in [(&trusted, &of_agent), (&other, &of_gateway)] {
        certs::init_ca(ca, "clients").unwrap();
        issue_client_cert(ca, file);
    }
    let engine = mesh.engines.start(aggregated());
    let front = start_mutual_tls_proxy(&servers, engine.address(), &trusted.join(certs::CA_CERT)).await;
    let url = format!("https://{}", front.address);
    let cas = [&other, &servers].map(|dir| dir.join(certs::CA_CERT));
    let keys = |file: &Path| [format!("ca = {cas:?}"), format!("cert = {file:?}"), format!("key = {file:?}")];
    let sections = format!("[engine]\nurl = {url:?}\n[engine_tls]\n{}\n", keys(&of_agent).join("\n"));
    let setting = format!("engine_tls={{{}}}", keys(&of_gateway).join(", "));

    let (agent, client) = mesh.agent("d0", "decode", &sections).await;
    let ca = format!("tls.dev_dir={}/ca", mesh.dir.path().display());
    let seed = format!("mesh.seeds=['{}']", agent.mesh_addr().unwrap());
    let reported = Host::pool_with(&[], &[&setting, "tls.dev=true", &ca, &seed]).await;
    reported.knows(1).await;
    let listed = Host::pool_with(&[&url], &[&setting]).await;
    until("the refusal names the key", async || listed.engines().await[0].detail.contains("engine_tls.cert")).await;
    let added = Host::pool_with(&[], &[&setting, "gateway.allow_worker_changes=true"]).await;
    assert_eq!(added.ask(&format!("/add_worker?url={url}"), &json!({})).await.status, 200);
    let gateways = [reported, listed, added];
    for gateway in &gateways {
        assert_ne!(gateway.ask("/tokenize", &plain(0)).await.status, 200);
    }

    issue_client_cert(&trusted, &of_gateway);
    for gateway in gateways {
        gateway.agent.reload_same_source().await.unwrap();
        until("the engine accepts the gateway", async || gateway.ask(PLAIN, &plain(1)).await.status == 200).await;
        serves(&gateway, &plain(2)).await;
        gateway.ends().await;
    }
    Host { agent, engine: Some(engine), client }.ends().await;
}
