//! The health core's state and its `step` function: validates each sample, feeds it to its path's track, and schedules
//! canaries.

mod peers;
mod rails;

use std::collections::{BTreeMap, BTreeSet};

use seam_types::core::{Core, Mono, Now};
use seam_types::model::{BackendKind, PathHealth, PathId, PathSpec, RailName};
use serde::{Deserialize, Serialize};

use super::handovers::Handovers;
use super::live::{Proven, Reference};
use super::stall::Stall;
use super::{
    Canary, Discard, Handover, Input, Output, PathReport, ProfileTrack, Sample, SampleKind, SampleOutcome, Settings,
    validation,
};

/// A canary's timeout, as a multiple of its usual time plus the path's latency. This is long enough for a path that is
/// merely slow, but far shorter than the timeout of a transfer.
pub(crate) const CANARY_SLACK: f64 = 4.0;
/// Minimum timeout of a canary, in milliseconds, since it may have to connect first.
pub(crate) const MIN_CANARY_DEADLINE_MS: u64 = 250;

/// Turns samples into path states. Its only timers schedule canaries for paths on which transfers failed.
#[derive(Clone, Debug, Default)]
pub struct HealthCore {
    settings: Settings,
    reports: u64,
    paths: BTreeMap<PathId, TrackedPath>,
    /// The bandwidth that each of this host's rails has achieved; one entry per rail and backend.
    rails: BTreeMap<(RailName, BackendKind), Proven>,
    stall: Stall,
    /// The due time of each path's canary.
    canaries: BTreeSet<(Mono, PathId)>,
    handovers: Handovers,
}

#[derive(Clone, Debug)]
struct TrackedPath {
    bandwidth_gbps: f64,
    /// The time at which the path was added.
    up: Mono,
    track: ProfileTrack,
}

/// The whole state of a [`HealthCore`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The settings in effect.
    pub settings: Settings,
    /// Reports made so far.
    pub reports: u64,
    /// Every known path.
    pub paths: Vec<PathSnapshot>,
    /// The bandwidth that each rail has achieved.
    pub rails: Vec<(RailName, BackendKind, Proven)>,
    /// The state of this host's stall detector.
    pub stall: Stall,
    /// The baselines of the handovers between engines.
    #[serde(default)]
    pub handovers: Handovers,
}

/// One path of a [`Snapshot`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathSnapshot {
    /// The path.
    pub path: PathId,
    /// Its bandwidth in gigabits per second.
    pub bandwidth_gbps: f64,
    /// The time at which the path was added.
    pub up: Mono,
    /// Its samples and state.
    pub track: ProfileTrack,
}

impl HealthCore {
    /// Every known path and its health, sorted by path id.
    pub fn paths(&self) -> impl Iterator<Item = (&PathId, PathHealth)> {
        self.paths.iter().map(|(path, tracked)| (path, tracked.track.health(&self.settings.thresholds)))
    }

    /// The latency samples of a path, oldest first.
    #[must_use]
    pub fn samples(&self, path: &PathId) -> Vec<super::window::Point> {
        match self.paths.get(path).map(|tracked| &tracked.track) {
            Some(ProfileTrack::Mesh(track)) => track.points().collect(),
            Some(ProfileTrack::Reference(track)) => track.points(),
            None => Vec::new(),
        }
    }

    /// Whether this host stalls so often that it measures no latency.
    #[must_use]
    pub fn frozen(&self) -> bool {
        self.stall.frozen()
    }

    fn configure(&mut self, settings: Settings, out: &mut Vec<Output>) {
        if let Err(invalid) = settings.validate() {
            out.push(Output::Refused(invalid));
            return;
        }
        if settings.profile != self.settings.profile {
            let tracks = std::mem::take(&mut self.paths).into_iter();
            let moved = tracks.map(|(path, tracked)| {
                let track = tracked.track.into_profile(settings.profile);
                (path, TrackedPath { track, ..tracked })
            });
            self.paths = moved.collect();
            self.canaries.clear();
            if std::mem::take(&mut self.stall).frozen() {
                out.push(Output::Frozen(false));
            }
        }
        self.settings = settings;
    }

    fn on_path_up(&mut self, now: Mono, spec: PathSpec, out: &mut Vec<Output>) {
        let PathSpec { id: path, bandwidth_gbps, address: _ } = spec;
        if !(bandwidth_gbps.is_finite() && bandwidth_gbps > 0.0) {
            out.push(Output::Discarded { path, reason: Discard::Invalid });
        } else if let Some(tracked) = self.paths.get_mut(&path) {
            tracked.bandwidth_gbps = bandwidth_gbps;
        } else if self.paths.len() >= self.settings.max_paths {
            out.push(Output::Discarded { path, reason: Discard::TooManyPaths });
        } else {
            let track = ProfileTrack::new(self.settings.profile);
            self.paths.insert(path, TrackedPath { bandwidth_gbps, track, up: now });
        }
    }

