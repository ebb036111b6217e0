//! Handles a finished probe: reports a sample, or sends another probe to [confirm](super::confirm) it.

use seam_types::core::Mono;
use seam_types::model::BackendKind;

use super::confirm::{Interference, Limits, Reading, Step, wire_ms};
use super::{EARLY_BULK_PROBES, Probe, Probed, Prober};
use crate::health::live::{MIN_BULK_WIRE_MS, is_far_slower};
use crate::health::{self, Canary, SampleKind};
use crate::host::transfers::{Ended, Measured};

/// The pause between the response to a small probe and the next probe of the same confirmation round, in milliseconds.
/// It spans several time slices of the OS scheduler.
const REPEAT_AFTER_MS: u64 = 20;
/// A confirmation round sends no further probes once it has lasted this many milliseconds or half a probe interval,
/// whichever is shorter.
const MAX_ROUND_MS: u64 = 500;
/// A bulk probe that has been in flight for more than this many milliseconds is assumed to be stuck, and no longer
/// counts as an explanation for the delays of other probes.
const BULK_LOAD_MS: u64 = 1_000;
/// The extra bulk probes after a path's speed has jumped: enough to move the median of the bandwidth track.
const FOLLOW_UPS: usize = 3;

/// The action after a probe has ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// Record the result, and send its sample to the health core.
    Report(Probed),
    /// Send `probe` at the time `at`.
    Repeat { probe: Probe, at: Mono },
    /// Send no sample to the health core.
    Withhold,
}

impl Probe {
    /// Whether a bulk probe is too short to measure bandwidth. This is never the case over QUIC, where the CPU limits
    /// the speed.
    fn is_short(&self) -> bool {
        self.path.id.backend != BackendKind::Quic
            && wire_ms(self.bytes.into(), self.path.bandwidth_gbps) < MIN_BULK_WIRE_MS
    }
}

impl Prober {
    /// Makes [`conclude`](Self::conclude) confirm any probe that is slow enough to degrade a path under `settings`.
    /// Under the mesh profile, this also starts the screening and the early bulk probes.
    pub fn confirm_for(&mut self, settings: &health::Settings) {
        let limits = Limits::of(settings);
        if self.limits.is_none() && limits.is_some() {
            self.early_bulk_probes = EARLY_BULK_PROBES;
        }
        self.limits = limits;
    }

    /// As [`ended`](Self::ended), but a slow answer is confirmed first. `remote` is what the responder reported.
    pub fn conclude(&mut self, probe: &Probe, measured: Measured, remote: Interference) -> Verdict {
        if probe.is_screening {
            return self.conclude_screening(probe, measured);
        }
        let measured = probe.expected.map_or(measured, |expected| expected.without_minor_stalls(probe.kind, measured));
        let Some(probed) = self.ended(probe, measured) else { return Verdict::Withhold };
        let is_small = probe.kind == SampleKind::Probe;
        let is_suspect = probe.expected.is_some_and(|expected| expected.needs_explanation(probe.kind, &measured));
        // Treat a short bulk probe to a host that is receiving transfers like one that overlaps another bulk probe,
        // because both kinds of traffic slow it down.
        let is_crowded = !is_small && probe.is_short() && remote.is_receiving;
        let has_bulk_probe = is_crowded || remote.has_bulk_probe || (is_suspect && self.overlaps_bulk_probe(&measured));
        if !is_small && measured.ended == Ended::Landed {
            self.bulk_ended = self.bulk_ended.max(Some(measured.at));
        }
        let Self { paths, rates, probes, bytes, sent, limits, canaries, .. } = self;
        let Some(path) = paths.get_mut(&probe.path.id) else { return Verdict::Withhold };
        let round_started = if is_small { path.latency.round_started() } else { None };
        // If this host stalled during the probe and no confirmation round is running, report the probe unconfirmed. The
        // health core discards it, but counts such probes to detect that the host is frozen.
        let expected = probe.expected.filter(|expected| {
            let is_late = expected.is_late(&measured);
            measured.ended == Ended::Landed && !probed.first && (!is_late || round_started.is_some())
        });
        let Some(expected) = expected else {
            if is_small {
                path.latency.cancel();
            } else {
                path.bandwidth.cancel();
            }
            // Drop a bulk probe whose responder was stalled for most of the probe's duration, because echoing needs the
            // responder's CPU throughout. This mirrors the health core, which ignores a timeout if this host was
            // stalled for most of the wait.
            let is_excused = is_suspect && remote.responder_late_ms > measured.elapsed_ms / 2.0;
            return if is_excused && !is_small { Verdict::Withhold } else { Verdict::Report(probed) };
        };
        let interference = Interference { has_bulk_probe, ..remote };
        let reading = Reading::new(probe.kind, &expected, measured, interference, path.spec.bandwidth_gbps);
        let step = if is_small {
            let round_ms = (rates.interval_ms / 2).min(MAX_ROUND_MS);
            let has_time = round_started.is_none_or(|started| measured.at.ms_since(started) < round_ms);
            // Probes that confirm a delay may overdraw the probe budget by one second's worth. Scheduled probes then
            // wait until the budget has refilled.
            path.latency.observe(reading, has_time && probes.has(1.0 - f64::from(rates.budget_per_s.max(1))))
        } else {
            let before_ms = path.bandwidth.reported_ms();
            let step = path.bandwidth.observe(reading);
            let has_jumped = |(before, now): (f64, f64)| is_far_slower(before.max(now), before.min(now));
            if probe.is_short()
                && measured.shared_here == 0
                && before_ms.zip(path.bandwidth.reported_ms()).is_some_and(has_jumped)
                && canaries.iter().all(|canary| canary.path != probe.path.id)
            {
                let path = probe.path.id.clone();
                let deadline_ms = probe.deadline_ms;
                canaries
                    .extend(std::iter::repeat_n(Canary { path, bytes: probe.bytes.into(), deadline_ms }, FOLLOW_UPS));
            }
            step
        };
        match step {
            // Timestamp the sample at the end of its round, because the health core rejects out-of-order samples.
            Step::Report(sample) => {
                Verdict::Report(Probed { measured: Measured { at: measured.at, ..sample }, ..probed })
            }
            Step::Withhold => Verdict::Withhold,
            Step::Repeat => {
                let at = if is_small {
                    probes.take(1.0);
                    measured.at.plus_ms(REPEAT_AFTER_MS.min(rates.interval_ms / 2))
                } else {
                    bytes.take(f64::from(probe.bytes));
                    measured.at
                };
                let repeat = path.send(probe.kind, probe.bytes, probe.deadline_ms, sent, *limits, at);
                repeat.map_or(Verdict::Withhold, |probe| Verdict::Repeat { probe, at })
            }
        }
    }

    /// Whether any bulk probe of this host was in flight during a measurement. Bulk probes on other rails count too,
    /// because all probes share the CPU.
    fn overlaps_bulk_probe(&self, measured: &Measured) -> bool {
        let began = Mono(measured.at.0.saturating_sub((measured.elapsed_ms * 1e6) as u64));
        let mut in_flight = self.paths.values().filter(|path| path.bulk.is_some());
        self.bulk_ended.is_some_and(|ended| ended > began)
            || in_flight.any(|path| path.bulk_sent <= measured.at && began.ms_since(path.bulk_sent) < BULK_LOAD_MS)
    }
}
