//! Measures the stages of one request or copy until its response begins.

use seam_router::{StageKind, StageTimes, Step};
use tokio::time::Instant;

pub(super) struct StageClock {
    times: StageTimes,
    /// The time up to which the stages are counted.
    counted_until: Instant,
    /// The KV transfer time that the prefill engine reports at the end of its leg, in milliseconds.
    pub(super) prefill_transfer_ms: Option<f64>,
}

impl StageClock {
    /// Starts the clock at `received`, the time at which the gateway finished reading the request.
    pub(super) fn new(received: Instant) -> Self {
        Self { times: StageTimes::default(), counted_until: received, prefill_transfer_ms: None }
    }

    /// Marks the start of a hedged copy. All time until `now` counts as retry time.
    pub(super) fn begin_copy(&mut self, now: Instant) {
        self.times.retry = Some(self.advance(now));
    }

    pub(super) fn inherit_queue(&mut self, original: &Self) {
        self.times.inherit_queue(&original.times);
    }

    /// Adds the time until `now` to `stage`. Time outside any stage counts as queueing, because the request was waiting
    /// for the gateway.
    pub(super) fn count(&mut self, stage: Option<StageKind>, now: Instant) {
        let ms = self.advance(now);
        let sum = match stage {
            None | Some(StageKind::Queue) => &mut self.times.queue,
            Some(StageKind::Slices) => &mut self.times.slices,
            Some(StageKind::Prefill) => &mut self.times.prefill,
            Some(StageKind::Transfer) => &mut self.times.transfer,
            Some(StageKind::Decode) => &mut self.times.decode,
            Some(StageKind::TransferAndDecode) => &mut self.times.transfer_and_decode,
            Some(StageKind::PrefillAndDecode) => &mut self.times.prefill_and_decode,
        };
        *sum.get_or_insert(0.0) += ms;
    }

    /// If `step` repeats earlier legs, counts their time as time spent on failed attempts.
    pub(super) fn begin_step(&mut self, step: &Step) {
        match step {
            Step::Prefill { .. } | Step::Concurrent { .. } | Step::Aggregated { .. } => {
                self.times.discard_legs();
                self.prefill_transfer_ms = None;
            }
            Step::Decode { .. } => self.times.discard_decode_leg(),
            Step::Slice(_) | Step::Wait(_) | Step::Place { .. } | Step::Reject(_) => {}
        }
    }

    pub(super) fn stop(mut self) -> StageTimes {
        if let Some(ms) = self.prefill_transfer_ms {
            self.times.split_prefill_leg(ms);
        }
        self.times
    }

    fn advance(&mut self, now: Instant) -> f64 {
        now.saturating_duration_since(std::mem::replace(&mut self.counted_until, now)).as_secs_f64() * 1e3
    }
}
