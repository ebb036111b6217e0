//! Certificate files that change under a running process.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use seam_io::net::{Endpoint, NodeIdentity, Traffic, certs};

use super::*;

/// A CA, and two certificates of the node `g` in the folders `first` and `second`. `live` links to the first.
fn issue_twice() -> TempDir {
    let dir = TempDir::new().unwrap();
    certs::init_ca(dir.path(), "seam").unwrap();
    for version in ["first", "second"] {
        certs::issue(dir.path(), &dir.path().join(version), &"g".parse().unwrap(), &["localhost".to_owned()]).unwrap();
    }
    symlink("first", dir.path().join("live")).unwrap();
    dir
}

fn der(path: &Path) -> Vec<u8> {
    CertificateDer::from_pem_file(path).unwrap().to_vec()
}

async fn https_certificate(url: &str, ca: &Path) -> Vec<u8> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(der(ca).into()).unwrap();
    let provider = Arc::new(seam_io::net::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let connector =
        tokio_rustls::TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
    let stream = tokio::net::TcpStream::connect(url.strip_prefix("https://").unwrap()).await.unwrap();
    let stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

#[tokio::test]
async fn listeners_keep_their_certificate_until_the_new_pair_is_complete() {
    let dir = issue_twice();
    let file = |name: &str| dir.path().join(name);
    let (cert, key, second) = (file("first/g.pem"), file("first/g-key.pem"), der(&file("second/g.pem")));
    let (first, shown_cert, shown_key) = (der(&cert), cert.display(), key.display());
    let gateway = Gateway::start(&format!(
        "{FREE_PORTS} --tls-cert-path {shown_cert} --tls-key-path {shown_key} \
         --set api.tls.cert={shown_cert} --set api.tls.key={shown_key}"
    ))
    .await;
    let urls = [gateway.origin(), gateway.url("Console", "/")];

    fs::copy(file("second/g.pem"), &cert).unwrap();
    until("the mismatch is logged", async || gateway.log().contains("failed to reload")).await;
    for url in &urls {
        assert_eq!(https_certificate(url, &file("ca.pem")).await, first);
    }
    fs::copy(file("second/g-key.pem"), &key).unwrap();
    for url in &urls {
        until("the new certificate is served", async || https_certificate(url, &file("ca.pem")).await == second).await;
    }
}

#[tokio::test]
async fn the_mesh_follows_a_swapped_symlink_and_ignores_the_edited_configuration() {
    let dir = issue_twice();
    let file = |name: &str| dir.path().join(name);
    let (live, mesh) = (file("live").display().to_string(), ports::free());
    let tls = format!("ca = '{live}/ca.pem'\ncert = '{live}/g.pem'\nkey = '{live}/g-key.pem'");
    let config = mesh_config(&dir).replace("g0", "g").replace("dev = true", &tls);
    fs::write(file("seam.toml"), &config).unwrap();
    let line = format!("--config {} --port 0 --set mesh.bind={mesh}", file("seam.toml").display());
    let gateway = Gateway::start(&line).await;
    let config_hash =
        async || get(&gateway.url("Console", "/"), "/v1/status").await.unwrap().json()["config_hash"].clone();
    let hash = config_hash().await;
    assert!(hash.is_string());

    let name = "peer".parse().unwrap();
    let issued = certs::issue(dir.path(), dir.path(), &name, &[]).unwrap();
    let identity = NodeIdentity::load("seam", &name, &issued.ca, &issued.cert, &issued.key).unwrap();
    let peer = Endpoint::bind("127.0.0.1:0".parse().unwrap(), &identity, Traffic::Mesh).unwrap();
    let presents = async |version: &str| {
        let presented = peer.connect(mesh, None).await.ok().and_then(|connection| connection.peer_certificate());
        presented == Some(der(&file(version).join("g.pem")))
    };
    until("the first certificate is presented", async || presents("first").await).await;

    fs::write(file("seam.toml"), config + "wait = \"1s\"\n").unwrap();
    symlink("second", file("next")).unwrap();
    fs::rename(file("next"), file("live")).unwrap();
    until("the files are reloaded", async || gateway.log().contains("after a change on disk")).await;
    until("the second certificate is presented", async || presents("second").await).await;
    assert_eq!(config_hash().await, hash);
}
