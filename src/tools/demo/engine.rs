//! A simulated decode engine. For each KV cache that arrives, it reads the bytes back, keeps the session for its
//! duration and releases the lease. Like a real engine, it reports its capacity with a delay.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use seam_io::arena::Arena;
use seam_types::api::{Arrival, CapacityReport, Done};
use seam_types::model::{Lease, LeaseId};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;

use super::audit_log::AuditLog;
use super::plan::Plan;
use super::source::read_back;
use crate::client::Client;

/// The interval between samples of the engine's own load.
const READING_EVERY: Duration = Duration::from_millis(100);
/// The age of a sample when it is reported.
const READING_AGE: Duration = Duration::from_millis(150);

/// The engine of one decode host.
pub(crate) struct Engine {
    client: Client,
    arena: Arc<Arena>,
    plan: Arc<Plan>,
    audit_log: Arc<AuditLog>,
    sessions: Sessions,
    readings: Readings,
    /// Background tasks for hashing, releases and reports: at most one per session, plus two.
    work: JoinSet<Completed>,
    reporting: bool,
}

/// The result of a background task.
enum Completed {
    /// The bytes of a session were read back.
    Adopted(LeaseId, Duration),
    Reported,
    Released,
}

impl Engine {
    pub(crate) fn new(client: Client, arena: Arena, plan: Arc<Plan>, audit_log: Arc<AuditLog>) -> Self {
        Self {
            client,
            arena: Arc::new(arena),
            plan,
            audit_log,
            sessions: Sessions::default(),
            readings: Readings::default(),
            work: JoinSet::new(),
            reporting: false,
        }
    }

    /// Runs until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut arrivals = match self.client.events("/v1/arrivals").await {
            Ok(arrivals) => arrivals,
            Err(error) => return self.audit_log.error(error),
        };
        let mut readings = interval(READING_EVERY);
        readings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next_end = self.sessions.next_end();
            tokio::select! {
                () = stop.cancelled() => return,
                arrival = arrivals.next() => match arrival {
                    Ok(Some(event)) => match event.json() {
                        Ok(arrival) => self.adopt(arrival),
                        Err(error) => self.audit_log.error(format!("failed to parse an arrival event: {error}")),
                    },
                    Ok(None) => return self.audit_log.error("a decode agent closed its stream of arrival events"),
                    Err(error) => return self.audit_log.error(error),
                },
                () = sleep_until(next_end.unwrap_or_else(Instant::now)), if next_end.is_some() => self.end_sessions(),
                _ = readings.tick() => self.read(),
                Some(done) = self.work.join_next() => match done {
                    Ok(Completed::Adopted(lease, length)) => self.sessions.begin(lease, Instant::now() + length),
                    Ok(Completed::Reported) => self.reporting = false,
                    Ok(Completed::Released) => {}
                    Err(error) => self.audit_log.error(error),
                },
            }
        }
    }

    /// Handles the arrival of a KV cache. Its session counts as active from now on, but starts decoding only once the
    /// cache's bytes have been read back.
    fn adopt(&mut self, arrival: Arrival) {
        let Some((index, planned)) =
            self.audit_log.index(&arrival.request_id).and_then(|index| Some((index, self.plan.requests.get(index)?)))
        else {
            // This request is not one of the demo's, which can happen while `--keep` leaves the agents running. Nothing
            // will decode it, so release its lease.
            return self.release(arrival.lease);
        };
        self.audit_log.granted(&Lease {
            id: arrival.lease.clone(),
            kv_bytes: arrival.bytes,
            extents: arrival.extents.clone(),
            ttl_ms: 0,
        });
        self.sessions.admit(arrival.lease.clone());
        let arena = self.arena.clone();
        let audit_log = self.audit_log.clone();
        let length = planned.session;
        self.work.spawn_blocking(move || {
            match read_back(&arena, &arrival.extents, arrival.bytes) {
                Some(hash) => audit_log.arrived(index, hash),
                None => audit_log.error(format!("failed to read back lease {}", arrival.lease)),
            }
            Completed::Adopted(arrival.lease, length)
        });
    }

    fn end_sessions(&mut self) {
        for lease in self.sessions.end(Instant::now()) {
            self.audit_log.ending(&lease);
            self.release(lease);
        }
    }

    fn release(&mut self, lease: LeaseId) {
        let client = self.client.clone();
        let audit_log = self.audit_log.clone();
        self.work.spawn(async move {
            if let Err(error) = client.release(&lease).await {
                audit_log.error(error);
            }
            Completed::Released
        });
    }

    /// Takes a sample of the active sessions. Then reports the newest sample that is at least `READING_AGE` old, which
    /// imitates a real engine's reporting delay.
    fn read(&mut self) {
        self.readings.take(Instant::now(), SystemTime::now(), self.sessions.leases());
        if self.reporting {
            return;
        }
        let Some(reading) = self.readings.due(Instant::now()) else { return };
        let report = CapacityReport {
            active_sessions: u32::try_from(reading.leases.len()).unwrap_or(u32::MAX),
            max_sessions: None,
            kv_bytes_free: None,
            token_time_ms: Some(self.plan.token_time_ms),
            adopted: Some(reading.leases),
            as_of: Some(reading.as_of),
            started: None,
        };
        self.reporting = true;
        let client = self.client.clone();
        let audit_log = self.audit_log.clone();
        self.work.spawn(async move {
            if let Err(error) = client.put::<Done>("/v1/capacity", &report).await {
                audit_log.error(error);
            }
            Completed::Reported
        });
    }
}

