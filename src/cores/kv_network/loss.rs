//! Judges one link by the packets that its trains (bursts of probe packets) have lost.
//!
//! A missing acknowledgement is not always the network's fault, so three other causes are ruled out:
//!
//! - **The peer.** It may have stalled, or its socket may have overflowed. A train with gaps counts only after the peer
//!   has confirmed over the mesh that it has read all packets, and dropped none.
//! - **Delay.** An acknowledgement counts however late it is.
//! - **Load.** A full queue drops packets, and delays the others. So random loss counts only in trains that were not
//!   delayed by a queue.

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::diagnosis::Cause;

use super::fault::Fault;
use super::train::{Ack, FLOWS, PACKETS, large_packets};

/// A train with missing acknowledgements is judged no earlier than this many milliseconds after it was sent. In
/// addition, a quarter of this time must have passed since the peer confirmed that it had read all packets.
const PATIENCE_MS: u64 = 1_000;
/// A link keeps at most this many judged trains, and at most this many trains that are waiting to be judged.
const WINDOW: usize = 120;
/// A fault must appear in this many trains, so that a single burst of loss does not count as a fault.
const MIN_BAD_TRAINS: usize = 6;
/// Random loss counts as a fault once this many packets in the window are lost, which is 0.3 % of a full window.
const MIN_LOST: u32 = 12;
/// The minimum number of consecutive lossless trains for a link to recover. A low loss rate needs more: so many trains
/// that they would have lost `MIN_LOST` packets if the fault were still there.
const MIN_GOOD_TRAINS: usize = 12;
/// A train counts as queued if its round trip exceeds the shortest round trip both by a quarter and by this many
/// microseconds.
const MIN_QUEUE_US: u32 = 100;
/// If only some flows lose packets, that may be chance. The loss is blamed on those flows only if the probability of
/// random loss sparing all the other flows is below this value.
const MAX_CHANCE: f64 = 1e-12;

#[derive(Clone, Copy, Debug)]
struct Outcome {
    number: u32,
    /// A bit for each packet without an acknowledgement.
    missing: u32,
    round_trip_us: Option<u32>,
}

impl Outcome {
    fn is_all_lost(&self) -> bool {
        self.missing == u32::MAX
    }

    fn has_lost_all_large(&self) -> bool {
        !self.missing & large_packets(self.number) == 0
    }
}

#[derive(Debug)]
struct Pending {
    outcome: Outcome,
    sent_at: Mono,
    confirmed_at: Option<Mono>,
}

impl Pending {
    fn is_unconfirmed(&self) -> bool {
        self.outcome.missing != 0 && self.confirmed_at.is_none()
    }
}

/// The trains of one link, oldest first.
#[derive(Debug, Default)]
pub(super) struct LossTrack {
    pending: VecDeque<Pending>,
    judged: VecDeque<Outcome>,
    /// Whether any packet has ever been acknowledged. Until then, silence is not a fault: a firewall may block the
    /// probes, or the two ports may not be connected at all.
    pub(super) has_answered: bool,
    pub(super) fault: Option<Fault>,
    /// Some of the newest trains have lost packets.
    pub(super) has_recent_loss: bool,
    /// The link's turns since a train was last judged.
    vain_turns: usize,
}

impl LossTrack {
    pub(super) fn inherit(&mut self, earlier: &Self) {
        self.has_answered = earlier.has_answered;
        self.fault = earlier.fault;
    }

    /// Counts a probing turn. The results expire after too many turns in which no train could be sent or judged.
    pub(super) fn count_turn(&mut self) {
        self.vain_turns = self.vain_turns.saturating_add(1);
        if self.has_expired() {
            self.judged.clear();
            self.fault = None;
            self.has_recent_loss = false;
        }
    }

    pub(super) fn has_expired(&self) -> bool {
        self.vain_turns > WINDOW
    }

    pub(super) fn record_sent(&mut self, now: Mono, number: u32) {
        if self.pending.len() >= WINDOW {
            self.pending.pop_front();
        }
        let outcome = Outcome { number, missing: u32::MAX, round_trip_us: None };
        self.pending.push_back(Pending { outcome, sent_at: now, confirmed_at: None });
    }

    pub(super) fn record_ack(&mut self, ack: &Ack) {
        let mut all = self.judged.iter_mut().chain(self.pending.iter_mut().map(|it| &mut it.outcome));
        let Some(train) = all.rfind(|it| it.number == ack.train) else { return };
        train.missing &= !(1 << ack.packet);
        train.round_trip_us = train.round_trip_us.into_iter().chain(ack.round_trip_us).min();
        if !self.has_answered {
            self.has_answered = true;
            self.judged.clear();
            self.pending.retain(|it| it.outcome.number > ack.train);
        }
    }

