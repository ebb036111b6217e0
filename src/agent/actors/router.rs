//! The handle through which the gateway and the engine pollers step and read the routing core.

mod hash_key;

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::{broadcast, watch};

use super::journal::RoutingRecorder;
use crate::agent::clock::Clock;
use crate::base::core::{Core as _, Mono};
use crate::base::model::NodeName;
use crate::cores::routing::{Decision, Fleet, Input, Output, PeerUpdate, Router, TimedPair};
use crate::io::config::AgentConfig;
use crate::io::journal::routing::RoutingEntry;
use hash_key::HashKey;

/// The most transfer times that wait for the next update of a peer gateway.
const MAX_SHARED_TRANSFERS: usize = 1_024;

/// The owner of the [`Router`].
///
/// The other cores are actors. This one is behind a mutex, because a step takes microseconds and each request needs
/// four steps, which as actor messages would each wait for another task. The clock is read under the lock, so that
/// steps are in time order.
pub(crate) struct RouterHandle {
    clock: Clock,
    state: Mutex<State>,
    /// Set while the router is recorded. All hashes within the router are then keyed with it.
    key: OnceLock<HashKey>,
    changed: watch::Sender<()>,
    /// The transfers that this gateway has timed, for its peers.
    pub(crate) transfers: broadcast::Sender<TimedPair>,
}

struct State {
    router: Router,
    /// A reusable buffer.
    outputs: Vec<Output>,
    recorder: Option<RoutingRecorder>,
}

impl RouterHandle {
    pub(crate) fn new(clock: Clock) -> Self {
        let router = Router::new(getrandom::u64().unwrap_or_default());
        let state = Mutex::new(State { router, outputs: Vec::new(), recorder: None });
        Self {
            clock,
            state,
            key: OnceLock::new(),
            changed: watch::Sender::default(),
            transfers: broadcast::Sender::new(MAX_SHARED_TRANSFERS),
        }
    }

    /// Records all later steps. Call it before the first request or peer update, whose hashes would not be keyed.
    pub(crate) fn record_with(&self, recorder: RoutingRecorder) {
        self.key.get_or_init(HashKey::default);
        self.lock().recorder = Some(recorder);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps the router. No input has more than one output.
    pub(crate) fn step(&self, mut input: Input) -> Option<Output> {
        let copy = self.key.get().map(|key| {
            input.map_hashes(|hash| key.apply(hash));
            input.clone()
        });
        let State { router, outputs, recorder } = &mut *self.lock();
        let now = self.clock.now();
        if let Some(recorder) = recorder {
            recorder.snapshot_if_due(router, now.mono);
        }
        router.step(now, input, outputs);
        let output = outputs.pop();
        if let Some((recorder, input)) = recorder.as_mut().zip(copy) {
            let decision = output.as_ref().and_then(Decision::of);
            recorder.record(RoutingEntry::Step { now, input, decision }, now.mono);
        }
        output
    }

    /// Adds the length of a request's response to the journal, if there is one.
    pub(crate) fn record_response(&self, request: u64, output_tokens: u64) {
        if self.key.get().is_some()
            && let Some(recorder) = &mut self.lock().recorder
        {
            recorder.record(RoutingEntry::Response { request, output_tokens }, self.clock.now().mono);
        }
    }

    /// [`Fleet::peer_update`], with the plain hashes that all gateways share.
    pub(crate) fn peer_update(&self, cursor: &mut Option<usize>) -> (PeerUpdate, usize) {
        let (mut update, missed) = self.read(|fleet, _| fleet.peer_update(cursor));
        if let Some(key) = self.key.get() {
            update.map_hashes(|hash| key.remove(hash));
        }
        (update, missed)
    }

    /// [`Fleet::prefixes`], with the plain hashes that all gateways share.
    pub(crate) fn prefixes(&self, engine: &NodeName, rank: u16) -> Vec<(u64, u64)> {
        let mut blocks = self.read(|fleet, _| fleet.prefixes(engine, rank));
        if let Some(key) = self.key.get() {
            blocks.iter_mut().for_each(|(hash, _)| *hash = key.remove(*hash));
        }
        blocks
    }

    /// Steps the router with an input that may have freed capacity, and wakes the requests that wait.
    pub(crate) fn report(&self, input: Input) -> Option<Output> {
        let output = self.step(input);
        self.changed.send_replace(());
        output
    }

    pub(crate) fn configure(&self, config: &AgentConfig) {
        self.step(Input::Configure(config.rules(), Box::new(config.policy.thresholds.clone())));
        self.step(Input::ConfiguredModels(config.gateway_options.models.iter().cloned().collect()));
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Fleet, Mono) -> T) -> T {
        self.read_router(|router| read(router.fleet(), self.clock.now().mono))
    }

    pub(crate) fn read_router<T>(&self, read: impl FnOnce(&Router) -> T) -> T {
        read(&self.lock().router)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
