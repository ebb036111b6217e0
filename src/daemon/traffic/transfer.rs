//! The transfer actor. It writes a caller's blocks to its lease, and after a failure retries where the policy says,
//! until the data is delivered or no option is left.

mod chunks;
mod handle;
mod run;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, PoisonError};

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use seam_cores::policy::TransferProblem;
use seam_io::transport::Feed;
use seam_types::api::{Chunk, TransferAnswer, TransferReport};
use seam_types::model::{Extent, LeaseId};
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::clock::wall_ms;
use crate::errors::ServiceError;
use crate::store::{Event, Store};
use crate::supervisor::Starter;
use crate::traffic::state::TrafficState;
use chunks::Chunks;
pub(crate) use handle::Transfers;
use handle::{Job, Message, Reply, TransferKey};

/// Maximum reports of finished transfers; the oldest are evicted.
const MAX_REPORTS: usize = 10_000;

/// Returns the supervisor's function for starting and restarting the actor.
pub(crate) fn starter(handle: Transfers, traffic: Arc<TrafficState>, store: Arc<Store>) -> Starter {
    Arc::new(move |supervisor: ActorCell| {
        let traffic = traffic.clone();
        let store = store.clone();
        let handle = handle.clone();
        Box::pin(async move {
            let arguments = (traffic, store, handle.clone());
            let (actor, _) = Actor::spawn_linked(None, TransferActor, arguments, supervisor).await?;
            *handle.actor.write().unwrap_or_else(PoisonError::into_inner) = Some(actor.clone());
            Ok(actor.get_cell())
        })
    })
}

struct TransferActor;

struct State {
    traffic: Arc<TrafficState>,
    store: Arc<Store>,
    handle: Transfers,
    /// Running transfers, each with the caller that waits for its end or for its first chunk to start.
    running: BTreeMap<TransferKey, (Control, Option<Reply>)>,
    /// Transfers that accept further chunks.
    chunks: BTreeMap<LeaseId, (TransferKey, Chunks)>,
    sequence: u64,
    reports: BTreeMap<LeaseId, TransferReport>,
    oldest_first: VecDeque<LeaseId>,
}

/// The signal that stops a running transfer. Its value names the lease of the attempt to stop, and says whether the
/// request is cancelled. It is a watch channel, so that an attempt that is about to start sees the signal too.
type Control = watch::Sender<Option<(LeaseId, bool)>>;

impl Actor for TransferActor {
    type Msg = Message;
    type State = State;
    type Arguments = (Arc<TrafficState>, Arc<Store>, Transfers);

    async fn pre_start(
        &self,
        _: ActorRef<Message>,
        (traffic, store, handle): Self::Arguments,
    ) -> Result<State, ActorProcessingErr> {
        let running = BTreeMap::new();
        let chunks = BTreeMap::new();
        let reports = BTreeMap::new();
        Ok(State { traffic, store, handle, running, chunks, sequence: 0, reports, oldest_first: VecDeque::new() })
    }

    async fn handle(
        &self,
        _: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Start(job, permit, reply) => state.start(job, permit, reply),
            Message::Begun { key, kv_bytes, feed, first } => state.begun(key, kv_bytes, feed, first),
            Message::Chunk(lease, chunk, blocks, reply) => state.chunk(&lease, chunk, blocks, reply),
            Message::Stop { transfer, lease, cancelled } => {
                // Signal every request for this transfer. The policy lets only one of them run, and the others ignore
                // the signal.
                for (_, (control, _)) in state.running.range((transfer.clone(), 0)..=(transfer, u64::MAX)) {
                    control.send_replace(Some((lease.clone(), cancelled)));
                }
            }
            Message::Find(id, reply) => {
                // The caller may have gone away.
                let _ = reply.send(state.reports.get(&id).cloned());
            }
            Message::Ended(id, result) => state.ended(id, *result),
        }
        Ok(())
    }
}

impl State {
    fn start(&mut self, job: Job, permit: OwnedSemaphorePermit, reply: Reply) {
        if job.chunks.is_some() && self.chunks.contains_key(&job.lease) {
            let first = Chunk { index: 0, is_final: false };
            return self.chunk(&job.lease, first, job.blocks, reply);
        }
        self.sequence += 1;
        let id = (job.lease.clone(), self.sequence);
        let job = Job { sequence: self.sequence, ..job };
        let (control, stop) = watch::channel(None);
        self.running.insert(id.clone(), (control, Some(reply)));
        let traffic = self.traffic.clone();
        let handle = self.handle.clone();
        tokio::spawn(async move {
            // A separate task, so that the caller gets a response even after a panic.
            let run = tokio::spawn(async move { run::run(&traffic, job, stop).await });
            let panicked =
                |_| Err(ServiceError::Conflict("the transfer failed inside this agent; see its log".to_owned()));
            let result = run.await.unwrap_or_else(panicked);
            drop(permit);
            handle.send(Message::Ended(id, Box::new(result)));
        });
    }

    fn begun(&mut self, key: TransferKey, kv_bytes: u64, feed: Feed, first: Vec<Extent>) {
        let Some((_, reply)) = self.running.get_mut(&key) else { return };
        let chunks = Chunks::begun(key.0.clone(), kv_bytes, feed, first);
        if let Some(reply) = reply.take() {
            // Ignore a failure to send. If the caller has gone away, the wait for its next chunk will time out.
            let _ = reply.send(Ok(TransferAnswer::Taken(chunks.so_far())));
        }
        self.chunks.insert(key.0.clone(), (key, chunks));
    }

