//! The recording end of one core's input log, which runs in the core's owner.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use seam_journal::{Entry, Part, Turn};
use seam_types::core::Now;

use super::lost::Lost;
use super::queue::{Message, RecordedStep, Reservation, Resumed, Sender};
use super::tape::Tape;
use super::weight::Recorded;
use crate::metrics::{JOURNAL_QUEUE, Metrics};

/// Clones each step and queues it for the writer.
pub(super) struct Recorder<C: Recorded> {
    sender: Sender,
    metrics: Arc<Metrics>,
    /// The segment epoch at the core's last snapshot; 0 before the first.
    epoch: u64,
    /// The steps that were dropped because they did not fit the queue. While this is set, the recorder must send a
    /// snapshot before it sends another step.
    lost: Option<Lost>,
    /// The step in progress. If no queue capacity was reserved for it, it is recorded only if it panics.
    open: Option<(Now, C::Input, Option<Reservation>)>,
}

impl<C: Recorded> Recorder<C> {
    pub(super) fn new(sender: Sender, metrics: Arc<Metrics>) -> Self {
        Self { sender, metrics, epoch: 0, lost: None, open: None }
    }

    /// Sends a snapshot if a segment has begun or steps were dropped since the last one. Returns false if a snapshot is
    /// needed but does not fit, in which case the step must be dropped.
    fn resume(&mut self, core: &C, now: Now) -> bool {
        let epoch = self.sender.epoch.load(Ordering::Acquire);
        if self.epoch == epoch && self.lost.is_none() {
            return true;
        }
        // After steps were dropped, wait until half of the queue is free. If recording resumed at the first free slot,
        // the queue would be full again at the next step.
        if self.lost.is_some() && !self.sender.is_half_free() {
            return false;
        }
        let Some(reservation) = self.sender.reserve(core.core_bytes()) else { return false };
        let resumed = Resumed { snapshot: core.taped_snapshot(), now, lost: self.lost.take() };
        self.epoch = epoch;
        // Ignore a failure: if the writer is gone, sending the step fails too and reports it.
        let _ = self.sender.send(reservation, Message::Snapshot(Box::new(resumed)));
        true
    }

    fn drop_step(&mut self, now: Now) {
        Lost::add(&mut self.lost, now);
        self.metrics.dropped(JOURNAL_QUEUE);
    }
}

impl<C: Recorded> Tape<C> for Recorder<C> {
    fn begin(&mut self, core: &C, now: Now, input: &C::Input) {
        let is_recording = self.resume(core, now);
        let reservation =
            if is_recording { self.sender.reserve(size_of::<RawStep<C>>() + C::input_bytes(input)) } else { None };
        self.open = Some((now, input.clone(), reservation));
    }

    fn end(&mut self, outputs: &[C::Output]) {
        let Some((now, input, reservation)) = self.open.take() else { return };
        let Some(mut reservation) = reservation else { return self.drop_step(now) };
        reservation.grow(C::output_bytes(outputs));
        let step = RawStep::<C> { now, input, outputs: outputs.to_vec() };
        if !self.sender.send(reservation, Message::Step(Box::new(step))) {
            self.metrics.dropped(JOURNAL_QUEUE);
        }
    }

    fn panicked(&mut self) {
        if let Some(lost) = self.lost.take() {
            let _ = self.sender.send(self.sender.force_reserve(0), Message::Lost(C::PART, lost));
        }
        if let Some((now, input, reservation)) = self.open.take() {
            let reservation = reservation.unwrap_or_else(|| self.sender.force_reserve(0));
            let _ = self.sender.send(reservation, Message::Panicked(Box::new((C::taped_input(input), now))));
        }
    }
}

impl<C: Recorded> Drop for Recorder<C> {
    fn drop(&mut self) {
        if let Some(lost) = self.lost.take() {
            let _ = self.sender.send(self.sender.force_reserve(0), Message::Lost(C::PART, lost));
        }
    }
}

/// One step's input and outputs, not yet encoded.
struct RawStep<C: Recorded> {
    now: Now,
    input: C::Input,
    outputs: Vec<C::Output>,
}

impl<C: Recorded> RecordedStep for RawStep<C> {
    fn part(&self) -> Part {
        C::PART
    }

    fn now(&self) -> Now {
        self.now
    }

    fn entry(self: Box<Self>, scratch: &mut Vec<u8>) -> Entry {
        let Self { now, input, outputs } = *self;
        Entry::Turn(Turn::of::<C>(now, input, &outputs, scratch))
    }
}
