//! The state that all requests of a gateway share.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};

use seam_config::{Config, GatewayConfig};
use seam_router::{EngineId, RequestProfile, RequestRecord, ResumeMode, Span};
use seam_types::model::{NodeName, Workload, WorkloadName};
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use super::decisions::Decisions;
use super::handles::GatewayHandle;
use super::known_fields::KnownFields;
use super::leases::Leases;
use super::log::Log;
use super::probes::ProbeLog;
use super::shares::Pool;
use super::uploads::Uploads;
use crate::actors::handles::Cores;
use crate::engine::admin::EngineAdmin;
use crate::http::EngineClient;

/// A running gateway.
pub(super) struct Gateway {
    pub(super) cores: Arc<Cores>,
    pub(super) engines: EngineAdmin,
    pub(super) log: Arc<Log>,
    pub(super) decisions: Decisions,
    pub(super) node: NodeName,
    /// The random key of the hash (SipHash) that turns the numbers of requests into their names.
    pub(super) name_key: RandomState,
    pub(super) config: watch::Receiver<Arc<Config>>,
    /// The workload classes, cached for the configuration that they came from.
    pub(super) classes: Mutex<(Weak<Config>, Arc<[Workload]>)>,
    pub(super) pool: EngineClient,
    pub(super) leases: Arc<Leases>,
    /// Wakes the task that runs test transfers when the handover of a KV cache is overdue.
    pub(super) overdue: Arc<Notify>,
    /// Limits the abandoned decode legs that are open.
    pub(super) abandoned_permits: Arc<Semaphore>,
    /// The counter from which abandoned legs get their ids.
    pub(super) abandoned_legs: AtomicU64,
    pub(super) handle: Arc<GatewayHandle>,
    /// Limits the requests in flight. Each request uses a connection, so this limit also keeps one client from taking
    /// all connections.
    pub(super) in_flight: Arc<Pool>,
    /// Limits the memory of request bodies, in KiB.
    pub(super) body_memory: Arc<Pool>,
    /// The bytes of responses that are held back. `gateway.max_buffered` limits them.
    pub(super) response_memory: Arc<Pool>,
    /// Has one permit, with which a request's choices may exceed that limit while they are merged.
    pub(super) merge_overdraft: Arc<Semaphore>,
    pub(super) uploads: Uploads,
    pub(super) known_fields: KnownFields,
    /// The tokens that are known to end a complete response on each engine. They are cached so that only an engine's
    /// first response needs a tokenizer call.
    pub(super) end_tokens: RwLock<BTreeSet<(EngineId, u32)>>,
    /// Limits the memory that is kept in order to resume streams, in KiB.
    pub(super) transcript_memory: Arc<Pool>,
    pub(super) requests: AtomicU64,
    pub(super) spans: mpsc::Sender<(Span, RequestRecord)>,
    /// The results of the output check's prompts during a survey. `None` in a gateway that serves clients.
    pub(super) probes: Option<Mutex<ProbeLog>>,
}

/// Marks a response that came from an engine, and so has that engine's CORS headers.
#[derive(Clone, Copy)]
pub(super) struct FromEngine;

impl Gateway {
    /// Allocates a number that is unique in this gateway.
    pub(super) fn next_number(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the name of the request with this number. Clients see the name, so it is random: it reveals neither the
    /// host nor how many requests came before.
    pub(super) fn request_name(&self, number: u64) -> String {
        format!("seam-{:016x}", self.name_key.hash_one(number))
    }

    pub(super) fn probe_log(&self) -> Option<MutexGuard<'_, ProbeLog>> {
        Some(self.probes.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads the current `[gateway]` section of the configuration.
    pub(super) fn configured<T>(&self, read: impl FnOnce(&GatewayConfig) -> T) -> T {
        read(self.config.borrow().gateway_or_default())
    }

    /// Whether the gateway tries to resume the response to this request.
    pub(super) fn resumes(&self, demand: &RequestProfile) -> bool {
        demand.is_streamed && self.configured(GatewayConfig::resume) != ResumeMode::Off
    }

    pub(super) fn classes(&self) -> Arc<[Workload]> {
        let config = self.config.borrow();
        let mut cached = self.classes.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::ptr::eq(cached.0.as_ptr(), Arc::as_ptr(&config)) {
            *cached = (Arc::downgrade(&config), config.workloads().into());
        }
        cached.1.clone()
    }

    /// The class under which a request is counted if the gateway rejects it before choosing its class.
    pub(super) fn default_workload(&self) -> WorkloadName {
        self.configured(|config| config.workload.clone())
    }
}
