//! The KV that a prefill engine holds for decode engines, and the rendezvous of concurrent legs.
//!
//! A transfer has a key: SGLang's room, or a hash of NIXL's request id or Mooncake's transfer id. It ends once, when
//! its KV is fetched, when it expires or when a leg is aborted, and its key cannot be used again.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::lock;
use super::rank::Rank;

/// Once this many transfers are open, new concurrent legs are rejected. Transfers that hold KV need no such limit,
/// because the number of KV blocks bounds them.
const MAX_OPEN: usize = 65_536;
/// The number of ended transfers whose keys are remembered.
const MAX_ENDED: usize = 65_536;

/// Counts of what happened to the KV caches that an engine computed for other engines. The unit is one prompt's KV.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KvCounters {
    /// Waiting to be fetched now.
    pub held: u64,
    /// Handed to a decode engine.
    pub fetched: u64,
    /// Freed by a decode engine whose request was rejected, was cancelled or failed.
    pub released: u64,
    /// Dropped at the timeout.
    pub expired: u64,
    /// Fetched although an earlier fetch, or another leg's release, had already freed the KV. By then, its blocks may
    /// have held another prompt.
    pub fetched_twice: u64,
}

/// The KV of one prompt.
pub(super) struct Kv {
    pub(super) rank: Arc<Rank>,
    pub(super) prompt_hash: u64,
    /// Tokens that the prefill found in its prefix cache.
    pub(super) cached_tokens: usize,
    pub(super) _blocks: Option<OwnedSemaphorePermit>,
}

/// The progress of a transfer, sent on a watch channel that closes when the transfer ends.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    pub(super) prefill_arrived: bool,
    pub(super) decode_arrived: bool,
    pub(super) computed: bool,
    pub(super) fetched: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TransferError {
    #[error("the NIC has dropped the transfer")]
    Dropped,
    #[error("its room or transfer id was used before")]
    Reused,
    #[error("the other leg was aborted, or did not arrive in time")]
    Aborted,
    #[error("the KV is on prefill rank {found}, but was requested from rank {requested}")]
    WrongRank { found: usize, requested: usize },
    #[error("the prefill engine has no rank with this engine id")]
    UnknownEngine,
    #[error("too many transfers are open")]
    Full,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Fetched,
    /// A decode leg released the KV. Holds the id of that leg.
    Released(u64),
    /// Expired, or aborted by the prefill leg.
    Dropped,
}

struct Transfer {
    deadline: Instant,
    kv: Option<Kv>,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct State {
    open: HashMap<u64, Transfer>,
    /// A lower bound on the deadlines of all open transfers.
    next_expiry: Option<Instant>,
    /// The outcome of each ended transfer. A transfer that never had KV counts as dropped.
    ended: HashMap<u64, Outcome>,
    ended_order: VecDeque<u64>,
    counters: KvCounters,
}

pub(super) struct KvStore {
    timeout: Duration,
    state: Mutex<State>,
}

impl KvStore {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, state: Mutex::default() }
    }

    pub(super) fn counters(&self) -> KvCounters {
        let state = self.state();
        KvCounters { held: state.open.values().filter(|open| open.kv.is_some()).count() as u64, ..state.counters }
    }

    /// Frees expired KV. Expiry is lazy, because Tokio's paused clock would skip ahead to any timer.
    pub(super) fn expire(&self) {
        drop(self.state());
    }

    /// Forgets all transfers, as the exit of a process does.
    pub(super) fn clear(&self) {
        let mut state = self.state();
        *state = State { counters: state.counters, ..State::default() };
    }

    /// Registers the arrival of one of a transfer's two concurrent legs. `arrived` selects that leg's flag in
    /// `Progress`. If the flag is already set, the key has been reused, and the call fails.
    pub(super) fn join(
        &self,
        key: u64,
        arrived: fn(&mut Progress) -> &mut bool,
    ) -> Result<watch::Receiver<Progress>, TransferError> {
        let mut state = self.state();
        if state.open.len() >= MAX_OPEN {
            return Err(TransferError::Full);
        }
        let progress = &state.open_transfer(key, self.timeout)?.progress;
        let is_first = progress.send_if_modified(|progress| !std::mem::replace(arrived(progress), true));
        if is_first { Ok(progress.subscribe()) } else { Err(TransferError::Reused) }
    }

    /// Waits until a transfer's progress satisfies `reached`; fails if the transfer ends first, or at the timeout.
    pub(super) async fn wait(
        &self,
        progress: &mut watch::Receiver<Progress>,
        reached: fn(&Progress) -> bool,
    ) -> Result<(), TransferError> {
        match tokio::time::timeout(self.timeout, progress.wait_for(reached)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(TransferError::Aborted),
        }
    }

    /// Keeps KV until it is fetched or expires.
    pub(super) fn hold(&self, key: u64, kv: Kv) -> Result<(), TransferError> {
        let mut state = self.state();
        let transfer = state.open_transfer(key, self.timeout)?;
        if transfer.kv.is_some() {
            return Err(TransferError::Reused);
        }
        transfer.kv = Some(kv);
        transfer.progress.send_modify(|progress| progress.computed = true);
        Ok(())
    }

    /// Hands over the KV that `rank` holds, once. `None` if it was fetched before, has expired or never existed.
    pub(super) fn take(&self, key: u64, rank: usize, leg: u64) -> Result<Option<Kv>, TransferError> {
        let mut state = self.state();
        let Some(found) = state.open.get(&key).and_then(|open| open.kv.as_ref()).map(|kv| kv.rank.index) else {
            let is_second_use = match state.ended.get(&key) {
                Some(Outcome::Fetched) => true,
                // Do not count a fetch as a second use if the same leg released the KV. A cancelled leg sends its
                // release on a separate connection, so the release may overtake the fetch.
                Some(Outcome::Released(releaser)) => *releaser != leg,
                Some(Outcome::Dropped) | None => false,
            };
            state.counters.fetched_twice += u64::from(is_second_use);
            return Ok(None);
        };
        if found != rank {
            return Err(TransferError::WrongRank { found, requested: rank });
        }
        state.counters.fetched += 1;
        Ok(state.end(key, Outcome::Fetched))
    }

    /// Frees KV that the decode leg `leg` no longer needs. KV that is still being computed is freed as soon as it is
    /// done.
    pub(super) fn release(&self, key: u64, leg: u64) {
        let mut state = self.state();
        state.counters.released += u64::from(state.end(key, Outcome::Released(leg)).is_some());
    }

    /// Ends a transfer whose prefill leg has gone, unless it has ended already.
    pub(super) fn abort(&self, key: u64) {
        self.state().end(key, Outcome::Dropped);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let now = Instant::now();
        if state.next_expiry.is_some_and(|expiry| expiry <= now) {
            let due: Vec<u64> =
                state.open.iter().filter(|(_, open)| open.deadline <= now).map(|(key, _)| *key).collect();
            for key in due {
                if let Some(kv) = state.end(key, Outcome::Dropped) {
                    state.counters.expired += 1;
                    lock(&kv.rank.stats).counters.expired += 1;
                }
            }
            state.next_expiry = state.open.values().map(|open| open.deadline).min();
        }
        state
    }
}

