//! The source of a write: blocks of the local arena, given all at once or streamed as the engine produces them. This
//! module also defines a write's deadline, whose clock is paused while the write waits for more blocks.

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_types::model::Extent;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::PathError;
use crate::arena::{Arena, Run};

/// Extra time that `Deadline::within` adds to each sleep while the write is waiting for more blocks from its source.
/// The deadline's clock is paused during such a wait. Without the extra time, a deadline that was paused just before it
/// expired would make the loop spin.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum number of blocks to read at a time. The chunks of a long prompt can add up to millions of blocks.
const MAX_PART: usize = 100_000;

/// Blocks of the local arena, in order.
#[derive(Clone, Debug)]
pub struct Blocks {
    bytes: u64,
    supplied: watch::Receiver<Supplied>,
    /// Time spent waiting for the source; `None` if all blocks were given up front.
    waits: Option<Arc<Waits>>,
}

#[derive(Debug)]
struct Supplied {
    extents: Vec<Extent>,
    bytes: u64,
    is_complete: bool,
}

fn sum(extents: &[Extent]) -> u64 {
    extents.iter().fold(0, |sum, block| sum.saturating_add(block.bytes))
}

/// The producer's handle for supplying the remaining blocks of a streamed write.
#[derive(Debug)]
pub struct Feed {
    supplied: watch::Sender<Supplied>,
}

impl Blocks {
    /// Starts a stream of `bytes` bytes in total with the blocks in `first`. A write waits for the rest, and fails if
    /// the feed is dropped before the last block.
    #[must_use]
    pub fn coming(bytes: u64, first: Vec<Extent>) -> (Feed, Self) {
        let (sender, supplied) = watch::channel(Supplied { bytes: sum(&first), extents: first, is_complete: false });
        let waits = Arc::new(Waits::default());
        (Feed { supplied: sender }, Self { bytes, supplied, waits: Some(waits) })
    }

    /// The total size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The blocks supplied so far.
    #[must_use]
    pub fn so_far(&self) -> Vec<Extent> {
        self.supplied.borrow().extents.clone()
    }

    /// The size in bytes of the blocks supplied so far.
    #[must_use]
    pub fn bytes_so_far(&self) -> u64 {
        self.supplied.borrow().bytes
    }

    /// Returns a channel that tells whether a write is currently waiting for more of these blocks. Returns `None` if
    /// all blocks were given up front.
    #[must_use]
    pub fn waits(&self) -> Option<watch::Receiver<bool>> {
        self.waits.as_ref().map(|waits| waits.is_waiting.subscribe())
    }

    /// The total time that writes have waited for the source.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waits.as_ref().map_or(Duration::ZERO, |waits| waits.so_far())
    }

    /// The length of the current wait for the source, if any.
    #[must_use]
    pub fn waiting(&self) -> Option<Duration> {
        self.waits.as_ref()?.now()
    }

    /// Whether all blocks were given up front.
    pub(super) fn is_upfront(&self) -> bool {
        self.waits.is_none()
    }

    /// Returns a reader that starts at the first block.
    pub(super) fn read(&self) -> Reader {
        Reader { supplied: self.supplied.clone(), taken: 0, left: self.bytes, waits: self.waits.clone() }
    }
}

impl From<Vec<Extent>> for Blocks {
    fn from(extents: Vec<Extent>) -> Self {
        let bytes = sum(&extents);
        let (_, supplied) = watch::channel(Supplied { extents, bytes, is_complete: true });
        Self { bytes, supplied, waits: None }
    }
}

impl Feed {
    /// Appends blocks. `last` marks the end of the stream.
    pub fn give(&self, extents: &[Extent], last: bool) {
        self.supplied.send_modify(|supplied| {
            supplied.extents.extend_from_slice(extents);
            supplied.bytes = supplied.bytes.saturating_add(sum(extents));
            supplied.is_complete = last;
        });
    }
}

/// A reader of blocks.
pub(super) struct Reader {
    supplied: watch::Receiver<Supplied>,
    taken: usize,
    /// Bytes not read yet.
    left: u64,
    waits: Option<Arc<Waits>>,
}

/// A batch of blocks. The last batch may be empty.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) run: Run,
    /// No more blocks follow.
    pub(super) last: bool,
}

