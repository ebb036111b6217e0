//! The engine beside this agent, read twice a second: what it says becomes the ledger's numbers and what
//! gateways are told.
//!
//! ```text
//! /health /v1/models /metrics ──▶ Judge ──▶ ledger: sessions, free KV, leases that a reading contains
//!                                   │  └──▶ whether this host takes work at all
//!                                   └────▶ card: whoever asks through the mesh
//! ```

mod link;
mod reach;
mod trial;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body_util::Full;
use hyper::{Method, StatusCode};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::agent::clock::wall_ms;
use crate::agent::links::Links;
use crate::agent::serve::http::{self, Engines, NoAnswer};
use crate::agent::settings;
use crate::config::{Config, LocalEngineConfig};
use crate::engine::{Card, Health, Judge, Priority, Reading, State, Terms, vllm};
use crate::ledger::{EngineWord, Input};
use crate::model::LeaseId;
pub(crate) use link::EngineLink;
pub(crate) use reach::Reach;

/// How often the engine is read.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long the engine may take to answer; several times in a row beyond it, it is dead.
const PATIENCE: Duration = Duration::from_millis(1_400);
/// Bytes of one answer at most.
const MAX_ANSWER: usize = 16 << 20;

/// Looks after the engine for as long as it is polled.
pub(crate) async fn keep(links: Arc<Links>, config: watch::Receiver<Arc<Config>>) {
    tokio::select! {
        () = keep_reading(&links, &config) => {}
        () = trial::keep(&links, &config) => {}
    }
}

async fn keep_reading(links: &Links, config: &watch::Receiver<Arc<Config>>) {
    let Some(link) = links.engine.get().cloned() else { return };
    let engines = Engines::default();
    let mut judge = Judge::new(Card::clone(&link.card.borrow()));
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let now_configured = config.borrow().clone();
        let Some(engine) = &now_configured.engine else { return };
        // Whatever had begun before this reading does is in it.
        let contained = link.take_begun();
        let reach = link.reach();
        let (reading, no_models) = read(&engines, engine, &reach).await;
        let counted = judge.card().load.kv_tokens > 0;
        let word = judge.drain(links.doors.operator_closed()).state;
        let card = judge.read(links.clock.now(), terms(&now_configured, engine), reading.clone()).clone();
        let priority = if engine.priority { Priority::LowFirst } else { Priority::None };
        let mut card = Card { priority, key: reach.key, ca: reach.ca, ..card };
        if card.state == State::Up
            && card.models.is_empty()
            && let Some(why) = no_models
        {
            card.detail = why;
        }
        if card.state != word {
            say(&card);
        }
        links.metrics.set("seam_engine_up", &[engine.kind.as_str()], f64::from(u8::from(card.state == State::Up)));
        match &reading {
            // One that counts its requests, and did not now, has said nothing of these.
            Reading { health: Health::Well, figures, .. } if figures.is_some() || !counted => {
                tell_ledger(links, &link, &now_configured, &card, contained);
            }
            _ => {
                let refused = link.begun(contained);
                if refused > 0 {
                    links.metrics.dropped_many("engine_leases", refused as u64);
                }
            }
        }
        links.doors.engine(card.state != State::Up, |word| links.tell_own_ledger(word));
        link.card.send_if_modified(|known| {
            let changed = **known != card;
            if changed {
                *known = Arc::new(card);
            }
            changed
        });
    }
}

fn terms(config: &Config, engine: &LocalEngineConfig) -> Terms {
    Terms {
        stuck_after_ms: settings::millis(engine.stuck_after),
        bytes_per_token: engine.kv_bytes_per_token,
        max_sessions: config.decode.as_ref().map_or(0, |decode| decode.max_sessions),
    }
}

/// One round of questions; and why there is no list of models, if there is none.
async fn read(engines: &Engines, engine: &LocalEngineConfig, reach: &Reach) -> (Reading, Option<String>) {
    let ask = async |path: &str| {
        let request =
            http::request(Method::GET, &format!("{}{path}", engine.url), reach.key.as_ref()).body(Full::default());
        http::ask((engines, reach.ca.as_ref()), request, MAX_ANSWER, PATIENCE).await
    };
    let (health, metrics, models) = tokio::join!(ask("/health"), ask("/metrics"), ask("/v1/models"));
    let health = match health {
        Ok((status, _)) if status.is_success() => Health::Well,
        Ok((status, _)) => Health::Broken(format!("GET {}/health: {status}", engine.url)),
        Err(NoAnswer::Broken(how)) => Health::Broken(format!("GET {}/health: {how}", engine.url)),
        Err(late @ NoAnswer::Late(_)) => Health::Late(format!("GET {}/health: {late}", engine.url)),
    };
    let health = match &metrics {
        Ok((status, text)) if !status.is_success() && http::is_gateway(text) => {
            Health::Broken(http::NAMES_GATEWAY.to_owned())
        }
        _ => health,
    };
    let figures = metrics.ok().filter(|(status, _)| status.is_success());
    let figures = figures.and_then(|(_, text)| vllm::figures(&String::from_utf8_lossy(&text)));
    let models = match models {
        Ok((status, text)) if status.is_success() => vllm::models(&text, wall_ms() / 1_000),
        Ok((status @ StatusCode::UNAUTHORIZED, _)) => {
            Err(format!("{status}: write vLLM's --api-key into a file, and name that in engine.token_file"))
        }
        Ok((status, _)) => Err(status.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let no_models = models.as_ref().err().map(|why| format!("GET {}/v1/models: {why}", engine.url));
    (Reading { health, figures, models: models.ok() }, no_models)
}

/// The ledger counts by the engine's own word from now on.
fn tell_ledger(links: &Links, link: &EngineLink, config: &Config, card: &Card, contained: Vec<LeaseId>) {
    if links.ledger.get().is_none() {
        return;
    }
    let load = &card.load;
    let kv_bytes = load.kv_tokens.saturating_mul(load.bytes_per_token);
    if link.kv_bytes.swap(kv_bytes, Ordering::Relaxed) != kv_bytes
        && let Some(terms) = settings::ledger(config, link.kv_bytes())
    {
        links.tell_ledger(Input::Configure(Box::new(terms)));
    }
    let word = EngineWord {
        active_sessions: load.running.saturating_add(load.waiting),
        kv_bytes_free: (load.kv_tokens > 0).then(|| load.kv_tokens_free.saturating_mul(load.bytes_per_token)),
        token_time_ms: load.token_time_ms,
        ..EngineWord::default()
    };
    links.tell_ledger(Input::Read { word, contained });
}

fn say(card: &Card) {
    let models: Vec<&str> = card.models.iter().take(5).map(|model| model.id.as_str()).collect();
    match card.state {
        State::Up => tracing::info!(url = %card.url, ?models, kv_tokens = card.load.kv_tokens, "the engine is up"),
        state => {
            tracing::warn!(url = %card.url, state = state.as_str(), detail = %card.detail, "the engine takes no requests")
        }
    }
    if card.state == State::Up && !card.detail.is_empty() {
        tracing::warn!(detail = %card.detail, "the engine is up, and something is amiss");
    }
}
