//! One question to every member at once. One that stands still holds up nobody for long.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::agent::links::Links;
use crate::agent::serve::gateway::ask;
use crate::agent::serve::questions::Question;
use crate::model::NodeName;

/// How long members have to answer: with all else, whoever asks waits for less than a second.
const PATIENCE: Duration = Duration::from_millis(850);

/// What came of asking a member.
pub(crate) enum Said<T> {
    Answer(T),
    /// It took the question and had no answer, as a release does that does not know it.
    Declined,
    /// It was not reached, or not in time.
    Nothing,
}

/// Asks `hosts`, among which the asking agent `own` may be.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    links: &Arc<Links>,
    own: &NodeName,
    hosts: impl IntoIterator<Item = NodeName>,
    question: &Question,
) -> Vec<(NodeName, Said<T>)> {
    let (ends, bytes) = (Instant::now() + PATIENCE, serde_json::to_vec(question).unwrap_or_default());
    let one = async |host: &NodeName| {
        if host == own {
            return ask(links, own, host, question).await.map(Said::Answer);
        }
        let answer = links.mesh.get()?.ask(host, &bytes).await?.next().await;
        Some(answer.and_then(|answer| serde_json::from_slice(&answer).ok()).map_or(Said::Declined, Said::Answer))
    };
    let mut asking = Vec::new();
    for host in hosts {
        let one = &one;
        asking.push(async move {
            let said = timeout_at(ends, one(&host)).await.ok().flatten();
            (host, said.unwrap_or(Said::Nothing))
        });
    }
    join_all(asking).await
}
