//! Confirms a slow probe with further probes before the health core sees it.
//!
//! The health core judges by the p99 of a short window, so one slow sample degrades a path. But a probe is also slow
//! when the agent at either end is not scheduled, or is busy with a bulk probe. So a probe that is slower than usual
//! starts a *round* of further probes, and the health core gets at most one sample for the whole round.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::f64::consts::FRAC_1_SQRT_2;

use seam_types::core::Mono;
use seam_types::model::Profile;

use crate::health::live::LATENESS_FACTOR;
use crate::health::state::RELEASE_BELOW;
use crate::health::{RAIL_QUEUE_BYTES, SampleKind, Settings};
use crate::host::transfers::{Ended, Measured};

/// A delay is confirmed once this many of the path's last 32 small probes were slow.
const SLOW_TO_CONFIRM: u32 = 4;
/// The number of further probes to send after a slow probe (see `Reading::is_slow`).
const REPEATS_IF_SLOW: u32 = 8;
/// The number of further probes to send after a probe that is only suspect (see `Reading::is_suspect`).
const REPEATS_IF_SUSPECT: u32 = 2;
/// A path's usual round trip is the shortest of this many samples.
const BASELINE_SAMPLES: usize = 10;
/// A bulk probe is suspect if it takes longer than the path's previous one by this fraction.
const BULK_MARGIN: f64 = 0.25;
/// A bulk probe that overlaps others may take up to this multiple of its usual time without counting as slow. There
/// must be a limit, because on a slow link all bulk probes overlap.
const MAX_CROWDING: f64 = 16.0;
/// Replaces [`LATENESS_FACTOR`] for bulk probes: a stall explains a delay of up to this many times its length. The
/// factor is larger because a bulk probe spans many scheduler time slices.
const BULK_LATENESS_FACTOR: f64 = 4.0;

/// Confirmation thresholds, derived from the health settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Limits {
    /// A delay up to this many milliseconds cannot degrade a path, however many samples have it.
    slow_ms: f64,
    /// The health core discards a sample during which this host stalled for more than this many milliseconds.
    max_late_ms: f64,
}

impl Limits {
    /// Derives the thresholds. Returns `None` under the reference profile, where every probe is a sample.
    pub(crate) fn of(settings: &Settings) -> Option<Self> {
        let thresholds = &settings.thresholds;
        // How much GFS can rise per millisecond of delay, through latency and jitter. Delays between 0 and x cause a
        // jitter (standard deviation) of at most x / √2.
        let gfs_per_ms = thresholds.w_latency / thresholds.latency_quarantine_ms
            + thresholds.w_jitter * FRAC_1_SQRT_2 / (2.0 * thresholds.jitter_restricted_ms);
        match settings.profile {
            Profile::Reference => None,
            Profile::Mesh => Some(Self { slow_ms: RELEASE_BELOW / gfs_per_ms, max_late_ms: settings.max_late_ms }),
        }
    }
}

/// Causes of delay other than the network and this host's own stalls.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Interference {
    /// The responder's stall time during the probe, in milliseconds.
    pub responder_late_ms: f64,
    /// Whether another bulk probe was in flight at either end.
    pub has_bulk_probe: bool,
    /// Whether the responder was receiving KV caches, from any host.
    pub is_receiving: bool,
}

/// A probe's expected duration.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Expected {
    usual_ms: f64,
    margin_ms: f64,
    limits: Limits,
}

impl Expected {
    /// Whether the verdict on a probe depends on [`Interference`], in which case the responder should be asked about
    /// it.
    pub fn needs_explanation(&self, kind: SampleKind, measured: &Measured) -> bool {
        let measured = &self.without_minor_stalls(kind, *measured);
        match measured.ended {
            Ended::Landed => self.is_exceeded_by(measured.elapsed_ms) && !self.is_late(measured),
            Ended::TimedOut => kind == SampleKind::Bulk,
            _ => false,
        }
    }

    /// Subtracts this host's stalls from a small probe's duration, if they explain at most half of the probe's delay.
    /// The longer a probe takes, the more stalls it overlaps. Without this correction, a busy host would therefore
    /// discard precisely the probes of a slow path.
    pub(super) fn without_minor_stalls(&self, kind: SampleKind, measured: Measured) -> Measured {
        let explained_ms = LATENESS_FACTOR * measured.late_ms;
        let excess_ms = measured.elapsed_ms - self.usual_ms;
        let is_small_answer = kind == SampleKind::Probe && measured.ended == Ended::Landed;
        if is_small_answer && self.is_late(&measured) && 2.0 * explained_ms <= excess_ms {
            return Measured { elapsed_ms: measured.elapsed_ms - explained_ms, late_ms: 0.0, ..measured };
        }
        measured
    }

