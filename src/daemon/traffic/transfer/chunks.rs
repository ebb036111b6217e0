//! Chunked transfers, whose caller supplies blocks while the rest is still being computed.

use std::collections::BTreeMap;

use seam_io::transport::Feed;
use seam_types::api::{Chunk, ChunkTaken};
use seam_types::model::{Extent, LeaseId};

use crate::errors::ServiceError;

/// Maximum blocks over all chunked transfers in flight, at about 50 bytes each. A prompt of a million tokens has five
/// million blocks, at 16 tokens per block for each of 80 layers.
pub(super) const MAX_BLOCKS: usize = 8_000_000;

/// The chunks received so far.
pub(super) struct Chunks {
    lease: LeaseId,
    /// The lease's size, which the chunks must add up to.
    kv_bytes: u64,
    feed: Feed,
    /// The latest chunk, which the caller may retry.
    newest: (Chunk, Vec<Extent>),
    bytes: u64,
    /// Each block's end offset, keyed by its start.
    taken: BTreeMap<u64, u64>,
}

impl Chunks {
    /// Tracks a transfer whose first chunk is already in flight.
    pub(super) fn begun(lease: LeaseId, kv_bytes: u64, feed: Feed, first: Vec<Extent>) -> Self {
        let taken = first.iter().map(|block| (block.offset, end(block))).collect();
        let bytes = first.iter().map(|block| block.bytes).sum();
        let newest = (Chunk { index: 0, is_final: false }, first);
        Self { lease, kv_bytes, feed, newest, bytes, taken }
    }

    /// The progress so far.
    pub(super) fn so_far(&self) -> ChunkTaken {
        let lease = self.lease.clone();
        let index = self.newest.0.index;
        ChunkTaken { lease, index, bytes: self.bytes, kv_bytes: self.kv_bytes }
    }

    /// The number of blocks so far.
    pub(super) fn blocks(&self) -> usize {
        self.taken.len()
    }

    /// Accepts the next chunk, or a retry of the latest. Its blocks must have passed `check_blocks`. `others` is the
    /// number of blocks in other transfers.
    ///
    /// # Errors
    /// The chunk is out of order, conflicts with earlier chunks or the lease's size, or exceeds the block limit.
    /// Nothing has changed then.
    pub(super) fn take(&mut self, chunk: Chunk, blocks: Vec<Extent>, others: usize) -> Result<(), ServiceError> {
        let bad = |field: &'static str, detail: String| Err(ServiceError::BadInput { field, detail });
        let newest = self.newest.0;
        let next = self.newest.0.index.saturating_add(1);
        if chunk == newest && blocks == self.newest.1 {
            return Ok(());
        }
        if newest.is_final {
            return bad(
                "chunk.index",
                format!("found {}, allowed none: chunk {} was final", chunk.index, newest.index),
            );
        }
        if chunk.index != next {
            return bad("chunk.index", format!("found {}, allowed {next}: each once, in order", chunk.index));
        }
        let all = self.taken.len() + blocks.len();
        if all > MAX_BLOCKS {
            return bad("blocks", format!("found {all} in all chunks together, allowed at most {MAX_BLOCKS}"));
        }
        if all + others > MAX_BLOCKS {
            return Err(ServiceError::Overloaded { what: "blocks in chunked transfers", limit: MAX_BLOCKS });
        }
        if let Some(block) = blocks.iter().find(|block| self.overlaps(block)) {
            return bad("blocks", format!("the block at offset {} overlaps one of an earlier chunk", block.offset));
        }
        let bytes = blocks.iter().fold(self.bytes, |sum, block| sum.saturating_add(block.bytes));
        if bytes > self.kv_bytes {
            return bad("blocks", format!("found {bytes} bytes in all chunks, the lease has {}", self.kv_bytes));
        }
        if chunk.is_final && bytes < self.kv_bytes {
            let detail = format!("found {bytes} bytes in all chunks, allowed exactly the lease's {}", self.kv_bytes);
            return bad("chunk.final", detail);
        }
        self.feed.give(&blocks, chunk.is_final);
        self.taken.extend(blocks.iter().map(|block| (block.offset, end(block))));
        self.bytes = bytes;
        self.newest = (chunk, blocks);
        Ok(())
    }

    fn overlaps(&self, block: &Extent) -> bool {
        let before = self.taken.range(..=block.offset).next_back().is_some_and(|(_, &end)| end > block.offset);
        before || self.taken.range(block.offset..end(block)).next().is_some()
    }
}

