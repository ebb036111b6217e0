//! Broadcasts completed KV transfers on a decode host to the readers of `GET /v1/arrivals`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use seam_types::api::Arrival;
use seam_types::model::LeaseId;
use tokio::sync::broadcast;

/// The number of arrivals a reader may lag before it loses some and is notified.
const MAX_BEHIND: usize = 4_096;

/// The subscribers, and the arrivals that occurred while there were none.
pub(crate) struct Arrivals {
    readers: broadcast::Sender<Arc<Arrival>>,
    /// The leases whose arrival no subscriber has received. The set is bounded, because an entry is removed when its
    /// lease ends.
    undelivered: Mutex<BTreeSet<LeaseId>>,
}

impl Default for Arrivals {
    fn default() -> Self {
        Self { readers: broadcast::channel(MAX_BEHIND).0, undelivered: Mutex::default() }
    }
}

impl Arrivals {
    /// Broadcasts an arrival, or keeps it if there is no subscriber.
    pub(crate) fn publish(&self, arrival: Arrival) {
        let lease = arrival.lease.clone();
        // Hold the lock while sending, so that a new subscriber gets the arrival from either the channel or the set.
        let mut undelivered = self.undelivered();
        if self.readers.send(Arc::new(arrival)).is_err() {
            undelivered.insert(lease);
        }
    }

    /// Subscribes to later arrivals.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Arc<Arrival>> {
        self.readers.subscribe()
    }

    /// Takes the leases whose arrival no subscriber has received.
    pub(crate) fn take_undelivered(&self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut *self.undelivered())
    }

    /// Forgets a lease that has ended.
    pub(crate) fn forget(&self, lease: &LeaseId) {
        self.undelivered().remove(lease);
    }

    fn undelivered(&self) -> MutexGuard<'_, BTreeSet<LeaseId>> {
        self.undelivered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_arrival_without_subscribers_is_kept_until_its_lease_ends() {
        let arrival = |number: u64| Arrival {
            lease: LeaseId { node: "d0".parse().unwrap(), generation: 1, number },
            request_id: "r".parse().unwrap(),
            source: "p0".parse().unwrap(),
            bytes: 1,
            extents: Vec::new(),
            hash: None,
        };
        let arrivals = Arrivals::default();
        (1..=3).for_each(|number| arrivals.publish(arrival(number)));
        arrivals.forget(&arrival(2).lease);
        let mut reader = arrivals.subscribe();
        arrivals.publish(arrival(4));
        assert_eq!(reader.try_recv().unwrap().lease, arrival(4).lease);
        let undelivered: Vec<u64> = arrivals.take_undelivered().iter().map(|lease| lease.number).collect();
        assert_eq!(undelivered, [1, 3]);
        assert!(arrivals.take_undelivered().is_empty(), "each is returned once");
    }
}
