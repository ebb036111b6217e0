//! A gateway without a listener, which sends only the prompts of the output check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use seam_router::{Check, EndpointId};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::checks;
use super::probes::ProbeLog;
use super::state::Gateway;

/// How many times each endpoint and pair is timed. The rounds are `ROUND_INTERVAL` apart, so that one stall spoils only
/// one sample, and the prompts span enough time for the router to judge the engines' own metrics.
const ROUNDS: u32 = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The limit on endpoints and pairs that are being timed at once.
const MAX_TIMED: usize = 256;

pub(crate) struct Prober(pub(super) Arc<Gateway>);

impl Prober {
    pub(crate) fn read<T: Default>(&self, read: impl FnOnce(&ProbeLog) -> T) -> T {
        self.0.probe_log().map(|log| read(&log)).unwrap_or_default()
    }

    /// Ends the output check, and times every endpoint and pair that has answered it.
    pub(crate) async fn time_all(&self) {
        self.0.handle.mark_stopping();
        let all: Vec<Check> = self.read(|log| log.subjects.values().filter_map(|it| it.repeatable.clone()).collect());
        let endpoints = all.iter().flat_map(|check| check.legs.endpoints());
        let locks = BTreeMap::from_iter(endpoints.map(|target| (target.endpoint, Mutex::new(()))));
        stream::iter(&all).for_each_concurrent(MAX_TIMED, |check| self.time(check, &locks)).await;
    }

    /// Times one endpoint or pair. `locks` limits each endpoint to one prompt at a time, so that the prompts do not
    /// slow each other down.
    async fn time(&self, check: &Check, locks: &BTreeMap<EndpointId, Mutex<()>>) {
        let began = Instant::now();
        // Take the locks in the order of the ids, to avoid deadlock.
        let ids = BTreeSet::from_iter(check.legs.endpoints().map(|target| target.endpoint));
        for round in 0..ROUNDS {
            sleep_until(began + ROUND_INTERVAL * round).await;
            let mut guards = Vec::new();
            for lock in ids.iter().filter_map(|id| locks.get(id)) {
                guards.push(lock.lock().await);
            }
            let Some(timing) = checks::repeat(&self.0, check).await else { return };
            if let Some(mut log) = self.0.probe_log() {
                log.subjects.entry(check.legs.names()).and_modify(|probes| probes.timings.push(timing));
            }
        }
    }
}