    pub(super) fn needs_confirmation(&self, now: Mono) -> bool {
        self.has_answered
            && self.pending.iter().any(|it| it.is_unconfirmed() && now.ms_since(it.sent_at) >= PATIENCE_MS / 4)
    }

    /// Records the peer's confirmation that it has processed all packets that reached it before `asked_at`.
    pub(super) fn confirm(&mut self, now: Mono, asked_at: Mono) {
        for train in self.pending.iter_mut().filter(|it| it.sent_at.plus_ms(PATIENCE_MS / 4) <= asked_at) {
            train.confirmed_at.get_or_insert(now);
        }
    }

    /// Drops the trains with missing acknowledgements that the peer has not confirmed yet. Their packets may have been
    /// lost in either host's sockets, and not in the network.
    pub(super) fn excuse(&mut self) {
        self.pending.retain(|train| !train.is_unconfirmed());
    }

    /// Whether a train that is not judged yet lacks acknowledgements.
    pub(super) fn has_open_gaps(&self) -> bool {
        self.has_answered && self.pending.iter().any(|train| train.outcome.missing != 0)
    }

    /// Judges the trains that are old enough. Call it right after reading all acknowledgements.
    pub(super) fn settle(&mut self, now: Mono, frame_bytes: u16) {
        while let Some(&Pending { outcome, sent_at, confirmed_at }) = self.pending.front() {
            let is_confirmed = confirmed_at.is_some_and(|at| now.ms_since(at) >= PATIENCE_MS / 4);
            if outcome.missing != 0 && !(is_confirmed && now.ms_since(sent_at) >= self.patience_ms()) {
                return;
            }
            self.pending.pop_front();
            if self.judged.len() >= WINDOW {
                self.judged.pop_front();
            }
            self.judged.push_back(outcome);
            self.vain_turns = 0;
            if self.has_answered {
                self.judge(frame_bytes);
            }
        }
    }

    /// How long to wait for a train's acknowledgements. The timeout grows with the round trip, because a deep queue can
    /// hold a train for seconds on a link that is slow but not dead.
    fn patience_ms(&self) -> u64 {
        let longest_us = self.judged.iter().filter_map(|train| train.round_trip_us).max().unwrap_or(0);
        PATIENCE_MS.max(3 * u64::from(longest_us) / 1_000)
    }

    /// Whether enough trains have been judged to say something about the link.
    pub(super) fn is_measured(&self) -> bool {
        self.has_answered && !self.judged.is_empty()
    }

    pub(super) fn is_unanswered(&self) -> bool {
        !self.has_answered && self.judged.len() >= MIN_BAD_TRAINS
    }

    /// The round trip without any queue.
    pub(super) fn base_round_trip_us(&self) -> Option<u32> {
        self.judged.iter().filter_map(|train| train.round_trip_us).min()
    }

    /// The number of packets in the window that were lost for any reason, and the total number of packets in the
    /// window.
    pub(super) fn counts(&self) -> (u32, u32) {
        (self.judged.iter().map(|it| it.missing.count_ones()).sum(), self.judged.len() as u32 * u32::from(PACKETS))
    }

    fn queue_limit_us(&self) -> u32 {
        self.base_round_trip_us().map_or(u32::MAX, |base| base.saturating_add(MIN_QUEUE_US.max(base / 4)))
    }

    /// Whether so many trains were delayed by a queue that the hosts' own timing jitter cannot explain it.
    pub(super) fn is_busy(&self) -> bool {
        let limit_us = Some(self.queue_limit_us());
        self.judged.iter().filter(|train| train.round_trip_us > limit_us).count() >= MIN_BAD_TRAINS
    }

    /// The number of consecutive trains, counted from the newest, that satisfy `test`.
    fn streak(&self, test: &dyn Fn(&Outcome) -> bool) -> usize {
        self.judged.iter().rev().take_while(|train| test(train)).count()
    }

    fn judge(&mut self, frame_bytes: u16) {
        let whole = self.streak(&|train| train.missing == 0);
        self.has_recent_loss = whole < MIN_GOOD_TRAINS.min(self.judged.len());
        if whole > 0 && self.fault.is_none() {
            return;
        }
        if let Some(cause) = self.blockage(frame_bytes) {
            self.fault = Some(Fault { cause, loss: 1.0 });
            return;
        }
        if let Some(fault) = self.fault {
            let is_blockage = matches!(fault.cause, Cause::Dead | Cause::BlackHole { .. });
            let good = if is_blockage { self.streak(&|train| !train.has_lost_all_large()) } else { self.good_trains() };
            if good >= MIN_GOOD_TRAINS && (good * usize::from(PACKETS)) as f64 * fault.loss >= MIN_LOST.into()
                || good == WINDOW
            {
                self.judged.drain(..self.judged.len() - good);
                self.fault = None;
            } else if is_blockage || good > 0 {
                return;
            }
        }
        // Ignore small changes of the loss rate, because each new value would be sent to the mesh and to the gateways.
        let is_alike = |old: Fault, new: Fault| old.cause == new.cause && (old.loss - new.loss).abs() < old.loss / 4.0;
        if let Some(new) = self.partial_loss()
            && !self.fault.is_some_and(|old| is_alike(old, new))
        {
            self.fault = Some(new);
        }
    }

