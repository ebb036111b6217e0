//! The bounded state that a replay keeps across requests: pools and request ids.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use seam_cores::policy::decide::Target;
use seam_types::model::{InvalidName, PoolName};

/// The maximum number of pools in one replay.
pub const MAX_POOLS: usize = 65_536;

/// A duplicate request id is always detected if it follows the original within this many requests.
pub const REMEMBERED_REQUESTS: usize = 1_750_000;

/// The floor for a pool's ideal latency, in milliseconds, because slowdown divides by it.
const MIN_IDEAL_MS: f64 = 0.001;

/// One pool.
pub(super) struct Pool {
    pub(super) target: Arc<Target>,
    /// The lowest latency seen so far, in milliseconds.
    pub(super) ideal_ms: f64,
    /// The number of the last request that had this pool as a candidate.
    last_request: u64,
}

/// The pools seen so far, each with a stable index.
#[derive(Default)]
pub(super) struct Pools {
    positions: HashMap<Box<str>, usize>,
    pools: Vec<Pool>,
}

/// The reason why a row's pool is rejected.
pub(super) enum Refused {
    Name(InvalidName),
    TooMany,
    Twice,
}

impl Pools {
    /// Registers pool `name` as a candidate of request number `request`, and returns its index.
    pub(super) fn candidate(&mut self, name: &str, request: u64, latency_ms: f64) -> Result<usize, Refused> {
        let position = match self.positions.get(name) {
            Some(position) => *position,
            None => self.add(name)?,
        };
        let pool = self.pools.get_mut(position).ok_or(Refused::TooMany)?;
        if pool.last_request == request {
            return Err(Refused::Twice);
        }
        pool.last_request = request;
        pool.ideal_ms = pool.ideal_ms.min(latency_ms).max(MIN_IDEAL_MS);
        Ok(position)
    }

    fn add(&mut self, name: &str) -> Result<usize, Refused> {
        let target = Target { pool: PoolName::new(name).map_err(Refused::Name)?, node: None, path: None };
        if self.pools.len() >= MAX_POOLS {
            return Err(Refused::TooMany);
        }
        let position = self.pools.len();
        self.pools.push(Pool { target: Arc::new(target), ideal_ms: f64::INFINITY, last_request: 0 });
        self.positions.insert(name.into(), position);
        Ok(position)
    }

    pub(super) fn get(&self, position: usize) -> Option<&Pool> {
        self.pools.get(position)
    }

    pub(super) fn len(&self) -> usize {
        self.pools.len()
    }
}

/// Recent request ids, stored as the first 128 bits of their BLAKE3 hashes. Collisions are negligible for so few ids.
/// The ids are kept in two sets that are used in turn, so that discarding the older set never loses the newest ids.
pub(super) struct RequestIds {
    newest: HashSet<u128>,
    older: HashSet<u128>,
    /// The capacity of each set.
    limit: usize,
    last: Option<u128>,
}

impl RequestIds {
    pub(super) fn new(limit: usize) -> Self {
        Self { newest: HashSet::new(), older: HashSet::new(), limit, last: None }
    }

    /// Inserts an id's hash, and returns whether it is new.
    pub(super) fn insert(&mut self, hash: u128) -> bool {
        if self.older.contains(&hash) || self.newest.contains(&hash) {
            return false;
        }
        if self.newest.len() >= self.limit {
            std::mem::swap(&mut self.newest, &mut self.older);
            self.newest.clear();
        }
        self.last = Some(hash);
        self.newest.insert(hash)
    }

    /// The hash inserted last.
    pub(super) fn last(&self) -> Option<u128> {
        self.last
    }
}

/// The first 128 bits of an id's BLAKE3 hash.
pub(super) fn hash_of(request_id: &str) -> u128 {
    let mut first = [0; 16];
    first.iter_mut().zip(blake3::hash(request_id.as_bytes()).as_bytes()).for_each(|(to, from)| *to = *from);
    u128::from_le_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_remembered_up_to_the_limit_and_then_forgotten() {
        let mut ids = RequestIds::new(100);
        assert!((0..100).all(|id| ids.insert(id)));
        assert!(!ids.insert(0));
        assert!((100..200).all(|id| ids.insert(id)));
        assert!(!ids.insert(100), "an id is remembered after 99 newer ones");
        assert!(!ids.insert(0), "an id may be remembered beyond the limit");
        assert!(ids.insert(200));
        assert!(ids.insert(0));
        assert!(!ids.insert(101), "an id is remembered after 100 newer ones");
        assert_eq!((ids.newest.len(), ids.older.len()), (2, 100));
    }

    #[test]
    fn a_pool_keeps_its_index_and_appears_once_per_request() {
        let mut pools = Pools::default();
        assert_eq!(pools.candidate("a", 1, 3.0).ok(), Some(0));
        assert_eq!(pools.candidate("b", 1, 0.0).ok(), Some(1));
        assert!(matches!(pools.candidate("a", 1, 3.0), Err(Refused::Twice)));
        assert_eq!(pools.candidate("a", 2, 2.0).ok(), Some(0));
        assert_eq!((pools.get(0).unwrap().ideal_ms, pools.get(1).unwrap().ideal_ms), (2.0, MIN_IDEAL_MS));
        assert!(matches!(pools.candidate("a b", 2, 2.0), Err(Refused::Name(_))));
    }

    #[test]
    fn pools_are_bounded() {
        let mut pools = Pools::default();
        for pool in 0..MAX_POOLS {
            assert_eq!(pools.candidate(&format!("p{pool}"), 1, 1.0).ok(), Some(pool));
        }
        assert!(matches!(pools.candidate("one-more", 1, 1.0), Err(Refused::TooMany)));
        // An invalid name takes precedence over the error for too many pools.
        assert!(matches!(pools.candidate("\u{1b}[31m", 1, 1.0), Err(Refused::Name(_))));
        assert_eq!(pools.candidate("p7", 2, 1.0).ok(), Some(7));
    }
}
