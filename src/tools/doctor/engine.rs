//! Checks the configured engines: whether each responds locally and at its advertised address, and can hand over KV.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use seam_config::{Config, EngineSpec, EngineUrl};
use seam_daemon::engine::{Poller, StatusClient, chat_ids, credentials, detect, list_models};
use seam_daemon::gateway::{KvOffer, SIDE_CHANNEL};
use seam_daemon::http::{self, EngineClient};
use seam_engines::adapter::MODELS_ROUTE;
use seam_engines::{Credentials, EngineKind, EngineStatus, Health, State};
use seam_io::net::http_origin;
use seam_router::{Additions, Cause, EngineRole, Leg, Request, Route};
use seam_types::core::Now;
use seam_types::model::Role;
use tokio::net::TcpStream;

use super::Finding;

/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for generating one token.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

const CERTIFICATE: &str = "set engine.ca to the CA that issued the engine's certificate, and engine.url and \
    engine.advertise to hosts that the certificate names; the engine's certificate must not itself be \
    a CA certificate (CA:FALSE)";

/// Checks every engine in a configuration.
pub async fn examine_all(config: &Config) -> Vec<Finding> {
    let specs = [config.hosted_engines(), config.direct_engines()].concat();
    join_all(specs.iter().map(examine_one)).await.into_iter().flatten().collect()
}

async fn examine_one(spec: &EngineSpec) -> Vec<Finding> {
    let url = &spec.entry.url;
    let address = &spec.address;
    let credentials = match credentials::load(&spec.entry) {
        Ok(credentials) => credentials,
        Err(error) => return vec![Finding::warn("engine", error.to_string(), "fix that file, or configure another")],
    };
    let checker = Checker { engines: EngineClient::default(), credentials };
    let mut findings = vec![checker.health(url).await];
    if findings.iter().any(|finding| finding.remedy.is_some()) {
        return findings;
    }
    findings.push(checker.models(url).await);
    let detected = detect(&checker.client(url)).await.ok().map(|(kind, _)| kind);
    let is_plain = spec.entry.kind.or(detected) == Some(EngineKind::FALLBACK);
    // Compare the configured kind with the detected one, unless either is the generic kind. Any engine may be
    // configured as a plain OpenAI server, and a proxy may hide the routes that reveal an engine's kind.
    let detected = detected.filter(|kind| !is_plain && *kind != EngineKind::FALLBACK);
    if let Some((found, configured)) = detected.zip(spec.entry.kind).filter(|(found, configured)| found != configured) {
        let found = found.as_str();
        let configured = configured.as_str();
        let problem = format!("the engine is {found}, but is configured as {configured}");
        let remedy = format!("set kind = \"{found}\" in [engine]");
        findings.push(Finding::warn("engine kind", problem, remedy));
        return findings;
    }
    let polled = Poller::new(spec).poll(spec, &checker.credentials, Now::default).await;
    let expects_nixl = polled.status.pairing.connector.returns_parameters() && spec.entry.role != EngineRole::Both;
    let is_prefill = spec.roles.contains(&Role::Prefill) && !polled.status.aggregated_only;
    let bootstrap = if is_prefill && let Some((host, port)) = &polled.status.pairing.bootstrap {
        Some(bootstrap(host, *port).await)
    } else {
        None
    };
    let is_closed = bootstrap.as_ref().is_some_and(|finding| finding.remedy.is_some());
    match polled.health {
        Health::Well if is_plain => findings.extend(problem(&polled.status)),
        Health::Well => {
            findings.extend(problem(&polled.status));
            findings.extend([metrics(&polled.status, expects_nixl), pairing(&polled.status)]);
            findings.extend(resuming(url, &checker.credentials, &polled.status).await);
        }
        // Polling the engine also queries Mooncake's bootstrap server. If that query failed, add nothing here, because
        // the `bootstrap` finding already reports the failure.
        Health::Broken(error) | Health::Late(error) if is_closed && error.contains("engine.bootstrap") => {}
        Health::Broken(error) | Health::Late(error) => {
            let remedy = "compare [engine] and node.roles with the flags that the engine was started with";
            findings.push(Finding::warn("engine pairing", error, remedy));
        }
    }
    findings.extend(bootstrap);
    if address != url {
        findings.push(checker.outside(address).await);
    }
    if expects_nixl && spec.roles.contains(&Role::Prefill) {
        findings.push(checker.hands_over(url, address).await);
    }
    findings
}

