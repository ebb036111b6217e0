//! Applies a secret key to the hashes that enter the router while its steps are recorded, so that nobody can use the
//! journal to confirm a guess about a prompt.
//!
//! The keying has to be reversible, because gateways exchange plain hashes. So it is a four-round Feistel network
//! (Luby-Rackoff) over the standard library's keyed hash, SipHash. Its key is random, and cannot be read out.

use std::hash::{BuildHasher, RandomState};

const ROUNDS: u64 = 4;

/// A random permutation of the 64-bit numbers.
#[derive(Default)]
pub(super) struct HashKey(RandomState);

impl HashKey {
    pub(super) fn apply(&self, hash: u64) -> u64 {
        (0..ROUNDS).fold(hash, |hash, round| self.mix(hash, round).rotate_left(32))
    }

    pub(super) fn remove(&self, hash: u64) -> u64 {
        (0..ROUNDS).rev().fold(hash, |hash, round| self.mix(hash.rotate_right(32), round))
    }

    /// One Feistel round: XORs the upper half of `hash` with a function of the lower half. Applying it twice restores
    /// `hash`.
    fn mix(&self, hash: u64, round: u64) -> u64 {
        hash ^ self.0.hash_one(hash << 32 | round) << 32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyed_hash_is_restored_only_by_its_own_key() {
        let key = HashKey::default();
        let other = HashKey::default();
        for hash in [0, 1, 1 << 32, 0x1234_5678_9abc_def0, u64::MAX] {
            let keyed = key.apply(hash);
            assert_eq!(key.remove(keyed), hash);
            assert!(keyed != hash && keyed != other.apply(hash));
        }
    }
}
