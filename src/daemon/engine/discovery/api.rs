//! A client for three requests to the Kubernetes API server: get, list and watch pods.
//!
//! The `kube` crate would add 57 crates, and more than 150 CPU seconds to a release build, for these three requests.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::Method;
use hyper::header::{ACCEPT, USER_AGENT};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use seam_config::discovery::{DiscoveryConfig, is_dns_label};
use seam_engines::Secret;
use seam_types::causes::with_causes;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout, timeout_at};

use super::objects::{Event, Pod, PodList, Status};
use crate::engine::credentials;
use crate::http::{self, EngineClient, NewConnection, ResponseBody};
use crate::server::ApiError;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const PAGE_PODS: usize = 100;
/// The maximum number of pages in a list, which is enough for a million pods. Kubernetes supports 150,000 in a cluster.
const MAX_PAGES: usize = 10_000;
const MAX_PAGE_BYTES: usize = 64 << 20;
/// The size limit of one watch event. etcd stores objects of up to 1.5 MiB, and their JSON is larger.
const MAX_EVENT_BYTES: usize = 8 << 20;
const MAX_ERROR_BYTES: usize = 64 << 10;
const MAX_TOKEN_BYTES: usize = 16 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// If a watch is still open this long after its server-side timeout, its connection is considered dead.
const WATCH_MARGIN: Duration = Duration::from_secs(5);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Credentials(ApiError),
    #[error("{0}")]
    Unreachable(String),
    #[error(
        "401 Unauthorized: the API server does not accept the gateway's token; check that its service account exists, \
         or gateway.discovery.token_file"
    )]
    Unauthorized,
    #[error(
        "403 Forbidden ({0}); bind the gateway's service account to a Role in the pods' namespace with \
         apiGroups: [\"\"], resources: [pods], verbs: [get, list, watch]"
    )]
    Forbidden(String),
    #[error("the resource version has expired (410 Gone)")]
    Expired,
    #[error("timeout: the API server stopped responding")]
    Silent,
    #[error("invalid response: {0}")]
    Invalid(String),
    #[error("status {0}: {1}")]
    Status(u16, String),
}

impl Error {
    /// The label of `seam_discovery_errors_total`.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Credentials(_) => "credentials",
            Self::Unreachable(_) => "unreachable",
            Self::Unauthorized => "unauthorized",
            Self::Forbidden(_) => "forbidden",
            Self::Expired => "expired",
            Self::Silent => "silent",
            Self::Invalid(_) => "invalid",
            Self::Status(..) => "status",
        }
    }

    /// Whether the pods must be listed again, because a watch from the same resource version would fail again. This
    /// includes status 504, which the API server may return for a resource version in the future, as happens after etcd
    /// has been restored from a backup.
    pub(super) fn needs_list(&self) -> bool {
        matches!(self, Self::Expired | Self::Invalid(_) | Self::Status(400 | 500 | 504, _))
    }
}

impl From<Status> for Error {
    fn from(Status { code, message }: Status) -> Self {
        let message = format!("{message:.300}").replace(char::is_control, " ");
        match code {
            401 => Self::Unauthorized,
            403 => Self::Forbidden(message),
            410 => Self::Expired,
            _ => Self::Status(code, message),
        }
    }
}

/// The Kubernetes API server's URL, the namespace to watch, and the credential files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiServer {
    pub(super) url: String,
    pub(super) namespace: String,
    token_file: Option<PathBuf>,
    ca: Option<PathBuf>,
}

impl ApiServer {
    /// Fills in missing settings from the in-cluster environment, and checks that the credential files can be read.
    pub(super) fn locate(config: &DiscoveryConfig) -> Result<Self, ApiError> {
        let variable = |name| std::env::var(name).ok().filter(|value: &String| !value.is_empty());
        let port = variable("KUBERNETES_SERVICE_PORT").unwrap_or_else(|| "443".to_owned());
        Self::locate_in(
            config,
            variable("KUBERNETES_SERVICE_HOST").map(|host| (host, port)),
            Path::new(SERVICE_ACCOUNT),
        )
    }

