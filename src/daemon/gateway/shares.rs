//! Resource limits that all clients share, and that no single client can exhaust.
//!
//! The last eighth of a pool goes only to clients that hold less than an eighth. One client alone can therefore use
//! seven eighths, and others are still served while it does.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A limited amount of something, such as KiB of memory or requests in flight.
pub(super) struct Pool {
    capacity: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used: usize,
    /// The amount that each client holds. Clients that hold nothing have no entry.
    by_client: HashMap<u64, usize>,
}

/// The part of a pool that one request holds, until it is dropped.
pub(super) struct Claim {
    pool: Arc<Pool>,
    client: u64,
    amount: usize,
}

/// The pool has no more for this client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Exhausted;

impl Pool {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity: capacity.into(), state: Mutex::default() })
    }

    /// A claim that holds nothing yet.
    pub(super) fn claim(self: &Arc<Self>, client: u64) -> Claim {
        Claim { pool: self.clone(), client, amount: 0 }
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Changes the capacity. Existing claims are not reduced.
    pub(super) fn set_capacity(&self, capacity: usize) {
        self.capacity.store(capacity, Ordering::Relaxed);
    }

    pub(super) fn free(&self) -> usize {
        self.capacity().saturating_sub(self.state().used)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claim {
    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(super) fn amount(&self) -> usize {
        self.amount
    }

    /// Grows the claim to at least `amount`. On failure, the claim is unchanged.
    pub(super) fn grow_to(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.grow_within(amount, self.pool.capacity())
    }

    /// Like [`grow_to`](Self::grow_to), but applies `limit` instead of the pool's capacity. This allows a lower limit
    /// that a reload can change.
    pub(super) fn grow_within(&mut self, amount: usize, limit: usize) -> Result<(), Exhausted> {
        let Some(more @ 1..) = amount.checked_sub(self.amount) else { return Ok(()) };
        let mut state = self.pool.state();
        let reserve = limit / 8;
        let left = limit.saturating_sub(state.used).checked_sub(more).ok_or(Exhausted)?;
        if left < reserve && state.by_client.get(&self.client).unwrap_or(&0) + more > reserve {
            return Err(Exhausted);
        }
        state.used += more;
        *state.by_client.entry(self.client).or_default() += more;
        self.amount = amount;
        Ok(())
    }

    /// Moves up to `amount` into a claim of its own.
    pub(super) fn split_off(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { pool: self.pool.clone(), client: self.client, amount }
    }

    /// Gives everything that the claim holds back to the pool.
    pub(super) fn release(&mut self) {
        let amount @ 1.. = std::mem::take(&mut self.amount) else { return };
        let mut state = self.pool.state();
        state.used -= amount;
        if let Entry::Occupied(mut held) = state.by_client.entry(self.client) {
            *held.get_mut() -= amount;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_eighth_is_for_clients_that_hold_little() {
        let pool = Pool::new(80);
        let [mut greedy, mut again, mut modest, mut late] = [1, 1, 2, 3].map(|client| pool.claim(client));
        assert_eq!(
            (greedy.grow_to(71), greedy.grow_to(70), again.grow_to(1)),
            (Err(Exhausted), Ok(()), Err(Exhausted))
        );
        assert_eq!((modest.grow_to(10), late.grow_to(1)), (Ok(()), Err(Exhausted)));
        greedy.release();
        assert_eq!((again.grow_to(60), pool.free()), (Ok(()), 10));
        drop((again, modest));
        assert_eq!((pool.free(), pool.state().by_client.len()), (80, 0));
    }

    #[test]
    fn a_pool_that_shrinks_below_its_claims_grants_nothing_until_they_are_released() {
        let pool = Pool::new(80);
        let [mut early, mut late] = [1, 2].map(|client| pool.claim(client));
        early.grow_to(60).unwrap();
        pool.set_capacity(40);
        assert_eq!((pool.free(), late.grow_to(1)), (0, Err(Exhausted)));
        early.release();
        assert_eq!((late.grow_to(36), late.grow_to(35)), (Err(Exhausted), Ok(())));
    }
}
