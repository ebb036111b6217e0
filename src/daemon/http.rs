//! The HTTP client for all requests to engines: proxied requests and status polls. It pools connections.

mod pool;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::AUTHORIZATION;
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use hyper_rustls::{ConfigBuilderExt, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use seam_engines::{Credentials, Secret};
use seam_io::secret_files::pem_problem;
use seam_router::Pieces;

use pool::Pool;
pub use pool::ResponseBody;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The idle time after which TCP keepalive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);

/// Maximum number of CA sets with a connection pool.
const MAX_CA_POOLS: usize = 256;

/// The HTTP client for engines. An engine is verified only against the CAs that its own agent names, so each set of CAs
/// has its own pool. Each client certificate also has its own pool.
pub struct EngineClient {
    connect_timeout: Duration,
    open: Pool,
    known: Mutex<BTreeMap<Tls, Result<Pool, String>>>,
}

/// The PEM texts with which a connection to an `https` server is made.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Tls {
    /// The CAs to trust, or `None` for the system's CAs.
    ca: Option<Secret>,
    client_cert: Option<Secret>,
}

impl From<&Credentials> for Tls {
    fn from(credentials: &Credentials) -> Self {
        Self { ca: credentials.ca.clone(), client_cert: credentials.client_cert.clone() }
    }
}

/// Trusts these CAs, and presents no certificate.
impl From<Option<&Secret>> for Tls {
    fn from(ca: Option<&Secret>) -> Self {
        Self { ca: ca.cloned(), client_cert: None }
    }
}

impl Tls {
    fn config(&self) -> Result<ClientConfig, String> {
        let builder = match &self.ca {
            Some(Secret(pem)) => {
                builder().with_root_certificates(parse_cas(pem).map_err(|error| format!("engine.ca: {error}"))?)
            }
            None => builder()
                .with_native_roots()
                .map_err(|error| format!("failed to load the system's CAs ({error}); set engine.ca"))?,
        };
        let Some(Secret(pem)) = &self.client_cert else { return Ok(builder.with_no_client_auth()) };
        Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(parse_client_cert(pem)?))))
    }
}

/// A request that got no response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{how}")]
pub struct SendError {
    pub(crate) how: String,
    pub(crate) reach: Reach,
}

/// How far a failed request got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// There was no connection, so the engine has not seen the request.
    Unreached,
    /// This host had no file descriptor or memory for a connection, which says nothing about the engine.
    NoResources,
    /// The request was sent on a reused connection that the engine had probably closed already.
    Stale,
    Sent,
}

/// A request extension that forces a new connection.
#[derive(Clone, Copy)]
pub(crate) struct NewConnection;

impl Default for EngineClient {
    fn default() -> Self {
        Self::new(CONNECT_TIMEOUT)
    }
}

impl EngineClient {
    pub fn new(connect_timeout: Duration) -> Self {
        let no_tls = builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let open = connections(no_tls, connect_timeout);
        Self { connect_timeout, open, known: Mutex::default() }
    }

    /// Sends a request to an engine. `tls` applies only to `https`.
    pub async fn send(
        &self,
        request: Request<Full<Pieces>>,
        tls: impl Into<Tls>,
    ) -> Result<Response<ResponseBody>, SendError> {
        let known = (request.uri().scheme_str() == Some("https")).then(|| self.known(tls.into()));
        let known = known.transpose().map_err(|how| SendError { how, reach: Reach::Unreached })?;
        known.as_ref().unwrap_or(&self.open).send(request).await
    }

    fn known(&self, tls: Tls) -> Result<Pool, String> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_CA_POOLS && !known.contains_key(&tls) {
            // Requests in flight continue; later ones open new connections.
            known.clear();
        }
        // Cache errors too, so that a failing configuration does not read the system's CA files for every request.
        known.entry(tls).or_insert_with_key(|tls| Ok(connections(tls.config()?, self.connect_timeout))).clone()
    }
}

