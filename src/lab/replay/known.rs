//! The bounded state that a replay keeps across requests: pools and request ids.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use seam_cores::policy::decide::Target;
use seam_types::model::{InvalidName, PoolName};

/// The maximum number of pools in one replay.
pub const MAX_POOLS: usize = 65_536;

/// A duplicate request id is always detected if it follows the original within this many requests.
pub const REMEMBERED_REQUESTS: usize = 1_750_000;

/// The pools seen so far, each with the number of the last request that had it as a candidate.
#[derive(Default)]
pub(super) struct Pools(HashMap<Box<str>, (Arc<Target>, u64)>);

/// The reason why a row's pool is rejected.
pub(super) enum Refused {
    Name(InvalidName),
    TooMany,
    Twice,
}

impl Pools {
    /// Registers pool `name` as a candidate of request number `request`.
    pub(super) fn candidate(&mut self, name: &str, request: u64) -> Result<Arc<Target>, Refused> {
        if let Some((target, last_request)) = self.0.get_mut(name) {
            let is_repeated = std::mem::replace(last_request, request) == request;
            return if is_repeated { Err(Refused::Twice) } else { Ok(Arc::clone(target)) };
        }
        let target = Arc::new(Target { pool: PoolName::new(name).map_err(Refused::Name)?, node: None, path: None });
        if self.0.len() >= MAX_POOLS {
            return Err(Refused::TooMany);
        }
        self.0.insert(name.into(), (Arc::clone(&target), request));
        Ok(target)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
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
    fn a_pool_appears_once_per_request() {
        let mut pools = Pools::default();
        assert!(pools.candidate("a", 1).is_ok() && pools.candidate("b", 1).is_ok());
        assert!(matches!(pools.candidate("a", 1), Err(Refused::Twice)));
        assert!(pools.candidate("a", 2).is_ok_and(|target| target.pool.as_str() == "a"));
        assert!(matches!(pools.candidate("a b", 2), Err(Refused::Name(_))));
        assert_eq!(pools.len(), 2);
    }

    #[test]
    fn pools_are_bounded() {
        let mut pools = Pools::default();
        for pool in 0..MAX_POOLS {
            assert!(pools.candidate(&format!("p{pool}"), 1).is_ok());
        }
        assert!(matches!(pools.candidate("one-more", 1), Err(Refused::TooMany)));
        // An invalid name takes precedence over the error for too many pools.
        assert!(matches!(pools.candidate("\u{1b}[31m", 1), Err(Refused::Name(_))));
        assert!(pools.candidate("p7", 2).is_ok());
    }
}
