//! Places on decode hosts: asked of the prefill host's agent, which alone knows its paths, or of the decode
//! host itself where one engine does all the work; and the word that a request has taken its place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Gateway;
use crate::agent::cores::ledger::LedgerDoor;
use crate::agent::cores::mesh::LeaseServer as _;
use crate::agent::links::Links;
use crate::agent::serve::questions::{Heard, Question, RouteQuestion, Routed};
use crate::gateway::{NoPlace, Place};
use crate::model::{
    Generation, LeaseAsk, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName, RequestId,
};

/// How long an agent may take to answer: a decision may ask eight hosts, one after the other.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a decode host may take to grant a lease.
const LEASE_PATIENCE: Duration = Duration::from_millis(500);
/// How long a lease lives before its request is with the engine, in milliseconds: the way there.
const TTL_MS: u64 = 10_000;
/// Words on leases that wait to be told; more than all requests that may be under way.
const MAX_UNTOLD: usize = 65_536;
/// By then a reading of the engine has freed a lease whose request has begun.
const READ_AFTER: Duration = Duration::from_secs(3);
/// Words that come within so long go in one message: one for each request would cost as much as the request.
const TOGETHER: Duration = Duration::from_millis(10);
/// Leases in one message at most.
const AT_ONCE: usize = 1_024;
/// The policy of the same host counts its asks from 1: those of the gateway are told apart by this.
const FIRST_ASK: u64 = 1 << 62;

/// A place that a prefill host holds for a request. Dropped unused it is handed back.
pub(super) struct Placed {
    pub(super) place: Place,
    /// How long it is held, unless it is renewed.
    pub(super) ttl: Duration,
    gateway: Arc<Gateway>,
    holder: NodeName,
    is_used: bool,
}

impl Placed {
    /// Holds it for as long again.
    pub(super) fn renew(&self) {
        if let Some(lease) = self.place.lease.clone() {
            let ttl_ms = u64::try_from(self.ttl.as_millis()).unwrap_or(TTL_MS);
            self.gateway.places.tell(self.holder.clone(), Question::Renew { leases: vec![lease], ttl_ms });
        }
    }

    /// The request is on its way to the engine.
    pub(super) fn begun(mut self) -> Option<There> {
        self.is_used = true;
        self.place.lease.clone().map(|lease| self.gateway.places.begun(lease))
    }
}

/// A request that is with an engine. Dropped before the engine can have been read, it gives its place back: without
/// that, short requests would count for longer than they last.
pub(super) struct There {
    words: mpsc::Sender<Word>,
    lease: LeaseId,
    since: Instant,
}

impl Drop for There {
    fn drop(&mut self) {
        if self.since.elapsed() < READ_AFTER {
            // Unsaid, the next reading frees it.
            let _ = self.words.try_send(Word::Ended(self.lease.clone()));
        }
    }
}

/// What a decode host is told of a lease.
enum Word {
    /// Its request is on its way to the engine.
    Begun(LeaseId),
    /// Its request is over.
    Ended(LeaseId),
}

impl Drop for Placed {
    fn drop(&mut self) {
        if let (false, Some(lease)) = (self.is_used, self.place.lease.clone()) {
            self.gateway.places.tell(self.holder.clone(), Question::Release { leases: vec![lease] });
        }
    }
}

/// Asks for places.
pub(super) struct Places {
    links: Arc<Links>,
    node: NodeName,
    generation: Generation,
    asks: AtomicU64,
    words: mpsc::Sender<Word>,
}

impl Places {
    pub(super) fn start(links: Arc<Links>, node: NodeName, generation: Generation) -> Self {
        let (words, untold) = mpsc::channel(MAX_UNTOLD);
        tokio::spawn(tell(links.clone(), node.clone(), untold));
        Self { links, node, generation, asks: AtomicU64::new(FIRST_ASK), words }
    }

    /// Asks a prefill host's agent where a request may decode.
    pub(super) async fn on_path(
        gateway: &Arc<Gateway>,
        prefill: &NodeName,
        question: RouteQuestion,
    ) -> Result<Placed, NoPlace> {
        let answer: Option<Routed> = ask(&gateway.links, &gateway.node, prefill, &Question::Route(question)).await;
        let routed = answer.ok_or(NoPlace::Silent)?;
        if let Some(refused) = routed.error {
            // Nothing is wrong with the question: an agent that ends, or has too much to do, decides nothing.
            if refused.field.is_none() {
                return Err(NoPlace::Silent);
            }
            return Err(NoPlace::Refused(format!("{prefill}: {}", refused.detail)));
        }
        let outcome = routed.outcome.map_or("no decision", |outcome| outcome.as_str());
        let Some(node) = routed.node else {
            let decision = routed.decision.map_or_else(String::new, |id| format!(", see {id}"));
            return Err(NoPlace::Refused(format!("{prefill}: {outcome}{decision}")));
        };
        let place = Place { node, lease: routed.lease, decision: routed.decision, why: outcome.to_owned() };
        let ttl = Duration::from_millis(routed.ttl_ms.max(1));
        Ok(Placed { place, ttl, gateway: gateway.clone(), holder: prefill.clone(), is_used: false })
    }