    fn locate_in(
        config: &DiscoveryConfig,
        service: Option<(String, String)>,
        account: &Path,
    ) -> Result<Self, ApiError> {
        let mut token_file = config.token_file.clone();
        let mut ca = config.ca.clone();
        let unusable = |detail: &str| ApiError::File {
            key: "gateway.discovery",
            path: account.to_owned(),
            detail: detail.to_owned(),
        };
        let url = match (&config.api_server, service) {
            (Some(url), _) => url.to_string(),
            (None, Some(_)) if token_file.is_none() && !account.exists() => {
                return Err(unusable("no service account is mounted; set automountServiceAccountToken: true"));
            }
            (None, Some((host, port))) => {
                token_file.get_or_insert_with(|| account.join("token"));
                ca.get_or_insert_with(|| account.join("ca.crt"));
                if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") }
            }
            (None, None) => {
                return Err(unusable(
                    "this is not a Kubernetes pod (KUBERNETES_SERVICE_HOST is not set); outside a cluster, run \
                     `kubectl proxy` and add --set gateway.discovery.api_server=http://127.0.0.1:8001",
                ));
            }
        };
        let namespace = config.namespace.clone().map_or_else(|| own_namespace(&account.join("namespace")), Ok)?;
        let server = Self { url, namespace, token_file, ca };
        server.read_credentials()?;
        Ok(server)
    }

    /// The token and the CA. They are read for each request, because the kubelet rotates them.
    fn read_credentials(&self) -> Result<(Option<Secret>, Option<Secret>), ApiError> {
        let token = |path| credentials::read_key("gateway.discovery.token_file", path, MAX_TOKEN_BYTES);
        let ca = |path| credentials::read_ca("gateway.discovery.ca", path);
        Ok((self.token_file.as_deref().map(token).transpose()?, self.ca.as_deref().map(ca).transpose()?))
    }

    /// The current state of one pod.
    pub(super) async fn get(&self, http: &EngineClient, name: &str) -> Result<Pod, Error> {
        self.fetch(http, &format!("/{}", encode(name)), MAX_EVENT_BYTES).await
    }

    /// The current state of the pods that `selector` matches, page by page.
    pub(super) async fn list(
        &self,
        http: &EngineClient,
        selector: &str,
        mut add: impl FnMut(PodList),
    ) -> Result<(), Error> {
        let first = format!("?labelSelector={}&limit={PAGE_PODS}", encode(selector));
        let mut query = first.clone();
        for _ in 0..MAX_PAGES {
            let mut page: PodList = self.fetch(http, &query, MAX_PAGE_BYTES).await?;
            if page.metadata.resource_version.is_empty() {
                return Err(Error::Invalid("the pod list has no resource version".to_owned()));
            }
            let next = page.metadata.r#continue.take().filter(|token| !token.is_empty());
            add(page);
            let Some(next) = next else { return Ok(()) };
            query = format!("{first}&continue={}", encode(&next));
        }
        Err(Error::Invalid(format!("the pod list has more than {MAX_PAGES} pages")))
    }

    /// Opens a watch from resource version `version`. The API server ends it after `duration`.
    pub(super) async fn watch(
        &self,
        http: &EngineClient,
        selector: &str,
        version: &str,
        duration: Duration,
    ) -> Result<Watch, Error> {
        let selector = encode(selector);
        let version = encode(version);
        let seconds = duration.as_secs();
        let query = format!(
            "?labelSelector={selector}&watch=true&allowWatchBookmarks=true&resourceVersion={version}\
             &timeoutSeconds={seconds}"
        );
        let body = timeout(REQUEST_TIMEOUT, self.open(http, &query)).await.map_err(|_| Error::Silent)??;
        Ok(Watch { body, lines: Lines::default(), deadline: Instant::now() + duration + WATCH_MARGIN })
    }

