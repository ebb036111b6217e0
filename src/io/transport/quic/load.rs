//! The load query: after a slow probe, the prober asks whether the responder itself was the cause.
//!
//! A query is an empty probe, followed by the length of a period in microseconds, as a u32. All numbers are
//! little-endian. The response is the empty echo and two u32 values for that period: the microseconds for which the
//! responder was stalled, and the number of bulk probes that it served for other hosts.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use seam_types::model::NodeName;
use tokio::time::Instant;

use super::wire::{Reply, Request};
use crate::net::{RecvStream, SendStream};
use crate::transport::Peer;
use crate::transport::blocks::Deadline;
use crate::transport::dial::{Dialer, Purpose, millis};
use crate::transport::stream::{open, read_message, send_message};

/// The longest period that a responder looks back.
const MAX_PERIOD: Duration = Duration::from_secs(10);
/// The number of finished bulk probes to remember.
const MAX_FINISHED: usize = 16;
const REPORT_BYTES: usize = 8;

/// Returns the time that this process has been stalled since an instant.
type StalledSince = Box<dyn Fn(Instant) -> Duration + Send + Sync>;

/// A responder's load during a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponderLoad {
    pub stalled: Duration,
    /// The number of bulk probes that the responder served for hosts other than the one asking.
    pub bulk_probes: u32,
}

impl ResponderLoad {
    fn encode(self) -> Vec<u8> {
        [micros(self.stalled), self.bulk_probes].map(u32::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (stalled, rest) = bytes.split_first_chunk()?;
        let stalled = Duration::from_micros(u32::from_le_bytes(*stalled).into());
        Some(Self { stalled, bulk_probes: u32::from_le_bytes(*rest.first_chunk()?) })
    }
}

/// The responder's record of its own load.
#[derive(Default)]
pub(super) struct LoadLog {
    pub(super) stalled_since: OnceLock<StalledSince>,
    bulk: Mutex<BulkProbes>,
}

#[derive(Default)]
struct BulkProbes {
    /// The sender of each probe in flight.
    in_flight: Vec<NodeName>,
    /// The sender and end time of each finished probe, newest first.
    finished: VecDeque<(NodeName, Instant)>,
}

/// A guard that counts a bulk probe as in flight until the guard is dropped.
pub(super) struct BulkGuard<'a> {
    log: &'a LoadLog,
    sender: &'a NodeName,
}

impl Drop for BulkGuard<'_> {
    fn drop(&mut self) {
        let mut bulk = self.log.bulk();
        let Some(index) = bulk.in_flight.iter().position(|sender| sender == self.sender) else { return };
        let sender = bulk.in_flight.swap_remove(index);
        bulk.finished.truncate(MAX_FINISHED - 1);
        bulk.finished.push_front((sender, Instant::now()));
    }
}

impl LoadLog {
    pub(super) fn track_bulk_probe<'a>(&'a self, sender: &'a NodeName) -> BulkGuard<'a> {
        self.bulk().in_flight.push(sender.clone());
        BulkGuard { log: self, sender }
    }

    /// Answers a load query, if one follows the empty probe on this stream.
    pub(super) async fn respond(&self, prober: &NodeName, out: &mut SendStream, incoming: &mut RecvStream) {
        let mut period = [0; 4];
        if incoming.read_exact(&mut period).await.is_ok() {
            let load = self.during(prober, Duration::from_micros(u32::from_le_bytes(period).into()));
            // Fails only if the prober is gone.
            let _ = out.write_all(&load.encode()).await;
        }
    }

    /// The load in the period that ends now.
    fn during(&self, prober: &NodeName, period: Duration) -> ResponderLoad {
        let now = Instant::now();
        let start = now.checked_sub(period.min(MAX_PERIOD)).unwrap_or(now);
        let stalled = self.stalled_since.get().map_or(Duration::ZERO, |since| since(start));
        let bulk = self.bulk();
        let finished = bulk.finished.iter().filter(|(_, at)| *at >= start).map(|(sender, _)| sender);
        let others = bulk.in_flight.iter().chain(finished).filter(|sender| *sender != prober);
        ResponderLoad { stalled, bulk_probes: others.count() as u32 }
    }