    fn on_path_gone(&mut self, path: PathId, out: &mut Vec<Output>) {
        if let Some(tracked) = self.paths.remove(&path) {
            if let Some(due) = tracked.track.canary_due() {
                self.canaries.remove(&(due, path.clone()));
            }
            out.push(Output::Gone(path));
        }
    }

    fn on_sample(&mut self, now: Mono, mut sample: Sample, out: &mut Vec<Output>) {
        let peers = self.with_peers(&sample.path, sample.kind);
        let reference = Reference::for_sample(&self.settings.thresholds, now, &sample, &peers);
        let Some(tracked) = self.paths.get_mut(&sample.path) else {
            out.push(Output::Discarded { path: sample.path, reason: Discard::UnknownPath });
            return;
        };
        if self.settings.checks_timing() && sample.began(now) < tracked.up {
            out.push(Output::Discarded { path: sample.path, reason: Discard::EarlierLife });
            return;
        }
        // Engines do not report their own delay, so their samples bypass stall detection.
        let checks_timing = self.settings.checks_timing() && sample.kind != SampleKind::Reported;
        let own_late_ms = sample.late_ms;
        if checks_timing {
            sample.late_ms = self.stall.late_ms(now, &sample, self.settings.max_late_ms);
        }
        let rail = self.rails.entry((sample.path.rail.clone(), sample.path.backend)).or_default();
        // For a small probe, compute wire times from the bandwidth that the rail really achieves, not the declared one,
        // because the bytes queued ahead of the probe drain at the real rate.
        let share = if checks_timing && sample.kind == SampleKind::Probe { rail.share(now) } else { None };
        let validated = validation::validate(&self.settings, tracked.bandwidth_gbps * share.unwrap_or(1.0), &sample);
        let is_late = validation::is_late(&self.settings, &sample);
        // If this host stalled during a transfer, do not count that stall when deciding whether the host is frozen. The
        // transfer itself may have caused the stall, so it is no evidence that the host cannot time small probes.
        let is_self_inflicted = is_late && self.settings.discounts_stalls(&sample);
        if checks_timing && !is_self_inflicted && validated != Err(Discard::Invalid) {
            out.extend(self.stall.record(now, is_late).map(Output::Frozen));
        }
        let thresholds = &self.settings.thresholds;
        let from = tracked.track.state();
        let due = tracked.track.canary_due();
        let mut result = match validated {
            Ok(_) if self.stall.frozen() && sample.outcome != SampleOutcome::Ok => Err(Discard::Frozen),
            Ok(mut measured) => {
                if self.stall.frozen() {
                    measured.unreliable.get_or_insert(Discard::Frozen);
                }
                tracked.track.add_sample(&self.settings, now, &sample, &measured, reference, rail)
            }
            Err(reason) => Err(reason),
        };
        if sample.kind == SampleKind::Probe {
            // For silence detection, subtract only the stall measured during this probe, not the host's catch-up time.
            // Otherwise probes that time out together on several dead paths would excuse each other, and none of those
            // paths would ever count as silent.
            sample.late_ms = own_late_ms;
            result = tracked.track.detect_silence(&self.settings, now, &sample, self.stall.frozen(), result);
        }
        let health = match result {
            Ok(health) => health,
            Err(reason) => {
                out.push(Output::Discarded { path: sample.path.clone(), reason });
                // While this host is frozen, keep reporting the last known health as fresh.
                let is_due_to_freeze = matches!(reason, Discard::Late | Discard::Frozen)
                    && self.stall.frozen()
                    && tracked.track.newest().is_some();
                // Unless the host is frozen, a discarded sample leads to a path report only if it changed the time at
                // which the next canary is due. That happens when the sample clears an earlier failure, which it can do
                // because even a sample with unreliable timing shows that its bytes arrived.
                if !is_due_to_freeze && tracked.track.canary_due() == due {
                    return;
                }
                tracked.track.health(thresholds)
            }
        };
        if health.state != from {
            out.push(Output::Transition { path: sample.path.clone(), from, to: health.state });
        }
        let age_ms = self.stall.age_ms(now, tracked.track.newest());
        let due_now = tracked.track.canary_due();
        if due != due_now {
            self.canaries.extend(due_now.map(|at| (at, sample.path.clone())));
            if let Some(at) = due {
                self.canaries.remove(&(at, sample.path.clone()));
            }
        }
        if let Some(delay_ms) = tracked.track.as_mesh_mut().and_then(|track| track.take_test_request(now)) {
            out.extend(self.start_test(now, &sample.path, delay_ms).map(Output::Canary));
        }
        self.reports = self.reports.saturating_add(1);
        out.push(Output::Report(PathReport { path: sample.path, version: self.reports, age_ms, health }));
    }