    /// The number of lossless trains since the last loss that queueing does not explain.
    fn good_trains(&self) -> usize {
        let limit_us = Some(self.queue_limit_us());
        let since_loss = self.judged.iter().rev().take_while(|it| it.missing == 0 || it.round_trip_us > limit_us);
        since_loss.filter(|train| train.missing == 0).count()
    }

    /// Detects a fault that blocks all large packets: a dead link or an MTU black hole.
    fn blockage(&self, frame_bytes: u16) -> Option<Cause> {
        let passes_small = |train: &Outcome| train.missing.count_ones() <= u32::from(PACKETS) / 2;
        if self.streak(&Outcome::is_all_lost) >= MIN_BAD_TRAINS {
            Some(Cause::Dead)
        } else if self.streak(&|train| train.has_lost_all_large() && passes_small(train)) >= MIN_BAD_TRAINS {
            Some(Cause::BlackHole { frame_bytes })
        } else {
            None
        }
    }

    fn partial_loss(&self) -> Option<Fault> {
        let limit_us = self.queue_limit_us();
        let is_busy = self.is_busy();
        // Look for bad flows in queued trains too. A full queue drops packets of all flows alike, so it cannot make
        // particular flows look bad.
        let all = Tally::of(&mut self.judged.iter().rev().filter(|train| !train.is_all_lost()));
        if let Some(flows) = all.bad_flows() {
            return all.fault(Cause::SomeFlows(flows));
        }
        let met_no_queue = |train: &&Outcome| train.round_trip_us.map_or(!is_busy, |us| us <= limit_us);
        Tally::of(&mut self.judged.iter().rev().filter(met_no_queue)).fault(Cause::Loss)
    }
}

/// Loss totals over the newest trains. They cover only as many trains as a good estimate needs, and none from before
/// the first loss.
#[derive(Default)]
struct Tally {
    trains: u32,
    bad_trains: usize,
    lost: u32,
    /// For each flow, the number of trains in which its first packet was lost. Second packets are not counted, because
    /// a full queue drops the end of a train, which would look like a fault of specific flows.
    of_flows: [u32; FLOWS as usize],
}

impl Tally {
    fn of(newest_first: &mut dyn Iterator<Item = &Outcome>) -> Self {
        let mut tally = Self::default();
        for (count, train) in (1..).zip(newest_first).filter(|(_, train)| train.missing != 0) {
            tally.trains = count;
            tally.bad_trains += 1;
            tally.lost += train.missing.count_ones();
            (0..).zip(&mut tally.of_flows).for_each(|(flow, lost)| *lost += train.missing >> flow & 1);
            if tally.bad_trains >= MIN_BAD_TRAINS && tally.lost >= 4 * MIN_LOST {
                break;
            }
        }
        tally
    }

    /// Returns the number of bad flows, if nearly all lost packets belong to those flows and chance cannot explain
    /// that.
    fn bad_flows(&self) -> Option<u32> {
        let bad = self.of_flows.into_iter().filter(|lost| *lost > 1);
        let flows = bad.clone().count() as u32;
        let lost = bad.sum::<u32>();
        let elsewhere = self.of_flows.iter().sum::<u32>() - lost;
        let chance = libm::pow(f64::from(flows) / f64::from(FLOWS), lost.into());
        if chance < MAX_CHANCE && elsewhere <= 1 { Some(flows) } else { None }
    }

    fn fault(&self, cause: Cause) -> Option<Fault> {
        if self.bad_trains < MIN_BAD_TRAINS || self.lost < MIN_LOST {
            return None;
        }
        Some(Fault { cause, loss: f64::from(self.lost) / f64::from(self.trains * u32::from(PACKETS)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_behind_a_deep_queue_is_a_fault_only_after_several_round_trips() {
        let slow = Outcome { number: 0, missing: 0, round_trip_us: Some(2_000_000) };
        let mut track = LossTrack { has_answered: true, judged: [slow].into(), ..LossTrack::default() };
        let at = |ms| Mono(0).plus_ms(ms);
        (1..=6).for_each(|number| track.record_sent(at(0), number));
        track.confirm(at(500), at(500));
        for (ms, expected) in [(5_000, None), (6_000, Some(Cause::Dead))] {
            track.settle(at(ms), 9_000);
            assert_eq!(track.fault.map(|fault| fault.cause), expected);
        }
    }
}
