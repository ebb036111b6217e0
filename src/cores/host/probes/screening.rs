//! Screens each path for a collapse of its bandwidth, between two of its bulk probes.
//!
//! Small probes and small KV caches do not show a collapse, and bulk probes are too expensive to be frequent. A
//! *screening probe* lies between them in size. It never becomes a sample, because it is too short to measure
//! bandwidth. If it is far slower than usual, it only causes a bulk probe, which is judged like a scheduled one.

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::stats::quantile;

use super::budget::Budget;
use super::{Probe, ProbedPath, Prober, Rates, Verdict, jittered};
use crate::health::SampleKind;
use crate::health::live::is_far_slower;
use crate::health::pace::{MAX_DEADLINE_MS, SCREENING_BYTES};
use crate::host::transfers::{Ended, Measured};

/// A path gets up to this many screening probes in each interval of its bulk probes.
const PER_BULK_INTERVAL: u64 = 8;
/// Screening probes, and the bulk probes that they cause, may use this share of the budget for bulk probes.
const BUDGET_SHARE: f64 = 0.25;
/// The minimum delay for a screening probe to count as slow, in milliseconds. Shorter delays are common on a busy host.
const MIN_DELAY_MS: f64 = 15.0;
/// A slow probe is repeated after this many milliseconds. If a transfer delayed the probe, that transfer has probably
/// ended by then.
const REPEAT_AFTER_MS: u64 = 100;
/// The usual time is the lower quartile of this many probes. Slow probes are included, so a lasting change becomes the
/// new baseline.
const BASELINE_SIZE: usize = 8;

/// The screening probes of one path.
#[derive(Debug, Default)]
pub(super) struct Screening {
    pub(super) due: Mono,
    /// The sequence number of the probe in flight.
    in_flight: Option<u64>,
    /// The times of the newest probes, in milliseconds.
    times_ms: VecDeque<f64>,
    /// The probe in flight repeats a slow one.
    is_repeating: bool,
}

impl Screening {
    /// Adds the time of a probe, and returns whether it was far slower than usual.
    fn record(&mut self, ms: f64) -> bool {
        let usual_ms = quantile(&mut Vec::from(self.times_ms.clone()), 0.25);
        if !self.is_repeating {
            self.times_ms.truncate(BASELINE_SIZE - 1);
            self.times_ms.push_front(ms);
        }
        usual_ms.is_some_and(|usual_ms| is_far_slower(ms, usual_ms) && ms - usual_ms >= MIN_DELAY_MS)
    }
}

impl Rates {
    /// Creates the token bucket that keeps screening from starving the scheduled bulk probes. It has room for one
    /// bulk probe, so that a single false alarm does not pause the screening.
    pub(super) fn screening_budget(&self, now: Mono) -> Budget {
        let bytes_per_s = self.bulk_budget_bytes as f64 * BUDGET_SHARE;
        Budget::full(bytes_per_s, bytes_per_s + f64::from(self.bulk_bytes), now)
    }
}

impl ProbedPath {
    fn send_screening(&mut self, sent: &mut u64) -> Probe {
        *sent += 1;
        self.screening.in_flight = Some(*sent);
        Probe {
            path: self.spec.clone(),
            kind: SampleKind::Bulk,
            bytes: SCREENING_BYTES,
            deadline_ms: MAX_DEADLINE_MS,
            warm: true,
            expected: None,
            is_screening: true,
            number: *sent,
        }
    }
}

impl Prober {
    /// Returns the screening probes that are due, with paths in use first and then the most overdue.
    pub(super) fn due_screenings(&mut self, now: Mono) -> Vec<Probe> {
        // Do not screen under the reference profile, where `limits` is `None`. That profile turns every probe into a
        // sample, and a screening probe must never become one.
        if self.limits.is_none() {
            return Vec::new();
        }
        let Self { paths, rates, bytes, screening_bytes, sent, rng, .. } = self;
        screening_bytes.refill(now);
        let is_due = |path: &&mut ProbedPath| {
            let is_idle = path.bulk.is_none() && path.screening.in_flight.is_none();
            // Skip screening if a bulk probe is hardly larger, because sending bulk probes more often would then be
            // cheaper.
            let is_worthwhile = rates.bulk_bytes_on(&path.spec) >= 2 * SCREENING_BYTES;
            path.active && path.screening.due <= now && is_idle && rates.is_proven(path) && is_worthwhile
        };
        let mut due: Vec<&mut ProbedPath> = paths.values_mut().filter(is_due).collect();
        due.sort_by_key(|path| (!path.in_use, path.screening.due));
        let mut probes = Vec::new();
        for path in due {
            if !screening_bytes.has(f64::from(SCREENING_BYTES)) {
                break;
            }
            screening_bytes.take(f64::from(SCREENING_BYTES));
            bytes.take(f64::from(SCREENING_BYTES));
            path.screening.due = jittered(now, rates.bulk_interval_ms / PER_BULK_INTERVAL, rng);
            probes.push(path.send_screening(sent));
        }
        probes
    }

    /// Ends a screening probe. A slow one is repeated, and a second slow one starts a bulk probe.
    pub(super) fn conclude_screening(&mut self, probe: &Probe, measured: Measured) -> Verdict {
        let Some(path) = self.paths.get_mut(&probe.path.id) else { return Verdict::Withhold };
        if path.screening.in_flight.take_if(|number| *number == probe.number).is_none() {
            return Verdict::Withhold;
        }
        let is_slow = if measured.ended == Ended::Landed {
            path.screening.record((measured.elapsed_ms - measured.late_ms).max(0.0))
        } else {
            // The probe failed outright, which small probes and transfers also detect. Back off, because frequent
            // screening is wasted while the failure lasts.
            path.screening.due = measured.at.plus_ms(self.rates.bulk_interval_ms);
            false
        };
        let was_repeating = std::mem::take(&mut path.screening.is_repeating);
        if !is_slow {
            return Verdict::Withhold;
        }
        if !was_repeating {
            path.screening.is_repeating = true;
            self.screening_bytes.take(f64::from(SCREENING_BYTES));
            self.bytes.take(f64::from(SCREENING_BYTES));
            let repeat = path.send_screening(&mut self.sent);
            return Verdict::Repeat { probe: repeat, at: measured.at.plus_ms(REPEAT_AFTER_MS) };
        }
        let bulk_bytes = self.rates.bulk_bytes_on(&path.spec);
        // Limit how far the budget can be overdrawn, because many paths may raise an alarm at once.
        if !self.screening_bytes.has(-f64::from(bulk_bytes)) {
            return Verdict::Withhold;
        }
        let bulk = path.send(SampleKind::Bulk, bulk_bytes, MAX_DEADLINE_MS, &mut self.sent, self.limits, measured.at);
        let Some(bulk) = bulk else { return Verdict::Withhold };
        path.bandwidth.skip_next_repeat();
        self.screening_bytes.take(f64::from(bulk_bytes));
        self.bytes.take(f64::from(bulk_bytes));
        Verdict::Repeat { probe: bulk, at: measured.at }
    }
}
