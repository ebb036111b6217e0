//! Polls one engine through its adapter, and remembers how the engine was started.

use std::time::Duration;

use super::Reach;
use super::adapter::{self, Mode, Polled, Settings, Target};
use super::client::StatusClient;
use crate::agent::serve::http::Engines;
use crate::config::{Config, LocalEngineConfig};
use crate::engine::{Card, Health, Pairing, Priority, Reading, State};

/// The timeout of each status request. An engine that misses it several times in a row counts as dead.
const TIMEOUT: Duration = Duration::from_millis(1_400);
/// Settings change only when the engine restarts, so they are fetched after a failed poll and after this many others.
const POLLS_BETWEEN_REFRESHES: u32 = 20;

#[derive(Default)]
pub(crate) struct Reader {
    pool: Engines,
    settings: Settings,
    polls_until_refresh: u32,
    /// Why the last poll could not list the models.
    models_error: Option<String>,
}

impl Reader {
    /// Polls the engine once.
    pub(crate) async fn read(&mut self, config: &Config, engine: &LocalEngineConfig, reach: &Reach) -> Reading {
        let client = StatusClient { pool: &self.pool, reach, base_url: engine.url.to_string(), timeout: TIMEOUT };
        let target = Target { client, config, engine, refresh_settings: self.polls_until_refresh == 0 };
        let Polled { health, figures, models } = adapter::poll(&target, &mut self.settings).await;
        self.polls_until_refresh = match health {
            Health::Well => self.polls_until_refresh.checked_sub(1).unwrap_or(POLLS_BETWEEN_REFRESHES),
            Health::Late(_) | Health::Broken(_) => 0,
        };
        self.models_error = models.as_ref().err().cloned();
        Reading { health, figures, models: models.ok() }
    }

    /// Requests that the engine runs at once, if it reports that.
    pub(super) fn max_sessions(&self) -> Option<u32> {
        self.settings.max_sessions
    }

    /// Adds the engine's settings to its status: those that it reported, and those of the configuration.
    pub(crate) fn describe(&self, config: &Config, engine: &LocalEngineConfig, status: &mut Card) {
        let settings = &self.settings;
        let mut facts = settings.facts.clone();
        facts.extend(engine.facts.clone());
        facts.retain(|_, value| !value.is_empty());
        let connector = engine.effective_connector();
        status.pairing = Pairing {
            connector,
            facts,
            bootstrap: adapter::bootstrap(config, engine, settings).filter(|_| connector.is_together()),
            ranks: settings.ranks.clone(),
            max_prompt_tokens: settings.max_prompt_tokens,
        };
        let configured = if engine.priority { Priority::LowFirst } else { Priority::None };
        status.priority = settings.priority.unwrap_or(configured);
        match settings.mode {
            None => {}
            Some(Mode::Aggregated) => status.keeps_kv = true,
            Some(Mode::Only(only)) => {
                status.keeps_kv = false;
                status.roles.retain(|role| *role == only);
            }
        }
        if let Some(why) = self.models_error.as_ref().filter(|_| status.state == State::Up && status.models.is_empty())
        {
            status.detail.clone_from(why);
        }
    }
}
