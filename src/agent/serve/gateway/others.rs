//! Hears the other gateways of the mesh, and tells them of this one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::ask;
use crate::agent::links::Links;
use crate::agent::serve::questions::{HEARTBEAT, Question, say};
use crate::gateway::News;
use crate::model::NodeName;

/// How often a gateway tells what is new.
const SPACING: Duration = Duration::from_millis(100);
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// An agent of an earlier release never answers.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Tells another gateway for as long as it listens.
pub(crate) async fn tell(links: &Links, answers: mpsc::Sender<Vec<u8>>) {
    let (mut told, mut last) = (None, None::<(News, Instant)>);
    loop {
        let (news, missed) = links.fleet.lock().news(&mut told);
        if missed > 0 {
            links.metrics.dropped_many("gateway_news", missed as u64);
        }
        if last.as_ref().is_none_or(|(last, at)| *last != news || at.elapsed() >= HEARTBEAT) {
            if !say(&answers, &news).await {
                return;
            }
            last = Some((news, Instant::now()));
        }
        sleep(SPACING).await;
    }
}

/// Hears a member for as long as it is polled, unless it says that it has no gateway.
pub(super) async fn hear(links: Arc<Links>, own: NodeName, member: NodeName) {
    let (Ok(question), Some(mesh)) = (serde_json::to_vec(&Question::News), links.mesh.get()) else { return };
    let mut pause = FIRST_PAUSE;
    loop {
        if let Some(mut answers) = mesh.ask(&member, &question).await
            && let Some(first) = answers.next().await
        {
            let Ok(Some(first)) = serde_json::from_slice::<Option<News>>(&first) else { return };
            pause = FIRST_PAUSE;
            let hearing = Hearing { links: &links, gateway: &member };
            hearing.take(&first);
            let rest = async {
                while let Some(answer) = answers.next().await {
                    hearing.take(&serde_json::from_slice(&answer).unwrap_or_default());
                }
            };
            tokio::select! {
                () = rest => {}
                () = inherit(&links, &own, &member) => {}
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Asks a gateway once for each prefill host what went there before it was heard.
async fn inherit(links: &Arc<Links>, own: &NodeName, gateway: &NodeName) {
    let mut known = BTreeSet::new();
    loop {
        let hosts: BTreeSet<NodeName> = links.fleet.lock().computing().cloned().collect();
        // Not anew for an engine that comes back: it has lost its cache, and the other may not know that yet.
        known.retain(|node| links.fleet.lock().url(node).is_some());
        for node in &hosts - &known {
            if let Some(cached) = ask::<Vec<_>>(links, own, gateway, &Question::Cached { node: node.clone() }).await {
                links.fleet.lock().inherit(&node, &cached);
                known.insert(node);
            }
        }
        sleep(FIRST_PAUSE).await;
    }
}

/// A gateway that is heard. What it had under way is gone with it.
struct Hearing<'a> {
    links: &'a Links,
    gateway: &'a NodeName,
}

impl Hearing<'_> {
    fn take(&self, news: &News) {
        self.links.fleet.lock().hear(self.gateway, news);
        self.links.fleet.news.send_replace(());
    }
}

impl Drop for Hearing<'_> {
    fn drop(&mut self) {
        self.take(&News::default());
    }
}
