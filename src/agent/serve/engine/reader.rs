//! One round of questions to an engine, in the words of its kind.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, StatusCode};

use super::{MAX_ANSWER, Reach};
use crate::agent::clock::wall_ms;
use crate::agent::serve::http::{self, Engines, NoAnswer};
use crate::config::{Config, LocalEngineConfig, LocalEngineKind};
use crate::engine::{Card, Connector, Facts, Health, Pairing, Priority, Reading, State, sglang, vllm};
use crate::model::Role;

/// How long the engine may take to answer; several times in a row beyond it, it is dead.
const PATIENCE: Duration = Duration::from_millis(1_400);
/// What changes only with its process is asked for after each silence, and once in so many rounds.
const SELDOM: u32 = 20;
/// Of SGLang, and of Mooncake in vLLM.
const BOOTSTRAP_PORT: u16 = 8_998;

/// Asks an engine, and keeps what it said of how it was started.
#[derive(Default)]
pub(crate) struct Reader {
    engines: Engines,
    started: Started,
    /// Rounds until that is asked for again.
    due_in: u32,
    /// Requests that it runs at once, where it says so.
    pub(super) max_sessions: Option<u32>,
    /// Why there is no list of models.
    no_models: Option<String>,
}

#[derive(Default)]
struct Started {
    facts: Facts,
    ranks: Vec<(u32, String)>,
    sglang: Option<sglang::Settings>,
}

/// A question that has no good answer.
struct Unread {
    how: String,
    status: Option<StatusCode>,
    is_late: bool,
}

impl From<Unread> for Health {
    fn from(Unread { how, is_late, .. }: Unread) -> Self {
        if is_late { Self::Late(how) } else { Self::Broken(how) }
    }
}

impl Reader {
    /// One round.
    pub(crate) async fn read(&mut self, config: &Config, engine: &LocalEngineConfig, reach: &Reach) -> Reading {
        let reading = match engine.kind {
            LocalEngineKind::Vllm => self.vllm(config, engine, reach).await,
            LocalEngineKind::Sglang => self.sglang(config, engine, reach).await,
        };
        self.due_in = if reading.health == Health::Well { self.due_in.checked_sub(1).unwrap_or(SELDOM) } else { 0 };
        reading
    }

    /// Adds to a card how its engine was started, by its own word and by the configuration's.
    pub(crate) fn describe(&self, config: &Config, engine: &LocalEngineConfig, card: &mut Card) {
        let Started { facts, ranks, sglang } = &self.started;
        let mut facts = facts.clone();
        facts.extend(engine.facts.clone());
        facts.retain(|_, value| !value.is_empty());
        let connector = if engine.kind == LocalEngineKind::Sglang {
            Connector::Sglang
        } else {
            engine.connector.unwrap_or_default()
        };
        let port = sglang.as_ref().and_then(|settings| settings.bootstrap_port).unwrap_or(BOOTSTRAP_PORT);
        let bootstrap = bootstrap(config, engine, port).filter(|_| connector.is_together());
        card.pairing = Pairing { connector, facts, bootstrap, ranks: ranks.clone(), max_prompt_tokens: None };
        card.priority = if engine.priority { Priority::LowFirst } else { Priority::None };
        if let Some(settings) = sglang {
            (card.priority, card.pairing.max_prompt_tokens) = (settings.priority, settings.max_prompt_tokens);
            card.keeps_kv = settings.role.is_none();
            card.roles.retain(|role| settings.role.is_none_or(|only| only == *role));
        }
        if let Some(why) = self.no_models.as_ref().filter(|_| card.state == State::Up && card.models.is_empty()) {
            card.detail.clone_from(why);
        }
    }