    /// Whether the health core would discard the measurement because this host stalled.
    pub(super) fn is_late(&self, measured: &Measured) -> bool {
        measured.late_ms > self.limits.max_late_ms
    }

    fn is_exceeded_by(&self, elapsed_ms: f64) -> bool {
        elapsed_ms > self.usual_ms + self.margin_ms
    }
}

/// One answered probe, compared with what was expected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// The measurement without the responder's stall.
    measured: Measured,
    /// The probe's duration minus the wire time of this host's other traffic on the rail, in milliseconds. Infinite if
    /// this host stalled.
    time_ms: f64,
    /// The probe took longer than expected, for whatever reason.
    is_suspect: bool,
    /// The probe is slow enough that it could degrade the path if it became a sample.
    is_harmful: bool,
    /// The probe is harmful, and neither a stall nor a bulk probe explains its delay.
    is_slow: bool,
}

impl Reading {
    pub(super) fn new(
        kind: SampleKind,
        expected: &Expected,
        mut measured: Measured,
        interference: Interference,
        bandwidth_gbps: f64,
    ) -> Self {
        let (shared_bytes, slow_ms, factor) = if kind == SampleKind::Probe {
            (measured.shared_here.min(RAIL_QUEUE_BYTES), expected.limits.slow_ms, LATENESS_FACTOR)
        } else {
            // Echoing a bulk probe always delays the responder a little, so ignore a stall below `max_late_ms`.
            let was_stalled = interference.responder_late_ms > expected.limits.max_late_ms;
            (measured.shared_here, expected.margin_ms, if was_stalled { BULK_LATENESS_FACTOR } else { 0.0 })
        };
        let time_ms = (measured.elapsed_ms - wire_ms(shared_bytes, bandwidth_gbps)).max(0.0);
        let excess_ms = (time_ms - expected.usual_ms).max(0.0);
        let unexplained_ms = excess_ms - factor * (measured.late_ms + interference.responder_late_ms);
        // The responder's stall may not have delayed the probe, so subtract no more than the excess over the usual
        // time.
        let stalled_ms = interference.responder_late_ms.min(excess_ms);
        measured.elapsed_ms -= stalled_ms;
        // If this host stalled during the probe, the health core would discard it. So give such a probe an infinite
        // time, which keeps it from being picked as the fastest of its round, and do not let it confirm a delay.
        let is_late = expected.is_late(&measured);
        let is_crowded = interference.has_bulk_probe
            && (kind == SampleKind::Probe || time_ms < MAX_CROWDING * expected.usual_ms.max(expected.margin_ms));
        Self {
            measured,
            time_ms: if is_late { f64::INFINITY } else { time_ms - stalled_ms },
            is_suspect: expected.is_exceeded_by(time_ms),
            is_harmful: excess_ms - stalled_ms > slow_ms,
            is_slow: unexplained_ms > slow_ms && !is_crowded && !is_late,
        }
    }

    fn faster(self, other: Self) -> Self {
        if other.time_ms < self.time_ms { other } else { self }
    }

    fn slower(self, other: Self) -> Self {
        if other.time_ms > self.time_ms { other } else { self }
    }
}

/// The action after a reading.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    /// Send this sample to the health core.
    Report(Measured),
    /// Send another probe before deciding.
    Repeat,
    /// Send no sample to the health core.
    Withhold,
}

/// The confirmation state for one path's small probes.
#[derive(Debug, Default)]
pub(super) struct LatencyFilter {
    /// The times of the newest samples, in milliseconds.
    reported_ms: VecDeque<f64>,
    /// One bit for each of the last 32 probes, set if it was slow.
    slow_history: u32,
    round: Option<Round>,
    /// The last round produced no sample. The next round must produce one, or the path would go stale.
    has_withheld: bool,
}

#[derive(Debug)]
struct Round {
    started: Mono,
    repeats_left: u32,
    slow_probes: u32,
    fastest: Reading,
    slowest: Option<Reading>,
}

impl LatencyFilter {
    /// Returns the next probe's expected duration. Until there is a sample, the baseline is its wire time, `wire_ms`.
    pub(super) fn expected(&self, limits: Limits, wire_ms: f64) -> Expected {
        let usual_ms = self.reported_ms.iter().copied().reduce(f64::min).unwrap_or(wire_ms);
        // Send confirming probes once a delay is half of what could degrade the path. Confirmation takes time, and
        // starting it early makes up for that.
        Expected { usual_ms, margin_ms: limits.slow_ms / 2.0, limits }
    }

