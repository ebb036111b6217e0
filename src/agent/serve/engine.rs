//! The engine beside this agent, read twice a second: what it says becomes the ledger's numbers and what
//! gateways are told.
//!
//! ```text
//! /health /v1/models /metrics ──▶ Judge ──▶ ledger: sessions, free KV, leases that a reading contains
//!                                   │  └──▶ whether this host takes work at all
//!                                   └────▶ card: whoever asks through the mesh
//! ```

pub(crate) mod adapter;
mod client;
mod link;
mod reach;
mod reader;
mod trial;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::agent::links::Links;
use crate::agent::settings;
use crate::config::{Config, LocalEngineConfig};
use crate::console::Kind;
use crate::engine::{Card, Health, Judge, Reading, State, Terms};
use crate::ledger::{EngineWord, Input};
use crate::model::LeaseId;
pub(crate) use client::StatusClient;
pub(crate) use link::EngineLink;
pub(crate) use reach::Reach;
pub(crate) use reader::Reader;

/// How often the engine is read.
const INTERVAL: Duration = Duration::from_millis(500);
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
    let mut reader = Reader::default();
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
        let reading = reader.read(&now_configured, engine, &reach).await;
        let counted = judge.card().load.kv_tokens > 0;
        let word = judge.drain(links.doors.operator_closed()).state;
        let card = judge.read(links.clock.now(), terms(&now_configured, engine, &reader), reading.clone()).clone();
        let mut card = Card { key: reach.key, ca: reach.ca, ..card };
        reader.describe(&now_configured, engine, &mut card);
        if card.state != word {
            say(&card);
        }
        // That it is found up at the start is no change.
        if card.state != word && (word, card.state) != (State::Unknown, State::Up) {
            let node = &now_configured.node.name;
            links.console.memory.note(node, Kind::Engine, format!("{node}: engine {}", card.state.as_str()));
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

fn terms(config: &Config, engine: &LocalEngineConfig, reader: &Reader) -> Terms {
    Terms {
        stuck_after_ms: settings::millis(engine.stuck_after),
        bytes_per_token: engine.kv_bytes_per_token,
        max_sessions: config
            .decode
            .as_ref()
            .map_or(0, |decode| decode.max_sessions.min(reader.max_sessions().unwrap_or(u32::MAX))),
    }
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
        max_sessions: Some(load.max_sessions)
            .filter(|most| config.decode.as_ref().is_some_and(|decode| *most < decode.max_sessions)),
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
