//! Sends an RPC to one member, or to many concurrently with a shared deadline so that a stalled member delays nobody
//! for long.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::Question;
use crate::agent::actors::handles::Links;
use crate::base::model::NodeName;

/// The timeout of a call to an agent. One decision may ask eight hosts in turn.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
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

/// One call with one response, to another agent or to this one.
pub(crate) async fn ask<T: DeserializeOwned>(
    links: &Arc<Links>,
    own: &NodeName,
    node: &NodeName,
    question: &Question,
) -> Option<T> {
    let (is_brief, question) = (question.is_brief(), serde_json::to_vec(question).ok()?);
    let response = async {
        if node == own {
            let (sender, mut receiver) = mpsc::channel(1);
            let (response, ()) =
                tokio::join!(receiver.recv(), links.answering.get()?.upgrade()?.answer(question, sender));
            return response;
        }
        let mesh = links.mesh.get()?;
        if is_brief {
            return mesh.ask_briefly(node, &question).await;
        }
        // Boxed, because this rare branch would make the future of every call as large.
        Box::pin(async { mesh.ask(node, &question).await?.next().await }).await
    };
    let response = tokio::time::timeout(CALL_TIMEOUT, response).await.ok()??;
    serde_json::from_slice(&response).inspect_err(|error| tracing::debug!(%node, %error, "invalid response")).ok()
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