    async fn vllm(&mut self, config: &Config, engine: &LocalEngineConfig, reach: &Reach) -> Reading {
        let ask = |path| get(&self.engines, reach, format!("{}{path}", engine.url));
        let (health, metrics, models) = tokio::join!(ask("/health"), ask("/metrics"), ask("/v1/models"));
        let mut health = health.map_or_else(Health::from, |_| Health::Well);
        if metrics.as_ref().is_err_and(|unread| unread.how == http::NAMES_GATEWAY) {
            health = Health::Broken(http::NAMES_GATEWAY.to_owned());
        }
        let metrics = metrics.unwrap_or_default();
        let metrics = String::from_utf8_lossy(&metrics);
        let connector = engine.connector.unwrap_or_default();
        if health == Health::Well && self.due_in == 0 {
            match ask("/version").await {
                Ok(text) => self.started.facts.extend(vllm::version(&text).map(|found| ("version".to_owned(), found))),
                // What stands before an engine may not pass that route on.
                Err(Unread { status: Some(_), .. }) => _ = self.started.facts.remove("version"),
                Err(unread) => health = unread.into(),
            }
        }
        let has_ranks = connector == Connector::Mooncake && config.has_role(Role::Prefill) && health == Health::Well;
        if let Some((host, port)) = bootstrap(config, engine, BOOTSTRAP_PORT).filter(|_| has_ranks) {
            let url = format!("{}/query", http::origin(&host, port));
            match get(&self.engines, &Reach::default(), url.clone()).await.map(|text| vllm::ranks(&text)) {
                Ok(ranks) if ranks.is_empty() => health = Health::Broken(format!("GET {url} names no engine")),
                Ok(ranks) => self.started.ranks = ranks,
                Err(unread) => health = Unread { how: format!("{} (engine.bootstrap)", unread.how), ..unread }.into(),
            }
        }
        self.started.facts.extend(vllm::facts(&metrics));
        // Only NIXL's connectors show in its metrics.
        let figures = vllm::figures(&metrics)
            .map(|found| vllm::Figures { keeps_kv: found.keeps_kv && connector.is_nixl(), ..found });
        Reading { health, figures, models: self.models(engine, models) }
    }

    async fn sglang(&mut self, config: &Config, engine: &LocalEngineConfig, reach: &Reach) -> Reading {
        let ask = |path| get(&self.engines, reach, format!("{}{path}", engine.url));
        // Its `/health` computes a token, and takes a second at least.
        let (ready, loads, metrics, models) =
            tokio::join!(ask("/ready"), ask("/v1/loads"), ask("/metrics"), ask("/v1/models"));
        let foreign = |path| Health::Broken(format!("GET {}{path}: that is no answer of SGLang 0.5", engine.url));
        let read = async {
            ready?;
            let metrics = metrics.unwrap_or_default();
            let found = sglang::figures(&loads?, &String::from_utf8_lossy(&metrics));
            let (figures, most) = found.ok_or_else(|| foreign("/v1/loads"))?;
            self.max_sessions = Some(most).filter(|most| *most > 0);
            if self.due_in == 0 {
                let settings = sglang::settings(&ask("/server_info").await?).ok_or_else(|| foreign("/server_info"))?;
                if let Some(role) = settings.role.filter(|role| !config.has_role(*role)) {
                    let mode = if role == Role::Prefill { "prefill" } else { "decode" };
                    return Err(Health::Broken(format!("it runs in the mode {mode}, which node.roles does not name")));
                }
                self.started = Started { facts: settings.facts.clone(), ranks: Vec::new(), sglang: Some(settings) };
            }
            Ok(figures)
        };
        let (health, figures) =
            read.await.map_or_else(|health| (health, None), |figures| (Health::Well, Some(figures)));
        let mut models = self.models(engine, models);
        models.iter_mut().flatten().for_each(sglang::name_adapter);
        Reading { health, figures, models }
    }

    fn models(
        &mut self,
        engine: &LocalEngineConfig,
        answer: Result<Bytes, Unread>,
    ) -> Option<Vec<crate::engine::Served>> {
        let read = |text: Bytes| {
            vllm::models(&text, wall_ms() / 1_000).map_err(|why| format!("GET {}/v1/models: {why}", engine.url))
        };
        let models = answer.map_err(|unread| unread.how).and_then(read);
        self.no_models = models.as_ref().err().cloned();
        models.ok()
    }
}

/// Where decode engines meet it: as configured, or at this port of the host at which gateways reach it.
fn bootstrap(config: &Config, engine: &LocalEngineConfig, port: u16) -> Option<(String, u16)> {
    let named = engine.bootstrap.as_ref().map(|url| (url.host().to_owned(), url.port()));
    named.or_else(|| Some((config.engine_address()?.host().to_owned(), port)))
}

async fn get(engines: &Engines, reach: &Reach, url: String) -> Result<Bytes, Unread> {
    let request = http::request(Method::GET, &url, reach.key.as_ref()).body(Full::default());
    let answer = http::ask((engines, reach.ca.as_ref()), request, MAX_ANSWER, PATIENCE).await;
    let (status, is_late) = (answer.as_ref().ok().map(|(status, _)| *status), matches!(answer, Err(NoAnswer::Late(_))));
    let how = match answer {
        Ok((status, text)) if status.is_success() => return Ok(text),
        Ok((_, text)) if http::is_gateway(&text) => http::NAMES_GATEWAY.to_owned(),
        Ok((status @ StatusCode::UNAUTHORIZED, _)) => {
            format!("GET {url}: {status}: write the engine's --api-key into a file, and name that in engine.token_file")
        }
        Ok((status, _)) => format!("GET {url}: {status}"),
        Err(error) => format!("GET {url}: {error}"),
    };
    Err(Unread { how, status, is_late })
}