impl Reader {
    /// Returns the next batch, waiting for one if necessary.
    ///
    /// # Errors
    /// If a block is outside `arena`, the total differs from the declared size, or the source withdrew the rest.
    pub(super) async fn next(&mut self, arena: &Arena) -> Result<Part, PathError> {
        let taken = self.taken;
        let is_available = |supplied: &Supplied| supplied.is_complete || supplied.extents.len() > taken;
        let _waiting = if let Some(waits) = self.waits.as_deref()
            && !is_available(&self.supplied.borrow())
        {
            Some(waits.begin())
        } else {
            None
        };
        let withdrawn = |_| PathError::Local("the source withdrew the remaining blocks".to_owned());
        let supplied = self.supplied.wait_for(is_available).await.map_err(withdrawn)?;
        let left = supplied.extents.get(taken..).unwrap_or_default();
        let extents = left.get(..MAX_PART).unwrap_or(left);
        let last = supplied.is_complete && extents.len() == left.len();
        let bytes = sum(extents);
        let run = Run::new(extents, bytes, arena.size()).map_err(|error| PathError::Local(error.to_string()))?;
        let left = self.left.checked_sub(bytes).filter(|left| *left == 0 || !last);
        self.taken += extents.len();
        self.left = left.ok_or_else(|| PathError::Local("the blocks do not add up to the declared size".to_owned()))?;
        Ok(Part { run, last })
    }

    /// Whether [`next`](Self::next) would not wait.
    pub(super) fn is_ready(&self) -> bool {
        let supplied = self.supplied.borrow();
        supplied.is_complete || supplied.extents.len() > self.taken
    }
}

/// Tracks the time during which at least one write waits for the source.
#[derive(Debug, Default)]
pub(super) struct Waits {
    waited: Mutex<Waited>,
    /// Whether any write is waiting.
    is_waiting: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Waited {
    before: Duration,
    since: Option<Instant>,
    /// The number of writes that are waiting for blocks. There can be several, because a cancelled write may keep
    /// waiting until it notices the cancellation.
    waiters: usize,
}

impl Waits {
    fn so_far(&self) -> Duration {
        let waited = self.lock();
        waited.before + waited.since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn now(&self) -> Option<Duration> {
        self.lock().since.map(|since| since.elapsed())
    }

    fn begin(&self) -> Waiting<'_> {
        let mut waited = self.lock();
        waited.waiters += 1;
        waited.since.get_or_insert_with(Instant::now);
        drop(waited);
        let _ = self.is_waiting.send_replace(true);
        Waiting(self)
    }

