//! Exchanges recent prompts, load, the state of KV paths and the results of output checks with the other gateways of the mesh.
//!
//! The backoff is reset inside an attempt that never returns a success, so `backon` would not shorten the loop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_router::{Input, PREFIX_HASH_VERSION, PeerUpdate};
use seam_types::model::NodeName;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, sleep};

use crate::actors::handles::Cores;
use crate::engine::DirectEngines;
use crate::rpc::client::call_one;
use crate::rpc::{HEARTBEAT, Rpc, respond};

const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while prompts take turns on the endpoints. A turn may be as short as the usual interval.
const TURNS_UPDATE_INTERVAL: Duration = Duration::from_millis(20);
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
/// The limit on the resubscription backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How long a starting gateway waits for another gateway's output check verdicts. There may be no other gateway.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the gateway has just started, and may still learn from a peer that an engine gives wrong output. This
/// matters for a gateway that polls engines itself, because such a gateway knows its engines before it has joined the
/// mesh.
pub(super) fn is_joining(cores: &Cores, config: &Config, started: Instant) -> bool {
    let polls_engines = !config.engines.is_empty() || config.gateway_or_default().discovery.is_some();
    started.elapsed() < JOIN_TIMEOUT
        && cores.router.has_heard_peer.get().is_none()
        && !config.mesh.seeds.is_empty()
        && polls_engines
}

/// Sends updates to another gateway for as long as it listens.
pub(crate) async fn stream_updates(cores: &Cores, hash_version: u32, stream: mpsc::Sender<Vec<u8>>) {
    let mut cursor = None;
    let mut last = None::<(PeerUpdate, Instant)>;
    let mut checks = cores.router.checks.subscribe();
    let mut last_sample = 0;
    loop {
        let (mut update, mut missed) = cores.router.peer_update(&mut cursor);
        update.keep_hashes_of(hash_version);
        missed += cores.router.read(|fleet, _| fleet.share_samples(&mut last_sample, &mut update));
        missed += take_all(&mut checks, &mut update.checks);
        if missed > 0 {
            cores.metrics.dropped_many("gateway_news", missed as u64);
        }
        if !update.checks.is_empty()
            || last.as_ref().is_none_or(|(last, at)| *last != update || at.elapsed() >= HEARTBEAT)
        {
            if !respond(&stream, &update).await {
                return;
            }
            last = Some((update, Instant::now()));
        }
        let is_taking_turns = cores.router.read(|fleet, _| fleet.is_taking_turns());
        sleep(if is_taking_turns { TURNS_UPDATE_INTERVAL } else { UPDATE_INTERVAL }).await;
    }
}

/// Moves what is in a channel to `taken`, and returns the number of items that were lost.
fn take_all<T: Clone>(channel: &mut broadcast::Receiver<T>, taken: &mut Vec<T>) -> usize {
    let mut missed = 0;
    for _ in 0..channel.len() {
        match channel.try_recv() {
            Ok(item) => taken.push(item),
            Err(TryRecvError::Lagged(count)) => missed += count as usize,
            Err(TryRecvError::Empty | TryRecvError::Closed) => break,
        }
    }
    missed
}

/// Subscribes to a member's gateway updates. Returns only if the member responds that it has no gateway.
pub(super) async fn subscribe(cores: Arc<Cores>, direct: Arc<DirectEngines>, own: NodeName, member: NodeName) {
    let rpc = Rpc::News { hash_version: PREFIX_HASH_VERSION };
    let (Ok(rpc), Some(mesh)) = (serde_json::to_vec(&rpc), cores.mesh.get()) else { return };
    let mut backoff = FIRST_BACKOFF;
    loop {
        if let Some(mut messages) = mesh.request_stream(&member, &rpc).await
            && let Some(first) = messages.next().await
        {
            let Ok(Some(first)) = serde_json::from_slice::<Option<PeerUpdate>>(&first) else { return };
            backoff = FIRST_BACKOFF;
            let peer = Peer { cores: &cores, gateway: &member };
            let has_same_hashes = first.hash_version == PREFIX_HASH_VERSION;
            peer.apply(first);
            _ = cores.router.has_heard_peer.set(());
            let rest = async {
                while let Some(message) = messages.next().await {
                    peer.apply(serde_json::from_slice(&message).unwrap_or_default());
                }
            };
            tokio::select! {
                () = rest => {}
                () = inherit_prefixes(&cores, &own, &member), if has_same_hashes => {}
                () = direct.shared_polls.subscribe(&cores, &member), if member < own => {}
            }
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// Copies the entries of a peer gateway's prefix index, once for each endpoint. This tells the router about prompts
/// that the peer routed before this gateway subscribed to it. Never returns.
async fn inherit_prefixes(cores: &Arc<Cores>, own: &NodeName, gateway: &NodeName) {
    let mut inherited = BTreeSet::<(NodeName, u16)>::new();
    loop {
        let endpoints: BTreeSet<_> = cores.router.read(|fleet, _| {
            // Forget an engine only when it is removed. A restarted engine has lost its cache, so copying the peer's
            // index again could bring back stale prefixes.
            inherited.retain(|(engine, _)| fleet.engines.contact(engine).is_some());
            fleet
                .engines
                .prompt_engines()
                .flat_map(|(engine, ranks)| (0..ranks).map(move |rank| (engine.clone(), rank)))
                .collect()
        });
        for (engine, rank) in &endpoints - &inherited {
            let rpc = Rpc::CachedOnRank { node: engine.clone(), rank, hash_version: PREFIX_HASH_VERSION };
            let Some(blocks) = call_one(cores, own, gateway, &rpc).await else { continue };
            cores.router.step(Input::PeerPrefixes(engine.clone(), rank, blocks));
            inherited.insert((engine, rank));
        }
        sleep(FIRST_BACKOFF).await;
    }
}

/// A peer gateway with an active subscription. Dropping this removes the peer's load from the router.
struct Peer<'a> {
    cores: &'a Cores,
    gateway: &'a NodeName,
}

impl Peer<'_> {
    fn apply(&self, mut update: PeerUpdate) {
        update.keep_hashes_of(PREFIX_HASH_VERSION);
        std::mem::take(&mut update.checks).into_iter().for_each(|check| self.cores.router.record_check(check, false));
        self.cores.router.report(Input::Peer(self.gateway.clone(), update));
    }
}

impl Drop for Peer<'_> {
    fn drop(&mut self) {
        self.apply(PeerUpdate::default());
    }
}