    fn bulk(&self) -> MutexGuard<'_, BulkProbes> {
        self.bulk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Asks for the peer's load since `start`. None if it does not answer in time, or does not know the query.
pub(super) async fn query(dialer: &Dialer, peer: &Peer, start: Instant, deadline: Duration) -> Option<ResponderLoad> {
    let deadline = Deadline::from(deadline);
    let request = Request::Probe { payload_bytes: 0, deadline_ms: millis(deadline.limit) };
    let exchange = async |connection| {
        let (mut out, mut incoming) = open(&peer.node, &connection).await?;
        send_message(&peer.node, &mut out, &request).await?;
        // Only the response shows whether the query has succeeded.
        let _ = out.write_all(&micros(start.elapsed()).to_le_bytes()).await;
        out.done();
        let reply: Reply = read_message(&peer.node, &mut incoming).await?;
        out.has_response = true;
        // Further bytes are ignored, so that a later release can append fields.
        let mut report = [0; REPORT_BYTES];
        let has_report = reply == Reply::Echo && incoming.read_exact(&mut report).await.is_ok();
        Ok(if has_report { ResponderLoad::decode(&report) } else { None })
    };
    dialer.run(peer, Purpose::Small, &deadline, exchange).await.ok().flatten()
}

fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use seam_types::model::{Extent, LeaseId};

    use super::*;
    use crate::arena::Arena;
    use crate::net::NodeIdentity;
    use crate::transport::quic::QuicRail;
    use crate::transport::{Backend, BoxFuture, Landing};

    #[test]
    fn the_bytes_of_a_report_are_stable() {
        let load = ResponderLoad { stalled: Duration::from_micros(0x0102), bulk_probes: 3 };
        assert_eq!(load.encode(), [2, 1, 0, 0, 3, 0, 0, 0]);
        assert_eq!(ResponderLoad::decode(&load.encode()), Some(load));
        assert_eq!(ResponderLoad::decode(&[2, 1, 0, 0, 3]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_covers_the_period_and_only_the_bulk_probes_of_others() {
        let log = LoadLog::default();
        let ms = Duration::from_millis;
        let [prober, other] = ["p0", "p1"].map(|name| NodeName::new(name).unwrap());
        assert!(log.stalled_since.set(Box::new(|start| start.elapsed() / 2)).is_ok());
        drop(log.track_bulk_probe(&other));
        tokio::time::advance(ms(100)).await;
        let _own = log.track_bulk_probe(&prober);
        assert_eq!(log.during(&prober, ms(50)), ResponderLoad { stalled: ms(25), bulk_probes: 0 });
        let _in_flight = log.track_bulk_probe(&other);
        assert_eq!([50, 150].map(|period| log.during(&prober, ms(period)).bulk_probes), [1, 2]);
        assert_eq!(log.during(&prober, Duration::MAX).stalled, MAX_PERIOD / 2);
    }

    struct NoLeases;

    impl Landing for NoLeases {
        fn open<'a>(&'a self, _: &'a LeaseId, _: &'a NodeName, _: u64) -> BoxFuture<'a, Result<Vec<Extent>, String>> {
            Box::pin(std::future::pending())
        }
        fn delivered<'a>(&'a self, _: &'a LeaseId, _: u64, _: Option<[u8; 32]>) -> BoxFuture<'a, Result<(), String>> {
            Box::pin(std::future::pending())
        }
        fn unfinished<'a>(&'a self, _: &'a LeaseId) -> BoxFuture<'a, ()> {
            Box::pin(std::future::pending())
        }
        fn quiet<'a>(&'a self, _: &'a LeaseId) -> BoxFuture<'a, ()> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn a_responder_answers_a_query_and_still_echoes_an_empty_probe() {
        let dir = tempfile::tempdir().unwrap();
        let [prober, other, responder] = ["p0", "p1", "d0"].map(|name| {
            let identity = NodeIdentity::dev("c", &NodeName::new(name).unwrap(), dir.path()).unwrap();
            let arena = Arc::new(Arena::anonymous(1 << 20).unwrap());
            QuicRail::start("127.0.0.1:0".parse().unwrap(), &identity, arena, Arc::new(NoLeases)).unwrap()
        });
        let peer = Peer { node: NodeName::new("d0").unwrap(), address: responder.address() };
        let stalled = Duration::from_millis(7);
        let deadline = Duration::from_secs(60);
        responder.report_stalls(move |_| stalled);
        prober.probe(&peer, 0, deadline).await.unwrap();
        other.probe(&peer, 1 << 17, deadline).await.unwrap();
        let start = Instant::now().checked_sub(MAX_PERIOD).unwrap();
        assert_eq!(prober.load_of(&peer, start, deadline).await, Some(ResponderLoad { stalled, bulk_probes: 1 }));
        assert_eq!(responder.counters().malformed, 0);
    }
}