    async fn fetch<T: DeserializeOwned>(&self, http: &EngineClient, suffix: &str, limit: usize) -> Result<T, Error> {
        let fetch = async {
            let body = Limited::new(self.open(http, suffix).await?, limit).collect().await;
            let body = body.map_err(|error| {
                if error.is::<http_body_util::LengthLimitError>() {
                    Error::Invalid(format!("the body exceeds {} MiB", limit >> 20))
                } else {
                    Error::Unreachable(with_causes(&*error))
                }
            });
            parse(&body?.to_bytes())
        };
        timeout(REQUEST_TIMEOUT, fetch).await.map_err(|_| Error::Silent)?
    }

    /// Sends a GET request, and returns the body of a successful response. `suffix` is appended to the URL of the
    /// namespace's pods.
    async fn open(&self, http: &EngineClient, suffix: &str) -> Result<ResponseBody, Error> {
        let server = self.clone();
        // Read the files on a blocking thread, so that a hung disk cannot stall the runtime, which may have only one
        // thread.
        let read = tokio::task::spawn_blocking(move || server.read_credentials()).await;
        let (token, ca) = read.map_err(|error| Error::Unreachable(error.to_string()))?.map_err(Error::Credentials)?;
        let url = format!("{}/api/v1/namespaces/{}/pods{suffix}", self.url, self.namespace);
        let request = http::request(Method::GET, &url, token.as_ref())
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("seam-agent/", env!("CARGO_PKG_VERSION")))
            // Use a new connection. If a watch has just timed out, the pooled connections may be dead too.
            .extension(NewConnection)
            .body(Full::default())
            .map_err(|error| Error::Unreachable(error.to_string()))?;
        let response = http.send(request, ca.as_ref()).await.map_err(|error| Error::Unreachable(error.how))?;
        let code = response.status();
        if code.is_success() {
            return Ok(response.into_body());
        }
        let body = Limited::new(response.into_body(), MAX_ERROR_BYTES).collect().await.ok();
        let status = body.and_then(|body| parse::<Status>(&body.to_bytes()).ok());
        let message = status.map_or_else(|| code.canonical_reason().unwrap_or_default().to_owned(), |it| it.message);
        Err(Status { code: code.as_u16(), message }.into())
    }
}

fn own_namespace(path: &Path) -> Result<String, ApiError> {
    let text = std::fs::read_to_string(path).map(|text| text.trim().to_owned());
    let name =
        text.and_then(|it| if is_dns_label(&it) { Ok(it) } else { Err(io::Error::other("invalid namespace name")) });
    name.map_err(|error| ApiError::File {
        key: "gateway.discovery.namespace",
        path: path.to_owned(),
        detail: format!("{error}; set the pods' namespace with --service-discovery-namespace"),
    })
}

fn encode(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, RESERVED)
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json).map_err(|error| Error::Invalid(format!("{:.200}", error.to_string())))
}

/// An open watch.
pub(super) struct Watch {
    body: ResponseBody,
    lines: Lines,
    deadline: Instant,
}

impl Watch {
    /// The next event, which is never [`Event::Error`]; `None` when the API server has ended the watch.
    pub(super) async fn next(&mut self) -> Result<Option<Event>, Error> {
        loop {
            if let Some(event) = self.lines.next_event()? {
                return Ok(Some(event));
            }
            let frame = timeout_at(self.deadline, self.body.frame()).await.map_err(|_| Error::Silent)?;
            let Some(frame) = frame else { return Ok(None) };
            if let Ok(data) = frame.map_err(|error| Error::Unreachable(with_causes(&error)))?.into_data() {
                self.lines.buffer.extend_from_slice(&data);
            }
        }
    }
}

/// Bytes received from a watch that have not been parsed into events yet.
#[derive(Default)]
struct Lines {
    buffer: Vec<u8>,
}

