//! Finds out whether an operator has paused an engine, as trainers do while they send new weights.

use std::time::Duration;

use seam_engines::Health;
use seam_engines::adapter::{PauseSignal, RankMetrics};

use super::client::{StatusClient, StatusError};

/// The timeout for asking an engine whether it is paused. It can be short, because the response is slow only while the
/// engine is running a step, and such an engine is not paused.
const TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Default)]
pub(super) struct PauseCheck {
    pub(super) is_paused: bool,
    /// Whether the engine lacks the route that reports a pause. This is cleared when its settings are read after a
    /// restart.
    pub(super) lacks_route: bool,
    /// The engine's progress counter at the last poll.
    work: f64,
}

impl PauseCheck {
    /// Marks the ranks of a paused engine as asleep. Only an engine that has made no progress is asked.
    pub(super) async fn run(
        &mut self,
        client: &StatusClient<'_>,
        signal: Option<PauseSignal>,
        (health, ranks): (&Health, &mut RankMetrics),
    ) {
        let work = ranks.iter().map(|(_, metrics)| metrics.work).sum();
        let has_progressed = std::mem::replace(&mut self.work, work) != work;
        // Skip a sleeping engine, because it also reports that it is paused.
        let is_awake = ranks.iter().any(|(_, metrics)| !metrics.asleep);
        let signal = if is_awake { signal } else { None };
        self.is_paused = match signal {
            Some(PauseSignal::FailedHealthCheck) => matches!(health, Health::Broken(_)),
            Some(PauseSignal::Route(route)) if *health == Health::Well && !has_progressed && !self.lacks_route => {
                let is_paused = self.ask(client, route).await;
                ranks.iter_mut().for_each(|(_, metrics)| metrics.asleep |= is_paused);
                is_paused
            }
            Some(PauseSignal::Route(_)) | None => false,
        };
    }

    async fn ask(&mut self, client: &StatusClient<'_>, route: &str) -> bool {
        let client = StatusClient { timeout: TIMEOUT, base_url: client.base_url.clone(), ..*client };
        match client.get(route).await {
            Ok(body) => {
                let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
                body.get("is_paused").is_some_and(|value| value == true)
            }
            Err(error) => {
                self.lacks_route = !matches!(error, StatusError::NoResponse(..));
                // Keep the previous result if there was no response, because a paused engine may be busy loading its
                // weights.
                self.is_paused && !self.lacks_route
            }
        }
    }
}
