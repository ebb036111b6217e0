//! The engine that a configuration names: whether it answers, here and where others are to reach it.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;

use super::Finding;
use crate::agent::engine::{Reach, Reader, StatusClient, adapter};
use crate::agent::gateway::{SIDE_CHANNEL, handed};
use crate::agent::http::{self, Engines};
use crate::config::{Config, EngineUrl, LocalEngineConfig, LocalEngineKind};
use crate::engine::{Card, Health, Secret, vllm};
use crate::gateway::{Ask, Errand, Failure, Route};
use crate::model::Role;

/// How long it may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long one token may take.
const FIRST_TOKEN: Duration = Duration::from_secs(30);
/// Bytes of an answer at most.
const MAX_ANSWER: usize = 16 << 20;

const CERTIFICATE: &str = "set engine.ca to the authority that the engine's certificate is from, and engine.url and \
    engine.advertise to hosts that it names; it must not be an authority's own (CA:FALSE)";

/// Looks at the engine beside an agent; nothing where none is configured.
pub async fn examine(config: &Config) -> Vec<Finding> {
    let (Some(engine), Some(address)) = (&config.engine, config.engine_address()) else { return Vec::new() };
    let reach = match Reach::load(config) {
        Ok(reach) => reach,
        Err(error) => return vec![Finding::warn("engine", error.to_string(), "mend that file, or name another")],
    };
    let look = Look { engines: Engines::default(), reach };
    let mut findings = vec![look.health(&engine.url).await];
    if findings.iter().any(|finding| finding.remedy.is_some()) {
        return findings;
    }
    findings.push(look.models(&engine.url).await);
    if let Some(found) = adapter::detect(&look.client(&engine.url)).await.filter(|found| found.kind != engine.kind) {
        let (found, configured) = (found.kind.as_str(), engine.kind.as_str());
        let remedy = format!("set kind = \"{found}\" in [engine]");
        findings.push(Finding::warn(
            "engine kind",
            format!("it is {found}, and is configured as {configured}"),
            remedy,
        ));
        return findings;
    }
    let has_nixl = engine.effective_connector().is_nixl();
    match engine.kind {
        LocalEngineKind::Vllm => findings.push(look.metrics(&engine.url, has_nixl).await),
        // Its load is on a route of its own, which the pairing check reads.
        LocalEngineKind::Sglang => {}
    }
    findings.push(look.pairing(config, engine).await);
    if address != engine.url {
        findings.push(look.outside(&address).await);
    }
    if has_nixl && config.has_role(Role::Prefill) {
        findings.push(look.hands_over(&engine.url, &address).await);
    }
    findings
}

struct Look {
    engines: Engines,
    reach: Reach,
}

impl Look {
    /// Has one token computed for another engine, and looks at where that one would fetch the KV.
    async fn hands_over(&self, url: &EngineUrl, address: &EngineUrl) -> Finding {
        const WHAT: &str = "engine KV";
        let answer = async {
            let prompt = br#"{"prompt":"Seam looks whether this engine hands over its KV.","temperature":0}"#;
            let ask = Ask::read(Route::Completions, prompt.as_slice().into()).map_err(|error| error.to_string())?;
            let request = http::request(Method::POST, &format!("{url}/v1/completions"), self.reach.key.as_ref());
            let request = request.header(CONTENT_TYPE, "application/json").body(Full::new(ask.body(Errand::Prefill)));
            match http::ask(self.to_engine(), request, MAX_ANSWER, FIRST_TOKEN).await {
                Ok((status, body)) if status.is_success() => Ok(handed(&body)),
                Ok((status, _)) => Err(format!("POST {url}/v1/completions: {status}")),
                Err(error) => Err(format!("POST {url}/v1/completions: {error}")),
            }
        };
        match answer.await {
            // Any other host will do: this one asks for the eyes of all.
            Ok(Ok(handed)) => match handed.hidden_at(&address.to_string(), "http://another-host") {
                Some(at) if !address.is_loopback() => Finding::warn(
                    WHAT,
                    format!("it is offered at {at}, where no other host can fetch it"),
                    SIDE_CHANNEL,
                ),
                _ => Finding::ok(WHAT, "decode engines can be told where to fetch it"),
            },
            Ok(Err(failure @ Failure::NoKv)) => {
                Finding::warn(WHAT, failure.to_string(), "without it no request is split: see docs/engines.md")
            }
            Ok(Err(failure)) => Finding::ok(WHAT, format!("not known: {failure}")),
            Err(found) => Finding::warn(WHAT, found, "see vLLM's own log"),
        }
    }

