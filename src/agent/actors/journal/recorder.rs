//! The recording end of one core's input log, which runs in the core's owner.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::lost::Lost;
use super::queue::{Message, Place, Resumed, Sender, TURNS, Taken};
use super::tape::Tape;
use super::weight::Recorded;
use crate::base::core::Now;
use crate::cores::policy::Costs;
use crate::io::journal::{Entry, Part, Turn};
use crate::io::metrics::Metrics;

/// Takes the gateway's costs out of an input. Not a method of [`Recorded`], because that trait is stable API.
pub(super) type TakeCosts<I> = fn(&mut I) -> Costs;

/// Clones each step and queues it for the writer.
pub(super) struct Recorder<C: Recorded> {
    sender: Sender,
    metrics: Arc<Metrics>,
    take_costs: TakeCosts<C::Input>,
    /// The segment epoch at the core's last snapshot; 0 before the first.
    epoch: u64,
    /// Steps that did not fit the queue. No further step is sent until a snapshot has been.
    lost: Option<Lost>,
    /// The step in progress. Without a reservation it is dropped, unless it panics.
    open: Option<(Now, C::Input, Option<Place>)>,
}

impl<C: Recorded> Recorder<C> {
    pub(super) fn new(sender: Sender, metrics: Arc<Metrics>, take_costs: TakeCosts<C::Input>) -> Self {
        Self { sender, metrics, take_costs, epoch: 0, lost: None, open: None }
    }

    /// Sends a snapshot if a segment has begun or steps were dropped since the last one. Returns false if a snapshot is
    /// needed but does not fit, in which case the step must be dropped.
    fn resume(&mut self, core: &C, now: Now) -> bool {
        let epoch = self.sender.epoch.load(Ordering::Acquire);
        if self.epoch == epoch && self.lost.is_none() {
            return true;
        }
        // Hysteresis: resuming on the first free slot would only drop the next step.
        if self.lost.is_some() && !self.sender.has_ample_room() {
            return false;
        }
        let Some(place) = self.sender.reserve(core.core_bytes()) else { return false };
        let resumed = Resumed { snapshot: core.taped_snapshot(), now, lost: self.lost.take() };
        self.epoch = epoch;
        // If the writer is gone, sending the step detects it.
        let _ = self.sender.send(place, Message::Snapshot(Box::new(resumed)));
        true
    }

    fn lose(&mut self, now: Now) {
        Lost::add(&mut self.lost, now);
        self.metrics.dropped(TURNS);
    }
}

impl<C: Recorded> Tape<C> for Recorder<C> {
    fn begin(&mut self, core: &C, now: Now, input: &C::Input) {
        let goes_on = self.resume(core, now);
        let place = if goes_on { self.sender.reserve(size_of::<Told<C>>() + C::input_bytes(input)) } else { None };
        self.open = Some((now, input.clone(), place));
    }

    fn end(&mut self, outputs: &[C::Output]) {
        let Some((now, mut input, place)) = self.open.take() else { return };
        let Some(mut place) = place else { return self.lose(now) };
        place.grow(C::output_bytes(outputs));
        let costs = (self.take_costs)(&mut input);
        let told = Told::<C> { now, input, costs, outputs: outputs.to_vec() };
        if !self.sender.send(place, Message::Turn(Box::new(told))) {
            self.metrics.dropped(TURNS);
        }
    }

    fn panicked(&mut self) {
        if let Some(lost) = self.lost.take() {
            let _ = self.sender.send(self.sender.take(0), Message::Lost(C::PART, lost));
        }
        if let Some((now, input, place)) = self.open.take() {
            let place = place.unwrap_or_else(|| self.sender.take(0));
            let _ = self.sender.send(place, Message::Panicked(Box::new((C::taped_input(input), now))));
        }
    }
}

impl<C: Recorded> Drop for Recorder<C> {
    fn drop(&mut self) {
        if let Some(lost) = self.lost.take() {
            let _ = self.sender.send(self.sender.take(0), Message::Lost(C::PART, lost));
        }
    }
}

/// One step's input and outputs, not yet encoded.
struct Told<C: Recorded> {
    now: Now,
    input: C::Input,
    costs: Costs,
    outputs: Vec<C::Output>,
}

impl<C: Recorded> Taken for Told<C> {
    fn part(&self) -> Part {
        C::PART
    }

    fn now(&self) -> Now {
        self.now
    }

    fn entry(self: Box<Self>, scratch: &mut Vec<u8>) -> (Entry, Costs) {
        let Self { now, input, costs, outputs } = *self;
        (Entry::Turn(Turn::of::<C>(now, input, &outputs, scratch)), costs)
    }
}
