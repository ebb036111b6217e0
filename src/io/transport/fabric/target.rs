//! Puts batches of blocks into a peer's lease. A large batch goes in segments, so that the peer can verify each segment
//! while the next ones move.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use seam_types::model::{Extent, NodeName};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::wire::Report;
use super::{FabricError, Link, Piece, Put};
use crate::arena::Run;
use crate::transport::blocks::Deadline;
use crate::transport::stream::{Outgoing, send_message};

/// The size of a segment. Each segment costs a report, and the peer verifies the last one after the transfer.
const SEGMENT_BYTES: u64 = 2 * 1024 * 1024;
/// The maximum number of a write's segments that are queued or in flight.
const WINDOW: usize = 8;

/// Where the bytes of an accepted offer go.
pub(super) struct Target<'a> {
    pub(super) peer: &'a NodeName,
    pub(super) link: &'a dyn Link,
    /// The stream for [`Report`]s, if the offer has announced them.
    pub(super) reports: Option<&'a mut Outgoing>,
    /// The size of the whole write.
    pub(super) bytes: u64,
    /// The part of the write that has not been put.
    pub(super) remote: Run,
    /// The number whose announcement tells the peer that the write is complete.
    pub(super) number: u64,
    pub(super) deadline: &'a Deadline,
    pub(super) cancel: &'a CancellationToken,
}

impl Target<'_> {
    /// Puts the next batch. It goes in segments only if `segmented` has a permit for that.
    pub(super) async fn put(&mut self, mut batch: Run, is_last: bool, segmented: &Semaphore) -> Put {
        let number = is_last.then_some(self.number);
        let is_large = batch.left() > SEGMENT_BYTES;
        if is_large
            && self.reports.is_some()
            && self.link.takes_segments()
            && let Ok(_permit) = segmented.try_acquire()
        {
            let put = self.put_segments(batch).await;
            if put.result.is_err() || !is_last {
                return put;
            }
            return self.link.put(Vec::new(), number, self.deadline.left(), self.cancel).await;
        }
        let pieces = pieces(&mut batch, &mut self.remote, u64::MAX);
        let put = self.link.put(pieces, number, self.deadline.left(), self.cancel).await;
        // The checksum of a small batch is ready by now, so the peer gains nothing by hearing of the last one earlier.
        if put.result.is_ok() && (is_large || !is_last) {
            self.report(self.bytes - self.remote.left()).await;
        }
        put
    }

    /// If a segment fails, the others are cancelled, and its error is returned once all of them have ended.
    async fn put_segments(&mut self, mut batch: Run) -> Put {
        let link = self.link;
        let cancel = &self.cancel.child_token();
        let mut in_flight = FuturesOrdered::new();
        let mut all = Put { result: Ok(()), over: true };
        loop {
            while all.result.is_ok() && batch.left() > 0 && in_flight.len() < WINDOW {
                let pieces = pieces(&mut batch, &mut self.remote, SEGMENT_BYTES);
                let put = link.put_segment(pieces, self.number, self.deadline.left(), cancel);
                let end = self.bytes - self.remote.left();
                in_flight.push_back(async move {
                    let put = put.await;
                    if put.result.is_err() {
                        cancel.cancel();
                    }
                    (put, end)
                });
            }
            let Some((Put { result, over }, end)) = in_flight.next().await else { return all };
            all.over &= over;
            if result.is_err() && matches!(all.result, Ok(()) | Err(FabricError::Cancelled)) {
                all.result = result;
            }
            if all.result.is_ok() {
                self.report(end).await;
            }
        }
    }

    async fn report(&mut self, bytes: u64) {
        if let Some(out) = &mut self.reports {
            // If the stream is broken, the wait for the peer's response fails too.
            let _ = send_message(self.peer, out, &Report::Put(bytes)).await;
        }
    }
}

/// Pairs the next `max_bytes` of `local` with their destinations in `remote`, which must hold at least as many bytes.
fn pieces(local: &mut Run, remote: &mut Run, max_bytes: u64) -> Vec<Piece> {
    let keep = local.left().saturating_sub(max_bytes);
    let mut pieces = Vec::new();
    let mut rest: Option<Extent> = None;
    while let Some(from) = rest.take().or_else(|| local.next(local.left() - keep))
        && let Some(to) = remote.next(from.bytes)
    {
        pieces.push(Piece { local: from.offset, remote: to.offset, bytes: to.bytes });
        if to.bytes < from.bytes {
            rest = Some(Extent { offset: from.offset + to.bytes, bytes: from.bytes - to.bytes });
        }
    }
    pieces
}
