//! Memory for probes: one half is read, the other written by peers.

use std::io;

use memmap2::{MmapOptions, MmapRaw};

use super::{Piece, SCRATCH_BYTES};

/// The size of each half of the probe memory, in bytes.
pub(crate) const HALF: u32 = (SCRATCH_BYTES / 2) as u32;

/// Maps both halves. No reference into them may exist, because peers write at any time.
pub(crate) fn map() -> io::Result<MmapRaw> {
    MmapOptions::new().len(2 * HALF as usize).map_anon().map(MmapRaw::from)
}

/// Splits a probe into pieces of at most `HALF` bytes. Every piece uses offset 0, both in the local half that is read
/// and in the peer's half that is written.
pub(crate) fn pieces(bytes: u32) -> Vec<Piece> {
    let whole = (0..bytes / HALF).map(|_| HALF);
    let rest = Some(bytes % HALF).filter(|rest| *rest > 0);
    whole.chain(rest).map(|bytes| Piece { local: 0, remote: 0, bytes: u64::from(bytes) }).collect()
}
