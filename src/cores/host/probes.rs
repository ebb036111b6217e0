//! The probe scheduler, which also turns probe results into health samples. All randomness is seeded.
//!
//! If the budget cannot cover all paths at their interval, a stable active set is probed: first the paths in use, then
//! those that a per-host hash picks. A small share of the budget rotates over the others. A host's probing cost thus
//! stays flat as the mesh grows.

mod budget;
mod confirm;
mod hints;
mod screening;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::core::Mono;
use seam_types::model::{PathId, PathSpec, RailName};
use serde::{Deserialize, Serialize};

use super::transfers::{Ended, Measured};
use crate::health::pace::{
    BULK_WIRE_MS, DEADLINE_INTERVALS, JITTER, MAX_DEADLINE_MS, MIN_DEADLINE_MS, MIN_SPACING_MS, UNPROVEN_RATE,
};
use crate::health::{Canary, Sample, SampleKind, SampleOutcome};
use crate::policy::tie;
use budget::Budget;
pub use confirm::Interference;
use confirm::{BulkFilter, Expected, LatencyFilter, Limits, wire_ms};
pub use hints::Hints;
use screening::Screening;
pub use verdict::Verdict;

/// The share of the probe budget for the active set of paths. What this share and `EXPLORE_SHARE` leave over is for
/// unproven paths and bulk probes.
const ACTIVE_SHARE: f64 = 0.85;
/// The share of the probe budget that rotates over the paths outside the active set.
const EXPLORE_SHARE: f64 = 0.05;
/// How long the rotation stays on one group of paths, in milliseconds: long enough to collect `min_samples`.
const EXPLORE_TERM_MS: u64 = 30_000;
/// Minimum interval between recomputations of the active set, in milliseconds.
const REVIEW_MS: u64 = 1_000;
/// A path's first bulk probes, up to this number, are sent only [`EARLY_SPACING_MS`] apart if the budget allows it.
/// This builds a baseline quickly. Without a baseline, a slow probe on a collapsed path could be mistaken for a normal
/// one.
const EARLY_BULK_PROBES: u32 = 8;
const EARLY_SPACING_MS: u64 = 1_000;

/// Probe intervals, sizes and budgets.
#[derive(Clone, Debug, PartialEq)]
pub struct Rates {
    /// Interval between a path's probes, in milliseconds, with ±20% jitter; at least 1.
    pub interval_ms: u64,
    /// Bytes of a small probe.
    pub payload_bytes: u32,
    /// Small probes per second over all paths; at least 1.
    pub budget_per_s: u32,
    /// Number of samples before a path counts as proven; 0 if it needs none.
    pub min_samples: u32,
    /// Bytes of a bulk probe, reduced on a slow rail; 0 disables scheduled bulk probes.
    pub bulk_bytes: u32,
    /// Interval between a path's bulk probes, in milliseconds, with ±20% jitter.
    pub bulk_interval_ms: u64,
    /// Bulk probe bytes per second over all paths.
    pub bulk_budget_bytes: u64,
    /// Seeds every random choice: hosts with other seeds probe other paths.
    pub seed: u64,
}

/// A probe to be sent now.
#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    /// The path.
    pub path: PathSpec,
    /// [`SampleKind::Probe`] or [`SampleKind::Bulk`].
    pub kind: SampleKind,
    /// The payload size in bytes.
    pub bytes: u32,
    /// The timeout, in milliseconds.
    pub deadline_ms: u64,
    /// Whether a small probe on this path has had a response before.
    pub warm: bool,
    /// The expected duration; `None` if the result counts without confirmation.
    pub expected: Option<Expected>,
    /// The probe only [screens](screening) its path, and gives no sample.
    is_screening: bool,
    number: u64,
}

/// A probe's result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probed {
    /// The path.
    pub path: PathId,
    /// [`SampleKind::Probe`] or [`SampleKind::Bulk`].
    pub kind: SampleKind,
    /// No small probe on this path has had a response before.
    pub first: bool,
    /// The measurement.
    pub measured: Measured,
}

impl Probed {
    /// The health sample, or `None` if this host was at fault or this was the path's first response.
    #[must_use]
    pub fn sample(&self) -> Option<Sample> {
        let outcome = self.measured.of_probe()?;
        // The first response includes the handshake and cold caches at both ends.
        let cold = self.first && outcome == SampleOutcome::Ok;
        (!cold).then(|| self.measured.sample(self.path.clone(), self.kind, outcome, self.measured.shared_here))
    }
}

