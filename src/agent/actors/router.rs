//! The handle through which the gateway and the engine pollers step and read the routing core.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::agent::clock::Clock;
use crate::base::core::{Core as _, Mono};
use crate::cores::routing::{Fleet, Input, Output, Router};
use crate::io::config::AgentConfig;

/// The owner of the [`Router`].
///
/// The other cores are actors. This one is behind a mutex, because a step takes microseconds and each request needs
/// four steps, which as actor messages would each wait for another task. The clock is read under the lock, so that
/// steps are in time order.
pub(crate) struct RouterHandle {
    clock: Clock,
    /// The router, and a reusable buffer for its outputs.
    router: Mutex<(Router, Vec<Output>)>,
    changed: watch::Sender<()>,
}

impl RouterHandle {
    pub(crate) fn new(clock: Clock) -> Self {
        let router = Router::new(getrandom::u64().unwrap_or_default());
        Self { clock, router: Mutex::new((router, Vec::new())), changed: watch::Sender::default() }
    }

    fn lock(&self) -> MutexGuard<'_, (Router, Vec<Output>)> {
        self.router.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps the router. No input has more than one output.
    pub(crate) fn step(&self, input: Input) -> Option<Output> {
        let (router, outputs) = &mut *self.lock();
        router.step(self.clock.now(), input, outputs);
        outputs.pop()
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
        read(&self.lock().0)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
