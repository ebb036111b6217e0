//! Converts trace records to requests, and assigns a number to each worker.

use std::collections::BTreeMap;

use seam_io::trace::dynamo::{Record, WorkerNames};
use seam_router::recorded::{Rank, RecordedPaths};

/// The maximum number of distinct ranks in a trace. A worker's ranks count as new ones after each restart.
const MAX_RANKS: usize = 16_384;

/// A request as its decode worker saw it. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    /// The prefill rank; `None` if the request was aggregated.
    pub(super) from: Option<Rank>,
    pub(super) to: Rank,
    /// The time at which the prefill result arrived and the handover began.
    pub(crate) began_ms: f64,
    pub(crate) ended_ms: f64,
    pub(crate) handover: Handover,
    pub(super) queue_ms: f64,
    pub(super) prefill_ms: f64,
    pub(super) tokens: u64,
    /// The tokens of the prompt that the router did not find in a cache.
    pub(super) new_tokens: u64,
    pub(super) output_tokens: u64,
    pub(super) is_wanted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Handover {
    Took(f64),
    /// The request has ended without a token.
    Lost,
    NotTimed,
}

impl Request {
    pub(crate) fn handover_ms(&self) -> Option<f64> {
        if let Handover::Took(ms) = self.handover { Some(ms) } else { None }
    }

    /// The mean time between the request's tokens; 0 if it had fewer than two.
    pub(super) fn step_ms(&self) -> f64 {
        match self.first_token_ms() {
            Some(first_ms) if self.output_tokens > 1 => {
                (self.ended_ms - first_ms).max(0.0) / (self.output_tokens - 1) as f64
            }
            Some(_) | None => 0.0,
        }
    }

    pub(super) fn first_token_ms(&self) -> Option<f64> {
        Some(self.began_ms + self.handover_ms()?)
    }
}

/// The reason why a record cannot be converted to a request.
pub(super) enum Unusable {
    /// The record lacks the times, the prompt length or the decode worker.
    Incomplete,
    NoSpace,
}

/// Whether `id` is one of the ids by which a client may know this request. That includes the response id, which is the
/// request id with a prefix such as `chatcmpl-`.
pub(super) fn has_id(record: &Record, id: &str) -> bool {
    let bare = id.strip_prefix("chatcmpl-").or_else(|| id.strip_prefix("cmpl-")).unwrap_or(id);
    record.x_request_id.as_deref() == Some(id)
        || record.request_id.as_deref().is_some_and(|own| own == id || own == bare)
}

/// The workers of a trace. Most records do not name a model, so two workers are assumed to serve the same model if they
/// have served a request together.
#[derive(Default)]
pub(super) struct Workers {
    numbers: BTreeMap<u64, u32>,
    ranks: BTreeMap<(u64, u16), Rank>,
    /// The model of each worker. A model is identified by the lowest number among its workers.
    models: Vec<u32>,
}

impl Workers {
    pub(super) fn request(
        &mut self,
        record: &Record,
        names: &WorkerNames,
        paths: &mut RecordedPaths,
        is_wanted: bool,
    ) -> Result<Request, Unusable> {
        let workers = record.worker.ok_or(Unusable::Incomplete)?;
        let decode = workers.decode_worker_id.ok_or(Unusable::Incomplete)?;
        let received_ms = record.request_received_ms.ok_or(Unusable::Incomplete)?;
        let prefilled_after_ms = record.prefilled_after_ms().ok_or(Unusable::Incomplete)?;
        let tokens = record.prompt_tokens().ok_or(Unusable::Incomplete)?;
        let from = match workers.prefill_worker_id {
            Some(prefill) if prefill != decode => Some(self.rank(prefill, workers.prefill_dp_rank, names, paths)?),
            Some(_) | None => None,
        };
        let to = self.rank(decode, workers.decode_dp_rank, names, paths)?;
        if let Some(from) = from {
            self.join(from.worker, to.worker);
        }
        let handover = match (from, record.kv_transfer_estimated_latency_ms, record.output_tokens) {
            (Some(_), Some(ms), _) => Handover::Took(ms),
            (Some(_), None, Some(0)) => Handover::Lost,
            _ => Handover::NotTimed,
        };
        let began_ms = received_ms + prefilled_after_ms;
        let queue_ms = record.prefill_wait_time_ms.unwrap_or(0.0).min(prefilled_after_ms);
        Ok(Request {
            from,
            to,
            began_ms,
            ended_ms: record.total_time_ms.map_or(record.written_ms, |total_ms| received_ms + total_ms).max(began_ms),
            handover,
            queue_ms,
            prefill_ms: prefilled_after_ms - queue_ms,
            tokens,
            new_tokens: tokens.saturating_sub(record.cached_tokens.unwrap_or(0)),
            output_tokens: record.output_tokens.unwrap_or(0),
            is_wanted,
        })
    }

    fn rank(
        &mut self,
        id: u64,
        rank: Option<u16>,
        names: &WorkerNames,
        paths: &mut RecordedPaths,
    ) -> Result<Rank, Unusable> {
        let rank = rank.unwrap_or(0);
        if let Some(known) = self.ranks.get(&(id, rank)) {
            return Ok(*known);
        }
        if self.ranks.len() >= MAX_RANKS {
            return Err(Unusable::NoSpace);
        }
        let worker = *self.numbers.entry(id).or_insert_with(|| {
            let worker = paths.add_worker(names.name_of(id));
            self.models.push(worker);
            worker
        });
        let new = Rank { worker, rank };
        paths.add_rank(new);
        self.ranks.insert((id, rank), new);
        Ok(new)
    }

    fn join(&mut self, one: u32, other: u32) {
        let one = self.model_of(one);
        let other = self.model_of(other);
        if one != other {
            self.models.iter_mut().filter(|model| **model == one.max(other)).for_each(|model| *model = one.min(other));
        }
    }

    pub(super) fn model_of(&self, worker: u32) -> u32 {
        self.models.get(worker as usize).copied().unwrap_or(worker)
    }
}
