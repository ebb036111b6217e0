//! The state that probes and transfers share with each other and with the rest of the agent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use seam_cores::host::probes::Hints;
use seam_types::core::Mono;
use seam_types::model::{NodeName, PathId};
use tokio::sync::watch;

use super::lateness::Lateness;
use super::probe::ClosedPorts;
use super::rails::Rails;
use super::transfer::Transfers;
use crate::actors::handles::Cores;

/// The round-trip time on the KV network. It replaces the probes of the default rail if that rail is on a different
/// network.
#[derive(Clone, Copy)]
pub(crate) struct KvRoundTrip {
    pub(crate) time: Duration,
    /// Whether a bulk probe of the rail has failed. Only another bulk probe can clear that failure.
    pub(crate) awaits_canary: bool,
}

/// State that outlives restarts of the probe and transfer actors.
pub struct TrafficState {
    pub(super) cores: Arc<Cores>,
    pub(crate) lateness: Lateness,
    /// Hints for the prober.
    pub(super) hints: Mutex<Hints>,
    pub(crate) closed_ports: ClosedPorts,
    pub(crate) kv_round_trips: watch::Sender<BTreeMap<NodeName, KvRoundTrip>>,
    /// Set once the rails have started.
    pub rails: OnceLock<Rails>,
    /// Set once the transfer actor is supervised.
    pub transfers: OnceLock<Transfers>,
}

impl TrafficState {
    pub fn new(cores: Arc<Cores>) -> Self {
        Self {
            cores,
            lateness: Lateness::default(),
            hints: Mutex::default(),
            closed_ports: ClosedPorts::default(),
            kv_round_trips: watch::Sender::default(),
            rails: OnceLock::new(),
            transfers: OnceLock::new(),
        }
    }

    /// Notes that a path is in use, so that it is probed before others.
    pub(crate) fn path_used(&self, path: &PathId) {
        self.hint(|hints, now| hints.used(path, now));
    }

    /// Gives the prober a hint, or counts it as dropped if there are too many.
    pub fn hint(&self, note: impl FnOnce(&mut Hints, Mono) -> bool) {
        if !note(&mut self.hints.lock().unwrap_or_else(PoisonError::into_inner), self.cores.clock.now().mono) {
            self.cores.metrics.dropped("probe_hints");
        }
    }
}