/// A block's end offset. It cannot overflow, because blocks lie within an arena.
fn end(block: &Extent) -> u64 {
    block.offset.saturating_add(block.bytes)
}

#[cfg(test)]
mod tests {
    use seam_io::transport::Blocks;

    use super::*;

    fn extents(list: &[(u64, u64)]) -> Vec<Extent> {
        list.iter().map(|&(offset, bytes)| Extent { offset, bytes }).collect()
    }

    #[test]
    fn chunks_must_be_ordered_disjoint_and_add_up_to_the_lease() {
        let first = extents(&[(100, 10), (50, 5)]);
        let (feed, blocks) = Blocks::coming(40, first.clone());
        let lease: LeaseId = "d.1.1".parse().unwrap();
        let mut chunks = Chunks::begun(lease.clone(), 40, feed, first.clone());
        let mut take = |index, is_final, list: &[(u64, u64)]| {
            chunks.take(Chunk { index, is_final }, extents(list), 0).map_err(|error| error.to_string())
        };
        take(0, false, &[(100, 10), (50, 5)]).unwrap();
        assert_eq!(take(0, false, &[(100, 10)]).unwrap_err(), "chunk.index: found 0, allowed 1: each once, in order");
        assert_eq!(take(2, false, &[(0, 1)]).unwrap_err(), "chunk.index: found 2, allowed 1: each once, in order");
        for overlapping in [(109, 1), (99, 2), (54, 90), (40, 11)] {
            let words = format!("blocks: the block at offset {} overlaps one of an earlier chunk", overlapping.0);
            assert_eq!(take(1, false, &[(0, 1), overlapping]).unwrap_err(), words);
        }
        let many = "blocks: found 41 bytes in all chunks, the lease has 40";
        assert_eq!(take(1, false, &[(110, 26)]).unwrap_err(), many);
        let few = "chunk.final: found 39 bytes in all chunks, allowed exactly the lease's 40";
        assert_eq!(take(1, true, &[(110, 24)]).unwrap_err(), few);
        take(1, false, &[(110, 25)]).unwrap();
        take(1, false, &[(110, 25)]).unwrap();
        // An empty final chunk may follow the last data.
        take(2, true, &[]).unwrap();
        take(2, true, &[]).unwrap();
        assert_eq!(take(3, true, &[]).unwrap_err(), "chunk.index: found 3, allowed none: chunk 2 was final");
        assert_eq!(chunks.so_far(), ChunkTaken { lease, index: 2, bytes: 40, kv_bytes: 40 });
        assert_eq!(blocks.so_far(), extents(&[(100, 10), (50, 5), (110, 25)]));
    }

    #[test]
    fn all_chunks_together_may_have_more_blocks_than_one_call() {
        let chunk = |from: u64| (from..from + 60_000).map(|offset| Extent { offset, bytes: 1 }).collect::<Vec<_>>();
        let (feed, blocks) = Blocks::coming(120_000, chunk(0));
        let mut chunks = Chunks::begun("d.1.1".parse().unwrap(), 120_000, feed, chunk(0));
        chunks.take(Chunk { index: 1, is_final: true }, chunk(60_000), 0).unwrap();
        assert_eq!(blocks.bytes_so_far(), 120_000);
    }

    #[test]
    fn block_limit_applies_to_all_transfers_together() {
        let (feed, blocks) = Blocks::coming(40, extents(&[(0, 1)]));
        let mut chunks = Chunks::begun("d.1.1".parse().unwrap(), 40, feed, extents(&[(0, 1)]));
        let next = Chunk { index: 1, is_final: false };
        let full = chunks.take(next, extents(&[(1, 1), (2, 1)]), MAX_BLOCKS - 2).unwrap_err();
        assert!(matches!(full, ServiceError::Overloaded { limit: MAX_BLOCKS, .. }), "{full}");
        assert_eq!(blocks.so_far().len(), 1);
        chunks.take(next, extents(&[(1, 1), (2, 1)]), MAX_BLOCKS - 3).unwrap();
        // A retry of an accepted chunk succeeds even at the limit.
        chunks.take(next, extents(&[(1, 1), (2, 1)]), MAX_BLOCKS).unwrap();
        assert_eq!(chunks.blocks(), 3);
    }
}