    /// Reads it as its agent will.
    async fn pairing(&self, config: &Config, engine: &LocalEngineConfig) -> Finding {
        const WHAT: &str = "engine pairing";
        let (mut reader, mut card) = (Reader::default(), Card::default());
        if let Health::Broken(how) | Health::Late(how) = reader.read(config, engine, &self.reach).await.health {
            return Finding::warn(WHAT, how, "hold [engine] and node.roles against the flags that it was started with");
        }
        reader.describe(config, engine, &mut card);
        if card.keeps_kv {
            return Finding::ok(WHAT, "none: it serves requests alone");
        }
        let facts: String = card.pairing.facts.iter().map(|(name, value)| format!(", {name} {value:?}")).collect();
        Finding::ok(WHAT, format!("by connector {:?}{facts}", card.pairing.connector))
    }

    fn to_engine(&self) -> (&Engines, Option<&Secret>) {
        (&self.engines, self.reach.ca.as_ref())
    }

    fn client(&self, url: &EngineUrl) -> StatusClient<'_> {
        StatusClient { pool: &self.engines, reach: &self.reach, base_url: url.to_string(), timeout: PATIENCE }
    }

    async fn ask(&self, url: &EngineUrl, path: &str) -> Result<Bytes, String> {
        self.client(url).get(path).await.map_err(|error| error.to_string())
    }

    async fn health(&self, url: &EngineUrl) -> Finding {
        match self.ask(url, "/health").await {
            Ok(_) => Finding::ok("engine", format!("{url} is healthy")),
            Err(found) if found.contains("certificate") => Finding::warn("engine", found, CERTIFICATE),
            Err(found) => Finding::warn(
                "engine",
                found,
                "start the engine, or set engine.url to where it listens; until it answers its host takes no requests",
            ),
        }
    }

    async fn models(&self, url: &EngineUrl) -> Finding {
        const WHAT: &str = "engine models";
        match adapter::models(&self.client(url)).await {
            Ok(models) if !models.is_empty() => {
                let names: Vec<&str> = models.iter().map(|model| model.id.as_str()).take(5).collect();
                Finding::ok(WHAT, names.join(", "))
            }
            Ok(_) => Finding::warn(WHAT, "it serves none", "see vLLM's own log"),
            Err(found) => Finding::warn(
                WHAT,
                found,
                "let this agent read /v1/models; an engine with --api-key needs engine.token_file",
            ),
        }
    }

    async fn metrics(&self, url: &EngineUrl, has_nixl: bool) -> Finding {
        const WHAT: &str = "engine metrics";
        let read = self.ask(url, "/metrics").await.map(|text| vllm::figures(&String::from_utf8_lossy(&text)));
        match read {
            Ok(Some(figures)) if has_nixl && figures.keeps_kv => Finding::warn(
                WHAT,
                "they know no NixlConnector",
                "start vLLM with --kv-transfer-config: without it no request is split over this engine",
            ),
            Ok(Some(figures)) if figures.kv_tokens == 0 => {
                Finding::ok(WHAT, "they do not say how large its KV cache is")
            }
            Ok(Some(figures)) => Finding::ok(WHAT, format!("its KV cache holds {} tokens", figures.kv_tokens)),
            Ok(None) => Finding::warn(
                WHAT,
                "they say nothing of requests",
                "start vLLM without --disable-log-stats: its host never counts as full",
            ),
            Err(found) => Finding::warn(WHAT, found, "let this agent reach /metrics"),
        }
    }

    async fn outside(&self, address: &EngineUrl) -> Finding {
        const WHAT: &str = "engine address";
        match self.ask(address, "/health").await {
            Ok(_) => Finding::ok(WHAT, format!("gateways reach it at {address}")),
            Err(found) if found.contains("certificate") => Finding::warn(WHAT, found, CERTIFICATE),
            Err(found) => Finding::warn(
                WHAT,
                found,
                "gateways are told this address: let vLLM listen there (--host 0.0.0.0), or set engine.advertise",
            ),
        }
    }
}