    fn tell(&self, node: NodeName, question: Question) {
        let (links, own) = (self.links.clone(), self.node.clone());
        // Unheard, the lease ends by its time to live.
        self.links.runtime.spawn(async move { ask::<Heard>(&links, &own, &node, &question).await });
    }

    /// Asks a decode host for a place of its own, for a request that one engine serves. `Ok(None)` where its
    /// agent has none to give or does not answer: its engine may serve all the same.
    pub(super) async fn alone(&self, node: &NodeName, name: &str, kv_bytes: u64) -> Result<Option<LeaseId>, String> {
        let Ok(request_id) = RequestId::new(name) else { return Ok(None) };
        let call = LeaseCall::Ask(LeaseAsk {
            holder: self.node.clone(),
            holder_generation: self.generation,
            ask: self.asks.fetch_add(1, Ordering::Relaxed),
            request_id,
            kv_bytes,
            ttl_ms: TTL_MS,
            model: None,
        });
        let reply = if *node == self.node {
            Some(LedgerDoor(self.links.clone()).call(&self.node, call).await)
        } else {
            match self.links.mesh.get() {
                Some(mesh) => mesh.call_lease(node, call, LEASE_PATIENCE).await,
                None => None,
            }
        };
        match reply {
            Some(LeaseCallReply::Lease(LeaseReply::Granted { lease, .. })) => Ok(Some(lease.id)),
            Some(LeaseCallReply::Lease(LeaseReply::Refused { refusal, .. })) => match refusal {
                // An engine that is larger than its agent knows, or that is not for leasing, says so itself; and
                // an agent that has just started knows less than the engine beside it.
                LeaseRefusal::NotDecode | LeaseRefusal::Unreachable | LeaseRefusal::Size | LeaseRefusal::Recovering => {
                    Ok(None)
                }
                refusal => Err(format!("{node} refused the lease: {refusal}")),
            },
            Some(LeaseCallReply::Changed(_)) | None => Ok(None),
        }
    }

    /// The request of a lease is on its way to the engine.
    pub(super) fn begun(&self, lease: LeaseId) -> There {
        if self.words.try_send(Word::Begun(lease.clone())).is_err() {
            self.links.metrics.dropped("gateway_begun");
        }
        There { words: self.words.clone(), lease, since: Instant::now() }
    }
}

type ByNode = BTreeMap<NodeName, BTreeSet<LeaseId>>;

/// Tells decode hosts which requests have begun and which are over, all that have come together in one message each.
async fn tell(links: Arc<Links>, own: NodeName, mut untold: mpsc::Receiver<Word>) {
    let mut words = Vec::with_capacity(AT_ONCE);
    while untold.recv_many(&mut words, AT_ONCE).await > 0 {
        let (mut begun, mut ended) = (ByNode::new(), ByNode::new());
        for word in words.drain(..) {
            match word {
                Word::Begun(lease) => _ = begun.entry(lease.node.clone()).or_default().insert(lease),
                Word::Ended(lease) => {
                    if let Some(begun) = begun.get_mut(&lease.node) {
                        begun.remove(&lease);
                    }
                    ended.entry(lease.node.clone()).or_default().insert(lease);
                }
            }
        }
        begun.retain(|_, leases| !leases.is_empty());
        let begun = begun.into_iter().map(|(node, leases)| (node, Question::Begun { leases: Vec::from_iter(leases) }));
        let ended =
            ended.into_iter().map(|(node, leases)| (node, Question::Release { leases: Vec::from_iter(leases) }));
        for (node, question) in begun.chain(ended) {
            let (links, own) = (links.clone(), own.clone());
            // A host that does not answer holds up no other.
            tokio::spawn(async move { ask::<Heard>(&links, &own, &node, &question).await });
        }
        sleep(TOGETHER).await;
    }
}

/// One question with one answer, of another agent or of this one.
pub(in crate::agent) async fn ask<T: DeserializeOwned>(
    links: &Arc<Links>,
    own: &NodeName,
    node: &NodeName,
    question: &Question,
) -> Option<T> {
    let (is_brief, question) = (question.is_brief(), serde_json::to_vec(question).ok()?);
    let answer = async {
        if node == own {
            let (answers, mut said) = mpsc::channel(1);
            let (answer, ()) = tokio::join!(said.recv(), links.answering.get()?.upgrade()?.answer(question, answers));
            return answer;
        }
        let mesh = links.mesh.get()?;
        if is_brief {
            return mesh.ask_briefly(node, &question).await;
        }
        // Boxed, as few questions come here and all would be as large.
        Box::pin(async { mesh.ask(node, &question).await?.next().await }).await
    };
    let answer = tokio::time::timeout(PATIENCE, answer).await.ok()??;
    serde_json::from_slice(&answer).inspect_err(|error| tracing::debug!(%node, %error, "not understood")).ok()
}