impl Lines {
    /// Parses the next event. Returns `None` until a complete line is buffered.
    fn next_event(&mut self) -> Result<Option<Event>, Error> {
        while let Some(end) = memchr::memchr(b'\n', &self.buffer) {
            let line = Vec::from_iter(self.buffer.drain(..=end));
            if !line.trim_ascii().is_empty() {
                return match parse(&line)? {
                    Event::Error(status) => Err(status.into()),
                    event => Ok(Some(event)),
                };
            }
        }
        if self.buffer.len() > MAX_EVENT_BYTES {
            return Err(Error::Invalid(format!("a watch event exceeds {} MiB", MAX_EVENT_BYTES >> 20)));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_do_not_depend_on_where_the_stream_is_cut() {
        let stream = concat!(
            r#"{"type":"ADDED","object":{"metadata":{"name":"ä"}}}"#,
            "\r\n\n",
            r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9","creationTimestamp":null},"#,
            r#""spec":{"containers":null},"status":{}}}"#,
            "\n"
        );
        for size in 1..=stream.len() {
            let mut lines = Lines::default();
            let mut events = Vec::new();
            for chunk in stream.as_bytes().chunks(size) {
                lines.buffer.extend_from_slice(chunk);
                events.extend(std::iter::from_fn(|| lines.next_event().unwrap()));
            }
            let [Event::Added(pod), Event::Bookmark(mark)] = &events[..] else { panic!("{events:?}") };
            assert_eq!((&*pod.metadata.name, &*mark.metadata.resource_version), ("ä", "9"));
        }
    }

    #[test]
    fn a_watch_that_cannot_continue_needs_a_list() {
        let error = |code| format!(r#"{{"type":"ERROR","object":{{"status":"Failure","code":{code}}}}}"#) + "\n";
        for (text, reason, needs_list) in [
            (error(410), "expired", true),
            (error(504), "status", true),
            (error(429), "status", false),
            (error(403), "forbidden", false),
            ("<html>\n".to_owned(), "invalid", true),
            ("x".repeat(MAX_EVENT_BYTES + 1), "invalid", true),
        ] {
            let error = Lines { buffer: text.into_bytes() }.next_event().unwrap_err();
            assert_eq!((error.reason(), error.needs_list()), (reason, needs_list), "{error}");
        }
    }

    #[test]
    fn only_the_own_cluster_gets_the_service_account_token() {
        let dir = tempfile::tempdir().unwrap();
        let account = dir.path().join("account");
        let service = || Some(("fd00::1".to_owned(), "443".to_owned()));
        let locate = |config: &str, service| {
            ApiServer::locate_in(&toml::from_str(config).unwrap(), service, &account).map_err(|it| it.to_string())
        };
        let proxy = "api_server = 'http://127.0.0.1:8001'";
        assert!(locate("", None).unwrap_err().contains("not a Kubernetes pod"));
        assert!(locate("", service()).unwrap_err().contains("automountServiceAccountToken"));
        assert!(locate(proxy, None).unwrap_err().contains("--service-discovery-namespace"));

        seam_io::net::certs::init_ca(&account, "c").unwrap();
        std::fs::rename(account.join(seam_io::net::certs::CA_CERT), account.join("ca.crt")).unwrap();
        std::fs::write(account.join("namespace"), "llm\n").unwrap();
        assert!(locate("", service()).unwrap_err().contains("gateway.discovery.token_file"));
        std::fs::write(account.join("token"), "abc\n").unwrap();
        let own = locate("", service()).unwrap();
        assert_eq!((&*own.url, &*own.namespace), ("https://[fd00::1]:443", "llm"));
        assert!(matches!(own.read_credentials().unwrap(), (Some(Secret(token)), Some(_)) if token == "abc"));
        assert_eq!(locate(proxy, service()).unwrap().read_credentials().unwrap(), (None, None));
    }
}