    fn on_handover(&mut self, now: Mono, path: PathId, handover: &Handover, out: &mut Vec<Output>) {
        let track = match self.paths.get_mut(&path) {
            None => Err(Discard::UnknownPath),
            Some(_) if !handover.is_valid() => Err(Discard::Invalid),
            Some(tracked) => Ok((&mut tracked.track, tracked.bandwidth_gbps)),
        };
        let (track, gbps) = match track {
            Ok(track) => track,
            Err(reason) => return out.push(Output::Discarded { path, reason }),
        };
        // The engine timed the handover, so it counts even if this host is stalling.
        let Some(track) = track.as_mesh_mut() else { return };
        let from = track.state();
        let thresholds = &self.settings.thresholds;
        let Some(speed) = self.handovers.speed(thresholds, now, (&path, gbps), handover, from.is_degraded()) else {
            return;
        };
        let health = track.hand_over(thresholds, now, speed);
        if health.state != from {
            out.push(Output::Transition { path: path.clone(), from, to: health.state });
        }
        let age_ms = self.stall.age_ms(now, track.newest());
        self.reports = self.reports.saturating_add(1);
        out.push(Output::Report(PathReport { path, version: self.reports, age_ms, health }));
    }

    /// Emits every canary that is due.
    fn emit_due_canaries(&mut self, now: Mono, out: &mut Vec<Output>) {
        while let Some((at, _)) = self.canaries.first()
            && *at <= now
            && let Some((_, path)) = self.canaries.pop_first()
        {
            let Some(tracked) = self.paths.get_mut(&path) else { continue };
            let Some((bytes, base_ms)) = tracked.track.start_canary(&self.settings, now) else { continue };
            self.canaries.extend(tracked.track.canary_due().map(|at| (at, path.clone())));
            let wire_ms = validation::wire_ms(bytes as f64, tracked.bandwidth_gbps);
            let usual_ms = Reference::for_bulk_probe(now, bytes, &self.with_peers(&path, SampleKind::Bulk)).usual_ms();
            let expected_ms = wire_ms.max(usual_ms) + base_ms;
            let deadline_ms = (libm::ceil(expected_ms * CANARY_SLACK) as u64).max(MIN_CANARY_DEADLINE_MS);
            out.push(Output::Canary(Canary { path, bytes, deadline_ms }));
        }
    }
}

impl Core for HealthCore {
    type Input = Input;
    type Output = Output;
    type Snapshot = Snapshot;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        self.emit_due_canaries(now.mono, out);
        match input {
            Input::Configure(settings) => self.configure(settings, out),
            Input::PathUp(spec) => self.on_path_up(now.mono, spec, out),
            Input::PathGone(path) => self.on_path_gone(path, out),
            Input::Sample(sample) => self.on_sample(now.mono, sample, out),
            Input::Handover { path, handover } => self.on_handover(now.mono, path, &handover, out),
            Input::Tick => {}
        }
    }

    fn deadline(&self) -> Option<Mono> {
        self.canaries.first().map(|(at, _)| *at)
    }

    fn snapshot(&self) -> Snapshot {
        let path = |(path, tracked): (&PathId, &TrackedPath)| PathSnapshot {
            path: path.clone(),
            bandwidth_gbps: tracked.bandwidth_gbps,
            up: tracked.up,
            track: tracked.track.clone(),
        };
        Snapshot {
            settings: self.settings.clone(),
            reports: self.reports,
            paths: self.paths.iter().map(path).collect(),
            rails: self.rails.iter().map(|((rail, backend), proven)| (rail.clone(), *backend, *proven)).collect(),
            stall: self.stall.clone(),
            handovers: self.handovers.clone(),
        }
    }

    fn restore(snapshot: Snapshot) -> Self {
        let tracked = |path: PathSnapshot| {
            let PathSnapshot { path, bandwidth_gbps, up, track } = path;
            (path, TrackedPath { bandwidth_gbps, up, track })
        };
        let paths: BTreeMap<PathId, TrackedPath> =
            snapshot.paths.into_iter().take(super::MAX_PATHS).map(tracked).collect();
        let due = |(path, tracked): (&PathId, &TrackedPath)| tracked.track.canary_due().map(|at| (at, path.clone()));
        Self {
            settings: snapshot.settings,
            reports: snapshot.reports,
            canaries: paths.iter().filter_map(due).collect(),
            paths,
            rails: snapshot.rails.into_iter().map(|(rail, backend, proven)| ((rail, backend), proven)).collect(),
            stall: snapshot.stall,
            handovers: snapshot.handovers,
        }
    }
}

