//! The checksums that verify a KV transfer.
//!
//! XXH3's code is compiled into the crate that calls it, and is a hundred times slower without optimisation. This crate
//! exists so that debug builds can optimise that code alone.

use seam_types::model::Checksum;
use twox_hash::XxHash3_128;

/// A checksum's value, as it is sent. A shorter value is padded with zeros.
pub type Digest = [u8; 32];

/// Computes a checksum of bytes that come in pieces of any size.
pub struct Hasher(State);

enum State {
    Xxh3(Box<XxHash3_128>),
    Blake3(Box<blake3::Hasher>),
}

impl Hasher {
    /// Starts a checksum of this kind.
    #[must_use]
    pub fn new(kind: Checksum) -> Self {
        match kind {
            Checksum::Xxh3 => Self(State::Xxh3(Box::default())),
            Checksum::Blake3 => Self(State::Blake3(Box::default())),
        }
    }

    /// Adds the next piece.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            State::Xxh3(hasher) => hasher.write(bytes),
            State::Blake3(hasher) => {
                hasher.update(bytes);
            }
        }
    }

    /// The checksum of all pieces so far.
    #[must_use]
    pub fn finish(&self) -> Digest {
        match &self.0 {
            State::Xxh3(hasher) => {
                let mut digest = Digest::default();
                digest[..16].copy_from_slice(&hasher.finish_128().to_be_bytes());
                digest
            }
            State::Blake3(hasher) => hasher.finalize().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(kind: Checksum, bytes: &[u8], piece_bytes: usize) -> Digest {
        let mut hasher = Hasher::new(kind);
        for piece in bytes.chunks(piece_bytes) {
            hasher.update(piece);
        }
        hasher.finish()
    }

    #[test]
    fn the_digests_are_the_published_algorithms() {
        let xxh3_of_nothing = 0x99aa_06d3_0147_98d8_6001_c324_468d_497f_u128.to_be_bytes();
        assert_eq!(digest(Checksum::Xxh3, b"", 1), *[xxh3_of_nothing, [0; 16]].as_flattened());
        assert_eq!(digest(Checksum::Blake3, b"seam", 1), *blake3::hash(b"seam").as_bytes());
    }

    #[test]
    fn a_digest_depends_on_the_bytes_and_their_order_but_not_on_the_pieces() {
        let bytes = Vec::from_iter((0..5_000_u32).flat_map(u32::to_le_bytes));
        for kind in [Checksum::Xxh3, Checksum::Blake3] {
            let whole = digest(kind, &bytes, bytes.len());
            for piece_bytes in [1, 63, 1_024, 4_097] {
                assert_eq!(digest(kind, &bytes, piece_bytes), whole);
            }
            for at in (0..bytes.len()).step_by(97) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << (at % 8);
                assert_ne!(digest(kind, &flipped, 4_096), whole);
            }
            let mut misplaced = bytes.clone();
            misplaced[..8_192].rotate_left(4_096);
            assert_ne!(digest(kind, &misplaced, 4_096), whole);
        }
    }
}
