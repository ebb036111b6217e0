//! `seamctl` and an agent behind TLS.

use std::path::Path;
use std::process::{Command, Stdio};

use seam_io::net::certs::{self, CA_CERT};

use crate::cli_queries::agent;
use crate::support::tls_proxy::start_tls_proxy;

/// Runs `seamctl status` and returns its exit status and standard error. `system` is the system trust store.
async fn status(url: &str, ca: Option<&Path>, system: &Path) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(["status", "--agent", url]).env_remove("SEAM_TOKEN_FILE").env_remove("SEAM_CA");
    command.env("SSL_CERT_FILE", system).env_remove("SSL_CERT_DIR").stdin(Stdio::null());
    if let Some(ca) = ca {
        command.arg("--ca").arg(ca);
    }
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[tokio::test]
async fn a_tls_agent_needs_a_trusted_ca_and_failures_give_the_cause() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let plain = agent().await;
    let address = plain.strip_prefix("http://").unwrap();
    let front = start_tls_proxy(dir.path(), address.parse().unwrap()).await;
    certs::init_ca(other.path(), "others").unwrap();
    let (ca, other) = (dir.path().join(CA_CERT), other.path().join(CA_CERT));
    let (https, http) = (format!("https://{}", front.address), format!("http://{}", front.address));

    let success = (0, String::new());
    assert_eq!(status(&https, Some(&ca), &other).await, success);
    assert_eq!(status(&https, None, &ca).await, success, "a CA in the system trust store needs no --ca");

    let no_tls = format!("https://{address}");
    let gone = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let gone = format!("https://{gone}");
    let key = dir.path().join("ca-key.pem");
    for (url, ca, message) in [
        (&https, &other, "--ca FILE or SEAM_CA"),
        (&https, &other, "certificate: UnknownIssuer"),
        (&no_tls, &ca, "the server does not speak TLS; try http://"),
        (&http, &ca, "the server does not speak plain HTTP; try https://"),
        (&gone, &ca, "is the agent running?"),
    ] {
        let (status, stderr) = status(url, Some(ca), &other).await;
        assert_eq!(status, 1, "{stderr}");
        assert!(stderr.contains(message) && stderr.contains(&format!("GET {url}/v1/status")), "{stderr}");
    }
    let (status, stderr) = status(&https, Some(&key), &other).await;
    assert_eq!(status, 2, "{stderr}");
    assert!(stderr.contains("ca-key.pem: found no certificate, allowed certificates in PEM form"), "{stderr}");
}
