//! Estimates how likely it is that a part has a fault, and what share of transfers the fault makes late.
//!
//! This is Page's CUSUM test, run in parallel for several assumed shares of late transfers. Each late transfer
//! multiplies the odds of a fault by the likelihood ratio between that fault and the fleet's noise. Each timely
//! transfer lowers the odds. A steady fault has a share near 1, so a few samples are enough to detect it or clear it.
//! An intermittent fault needs more samples for both.

use crate::paths::part::Part;

/// The hypotheses that are tested. Each is the share of transfers that a fault makes late.
const SHARES: [f64; 5] = [0.05, 0.1, 0.2, 0.5, 0.98];
/// The lowest ratio between the share of transfers that a fault makes late, and the share that the fleet's noise makes
/// late. A hypothesis with a lower ratio does not count as a fault.
const ABOVE_NOISE: f64 = 3.0;
/// The prior odds that a NIC develops a fault with one of the `SHARES`. They are set high, because wrongly ranking a
/// path lower costs almost nothing.
const ONSET_ODDS: f64 = 5e-4;
/// The prior odds that a fault is repaired right after a given late transfer.
const REPAIR_ODDS: f64 = 0.01;

/// A late transfer over the part.
#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    /// The part's count of timely transfers at that time.
    pub(super) timely: u64,
    /// The probability that a transfer is this late if the part has no fault.
    pub(super) chance: f64,
}

impl Event {
    /// The log likelihood ratio of a fault with this share of late transfers.
    pub(super) fn weight(self, share: f64) -> f64 {
        (share / self.chance + 1.0 - share).ln()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate {
    /// The natural logarithm of the odds that the latest events come from a fault of the part, and not from noise.
    pub(super) log_odds: f64,
    /// The probability that the fault, if it was real, still persists.
    pub(super) lasts: f64,
    /// The likeliest share of late transfers.
    pub(super) share: f64,
    /// The position of the fault's first event.
    pub(super) onset: usize,
}

/// The prior odds that the part has a fault with this share; `None` if the share is too low to count as a fault. Parts
/// that carry more traffic need a higher share, because their occasional delays count as the fleet's noise.
fn prior(part: Part, share: f64, noise: f64) -> Option<f64> {
    let (least_share, rarity) = match part {
        Part::Nic(..) => (0.0, 1.0),
        Part::Pair(_) | Part::Uplink { .. } => (0.1, 4.0),
        Part::Engine(..) | Part::Racks(..) => (0.1, 6.0),
        Part::Fabric { .. } => (0.5, 50.0),
    };
    if share >= (ABOVE_NOISE * noise).clamp(least_share, 0.5) { Some(ONSET_ODDS / rarity) } else { None }
}

impl Estimate {
    /// Estimates the part's fault from its `events`, oldest first, and its current count of `timely` transfers. Returns
    /// `None` if there are no events.
    pub(super) fn of(part: Part, noise: f64, events: &[Event], timely: u64) -> Option<Self> {
        let timely_since = timely.saturating_sub(events.last()?.timely) as f64;
        let runs = SHARES.map(|share| Some(Run::of(share, prior(part, share, noise)?, events)));
        let best = runs.iter().flatten().max_by(|a, b| a.peak.total_cmp(&b.peak))?;
        let mut lasting = 0.0;
        let mut repaired = 0.0;
        for run in runs.iter().flatten() {
            lasting += (run.log_odds - best.peak).exp() * (1.0 - run.share).powf(timely_since);
            repaired += (run.peak - best.peak).exp() * REPAIR_ODDS;
        }
        let total = lasting + repaired;
        Some(Self { log_odds: best.peak + total.ln(), share: best.share, lasts: lasting / total, onset: best.onset })
    }

    /// The probability that the part has a fault now. `alternative` is the log odds of a competing explanation of its
    /// events.
    pub(super) fn probability(self, alternative: f64) -> f64 {
        self.lasts / (1.0 + (alternative - self.log_odds).exp())
    }
}

/// The state of the CUSUM test for one assumed share, as of the last event.
pub(crate) struct Run {
    share: f64,
    log_odds: f64,
    /// The highest log odds since the onset. The fault may have been repaired at that point, in which case the later
    /// events are noise.
    peak: f64,
    onset: usize,
}

impl Run {
    fn of(share: f64, prior: f64, events: &[Event]) -> Self {
        // Divide by the share, because an intermittent fault may have begun at any of the many timely transfers before
        // its first late one.
        let of_new_fault = (prior / share).ln();
        let of_timely = (1.0 - share).ln();
        let mut run = Self { share, log_odds: f64::NEG_INFINITY, peak: 0.0, onset: 0 };
        let mut timely = 0;
        for (at, event) in events.iter().enumerate() {
            run.log_odds += of_timely * event.timely.saturating_sub(timely) as f64;
            if run.log_odds < of_new_fault + (run.peak + REPAIR_ODDS.ln()).max(0.0) {
                run = Self { share, log_odds: of_new_fault, peak: of_new_fault, onset: at };
            }
            run.log_odds += event.weight(share);
            run.peak = run.peak.max(run.log_odds);
            timely = event.timely;
        }
        run
    }
}