    fn chunk(&mut self, lease: &LeaseId, chunk: Chunk, blocks: Vec<Extent>, reply: Reply) {
        let all: usize = self.chunks.values().map(|(_, chunks)| chunks.blocks()).sum();
        let response = match self.chunks.get_mut(lease) {
            Some((key, chunks)) => match chunks.take(chunk, blocks, all - chunks.blocks()) {
                Ok(()) if chunk.is_final => {
                    if let Some((_, waits)) = self.running.get_mut(key)
                        && let Some(before) = waits.replace(reply)
                    {
                        let detail = format!(
                            "chunk {} of {lease} was sent again, and the newer call gets the response",
                            chunk.index
                        );
                        // Ignore a failure to send. The earlier caller has probably gone away, which is why the chunk
                        // was resent.
                        let _ = before.send(Err(ServiceError::Conflict(detail)));
                    }
                    return;
                }
                Ok(()) => Ok(TransferAnswer::Taken(chunks.so_far())),
                Err(error) => {
                    if matches!(error, ServiceError::Overloaded { .. }) {
                        self.traffic.cores.metrics.dropped("transfer_blocks");
                    }
                    Err(error)
                }
            },
            // The transfer ended before all chunks arrived.
            None => match self.reports.get(lease) {
                Some(report) => Ok(TransferAnswer::Ended(report.clone())),
                None => Err(ServiceError::NotFound(format!(
                    "no chunked transfer into {lease} is in flight; send chunk 0 first and wait for its response"
                ))),
            },
        };
        // The caller may have gone away.
        let _ = reply.send(response);
    }

    fn ended(&mut self, key: TransferKey, result: Result<TransferReport, ServiceError>) {
        if let Ok(report) = &result {
            self.store.publish(&Event::Transfer { ts: wall_ms(), report });
            if self.oldest_first.len() == MAX_REPORTS
                && let Some(oldest) = self.oldest_first.pop_front()
            {
                self.reports.remove(&oldest);
            }
            self.oldest_first.push_back(key.0.clone());
            self.reports.insert(key.0.clone(), report.clone());
        }
        if self.chunks.get(&key.0).is_some_and(|(whose, _)| *whose == key) {
            self.chunks.remove(&key.0);
        }
        if let Some((_, Some(reply))) = self.running.remove(&key) {
            // The caller may have gone away.
            let _ = reply.send(result.map(TransferAnswer::Ended));
        }
    }
}

/// Checks that the blocks lie within the arena and do not overlap. Returns their total bytes.
pub(crate) fn check_blocks(blocks: &[Extent], chunk: Option<Chunk>, arena_bytes: u64) -> Result<u64, ServiceError> {
    let bad = |detail: String| ServiceError::BadInput { field: "blocks", detail };
    if blocks.is_empty() && !chunk.is_some_and(|chunk| chunk.is_final && chunk.index > 0) {
        return Err(bad("found none, allowed at least 1".to_owned()));
    }
    let mut sorted: Vec<(usize, Extent)> = blocks.iter().copied().enumerate().collect();
    sorted.sort_unstable_by_key(|(_, block)| block.offset);
    let mut sum = 0u64;
    let mut before: Option<(usize, u64)> = None;
    for (index, block) in sorted {
        let within = block.end().filter(|&end| block.bytes > 0 && end <= arena_bytes);
        let Some(end) = within else {
            return Err(bad(format!(
                "block {index}: found {} bytes at offset {}, allowed a non-empty range in the {arena_bytes}-byte arena",
                block.bytes, block.offset
            )));
        };
        if let Some((other, _)) = before.filter(|&(_, other_end)| other_end > block.offset) {
            return Err(bad(format!("blocks {other} and {index} overlap at offset {}", block.offset)));
        }
        before = Some((index, end));
        // Blocks do not overlap, so their sum is at most the arena's size.
        sum += block.bytes;
    }
    Ok(sum)
}

impl From<TransferProblem> for ServiceError {
    fn from(problem: TransferProblem) -> Self {
        let detail = problem.to_string();
        match problem {
            TransferProblem::Unknown(_) => Self::NotFound(detail),
            TransferProblem::Ended { .. } | TransferProblem::Exhausted(_) | TransferProblem::Cancelled => {
                Self::Conflict(detail)
            }
            TransferProblem::Size { .. } => Self::BadInput { field: "blocks", detail },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(list: &[(u64, u64)]) -> Vec<Extent> {
        list.iter().map(|&(offset, bytes)| Extent { offset, bytes }).collect()
    }

    #[test]
    fn blocks_must_lie_within_the_arena_and_not_overlap() {
        assert_eq!(check_blocks(&blocks(&[(10, 5), (0, 10), (95, 5)]), None, 100).unwrap(), 20);
        let last = |index| Some(Chunk { index, is_final: true });
        assert_eq!(check_blocks(&[], last(1), 100).unwrap(), 0);
        assert!(check_blocks(&[], last(0), 100).is_err());
        let error = |list: &[(u64, u64)]| check_blocks(&blocks(list), None, 100).unwrap_err().to_string();
        assert!(error(&[]).contains("found none"));
        assert!(error(&[(0, 0)]).contains("block 0: found 0 bytes"));
        assert!(error(&[(0, 1), (96, 5)]).contains("block 1: found 5 bytes at offset 96"));
        assert!(error(&[(u64::MAX, 2)]).contains("block 0"));
        assert!(error(&[(10, 5), (0, 11)]).contains("blocks 1 and 0 overlap at offset 10"));
    }
}
