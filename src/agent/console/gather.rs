//! Sends one RPC to many members concurrently, with a shared deadline so that a stalled member delays nobody for long.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::agent::gateway::ask;
use crate::agent::links::Links;
use crate::agent::questions::Question;
use crate::base::model::NodeName;

/// The members' deadline, chosen so that the caller waits less than a second in total.
const PATIENCE: Duration = Duration::from_millis(850);

/// The result of an RPC to one member.
pub(crate) enum Said<T> {
    Answer(T),
    /// The member closed the stream without a valid response, as a version that lacks the RPC does.
    Declined,
    /// The member was unreachable, or timed out.
    Nothing,
}

/// Sends `question` to `hosts`, which may include the local agent `own`.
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