/// The probe schedule of all of this host's paths, and the remaining budgets.
#[derive(Debug)]
pub struct Prober {
    rates: Rates,
    rng: ChaCha8Rng,
    paths: BTreeMap<PathId, ProbedPath>,
    probes: Budget,
    /// The byte budget that bulk and screening probes share. `screening_bytes` is an additional limit on screening.
    bytes: Budget,
    screening_bytes: Budget,
    reviewed: Option<Mono>,
    term: u64,
    term_began: Mono,
    sent: u64,
    /// Bulk probes outside the schedule that are yet to be sent: for each path one canary, or a few follow-ups.
    canaries: Vec<Canary>,
    /// The thresholds for confirming slow probes; `None` if every probe counts without confirmation.
    limits: Option<Limits>,
    /// When the last bulk probe was answered.
    bulk_ended: Option<Mono>,
    /// The early bulk probes that are yet to be sent.
    early_bulk_probes: u32,
}

#[derive(Debug)]
struct ProbedPath {
    spec: PathSpec,
    rank: u64,
    active: bool,
    in_use: bool,
    due: Mono,
    bulk_due: Mono,
    /// The sequence number of the small probe in flight, if there is one.
    small: Option<u64>,
    /// The sequence number of the bulk probe in flight, if there is one.
    bulk: Option<u64>,
    /// Responses and losses since the path became active, excluding losses before the first response.
    responses: u32,
    /// When its last bulk probe was sent.
    bulk_sent: Mono,
    latency: LatencyFilter,
    bandwidth: BulkFilter,
    screening: Screening,
}

impl Prober {
    /// A prober without paths.
    #[must_use]
    pub fn new(rates: Rates, now: Mono) -> Self {
        let [probes, bytes] = rates.budgets(now);
        Self {
            rng: ChaCha8Rng::seed_from_u64(rates.seed),
            paths: BTreeMap::new(),
            probes,
            bytes,
            screening_bytes: rates.screening_budget(now),
            reviewed: None,
            term: 0,
            term_began: now,
            sent: 0,
            canaries: Vec::new(),
            limits: None,
            bulk_ended: None,
            early_bulk_probes: 0,
            rates,
        }
    }

    /// Changes the rates. Probes that would be due later than one new interval are rescheduled within it.
    pub fn configure(&mut self, rates: Rates, now: Mono) {
        [self.probes, self.bytes] = rates.budgets(now);
        self.screening_bytes = rates.screening_budget(now);
        for path in self.paths.values_mut() {
            path.due = path.due.min(random_time_within(now, rates.interval_ms, &mut self.rng));
            path.bulk_due = path.bulk_due.min(random_time_within(now, rates.bulk_interval_ms, &mut self.rng));
            path.screening.due = now;
        }
        self.rates = rates;
        self.reviewed = None;
    }

