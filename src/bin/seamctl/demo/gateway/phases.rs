//! Plays one phase of the gateway demo against one deployment.

use futures_util::future::join_all;
use seam_mock::Role;
use tokio::time::{Instant, sleep_until};

use super::workload::{Conversation, Phase};
use crate::demo::client::Outcome;
use crate::demo::deployment::Deployment;

pub(super) const SLOW_ENGINE: &str = "engine-2";
pub(super) const KILLED_ENGINE: &str = "engine-3";
pub(super) const GARBLING_ENGINE: &str = "engine-4";
pub(super) const ENGINES: [(&str, Role); 4] =
    [("engine-1", Role::Both), (SLOW_ENGINE, Role::Both), (KILLED_ENGINE, Role::Both), (GARBLING_ENGINE, Role::Both)];
pub(super) const SLOWDOWN: f64 = 4.0;

/// The measurements of one phase.
pub(super) struct Measured {
    /// The outcome of each request, in the order in which the requests were sent.
    pub(super) outcomes: Vec<Outcome>,
    /// This and `cached_tokens` come from the engines' counters.
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
}

/// Injects the phase's fault, sends its requests, and waits for all responses.
pub(super) async fn run(deployment: &Deployment, phase: Phase, conversations: &[Conversation]) -> Measured {
    for engine in &deployment.engines {
        match (phase, engine.name()) {
            (Phase::Slow, SLOW_ENGINE) => engine.set_faults(|faults| faults.slow = SLOWDOWN),
            (Phase::Killed, KILLED_ENGINE) => engine.kill().await,
            (Phase::Garbled, GARBLING_ENGINE) => engine.set_faults(|faults| faults.garble = true),
            _ => {}
        }
    }
    let start = Instant::now();
    let before = prompt_and_cached_tokens(deployment);
    let clients = conversations.iter().map(|conversation| converse(deployment, conversation, phase, start));
    let mut outcomes: Vec<Outcome> = join_all(clients).await.into_iter().flatten().collect();
    outcomes.sort_by_key(|outcome| outcome.sent);
    let after = prompt_and_cached_tokens(deployment);
    Measured {
        outcomes,
        prompt_tokens: after.0.saturating_sub(before.0),
        cached_tokens: after.1.saturating_sub(before.1),
    }
}

async fn converse(deployment: &Deployment, conversation: &Conversation, phase: Phase, start: Instant) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for turn in conversation.turns_in(phase) {
        sleep_until(start + turn.due).await;
        outcomes.push(deployment.send(&turn.chat).await);
    }
    outcomes
}

fn prompt_and_cached_tokens(deployment: &Deployment) -> (u64, u64) {
    let ranks = deployment.engines.iter().flat_map(seam_mock::Engine::counters);
    ranks.fold((0, 0), |(prompt, cached), rank| (prompt + rank.prompt_tokens, cached + rank.cached_tokens))
}