#[cfg(test)]
mod tests {
    use seam_types::model::PathState;

    use super::*;
    use crate::health::Thresholds;

    fn spec(path: &str) -> PathSpec {
        PathSpec { id: path.parse().unwrap(), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 }
    }

    fn sample(path: &str, elapsed_ms: f64) -> Input {
        Input::Sample(Sample {
            path: path.parse().unwrap(),
            kind: SampleKind::Probe,
            outcome: SampleOutcome::Ok,
            elapsed_ms,
            bytes: 64,
            attempted_bytes: 64,
            inflight_bytes: 0,
            late_ms: 0.0,
            taken: None,
        })
    }

    fn step(core: &mut HealthCore, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        core.step(Now::default(), input, &mut out);
        out
    }

    fn discarded(out: &[Output]) -> Option<Discard> {
        match out {
            [Output::Discarded { reason, .. }] => Some(*reason),
            _ => None,
        }
    }

    #[test]
    fn accepted_sample_emits_a_report_and_any_transition() {
        let mut core = HealthCore::default();
        assert_eq!(step(&mut core, Input::PathUp(spec("p0>d0/r0/quic"))), []);
        let out = step(&mut core, sample("p0>d0/r0/quic", 1.0));
        assert!(matches!(&out[..], [Output::Report(PathReport { version: 1, .. })]), "{out:?}");
        let out = step(&mut core, sample("p0>d0/r0/quic", 100.0));
        let [Output::Transition { from, to, .. }, Output::Report(report)] = &out[..] else { panic!("{out:?}") };
        assert_eq!((*from, *to, report.version), (PathState::Healthy, report.health.state, 2));
        assert_ne!(from, to);
    }

    #[test]
    fn unknown_paths_and_paths_beyond_the_limit_are_discarded() {
        let mut core = HealthCore::default();
        assert_eq!(discarded(&step(&mut core, sample("p0>d0/r0/quic", 1.0))), Some(Discard::UnknownPath));
        step(&mut core, Input::Configure(Settings { max_paths: 1, ..Settings::default() }));
        assert_eq!(step(&mut core, Input::PathUp(spec("p0>d0/r0/quic"))), []);
        assert_eq!(discarded(&step(&mut core, Input::PathUp(spec("p0>d1/r0/quic")))), Some(Discard::TooManyPaths));
        assert_eq!(step(&mut core, Input::PathUp(spec("p0>d0/r0/quic"))), [], "a known path is accepted again");
        step(&mut core, Input::PathGone("p0>d0/r0/quic".parse().unwrap()));
        assert_eq!(step(&mut core, Input::PathUp(spec("p0>d1/r0/quic"))), []);
    }

    #[test]
    fn a_path_without_a_usable_bandwidth_is_discarded() {
        for bandwidth_gbps in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let bad = PathSpec { bandwidth_gbps, ..spec("p0>d0/r0/quic") };
            assert_eq!(discarded(&step(&mut HealthCore::default(), Input::PathUp(bad))), Some(Discard::Invalid));
        }
    }

    #[test]
    fn settings_out_of_range_are_refused_and_the_previous_ones_are_kept() {
        let mut core = HealthCore::default();
        let before = core.snapshot();
        let thresholds = Thresholds { drop_quarantine: 0.0, ..Thresholds::default() };
        let out = step(&mut core, Input::Configure(Settings { thresholds, ..Settings::default() }));
        let [Output::Refused(invalid)] = &out[..] else { panic!("{out:?}") };
        assert_eq!(invalid.to_string(), "thresholds.drop_quarantine: found 0, allowed above 0, at most 1");
        assert_eq!(core.snapshot(), before);
    }

    #[test]
    fn readded_path_starts_empty_with_a_higher_version() {
        let mut core = HealthCore::default();
        let path = "p0>d0/r0/quic";
        step(&mut core, Input::PathUp(spec(path)));
        step(&mut core, sample(path, 100.0));
        let gone = || Input::PathGone(path.parse().unwrap());
        assert_eq!(step(&mut core, gone()), [Output::Gone(path.parse().unwrap())]);
        assert_eq!(step(&mut core, gone()), []);
        step(&mut core, Input::PathUp(spec(path)));
        let out = step(&mut core, sample(path, 1.0));
        let [Output::Report(report)] = &out[..] else { panic!("{out:?}") };
        assert_eq!((report.version, report.health.sample_count, report.health.state), (2, 1, PathState::Healthy));
    }
}
