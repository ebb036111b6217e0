//! The kinds of checksum that can verify a transfer.

use serde::{Deserialize, Serialize};

/// The checksum that both ends of a transfer compute and compare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Checksum {
    /// XXH3 with 128 bits, which runs at about the speed of memory.
    #[default]
    Xxh3,
    /// BLAKE3, which is several times slower.
    Blake3,
}

impl Checksum {
    /// Returns the digest if it is one that callers are told. Only BLAKE3's is.
    #[must_use]
    pub fn reported(self, digest: [u8; 32]) -> Option<[u8; 32]> {
        (self == Self::Blake3).then_some(digest)
    }
}
