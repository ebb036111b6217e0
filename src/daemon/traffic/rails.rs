//! This host's rails: the backend of each, and the bytes in flight on it.

mod start;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use seam_io::net::{Endpoint, NodeIdentity, RenewError};
use seam_io::transport::mock::FaultSwitch;
use seam_io::transport::quic::QuicRail;
use seam_io::transport::{Backend, Peer};
use seam_types::model::{BackendKind, NodeName, PathSpec, RailName};

pub(crate) use start::records;
pub(crate) use start::start;

/// One rail.
pub struct Rail {
    pub kind: BackendKind,
    pub backend: Arc<dyn Backend>,
    /// The fault injection switch, if faults are allowed.
    pub faults: Option<FaultSwitch>,
    /// Set if the backend is QUIC. Only over QUIC can a probed host be asked for its load.
    pub quic: Option<Arc<QuicRail>>,
    /// The rate of the rail's device at startup, if it is known and no bandwidth is configured.
    pub(crate) device_gbps: Option<f64>,
    /// The port that the rail uses, by its name in the console, if that is known.
    pub nic: Option<String>,
    /// The TLS endpoint, kept for certificate renewal. `None` for a backend without certificates.
    endpoint: Option<Endpoint>,
    in_flight_bytes: AtomicU64,
    landed_bytes: AtomicU64,
}

impl Rail {
    pub fn new(
        kind: BackendKind,
        backend: Arc<dyn Backend>,
        faults: Option<FaultSwitch>,
        endpoint: Option<Endpoint>,
    ) -> Self {
        let in_flight_bytes = AtomicU64::new(0);
        let landed_bytes = AtomicU64::new(0);
        Self {
            kind,
            backend,
            faults,
            quic: None,
            device_gbps: None,
            nic: None,
            endpoint,
            in_flight_bytes,
            landed_bytes,
        }
    }

    /// Adds to the bytes delivered over this rail, and returns the previous total, which wraps.
    pub(crate) fn landed(&self, bytes: u64) -> u64 {
        self.landed_bytes.fetch_add(bytes, Ordering::Relaxed)
    }

    /// Bytes that this host is sending on it.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    /// Counts `bytes` as in flight until the guard is dropped.
    pub(crate) fn sending(&self, bytes: u64) -> InFlight<'_> {
        self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        InFlight { rail: self, bytes }
    }
}

/// A guard that counts bytes as in flight until it is dropped.
pub(crate) struct InFlight<'a> {
    rail: &'a Rail,
    bytes: u64,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.rail.in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// All rails, by name.
#[derive(Clone, Default)]
pub struct Rails(pub(crate) Arc<BTreeMap<RailName, Rail>>);

impl Rails {
    pub fn get(&self, name: &RailName) -> Option<&Rail> {
        self.0.get(name)
    }

    /// Sets the identity for new connections on every rail. Open connections stay.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), RenewError> {
        self.0
            .values()
            .filter_map(|rail| rail.endpoint.as_ref())
            .try_for_each(|endpoint| endpoint.set_identity(identity))
    }

    /// See [`Backend::forget`].
    pub fn forget(&self, node: &NodeName) {
        for rail in self.0.values() {
            rail.backend.forget(node);
        }
    }

    pub async fn close(&self) {
        for rail in self.0.values() {
            rail.backend.close().await;
        }
    }
}

/// The far end of a path.
pub(crate) fn peer(path: &PathSpec) -> Peer {
    Peer { node: path.id.destination.clone(), address: path.address.clone() }
}