    /// Replaces the set of paths. Unchanged paths keep their state.
    pub fn follow<'a>(&mut self, paths: impl Iterator<Item = &'a PathSpec>, now: Mono) {
        let mut before = std::mem::take(&mut self.paths);
        for spec in paths {
            let known = before.remove(&spec.id).filter(|known| known.spec == *spec);
            let tracked = known.unwrap_or_else(|| ProbedPath {
                rank: tie::of_path(self.rates.seed, &spec.id),
                spec: spec.clone(),
                active: false,
                in_use: false,
                due: now,
                bulk_due: now,
                small: None,
                bulk: None,
                responses: 0,
                bulk_sent: now,
                latency: LatencyFilter::default(),
                bandwidth: BulkFilter::default(),
                screening: Screening::default(),
            });
            self.paths.insert(spec.id.clone(), tracked);
        }
        self.reviewed = None;
    }

    /// Reads the queued canaries and the paths in use from `hints`. Keep this fast: the caller holds a lock on them.
    pub fn read(&mut self, now: Mono, hints: &mut Hints) {
        for canary in hints.canaries.drain(..) {
            self.canaries.retain(|waiting| waiting.path != canary.path);
            self.canaries.push(canary);
        }
        if self.reviewed.is_none_or(|at| now.ms_since(at) >= REVIEW_MS) {
            hints.forget_old(now);
            for (path, tracked) in &mut self.paths {
                tracked.in_use = hints.is_in_use(path);
            }
        }
    }

    /// Returns the probes that are due, with paths in use first and then the most overdue. If the budget runs out, also
    /// returns the rail of the first probe left out; the probes left out stay due.
    pub fn due(&mut self, now: Mono) -> (Vec<Probe>, Option<RailName>) {
        self.refresh_active_set(now);
        self.probes.refill(now);
        self.bytes.refill(now);
        let mut found = Vec::new();
        let Self { canaries, paths, bytes, sent, .. } = self;
        canaries.retain(|canary| {
            let Some(path) = paths.get_mut(&canary.path) else { return false };
            // A canary waits for the bulk probe in flight, because each would slow the other.
            let size = u32::try_from(canary.bytes).unwrap_or(u32::MAX);
            let Some(probe) = path.send(SampleKind::Bulk, size, canary.deadline_ms, sent, None, now) else {
                return true;
            };
            // Canaries are rare and decisive, so they may overdraw the budget.
            bytes.take(f64::from(size));
            found.push(probe);
            false
        });
        let mut due: Vec<&mut ProbedPath> = self.paths.values_mut().filter(|path| path.active).collect();
        due.sort_by_key(|path| (!path.in_use, path.due));
        let mut skipped = None;
        for path in due.iter_mut().filter(|path| path.due <= now) {
            if !self.probes.has(1.0) {
                skipped = Some(path.spec.id.rail.clone());
                break;
            }
            path.due = jittered(now, self.rates.spacing_ms(path), &mut self.rng);
            let bytes = self.rates.payload_bytes;
            let deadline_ms = self.rates.deadline_ms();
            let sent = path.send(SampleKind::Probe, bytes, deadline_ms, &mut self.sent, self.limits, now);
            self.probes.take(sent.iter().len() as f64);
            found.extend(sent);
        }
        due.sort_by_key(|path| (!path.in_use, path.bulk_due));
        for path in due.iter_mut().filter(|path| self.rates.is_proven(path)) {
            let is_early = self.early_bulk_probes > 0 && now.ms_since(path.bulk_sent) >= EARLY_SPACING_MS;
            if path.bulk_due > now && !is_early {
                continue;
            }
            let bytes = self.rates.bulk_bytes_on(&path.spec);
            if bytes == 0 || !self.bytes.has(f64::from(bytes)) {
                break;
            }
            path.bulk_due = jittered(now, self.rates.bulk_interval_ms, &mut self.rng);
            let sent = path.send(SampleKind::Bulk, bytes, MAX_DEADLINE_MS, &mut self.sent, self.limits, now);
            self.early_bulk_probes = self.early_bulk_probes.saturating_sub(1);
            self.bytes.take(f64::from(bytes) * sent.iter().len() as f64);
            found.extend(sent);
        }
        found.extend(self.due_screenings(now));
        (found, skipped)
    }

    /// Milliseconds until the next path is due and the budget covers a probe; at least 1.
    #[must_use]
    pub fn rest_ms(&self, now: Mono) -> f64 {
        let active = self.paths.values().filter(|path| path.active);
        let next = active.map(|path| path.due.0.saturating_sub(now.0) as f64 / 1e6).min_by(f64::total_cmp);
        let min_ms = self.probes.until_ms(1.0).max(1.0);
        // Wake at least every `REVIEW_MS`, to pick up new canaries and paths that came into use.
        let max_ms = (self.rates.interval_ms.min(REVIEW_MS) as f64).max(min_ms);
        next.unwrap_or(max_ms).clamp(min_ms, max_ms)
    }

    /// Records a probe's end. Returns `None` if its path has since changed or gone.
    pub fn ended(&mut self, probe: &Probe, measured: Measured) -> Option<Probed> {
        let path = self.paths.get_mut(&probe.path.id)?;
        let small = probe.kind == SampleKind::Probe;
        let waiting = if small { &mut path.small } else { &mut path.bulk };
        waiting.take_if(|number| *number == probe.number)?;
        let first = small && path.responses == 0;
        if small && measured.of_probe().is_some_and(|outcome| !first || outcome == SampleOutcome::Ok) {
            path.responses = path.responses.saturating_add(1);
        }
        Some(Probed { path: probe.path.id.clone(), kind: probe.kind, first, measured })
    }

    /// Ends a probe that had no response, using a round-trip time that was measured another way, such as over the mesh.
    /// The result does not count towards the `min_samples` that a new path needs.
    pub fn measured_otherwise(&mut self, probe: &Probe, round_trip_ms: f64, at: Mono) -> Option<Probed> {
        self.paths.get_mut(&probe.path.id)?.small.take_if(|number| *number == probe.number)?;
        let ended = Ended::Landed;
        let elapsed_ms = round_trip_ms;
        let late_ms = 0.0;
        let measured = Measured { ended, elapsed_ms, bytes: 0, shared_here: 0, shared_there: 0, late_ms, at };
        Some(Probed { path: probe.path.id.clone(), kind: SampleKind::Probe, first: false, measured })
    }

    /// Recomputes the active set when due.
    fn refresh_active_set(&mut self, now: Mono) {
        if self.reviewed.is_some_and(|at| now.ms_since(at) < REVIEW_MS) {
            return;
        }
        self.reviewed = Some(now);
        while now.ms_since(self.term_began) >= EXPLORE_TERM_MS {
            self.term += 1;
            self.term_began = self.term_began.plus_ms(EXPLORE_TERM_MS);
        }
        let chosen = self.active_set();
        for (path, tracked) in &mut self.paths {
            let active = chosen.contains(path);
            if active && !tracked.active {
                // The path must be proven again, starting at a random point of its interval.
                tracked.responses = 0;
                tracked.due = random_time_within(now, self.rates.interval_ms, &mut self.rng);
                tracked.bulk_due = random_time_within(now, self.rates.bulk_interval_ms, &mut self.rng);
            }
            tracked.active = active;
        }
    }

    fn active_set(&self) -> BTreeSet<PathId> {
        let affordable = f64::from(self.rates.budget_per_s) * self.rates.interval_ms as f64 / 1e3;
        if self.paths.len() as f64 <= affordable {
            return self.paths.keys().cloned().collect();
        }
        let path_quota = |share: f64| ((affordable * share) as usize).max(1);
        let mut ranked: Vec<&ProbedPath> = self.paths.values().collect();
        ranked.sort_by_key(|path| (!path.in_use, path.rank));
        let in_use = ranked.iter().filter(|path| path.in_use).count();
        let (active, others) = ranked.split_at(path_quota(ACTIVE_SHARE).max(in_use).min(ranked.len()));
        let explored = path_quota(EXPLORE_SHARE).min(others.len());
        let start = (self.term as usize).wrapping_mul(explored).checked_rem(others.len()).unwrap_or(0);
        let rotating = others.iter().cycle().skip(start).take(explored);
        active.iter().chain(rotating).map(|path| path.spec.id.clone()).collect()
    }
}

