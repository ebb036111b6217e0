//! The client's connection pool, over TCP, TLS or a Unix socket.

use std::error::Error;
use std::io;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::http::uri::Authority;
use hyper::{Request, Uri};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector};
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::legacy::{self, Client, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use seam_daemon::http::parse_cas;
use seam_io::secret_files::read_secret_file;
use seam_types::causes::with_causes;
use tokio::net::UnixStream;

use super::ClientError;

/// Maximum number of idle connections.
const MAX_IDLE: usize = 32;

type Sender = Box<dyn Fn(Request<Full<Bytes>>) -> ResponseFuture + Send + Sync>;

/// The connections to one agent.
pub(super) struct Connections {
    /// The agent's address as shown in errors.
    pub(super) name: String,
    /// The prefix of request URIs.
    pub(super) base: String,
    pub(super) send: Sender,
}

impl Connections {
    /// A pool for the agent at `url`. TLS is verified against the CAs in the file `ca`, or else the system's.
    pub(super) fn new(url: &str, ca: Option<&Path>) -> Result<Self, ClientError> {
        let refused = || ClientError::BadUrl {
            url: url.to_owned(),
            detail: "allowed http://HOST:PORT, https://HOST:PORT or unix:///PATH".to_owned(),
        };
        let (scheme, place) = url.split_once("://").ok_or_else(refused)?;
        if scheme == "unix" {
            if !place.starts_with('/') || place.len() == 1 {
                return Err(refused());
            }
            let path = Arc::<Path>::from(Path::new(place));
            let send = over(tower::service_fn(move |_: Uri| {
                let path = path.clone();
                Box::pin(async move { UnixStream::connect(path).await.map(TokioIo::new) })
            }));
            return Ok(Self { name: format!("{url}:"), base: "http://localhost".to_owned(), send });
        }
        let authority: Authority = place.trim_end_matches('/').parse().map_err(|_| refused())?;
        // Reject user info before the host; agents do not use it.
        let port = authority.as_str().strip_prefix(authority.host()).ok_or_else(refused)?;
        let is_port = port.strip_prefix(':').map_or(port.is_empty(), |port| port.parse::<NonZeroU16>().is_ok());
        if !is_port {
            return Err(refused());
        }
        let mut connector = HttpConnector::new();
        // A request is one small write, which Nagle's algorithm would only delay.
        connector.set_nodelay(true);
        connector.enforce_http(false);
        let send = match scheme {
            "http" => over(connector),
            "https" => over(HttpsConnector::from((connector, tls(ca).map_err(ClientError::NoAuthority)?))),
            _ => return Err(refused()),
        };
        let base = format!("{scheme}://{authority}");
        Ok(Self { name: base.clone(), base, send })
    }
}

fn over(connector: impl Connect + Clone + Send + Sync + 'static) -> Sender {
    let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(MAX_IDLE).build(connector);
    Box::new(move |request| client.request(request))
}

fn tls(ca: Option<&Path>) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(seam_io::net::crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match ca {
        None => builder.with_native_roots().map_err(|error| format!("system trust store: {error}"))?,
        Some(path) => {
            let at = |detail: String| format!("{}: {detail}", path.display());
            let pem = read_secret_file(path).map_err(|error| at(error.to_string()))?;
            let unusable = |found| at(format!("found {found}, allowed certificates in PEM form"));
            let roots = parse_cas(&pem).map_err(unusable)?;
            if roots.is_empty() {
                return Err(unusable("no certificate".to_owned()));
            }
            builder.with_root_certificates(roots)
        }
    };
    Ok(builder.with_no_client_auth())
}

/// Classifies the error of a request that got no response.
pub(super) fn unanswered(url: String, error: &legacy::Error) -> ClientError {
    // hyper's own message names only the stage that failed, so build the detail text from the error's causes.
    let mut cause = error.source();
    let detail = cause.map_or_else(|| error.to_string(), with_causes);
    // An I/O error does not return its inner error from `source`.
    while let Some(outer) = cause.and_then(|cause| cause.downcast_ref::<io::Error>()) {
        cause = outer.get_ref().map(|inner| inner as _);
    }
    let is_no_http = cause.and_then(|cause| cause.downcast_ref()).is_some_and(hyper::Error::is_parse);
    let unexpected = |detail: &str| ClientError::Unexpected { url: url.clone(), detail: detail.to_owned() };
    match cause.and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => ClientError::Untrusted { url, detail },
        Some(rustls::Error::InvalidMessage(_)) => unexpected("the server does not speak TLS; try http://"),
        None if is_no_http => unexpected("the server does not speak plain HTTP; try https://"),
        _ if error.is_connect() => ClientError::Unreachable { url, detail: format!("cannot connect: {detail}") },
        _ => ClientError::Unreachable { url, detail },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reached(url: &str) -> Result<(String, String), String> {
        let found = Connections::new(url, None).map_err(|error| error.to_string())?;
        Ok((found.name, found.base))
    }

    #[test]
    fn urls_of_agents_are_understood() {
        for (url, base) in [
            ("http://127.0.0.1:7980", "http://127.0.0.1:7980"),
            ("http://host/", "http://host"),
            ("http://[::1]:7980", "http://[::1]:7980"),
            ("http://[::1]", "http://[::1]"),
        ] {
            assert_eq!(reached(url), Ok((base.to_owned(), base.to_owned())));
        }
        assert_eq!(reached("unix:///run/seam.sock").unwrap().0, "unix:///run/seam.sock:");
    }

    #[test]
    fn an_invalid_url_is_rejected_with_the_allowed_forms() {
        for url in [
            "",
            "127.0.0.1:7980",
            "ftp://h:1",
            "http://",
            "http://h:0",
            "http://h:x",
            "http://h:",
            "http://u@h:1",
            "http://h/p",
            "http://h?q",
            "unix://p",
            "unix:///",
        ] {
            assert!(reached(url).unwrap_err().contains("allowed http://HOST:PORT, https://"), "{url}");
        }
    }
}
