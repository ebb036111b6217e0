//! Watches the states of paths, as their sources see them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use seam_types::api::PathLine;
use seam_types::model::{NodeName, PathId, PathState};
use serde::Deserialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::audit_log::AuditLog;
use super::summary::StateChange;
use crate::client::{Client, ClientError};

/// Maximum changes to keep; a run has a few dozen.
const MAX_CHANGES: usize = 10_000;

/// The agent events that matter here; all others are ignored.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum StreamEvent {
    Transition {
        path: String,
        to: PathState,
    },
    #[serde(other)]
    Other,
}

/// The path states observed so far.
#[derive(Default)]
pub(crate) struct Watch {
    seen: Mutex<States>,
    changed: Notify,
}

#[derive(Default)]
struct States {
    now: BTreeMap<PathId, PathState>,
    changes: Vec<StateChange>,
}

impl Watch {
    /// Follows the events of `source` about its own paths, until `stop` is cancelled.
    pub(crate) async fn follow(
        self: Arc<Self>,
        source: NodeName,
        client: Client,
        audit_log: Arc<AuditLog>,
        stop: CancellationToken,
    ) {
        tokio::select! {
            () = stop.cancelled() => {}
            Err(error) = self.listen(&source, &client, &audit_log) => {
                if !stop.is_cancelled() {
                    audit_log.error(error);
                }
            }
        }
    }

    /// Reads the initial states, then follows every change. Returns only with an error.
    async fn listen(&self, source: &NodeName, client: &Client, audit_log: &AuditLog) -> Result<(), ClientError> {
        loop {
            let mut events = client.events("/v1/events").await?;
            let lines: Vec<PathLine> = client.get("/v1/paths").await?;
            for line in lines.into_iter().filter(|line| line.path.source == *source) {
                self.record(audit_log.now_ms(), line.path, line.health.state);
            }
            while let Some(event) = events.next().await? {
                if event.kind == "lagged" {
                    break;
                }
                if let Ok(StreamEvent::Transition { path, to }) = event.json()
                    && let Ok(path) = path.parse()
                {
                    self.record(audit_log.now_ms(), path, to);
                }
            }
        }
    }

    fn record(&self, at_ms: f64, path: PathId, state: PathState) {
        let mut seen = self.seen();
        let before = seen.now.insert(path.clone(), state);
        if before != Some(state) && seen.changes.len() < MAX_CHANGES {
            // The first state observed is taken as the state at the start.
            let at_ms = if before.is_none() { 0.0 } else { at_ms };
            seen.changes.push(StateChange { path, at_ms, state });
            self.changed.notify_waiters();
        }
    }

    /// The state that a path was last seen in.
    pub(crate) fn state(&self, path: &PathId) -> Option<PathState> {
        self.seen().now.get(path).copied()
    }

    /// Every change so far, in the order in which it was seen.
    pub(crate) fn changes(&self) -> Vec<StateChange> {
        self.seen().changes.clone()
    }

    /// Waits until `path` is in a wanted state.
    pub(crate) async fn reaches(&self, path: &PathId, is_wanted: fn(PathState) -> bool) {
        loop {
            let changed = self.changed.notified();
            if self.state(path).is_some_and(is_wanted) {
                return;
            }
            changed.await;
        }
    }

    fn seen(&self) -> MutexGuard<'_, States> {
        // Nothing can panic in the middle of an update, so a poisoned lock still guards consistent data.
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_changes_are_kept_and_they_wake_waiters() {
        let watch = Arc::new(Watch::default());
        let path: PathId = "p0>d0/r0/mock".parse().unwrap();
        let waiting = tokio::spawn({
            let watch = watch.clone();
            let path = path.clone();
            async move { watch.reaches(&path, |state| state == PathState::DegradedUsable).await }
        });
        for (at_ms, state) in [(0.5, PathState::Healthy), (1.0, PathState::Healthy), (2.0, PathState::DegradedUsable)] {
            watch.record(at_ms, path.clone(), state);
            tokio::task::yield_now().await;
        }
        waiting.await.unwrap();
        let changes = watch.changes();
        assert_eq!(changes.iter().map(|seen| seen.at_ms).collect::<Vec<_>>(), [0.0, 2.0]);
        assert_eq!(watch.state(&path), Some(PathState::DegradedUsable));
    }
}
