//! Computes the checksum of a write's bytes, as they are in the arena.

use std::time::Duration;

use seam_checksum::{Digest, Hasher};
use seam_types::model::Checksum;

use crate::arena::{Arena, OutOfArena, Run};

/// Bytes hashed between yields to the runtime.
const HASH_CHUNK_BYTES: u64 = 512 * 1024;
/// The delay before hashing the arena again after a mismatch. It is far longer than a NIC's last bytes take to reach
/// memory.
const REHASH_DELAY: Duration = Duration::from_millis(1);

/// Feeds `run` to `hasher`, until only `keep` bytes of it are left.
pub(super) async fn hash(arena: &Arena, run: &mut Run, keep: u64, hasher: &mut Hasher) -> Result<(), OutOfArena> {
    while run.left() > keep {
        arena.hash_run(run, (run.left() - keep).min(HASH_CHUNK_BYTES), hasher)?;
        if run.left() > keep {
            // Hashing is CPU-bound, so let other tasks run.
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Verifies an incoming write while it lands.
pub(super) struct Verifier<'a> {
    arena: &'a Arena,
    checksum: Checksum,
    whole: Run,
    unhashed: Run,
    hasher: Hasher,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(arena: &'a Arena, checksum: Checksum, whole: Run) -> Self {
        Self { arena, checksum, unhashed: whole.clone(), whole, hasher: Hasher::new(checksum) }
    }

    /// Hashes what is new among the first `bytes` bytes of the write.
    pub(super) async fn advance(&mut self, bytes: u64) -> Result<(), OutOfArena> {
        hash(self.arena, &mut self.unhashed, self.whole.left().saturating_sub(bytes), &mut self.hasher).await
    }

    /// Whether the checksum of the whole write is `sent`. After a mismatch, all bytes are hashed once more, because
    /// with relaxed PCIe ordering a device's last bytes may reach memory after it has reported completion.
    pub(super) async fn matches(mut self, sent: Digest) -> Result<bool, OutOfArena> {
        self.advance(u64::MAX).await?;
        if self.hasher.finish() == sent {
            return Ok(true);
        }
        tokio::time::sleep(REHASH_DELAY).await;
        let mut hasher = Hasher::new(self.checksum);
        hash(self.arena, &mut self.whole, 0, &mut hasher).await?;
        Ok(hasher.finish() == sent)
    }
}

#[cfg(test)]
mod tests {
    use seam_types::model::Extent;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bytes_that_land_just_after_their_report_are_not_corruption() {
        for checksum in [Checksum::Xxh3, Checksum::Blake3] {
            for (landed, is_match) in [(b"the bytes", true), (b"the bites", false)] {
                let arena = Arena::anonymous(9).unwrap();
                let run = Run::new(&[Extent { offset: 0, bytes: 9 }], 9, 9).unwrap();
                let mut sender = Hasher::new(checksum);
                sender.update(b"the bytes");
                let mut verifier = Verifier::new(&arena, checksum, run);
                verifier.advance(6).await.unwrap();
                arena.write(0, landed).unwrap();
                assert_eq!(verifier.matches(sender.finish()).await, Ok(is_match));
            }
        }
    }
}