impl ProbedPath {
    /// Creates a probe, unless one of that kind is still in flight. Overlapping probes would turn one outage into
    /// several timeouts.
    fn send(
        &mut self,
        kind: SampleKind,
        bytes: u32,
        deadline_ms: u64,
        sent: &mut u64,
        limits: Option<Limits>,
        at: Mono,
    ) -> Option<Probe> {
        let waiting = if kind == SampleKind::Probe { &mut self.small } else { &mut self.bulk };
        if waiting.is_some() {
            return None;
        }
        *sent += 1;
        *waiting = Some(*sent);
        let wire_ms = wire_ms(bytes.into(), self.spec.bandwidth_gbps);
        let expected = if kind == SampleKind::Probe {
            limits.map(|limits| self.latency.expected(limits, wire_ms))
        } else {
            self.bulk_sent = at;
            limits.map(|limits| self.bandwidth.expected(limits, wire_ms))
        };
        let path = self.spec.clone();
        let warm = self.responses > 0;
        Some(Probe { path, kind, bytes, deadline_ms, warm, expected, is_screening: false, number: *sent })
    }
}

impl Rates {
    /// Creates the token buckets for small probes and for bulk probe bytes, both full.
    fn budgets(&self, now: Mono) -> [Budget; 2] {
        let probes_per_s = f64::from(self.budget_per_s.max(1));
        let bytes_per_s = self.bulk_budget_bytes as f64;
        let largest = f64::from(self.bulk_bytes.max(self.payload_bytes));
        [Budget::full(probes_per_s, probes_per_s, now), Budget::full(bytes_per_s, largest.max(bytes_per_s), now)]
    }

    fn is_proven(&self, path: &ProbedPath) -> bool {
        // `>` rather than `>=`, because the first response is not used as a sample.
        path.responses > self.min_samples
    }

    fn spacing_ms(&self, path: &ProbedPath) -> u64 {
        if self.min_samples == 0 || self.is_proven(path) {
            self.interval_ms
        } else {
            (self.interval_ms / u64::from(UNPROVEN_RATE)).max(MIN_SPACING_MS).min(self.interval_ms)
        }
    }

    fn deadline_ms(&self) -> u64 {
        self.interval_ms.saturating_mul(u64::from(DEADLINE_INTERVALS)).clamp(MIN_DEADLINE_MS, MAX_DEADLINE_MS)
    }

    /// The bulk probe size for a path: just enough to measure it, so that a slow rail is not kept busy.
    fn bulk_bytes_on(&self, spec: &PathSpec) -> u32 {
        self.bulk_bytes.min((BULK_WIRE_MS * spec.bandwidth_gbps * 1e6 / 8.0) as u32)
    }
}

/// A random time within the next interval.
fn random_time_within(now: Mono, interval_ms: u64, rng: &mut ChaCha8Rng) -> Mono {
    after_ms(now, interval_ms as f64 * rng.random::<f64>())
}

/// One interval from now, with jitter so that hosts do not synchronise.
fn jittered(now: Mono, interval_ms: u64, rng: &mut ChaCha8Rng) -> Mono {
    after_ms(now, interval_ms as f64 * (1.0 + JITTER * (2.0 * rng.random::<f64>() - 1.0)))
}

fn after_ms(now: Mono, ms: f64) -> Mono {
    Mono(now.0.saturating_add((ms * 1e6) as u64))
}