/// Warns about an engine that passes its health check but has another problem, such as a version that is too old.
fn problem(status: &EngineStatus) -> Option<Finding> {
    let found = format!("the engine is {}: {}", status.state.as_str(), status.detail);
    let remedy = match status.state {
        State::Up => "the engine still gets requests; docs/engines.md has the supported versions and flags",
        _ => "the engine gets no requests until it is up; see its log",
    };
    (!status.detail.is_empty()).then(|| Finding::warn("engine status", found, remedy))
}

async fn resuming(url: &EngineUrl, credentials: &Credentials, status: &EngineStatus) -> Option<Finding> {
    let ignores_chat_ids = chat_ids::ask(&url.to_string(), credentials, status)?.await?;
    let problem = chat_ids::problem(&EngineStatus { ignores_chat_ids, ..status.clone() })?;
    Some(Finding::warn("engine resuming", "the engine ignores the token ids of a chat", problem))
}

/// Connects to the bootstrap server of a prefill engine, as decode engines do for every split request.
async fn bootstrap(host: &str, port: u16) -> Finding {
    const WHAT: &str = "engine bootstrap";
    let origin = http_origin(host, port);
    let error = match tokio::time::timeout(STATUS_TIMEOUT, TcpStream::connect((host, port))).await {
        Ok(Ok(_)) => return Finding::ok(WHAT, format!("{origin} accepts connections from this host")),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timeout after {} s", STATUS_TIMEOUT.as_secs()),
    };
    let remedy = "split requests fail until decode engines reach this port. Set engine.bootstrap (or the port after \
        --prefill URL) to where the engine listens: SGLang's --disaggregation-bootstrap-port, or vLLM's \
        VLLM_MOONCAKE_BOOTSTRAP_PORT. Then open that TCP port to the decode hosts";
    Finding::warn(WHAT, format!("cannot connect to {origin}: {error}"), remedy)
}

fn metrics(status: &EngineStatus, expects_nixl: bool) -> Finding {
    const WHAT: &str = "engine metrics";
    if !status.load.is_read {
        let remedy = "start vLLM without --disable-log-stats and let this agent read /metrics; otherwise Seam cannot \
                      tell when the engine is full";
        return Finding::warn(WHAT, "no request counts are reported", remedy);
    }
    if expects_nixl && status.aggregated_only {
        let remedy = "start vLLM with --kv-transfer-config; otherwise this engine serves only aggregated requests";
        return Finding::warn(WHAT, "no NixlConnector is reported", remedy);
    }
    match (status.load.kv_tokens, status.ranks.len()) {
        (0, _) => Finding::ok(WHAT, "the KV cache size is not reported"),
        (tokens, 1) => Finding::ok(WHAT, format!("its KV cache holds {tokens} tokens")),
        (tokens, ranks) => Finding::ok(WHAT, format!("its KV cache holds {tokens} tokens in {ranks} ranks")),
    }
}

fn pairing(status: &EngineStatus) -> Finding {
    const WHAT: &str = "engine pairing";
    if status.aggregated_only {
        return Finding::ok(WHAT, "none: it serves aggregated requests only");
    }
    let facts: String = status.pairing.facts.iter().map(|(name, value)| format!(", {name} {value:?}")).collect();
    // Serialize the connector to get the name that the configuration uses for it.
    let connector = serde_json::json!(status.pairing.connector);
    Finding::ok(WHAT, format!("uses connector {}{facts}", connector.as_str().unwrap_or_default()))
}

struct Checker {
    engines: EngineClient,
    credentials: Credentials,
}

