//! Logs the changes of an engine's status.

use seam_engines::{EngineStatus, State};
use seam_types::model::NodeName;

/// Whether a new status deserves a log line. A changed detail counts only for a dead engine, because other details
/// contain a number of seconds that changes on every poll.
pub(super) fn is_worth_logging(old: &EngineStatus, new: &EngineStatus) -> bool {
    let ranks_differ = !old.ranks.iter().map(|rank| rank.state).eq(new.ranks.iter().map(|rank| rank.state));
    old.state != new.state
        || ranks_differ
        || new.ignores_chat_ids && !old.ignores_chat_ids
        || new.state == State::Dead && old.detail != new.detail
}

pub(super) fn log_status(engine: &NodeName, status: &EngineStatus) {
    let url = &status.url;
    let detail = &status.detail;
    match status.state {
        State::Up if detail.is_empty() => {
            let models: Vec<&str> = status.models.iter().take(5).map(|model| model.id.as_str()).collect();
            let kind = &status.kind;
            let ranks = status.ranks.len().max(1);
            let kv_tokens = status.load.kv_tokens;
            tracing::info!(%engine, %url, %kind, ?models, ranks, kv_tokens, "engine is up");
        }
        State::Up => tracing::warn!(%engine, %url, %detail, "engine is up, with a problem"),
        _ if status.is_finishing && status.load.requests() > 0 => {
            tracing::warn!(%engine, %url, %detail, "engine is not ready and gets no new requests");
        }
        _ if status.is_late => {
            tracing::warn!(%engine, %url, %detail, "engine status poll timed out; it gets no new requests")
        }
        state => tracing::warn!(%engine, %url, state = state.as_str(), %detail, "engine is down and gets no requests"),
    }
}