    fn end(&self) {
        let mut waited = self.lock();
        waited.waiters -= 1;
        if waited.waiters == 0 {
            let ended = waited.since.take().map_or(Duration::ZERO, |since| since.elapsed());
            waited.before += ended;
            drop(waited);
            let _ = self.is_waiting.send_replace(false);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waited> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.waited.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A wait that ends when it is dropped.
struct Waiting<'a>(&'a Waits);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// A deadline that excludes time spent waiting for the source.
#[derive(Clone)]
pub(super) struct Deadline {
    begun: Instant,
    /// The time limit that the caller gave.
    pub(super) limit: Duration,
    waits: Option<(Arc<Waits>, Duration)>,
}

impl From<Duration> for Deadline {
    fn from(limit: Duration) -> Self {
        Self { begun: Instant::now(), limit, waits: None }
    }
}

/// The deadline has passed.
#[derive(Debug)]
pub(super) struct Elapsed;

impl Deadline {
    /// The deadline of a write of `blocks` that begins now.
    pub(super) fn for_write(limit: Duration, blocks: &Blocks) -> Self {
        let waits = blocks.waits.clone().map(|waits| (Arc::clone(&waits), waits.so_far()));
        Self { begun: Instant::now(), limit, waits }
    }

    /// The elapsed time that counts against the limit.
    pub(super) fn spent(&self) -> Duration {
        self.begun.elapsed().saturating_sub(self.waited())
    }

    /// The remaining time.
    pub(super) fn left(&self) -> Duration {
        self.limit.saturating_sub(self.spent())
    }

    /// Runs `work` until the deadline plus `grace`.
    pub(super) async fn within<T>(&self, grace: Duration, work: impl Future<Output = T>) -> Result<T, Elapsed> {
        let mut work = std::pin::pin!(work);
        loop {
            let recheck = if self.waits() { RECHECK_INTERVAL } else { Duration::ZERO };
            let until = self.begun + self.limit + grace + self.waited() + recheck;
            tokio::select! {
                // If the work finishes just as the deadline passes, return its result, which says more than a bare
                // timeout.
                biased;
                done = &mut work => return Ok(done),
                // Waiting for the source may have extended the deadline meanwhile.
                () = sleep_until(until) => {
                    if self.spent() >= self.limit + grace {
                        return Err(Elapsed);
                    }
                }
            }
        }
    }

    /// Whether a write is waiting for the source.
    fn waits(&self) -> bool {
        self.waits.as_ref().is_some_and(|(waits, _)| waits.now().is_some())
    }

    fn waited(&self) -> Duration {
        self.waits.as_ref().map_or(Duration::ZERO, |(waits, before)| waits.so_far().saturating_sub(*before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(offset: u64, bytes: u64) -> Extent {
        Extent { offset, bytes }
    }

    fn arena() -> Arena {
        Arena::anonymous(100).unwrap()
    }

    fn pieces(part: Part) -> (Vec<Extent>, bool) {
        let mut run = part.run;
        (std::iter::from_fn(|| run.next(u64::MAX)).collect(), part.last)
    }

    #[tokio::test(start_paused = true)]
    async fn every_reader_gets_all_blocks_as_they_are_supplied() {
        let (feed, blocks) = Blocks::coming(9, vec![extent(0, 4)]);
        assert_eq!((blocks.bytes(), blocks.is_upfront()), (9, false));
        let mut reader = blocks.read();
        let arena = arena();
        assert!(reader.is_ready());
        assert_eq!(pieces(reader.next(&arena).await.unwrap()), (vec![extent(0, 4)], false));
        assert!(!reader.is_ready());
        let give = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            feed.give(&[extent(10, 2), extent(20, 3)], true);
        };
        let (next, ()) = tokio::join!(reader.next(&arena), give);
        assert_eq!(pieces(next.unwrap()), (vec![extent(10, 2), extent(20, 3)], true));
        assert_eq!(blocks.waited(), Duration::from_secs(5));
        let all = vec![extent(0, 4), extent(10, 2), extent(20, 3)];
        assert_eq!(pieces(blocks.read().next(&arena).await.unwrap()), (all.clone(), true));
        assert_eq!(blocks.so_far(), all);
        assert_eq!(blocks.waited(), Duration::from_secs(5), "reading supplied blocks adds no wait");
    }

    #[tokio::test]
    async fn read_fails_on_withdrawn_out_of_range_or_miscounted_blocks() {
        let (feed, blocks) = Blocks::coming(9, vec![extent(0, 4)]);
        let mut reader = blocks.read();
        let arena = arena();
        reader.next(&arena).await.unwrap();
        drop(feed);
        let error_text = |part: Result<Part, PathError>| part.unwrap_err().to_string();
        assert_eq!(error_text(reader.next(&arena).await), "local fault: the source withdrew the remaining blocks");
        for (first, more) in [(extent(0, 10), None), (extent(0, 4), Some(extent(5, 4))), (extent(99, 2), None)] {
            let (feed, blocks) = Blocks::coming(9, vec![first]);
            if let Some(more) = more {
                feed.give(&[more], true);
            }
            blocks.read().next(&arena).await.unwrap_err();
        }
        let upfront = Blocks::from(vec![extent(0, 4), extent(7, 1)]);
        assert_eq!((upfront.bytes(), upfront.is_upfront()), (5, true));
        assert_eq!(pieces(upfront.read().next(&arena).await.unwrap()), (vec![extent(0, 4), extent(7, 1)], true));
    }

    #[tokio::test]
    async fn the_number_of_blocks_per_batch_is_bounded() {
        let arena = Arena::anonymous(2 * MAX_PART as u64).unwrap();
        let count = MAX_PART as u64 + 1;
        let blocks = Blocks::from((0..count).map(|offset| extent(offset, 1)).collect::<Vec<_>>());
        let mut reader = blocks.read();
        let first = reader.next(&arena).await.unwrap();
        assert_eq!((first.run.left(), first.last, reader.is_ready()), (count - 1, false, true));
        assert_eq!(pieces(reader.next(&arena).await.unwrap()), (vec![extent(count - 1, 1)], true));
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_waits_are_counted_once() {
        let (_feed, blocks) = Blocks::coming(2, vec![extent(0, 1)]);
        let waits = blocks.waits.clone().unwrap();
        let second = Duration::from_secs(1);
        let old = waits.begin();
        tokio::time::advance(second).await;
        let new = waits.begin();
        drop(old);
        assert_eq!(blocks.waiting(), Some(second), "the second write is still waiting");
        tokio::time::advance(second).await;
        drop(new);
        tokio::time::advance(second).await;
        assert_eq!((blocks.waited(), blocks.waiting()), (second * 2, None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_pauses_while_waiting_for_the_source() {
        let (feed, blocks) = Blocks::coming(2, vec![extent(0, 1)]);
        let deadline = Deadline::for_write(Duration::from_secs(1), &blocks);
        let arena = arena();
        let give = async {
            tokio::time::sleep(Duration::from_secs(30)).await;
            feed.give(&[extent(1, 1)], true);
        };
        let work = async {
            let mut reader = blocks.read();
            reader.next(&arena).await.unwrap();
            tokio::time::sleep(Duration::from_millis(900)).await;
            reader.next(&arena).await.unwrap();
            let left = deadline.left();
            tokio::time::sleep(left - Duration::from_millis(1)).await;
            left
        };
        let (left, ()) = tokio::join!(deadline.within(Duration::ZERO, work), give);
        // The first 0.9 s count against the deadline. The wait for the source, from then until 30 s, does not.
        assert_eq!(left.unwrap(), Duration::from_millis(100));
        let never = std::future::pending::<()>();
        let before = Instant::now();
        assert!(deadline.within(Duration::from_millis(50), never).await.is_err());
        assert_eq!(before.elapsed(), Duration::from_millis(51));
    }
}