impl Checker {
    /// Runs a one-token prefill, and checks the address from which a decode engine would fetch the KV.
    async fn hands_over(&self, url: &EngineUrl, address: &EngineUrl) -> Finding {
        const WHAT: &str = "engine KV";
        let response = async {
            let prompt = br#"{"prompt":"Seam looks whether this engine hands over its KV.","temperature":0}"#;
            let prompt =
                Request::parse(Route::Completions, prompt.as_slice().into()).map_err(|error| error.to_string())?;
            // Add a transfer id, because an engine with a push connector offers its KV cache only if the request has
            // one. Other engines ignore the id.
            let id = format!("seam-doctor-{:016x}", getrandom::u64().unwrap_or_default());
            let additions = Additions { transfer_id: Some(&id), ..Additions::default() };
            let request = http::request(Method::POST, &format!("{url}/v1/completions"), self.credentials.key.as_ref());
            let request =
                request.header(CONTENT_TYPE, "application/json").body(Full::new(prompt.body(Leg::Prefill, additions)));
            match http::fetch(self.to_engine(), request, MAX_RESPONSE_BYTES, FIRST_TOKEN_TIMEOUT).await {
                Ok((status, body)) if status.is_success() => Ok(KvOffer::parse(&body)),
                Ok((status, _)) => Err(format!("POST {url}/v1/completions: {status}")),
                Err(error) => Err(format!("POST {url}/v1/completions: {error}")),
            }
        };
        match response.await {
            // `http://another-host` stands for a decode engine on any other host.
            Ok(Ok(offer)) => match offer.unreachable_address(&address.to_string(), "http://another-host") {
                Some(at) if !address.is_loopback() => Finding::warn(
                    WHAT,
                    format!("the engine offers its KV cache at {at}, where no other host can fetch it"),
                    SIDE_CHANNEL,
                ),
                _ => Finding::ok(WHAT, "the engine returns an address from which to fetch its KV cache"),
            },
            Ok(Err(failure)) if failure.cause == Cause::NoKv => Finding::warn(
                WHAT,
                failure.to_string(),
                "without KV transfer, requests cannot be disaggregated; see docs/engines.md",
            ),
            Ok(Err(failure)) => Finding::ok(WHAT, format!("could not be checked: {failure}")),
            Err(found) => Finding::warn(WHAT, found, "see vLLM's own log"),
        }
    }

    fn to_engine(&self) -> (&EngineClient, &Credentials) {
        (&self.engines, &self.credentials)
    }

    fn client(&self, url: &EngineUrl) -> StatusClient<'_> {
        StatusClient {
            pool: &self.engines,
            credentials: &self.credentials,
            base_url: url.to_string(),
            timeout: STATUS_TIMEOUT,
        }
    }

    /// Fetches `/health`, or the model list of a server that lacks that route.
    async fn check_health(&self, url: &EngineUrl) -> Result<Bytes, String> {
        let client = self.client(url);
        let result = client.get("/health").await;
        let is_closed = result.as_ref().is_err_and(|error| error.is_route_closed());
        let result = if is_closed { client.get(MODELS_ROUTE).await.or(result) } else { result };
        result.map_err(|error| error.to_string())
    }

    async fn health(&self, url: &EngineUrl) -> Finding {
        match self.check_health(url).await {
            Ok(_) => Finding::ok("engine", format!("{url} is healthy")),
            Err(found) if found.contains("certificate") => Finding::warn("engine", found, CERTIFICATE),
            Err(found) => Finding::warn(
                "engine",
                found,
                "start the engine, or set engine.url to where it listens; until it responds, its host gets no requests",
            ),
        }
    }

    async fn models(&self, url: &EngineUrl) -> Finding {
        const WHAT: &str = "engine models";
        match list_models(&self.client(url)).await {
            Ok(list) if let Some(warning) = list.warning() => {
                Finding::warn(WHAT, warning, "spread the adapters over more engines")
            }
            Ok(list) if !list.models.is_empty() => {
                let names: Vec<&str> = list.models.iter().map(|model| model.id.as_str()).take(5).collect();
                Finding::ok(WHAT, names.join(", "))
            }
            Ok(_) => Finding::warn(WHAT, "the engine lists no models", "see the engine's log"),
            Err(found) => Finding::warn(
                WHAT,
                found.to_string(),
                "let this agent read /v1/models; an engine with --api-key needs engine.token_file",
            ),
        }
    }

    async fn outside(&self, address: &EngineUrl) -> Finding {
        const WHAT: &str = "engine address";
        match self.check_health(address).await {
            Ok(_) => Finding::ok(WHAT, format!("gateways reach it at {address}")),
            Err(found) if found.contains("certificate") => Finding::warn(WHAT, found, CERTIFICATE),
            Err(found) => Finding::warn(
                WHAT,
                found,
                "gateways use this address: make vLLM listen on it (--host 0.0.0.0), or set engine.advertise",
            ),
        }
    }
}
