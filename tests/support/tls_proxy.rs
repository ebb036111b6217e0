//! TLS termination in front of a plaintext server.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use seam_io::net::certs;
use seam_io::net::crypto_provider;
use seam_types::model::NodeName;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// A TLS-terminating proxy. It stops when dropped.
pub(crate) struct TlsProxy {
    pub(crate) address: SocketAddr,
    _tasks: JoinSet<()>,
}

/// Starts the proxy with a certificate for 127.0.0.1 from a new CA, which is written to `dir`.
pub(crate) async fn start_tls_proxy(dir: &Path, server: SocketAddr) -> TlsProxy {
    start_tls_proxy_with(dir, server, rustls::DEFAULT_VERSIONS).await
}

/// As [`start_tls_proxy`], with only these versions of TLS.
pub(crate) async fn start_tls_proxy_with(
    dir: &Path,
    server: SocketAddr,
    versions: &[&'static SupportedProtocolVersion],
) -> TlsProxy {
    start(dir, server, versions, WebPkiClientVerifier::no_client_auth()).await
}

/// As [`start_tls_proxy`], only for clients with a certificate from the CA in the file `client_ca`.
pub(crate) async fn start_mutual_tls_proxy(dir: &Path, server: SocketAddr, client_ca: &Path) -> TlsProxy {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(client_ca).unwrap()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider().into());
    start(dir, server, rustls::DEFAULT_VERSIONS, clients.build().unwrap()).await
}

async fn start(
    dir: &Path,
    server: SocketAddr,
    versions: &[&'static SupportedProtocolVersion],
    clients: Arc<dyn ClientCertVerifier>,
) -> TlsProxy {
    certs::init_ca(dir, "servers").unwrap();
    let issued = certs::issue(dir, dir, &NodeName::new("server").unwrap(), &["127.0.0.1".to_owned()]).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_single_cert(
            CertificateDer::pem_file_iter(&issued.cert).unwrap().map(Result::unwrap).collect(),
            PrivateKeyDer::from_pem_file(&issued.key).unwrap(),
        );
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            connections.spawn(async move {
                // A client disconnects if it does not trust the certificate, or once it has its response.
                let Ok(mut client) = acceptor.accept(stream).await else { return };
                let Ok(mut server) = TcpStream::connect(server).await else { return };
                _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    TlsProxy { address, _tasks: tasks }
}
