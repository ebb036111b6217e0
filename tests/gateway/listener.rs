//! The gateway's listener: TLS, HTTP/2 and graceful shutdown.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use seam_io::net::certs;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::direct::aggregated;
use crate::engines::{Engines, expected_text};
use crate::mesh::{Host, PLAIN, plain, with};
use crate::support::common::until;
use crate::support::http::{Reply, get, json_request};
use crate::support::tls_proxy::start_tls_proxy_with;

/// Writes `tls.crt` and `tls.key` into `dir`, from a new CA in `dir/ca`.
fn issue(dir: &Path, ca: &str) {
    let ca = dir.join(ca);
    certs::init_ca(&ca, "servers").unwrap();
    let issued = certs::issue(&ca, &ca, &"server".parse().unwrap(), &["127.0.0.1".to_owned()]).unwrap();
    for (from, to) in [(issued.cert, "tls.crt"), (issued.key, "tls.key")] {
        // Add a BOM and CRLF line endings, as a Windows editor does.
        let text = format!("\u{feff}{}", std::fs::read_to_string(from).unwrap().replace('\n', "\r\n"));
        std::fs::write(dir.join(to), text).unwrap();
    }
}

async fn connect_tls(address: SocketAddr, ca: &Path, protocol: &str) -> std::io::Result<TlsStream<TcpStream>> {
    connect_tls_with(address, ca, protocol, rustls::DEFAULT_VERSIONS).await
}

async fn connect_tls_with(
    address: SocketAddr,
    ca: &Path,
    protocol: &str,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.join(certs::CA_CERT)).unwrap()).unwrap();
    let mut config = rustls::ClientConfig::builder_with_provider(Arc::new(seam_io::net::crypto_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    TlsConnector::from(Arc::new(config)).connect(address.ip().into(), TcpStream::connect(address).await?).await
}

/// The client's end of one connection.
enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Connection {
    async fn open(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, is_http2: bool) -> (Self, JoinHandle<()>) {
        if is_http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
            return (Self::Http2(sender), tokio::spawn(async { _ = connection.await }));
        }
        let (sender, connection) = http1::handshake(TokioIo::new(io)).await.unwrap();
        (Self::Http1(sender), tokio::spawn(async { _ = connection.await }))
    }

    async fn send(&mut self, mut request: Request<Full<Bytes>>) -> Reply {
        let response = match self {
            Self::Http1(sender) => {
                sender.ready().await.unwrap();
                sender.send_request(request).await
            }
            Self::Http2(sender) => {
                *request.uri_mut() = format!("http://gateway{}", request.uri()).parse().unwrap();
                sender.send_request(request).await
            }
        };
        let (head, body) = response.unwrap().into_parts();
        Reply { status: head.status.as_u16(), headers: head.headers, body: body.collect().await.unwrap().to_bytes() }
    }

    async fn completes(&mut self, body: &Value) -> Reply {
        let reply = self.send(json_request(PLAIN, body)).await;
        assert_eq!((reply.status, reply.choice(0)), (200, expected_text(body)), "{}", reply.text());
        reply
    }

    async fn serves_plain_and_streamed(&mut self) {
        self.completes(&plain(0)).await;
        self.completes(&with(plain(1), &json!({"stream": true}))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_serves_both_protocols_and_reloads_a_renewed_certificate() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engines::default().start(aggregated()));
    let dir = dir.path();
    issue(dir, "first");
    let files = [("cert", "tls.crt"), ("key", "tls.key")]
        .map(|(key, file)| format!("gateway.tls.{key}={}", dir.join(file).display()));
    let gateway = Host::pool_with(&[&engine.url()], &[&files[0], &files[1]]).await;
    let address = gateway.agent.gateway_addr().unwrap();
    let mut open = Vec::new();
    for protocol in ["http/1.1", "h2"] {
        let stream = connect_tls(address, &dir.join("first"), protocol).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
        let (mut connection, _) = Connection::open(stream, protocol == "h2").await;
        connection.serves_plain_and_streamed().await;
        open.push(connection);
    }
    let refused = get(&gateway.url(), "/liveness").await.unwrap();
    assert_eq!((refused.status, refused.text()), (400, "this port uses TLS: call it by https\n"));

    let first_key = std::fs::read(dir.join("tls.key")).unwrap();
    issue(dir, "second");
    gateway.agent.reload_same_source().await.unwrap();
    assert!(connect_tls(address, &dir.join("first"), "h2").await.is_err());
    std::fs::write(dir.join("tls.key"), first_key).unwrap();
    let error = gateway.agent.reload_same_source().await.unwrap_err().to_string();
    assert!(error.contains("does not match gateway.tls.key"), "{error}");
    connect_tls(address, &dir.join("second"), "h2").await.unwrap();
    for mut connection in open {
        connection.completes(&plain(2)).await;
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_1_2_works_from_clients_and_to_engines() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engines::default().start(aggregated()));
    let (dir, only_1_2) = (dir.path(), [&rustls::version::TLS12]);
    issue(dir, "gateway");
    let front = start_tls_proxy_with(&dir.join("engine"), engine.address(), &only_1_2).await;
    let files = [
        ("gateway.tls.cert", "tls.crt"),
        ("gateway.tls.key", "tls.key"),
        ("engine.ca", &format!("engine/{}", certs::CA_CERT)),
    ]
    .map(|(key, file)| format!("{key}={}", dir.join(file).display()));
    let gateway =
        Host::pool_with(&[&format!("https://{}", front.address)], &files.each_ref().map(String::as_str)).await;
    let address = gateway.agent.gateway_addr().unwrap();
    for protocol in ["http/1.1", "h2"] {
        let stream = connect_tls_with(address, &dir.join("gateway"), protocol, &only_1_2).await.unwrap();
        Connection::open(stream, protocol == "h2").await.0.serves_plain_and_streamed().await;
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_http2_serves_concurrent_requests_and_closes_when_idle() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.idle_timeout=5s"]).await;
    let stream = TcpStream::connect(gateway.agent.gateway_addr().unwrap()).await.unwrap();
    let (connection, task) = Connection::open(stream, true).await;
    let Connection::Http2(sender) = &connection else { unreachable!() };
    let requests = (0..8).map(async |_| Connection::Http2(sender.clone()).serves_plain_and_streamed().await);
    futures_util::future::join_all(requests).await;
    until("the gateway closes the idle connection", async || task.is_finished()).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn during_the_notice_period_requests_are_served_and_connections_are_moved() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.notice=1h"]).await;
    let (address, url) = (gateway.agent.gateway_addr().unwrap(), gateway.url());
    let open = async |is_http2| Connection::open(TcpStream::connect(address).await.unwrap(), is_http2).await;
    let ((mut kept, kept_task), (mut kept_http2, kept_http2_task)) = (open(false).await, open(true).await);
    assert!(!kept.completes(&plain(0)).await.headers.contains_key("connection"));
    kept_http2.completes(&plain(0)).await;

    let checks = async {
        until("readiness fails", async || get(&url, "/readiness").await.unwrap().status == 503).await;
        assert_eq!(kept.completes(&plain(1)).await.headers["connection"], "close");
        let (mut new_http2, new_http2_task) = open(true).await;
        new_http2.completes(&with(plain(2), &json!({"stream": true}))).await;
        let tasks = [kept_task, kept_http2_task, new_http2_task];
        until("all three are closed", async || tasks.iter().all(JoinHandle::is_finished)).await;
    };
    tokio::select! {
        () = gateway.agent.shutdown() => panic!("the notice period lasts an hour"),
        () = checks => {}
    }
}