/// Parses PEM certificates into a trust store.
pub fn parse_cas(pem: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|error| format!("invalid PEM ({})", pem_problem(&error)))?;
        roots.add(certificate).map_err(|error| format!("a certificate that cannot be used ({error})"))?;
    }
    Ok(roots)
}

/// Parses a certificate chain and its private key, which are in one PEM text.
pub(crate) fn parse_client_cert(pem: &str) -> Result<CertifiedKey, String> {
    let invalid = |error| format!("invalid PEM ({})", pem_problem(&error));
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(invalid)?;
    let key =
        PrivateKeyDer::pem_slice_iter(pem.as_bytes()).next().ok_or("found no unencrypted private key in PEM form")?;
    let provider = seam_io::net::crypto_provider();
    let key = provider.key_provider.load_private_key(key.map_err(invalid)?).map_err(
        |_| "found an unsupported key, allowed RSA of 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519",
    )?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        // Accept a certificate that rustls cannot parse, such as one of X.509 version 1. Only the engine has to read
        // it.
        Ok(()) | Err(rustls::Error::InvalidCertificate(_)) => Ok(certified),
        Err(rustls::Error::InconsistentKeys(_)) => Err("the key does not match the first certificate".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    let provider = Arc::new(seam_io::net::crypto_provider());
    // Cannot fail: the provider supports every TLS version in this build.
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap_or_else(|_| unreachable!())
}

fn connections(tls: ClientConfig, connect_timeout: Duration) -> Pool {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    // A host that loses power or its network sends no reset, so detect it with keepalives.
    connector.set_keepalive(Some(KEEPALIVE_IDLE));
    connector.set_keepalive_interval(Some(KEEPALIVE_IDLE / 3));
    connector.set_keepalive_retries(Some(3));
    connector.set_tcp_user_timeout(Some(2 * KEEPALIVE_IDLE));
    let connector =
        HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(connector);
    Pool::new(connector)
}

/// The error for an engine URL that points at a Seam gateway.
pub(crate) const NAMES_GATEWAY: &str = "that address is a Seam gateway: point engine.url at the engine itself";

/// Whether a response body shows that the server is a Seam gateway and not an engine. It looks for the error that a
/// gateway returns for a route that only engines have.
pub(crate) fn is_gateway(body: &[u8]) -> bool {
    memchr::memmem::find(body, b"unknown_url").is_some() && memchr::memmem::find(body, b"api.bind").is_some()
}

/// The reason a request got no complete response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NoResponse {
    /// The connection failed or was cut off.
    #[error("{0}")]
    Broken(String),
    /// The request timed out.
    #[error("timeout: no response within {} ms", .0.as_millis())]
    Late(Duration),
}

/// Starts a request, with the engine's API key if it has one.
pub fn request(method: Method, url: &str, key: Option<&Secret>) -> Builder {
    let request = Request::builder().method(method).uri(url);
    match key {
        Some(Secret(key)) => request.header(AUTHORIZATION, format!("Bearer {key}")),
        None => request,
    }
}

/// Sends a request and reads the whole response, up to `limit` bytes within `time`. A GET is retried once if its
/// connection was stale.
pub async fn fetch(
    (engines, tls): (&EngineClient, impl Into<Tls> + Copy),
    request: Result<Request<Full<Pieces>>, hyper::http::Error>,
    limit: usize,
    time: Duration,
) -> Result<(StatusCode, Bytes), NoResponse> {
    let exchange = async {
        let mut request = request.map_err(|error| error.to_string())?;
        let mut response = engines.send(request.clone(), tls).await;
        if request.method() == Method::GET && response.as_ref().is_err_and(|error| error.reach == Reach::Stale) {
            request.extensions_mut().insert(NewConnection);
            response = engines.send(request, tls).await;
        }
        let response = response.map_err(|error| error.how)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), limit).collect().await.map_err(|error| error.to_string())?;
        Ok((status, body.to_bytes()))
    };
    let exchange = tokio::time::timeout(time, exchange).await.map_err(|_| NoResponse::Late(time))?;
    exchange.map_err(NoResponse::Broken)
}