impl State {
    /// Finds or opens a transfer, and restarts its timeout.
    fn open_transfer(&mut self, key: u64, timeout: Duration) -> Result<&mut Transfer, TransferError> {
        if let Some(&outcome) = self.ended.get(&key) {
            return Err(if outcome == Outcome::Dropped { TransferError::Aborted } else { TransferError::Reused });
        }
        let deadline = Instant::now() + timeout;
        self.next_expiry.get_or_insert(deadline);
        let new = || Transfer { deadline, kv: None, progress: watch::Sender::default() };
        let transfer = self.open.entry(key).or_insert_with(new);
        transfer.deadline = deadline;
        Ok(transfer)
    }

    fn end(&mut self, key: u64, outcome: Outcome) -> Option<Kv> {
        if self.ended.contains_key(&key) {
            return None;
        }
        let transfer = self.open.remove(&key);
        let had_kv = transfer.as_ref().is_some_and(|transfer| transfer.kv.is_some());
        self.ended.insert(key, if had_kv { outcome } else { Outcome::Dropped });
        self.ended_order.push_back(key);
        if self.ended_order.len() > MAX_ENDED
            && let Some(oldest) = self.ended_order.pop_front()
        {
            self.ended.remove(&oldest);
        }
        let transfer = transfer?;
        transfer.progress.send_modify(|progress| progress.fetched = outcome == Outcome::Fetched);
        transfer.kv
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    const KEY: u64 = 7;

    fn store_with_kv() -> KvStore {
        let store = KvStore::new(Duration::from_secs(3_600));
        let rank = Arc::new(Rank::new(0, "prefill", &Options::default()));
        store.hold(KEY, Kv { rank, prompt_hash: 1, cached_tokens: 0, _blocks: None }).unwrap();
        store
    }

    #[test]
    fn a_fetch_after_a_release_is_a_second_use_only_if_another_leg_sent_it() {
        let store = store_with_kv();
        store.release(KEY, 1);
        for (leg, fetched_twice) in [(1, 0), (2, 1)] {
            assert!(store.take(KEY, 0, leg).unwrap().is_none());
            assert_eq!(store.counters(), KvCounters { released: 1, fetched_twice, ..KvCounters::default() });
        }
    }

    #[test]
    fn a_fetch_after_a_fetch_is_a_second_use_even_by_the_same_leg() {
        let store = store_with_kv();
        assert!(store.take(KEY, 0, 1).unwrap().is_some());
        store.release(KEY, 1);
        assert!(store.take(KEY, 0, 1).unwrap().is_none());
        assert_eq!(store.counters(), KvCounters { fetched: 1, fetched_twice: 1, ..KvCounters::default() });
    }
}