    /// When the round in progress started.
    pub(super) fn round_started(&self) -> Option<Mono> {
        self.round.as_ref().map(|round| round.started)
    }

    /// Ends the round in progress without a sample.
    pub(super) fn cancel(&mut self) {
        self.round = None;
    }

    /// Processes a reading and returns the next action. `may_repeat` is false once the round is out of time or budget.
    pub(super) fn observe(&mut self, reading: Reading, may_repeat: bool) -> Step {
        self.slow_history = self.slow_history << 1 | u32::from(reading.is_slow);
        let mut round = match self.round.take() {
            Some(round) => Round { repeats_left: round.repeats_left.saturating_sub(1), ..round },
            None if reading.is_suspect => Round {
                started: reading.measured.at,
                repeats_left: REPEATS_IF_SUSPECT,
                slow_probes: 0,
                fastest: reading,
                slowest: None,
            },
            None => return self.report(reading),
        };
        round.fastest = round.fastest.faster(reading);
        if reading.is_slow {
            let slowest = round.slowest.map_or(reading, |slowest| slowest.slower(reading));
            if self.slow_history.count_ones() >= SLOW_TO_CONFIRM {
                return self.report(slowest);
            }
            round.slowest = Some(slowest);
            round.slow_probes += 1;
            round.repeats_left = REPEATS_IF_SLOW;
        }
        if may_repeat && (round.repeats_left > 0 || round.fastest.is_harmful) {
            self.round = Some(round);
            return Step::Repeat;
        }
        // Report the round's fastest probe if it is harmless, if two probes were slow, or if the last round reported
        // nothing. Two slow probes must suffice, because on a very slow path the round times out after two.
        if !round.fastest.is_harmful || round.slow_probes > 1 || self.has_withheld {
            return self.report(round.fastest);
        }
        self.has_withheld = true;
        Step::Withhold
    }

    fn report(&mut self, reading: Reading) -> Step {
        if self.reported_ms.len() == BASELINE_SAMPLES {
            self.reported_ms.pop_front();
        }
        self.reported_ms.push_back(reading.time_ms);
        self.has_withheld = false;
        Step::Report(reading.measured)
    }
}

/// The confirmation state for one path's scheduled bulk probes. They are expensive, so a slow one is repeated only
/// once.
#[derive(Debug, Default)]
pub(super) struct BulkFilter {
    /// The time of the newest sample, in milliseconds.
    reported_ms: Option<f64>,
    /// The slow probe that is being repeated.
    unconfirmed: Option<Reading>,
    /// Screening probes have already confirmed that the probe in flight will be slow.
    is_confirmed: bool,
}

impl BulkFilter {
    /// Returns the next probe's expected duration. Until there is a sample, the baseline is its wire time, `wire_ms`.
    pub(super) fn expected(&self, limits: Limits, wire_ms: f64) -> Expected {
        let usual_ms = self.reported_ms.unwrap_or(wire_ms);
        Expected { usual_ms, margin_ms: (limits.slow_ms / 2.0).max(usual_ms * BULK_MARGIN), limits }
    }

    /// The time of the newest sample, in milliseconds.
    pub(super) fn reported_ms(&self) -> Option<f64> {
        self.reported_ms
    }

    /// Forgets the probe that was being repeated.
    pub(super) fn cancel(&mut self) {
        self.unconfirmed = None;
        self.is_confirmed = false;
    }

    /// Accepts the probe in flight without a repeat, even if it is slow for no known reason.
    pub(super) fn skip_next_repeat(&mut self) {
        self.is_confirmed = true;
    }

    pub(super) fn observe(&mut self, reading: Reading) -> Step {
        let is_confirmed = std::mem::take(&mut self.is_confirmed);
        let reading = match self.unconfirmed.take() {
            _ if !reading.is_suspect => reading,
            _ if !reading.is_slow => return Step::Withhold,
            Some(first) => first.faster(reading),
            None if is_confirmed => reading,
            None => {
                self.unconfirmed = Some(reading);
                return Step::Repeat;
            }
        };
        self.reported_ms = Some(reading.time_ms);
        Step::Report(reading.measured)
    }
}

/// The time that `bytes` take on an idle link, in milliseconds.
pub(super) fn wire_ms(bytes: u64, bandwidth_gbps: f64) -> f64 {
    bytes as f64 * 8.0 / (bandwidth_gbps * 1e6)
}