/// The end time of each session, keyed by lease. It is `None` until the session's KV cache has been read back.
#[derive(Default)]
struct Sessions(BTreeMap<LeaseId, Option<Instant>>);

impl Sessions {
    fn admit(&mut self, lease: LeaseId) {
        self.0.insert(lease, None);
    }

    fn begin(&mut self, lease: LeaseId, ends: Instant) {
        self.0.insert(lease, Some(ends));
    }

    fn next_end(&self) -> Option<Instant> {
        self.0.values().flatten().min().copied()
    }

    fn end(&mut self, now: Instant) -> Vec<LeaseId> {
        let over = |ends: &Option<Instant>| ends.is_some_and(|ends| ends <= now);
        let ended = self.0.iter().filter(|(_, ends)| over(ends)).map(|(lease, _)| lease.clone()).collect();
        self.0.retain(|_, ends| !over(ends));
        ended
    }

    fn leases(&self) -> Vec<LeaseId> {
        self.0.keys().cloned().collect()
    }
}

/// A timestamped sample of the engine's leases.
struct Reading {
    taken: Instant,
    /// In milliseconds since the Unix epoch.
    as_of: u64,
    leases: Vec<LeaseId>,
}

/// A short queue of samples that have not been reported yet.
#[derive(Default)]
struct Readings(VecDeque<Reading>);

impl Readings {
    fn take(&mut self, now: Instant, wall: SystemTime, leases: Vec<LeaseId>) {
        let since = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        let as_of = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        self.0.push_back(Reading { taken: now, as_of, leases });
        // Limit the queue by dropping the oldest samples, because nothing is taken from it while a report is in flight.
        while self.0.len() > 8 {
            self.0.pop_front();
        }
    }

    /// Returns the newest sample that is old enough to report, and drops older ones.
    fn due(&mut self, now: Instant) -> Option<Reading> {
        let due = self.0.iter().take_while(|reading| now.duration_since(reading.taken) >= READING_AGE).count();
        self.0.drain(..due).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(number: u64) -> LeaseId {
        format!("d0.1.{number}").parse().unwrap()
    }

    #[test]
    fn a_session_counts_from_its_arrival_and_ends_after_its_length() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut sessions = Sessions::default();
        sessions.admit(lease(1));
        sessions.admit(lease(2));
        assert_eq!((sessions.leases().len(), sessions.next_end()), (2, None));
        sessions.begin(lease(1), at(20));
        sessions.begin(lease(2), at(10));
        assert_eq!(sessions.next_end(), Some(at(10)));
        assert_eq!(sessions.end(at(9)), []);
        assert_eq!(sessions.end(at(10)), [lease(2)]);
        assert_eq!(sessions.leases(), [lease(1)]);
    }

    #[test]
    fn a_reading_is_reported_late_with_its_original_timestamp() {
        let start = Instant::now();
        let mut readings = Readings::default();
        for step in 0..3_u64 {
            let after = Duration::from_millis(100 * step);
            readings.take(start + after, UNIX_EPOCH + after, vec![lease(step)]);
        }
        assert!(readings.due(start + Duration::from_millis(149)).is_none());
        let due = readings.due(start + Duration::from_millis(260)).unwrap();
        assert_eq!((due.as_of, due.leases), (100, vec![lease(1)]));
        assert!(readings.due(start + Duration::from_millis(260)).is_none());
        for step in 0..100 {
            readings.take(start + Duration::from_secs(step), UNIX_EPOCH, Vec::new());
        }
        assert_eq!(readings.0.len(), 8);
    }
}
