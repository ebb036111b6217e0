//! Tests of probe confirmation: a prober and a health core run in virtual time, with scripted responses.

use seam_types::core::{Core, Now};
use seam_types::model::{PathSpec, PathState};

use super::super::{Probe, Prober, Rates, Verdict};
use super::*;
use crate::health::{Canary, HealthCore, Input, Output, SampleOutcome};
use crate::host::probes::Hints;

const SMALL_MS: f64 = 0.4;

/// A scripted response to a probe.
#[derive(Clone, Copy)]
struct Answer {
    ended: Ended,
    elapsed_ms: f64,
    late_ms: f64,
    remote: Interference,
}

fn after(elapsed_ms: f64) -> Answer {
    Answer { ended: Ended::Landed, elapsed_ms, late_ms: 0.0, remote: Interference::default() }
}

fn stalled(elapsed_ms: f64, responder_late_ms: f64) -> Answer {
    Answer { remote: Interference { responder_late_ms, ..Interference::default() }, ..after(elapsed_ms) }
}

fn behind_bulk(elapsed_ms: f64) -> Answer {
    Answer { remote: Interference { has_bulk_probe: true, ..Interference::default() }, ..after(elapsed_ms) }
}

/// A prober and a health core with one path of 100 Gb/s.
struct Bench {
    prober: Prober,
    health: HealthCore,
    path: PathSpec,
    hints: Hints,
    now: Mono,
    /// When the path left `healthy`.
    alarms: Vec<Mono>,
    probes: usize,
    samples: usize,
    /// A bulk probe's normal duration on this backend.
    bulk_ms: f64,
    /// The response to each screening probe.
    screening: Answer,
    /// The bytes of all bulk and screening probes.
    bulk_bytes: u64,
}

impl Bench {
    /// Creates a bench whose path has been healthy for a minute. Its bulk probes measure bandwidth if `backend` is
    /// `quic`, and latency if it is `verbs`.
    fn warm(backend: &str, profile: Profile, budget_per_s: u32) -> Self {
        let mut bench = Self::cold(backend, profile, budget_per_s);
        bench.run(60, SampleKind::Probe, |_| None);
        assert_eq!(bench.alarms, []);
        bench.probes = 0;
        bench.samples = 0;
        bench
    }

    fn cold(backend: &str, profile: Profile, budget_per_s: u32) -> Self {
        let rates = Rates {
            interval_ms: 1_000,
            payload_bytes: 4096,
            budget_per_s,
            min_samples: 3,
            bulk_bytes: if profile == Profile::Mesh { 8 << 20 } else { 0 },
            bulk_interval_ms: 10_000,
            bulk_budget_bytes: 4 << 20,
            seed: 7,
        };
        let id = format!("p0>d0/r0/{backend}").parse().unwrap();
        let path = PathSpec { id, address: "127.0.0.1:1".into(), bandwidth_gbps: 100.0 };
        let settings = Settings { profile, max_late_ms: 5.0, ..Settings::default() };
        let mut prober = Prober::new(rates, Mono(0));
        let mut health = HealthCore::default();
        prober.confirm_for(&settings);
        prober.follow(std::iter::once(&path), Mono(0));
        for input in [Input::Configure(settings), Input::PathUp(path.clone())] {
            health.step(Now::default(), input, &mut Vec::new());
        }
        let hints = Hints::default();
        let bulk_ms = if backend == "quic" { 20.0 } else { 0.8 };
        Self {
            prober,
            health,
            path,
            hints,
            now: Mono(0),
            alarms: Vec::new(),
            probes: 0,
            samples: 0,
            bulk_ms,
            screening: after(1.0),
            bulk_bytes: 0,
        }
    }

    fn mesh() -> Self {
        Self::warm("quic", Profile::Mesh, 200)
    }

    /// Runs for `seconds`. `script` gives the response to each probe of `kind`, numbered from 0; `None` means a fast
    /// one.
    fn run(&mut self, seconds: u64, kind: SampleKind, mut script: impl FnMut(usize) -> Option<Answer>) {
        let end = self.now.plus_ms(seconds * 1_000);
        let mut number = 0;
        while self.now < end {
            let mut waiting = self.due();
            while let Some(probe) = waiting.pop() {
                if probe.kind == SampleKind::Bulk {
                    self.bulk_bytes += u64::from(probe.bytes);
                }
                if probe.is_screening {
                    waiting.extend(self.answer(&probe, self.screening));
                    continue;
                }
                let scripted = (probe.kind == kind).then(|| script(number)).flatten();
                number += usize::from(probe.kind == kind);
                let prompt = after(if probe.kind == SampleKind::Probe { SMALL_MS } else { self.bulk_ms });
                waiting.extend(self.answer(&probe, scripted.unwrap_or(prompt)));
            }
            self.now = self.now.plus_ms(self.prober.rest_ms(self.now).ceil() as u64);
        }
    }

    fn due(&mut self) -> Vec<Probe> {
        self.prober.read(self.now, &mut self.hints);
        self.prober.due(self.now).0
    }

    /// Ends a probe with `answer`, and returns the follow-up probe, if any.
    fn answer(&mut self, probe: &Probe, answer: Answer) -> Option<Probe> {
        let Answer { ended, elapsed_ms, late_ms, remote } = answer;
        let is_small = probe.kind == SampleKind::Probe;
        self.now = Mono(self.now.0 + (elapsed_ms * 1e6) as u64);
        self.probes += usize::from(is_small);
        let bytes = probe.bytes.into();
        let at = self.now;
        let measured = Measured { ended, elapsed_ms, bytes, shared_here: 0, shared_there: 0, late_ms, at };
        match self.prober.conclude(probe, measured, remote) {
            Verdict::Report(probed) => {
                self.samples += usize::from(is_small);
                let mut out = Vec::new();
                self.health.step(Now { mono: at, wall_ms: 0 }, Input::Sample(probed.sample()?), &mut out);
                if out.iter().any(|output| matches!(output, Output::Transition { from: PathState::Healthy, .. })) {
                    self.alarms.push(at);
                }
                None
            }
            Verdict::Repeat { probe, at } => {
                self.now = at;
                Some(probe)
            }
            Verdict::Withhold => None,
        }
    }

    /// Waits for the next scheduled small probe, and leaves bulk probes unanswered.
    fn next_small(&mut self) -> Probe {
        loop {
            self.now = self.now.plus_ms(10);
            if let Some(probe) = self.due().into_iter().find(|probe| probe.kind == SampleKind::Probe) {
                return probe;
            }
        }
    }

    /// Answers one scheduled small probe and all its repeats alike; returns how long that took, in milliseconds.
    fn round(&mut self, answer: Answer) -> u64 {
        let mut probe = Some(self.next_small());
        let start = self.now;
        while let Some(sent) = probe {
            probe = self.answer(&sent, answer);
        }
        self.now.ms_since(start)
    }
}

#[test]
fn up_to_three_slow_probes_in_a_row_degrade_nothing() {
    for (count, elapsed_ms) in [(1, 15.0), (1, 1_900.0), (2, 60.0), (3, 60.0)] {
        let mut bench = Bench::mesh();
        bench.run(600, SampleKind::Probe, |number| (number % 60 < count).then(|| after(elapsed_ms)));
        assert_eq!(bench.alarms, [], "{count} of {elapsed_ms} ms");
        assert!(bench.samples <= 620, "a round gives one sample: {}", bench.samples);
    }
}

#[test]
fn under_the_reference_profile_every_probe_is_a_sample() {
    let mut bench = Bench::warm("quic", Profile::Reference, 200);
    bench.run(5, SampleKind::Probe, |number| (number == 0).then(|| after(15.0)));
    assert_eq!((bench.alarms.len(), bench.samples), (1, bench.probes));
}

#[test]
fn lasting_delay_is_confirmed_in_one_round_and_needs_no_more_repeats() {
    for (elapsed_ms, probes) in [(15.0, 4), (100.0, 4), (700.0, 2)] {
        let mut bench = Bench::mesh();
        bench.round(after(elapsed_ms));
        assert_eq!((bench.alarms.len(), bench.probes), (1, probes), "{elapsed_ms} ms");
    }
    let mut bench = Bench::mesh();
    assert_eq!(bench.round(after(15.0)), 4 * 15 + 3 * 20);
    bench.run(60, SampleKind::Probe, |_| Some(after(15.0)));
    assert_eq!((bench.alarms.len(), bench.probes), (1, bench.samples + 3));
}

#[test]
fn recurring_spikes_are_confirmed() {
    // Over a transport that retransmits, packet loss appears as latency spikes.
    let mut bench = Bench::mesh();
    bench.run(10, SampleKind::Probe, |number| (number % 10 == 0).then(|| after(30.0)));
    assert_eq!(bench.alarms.len(), 1);
}

#[test]
fn a_lost_or_refused_probe_counts_at_once_even_within_a_round() {
    for ended in [Ended::TimedOut, Ended::Refused, Ended::PeerGone] {
        for first in [None, Some(after(15.0))] {
            let mut bench = Bench::mesh();
            let mut probe = bench.next_small();
            if let Some(first) = first {
                probe = bench.answer(&probe, first).unwrap();
            }
            assert_eq!(bench.answer(&probe, Answer { ended, ..after(1.0) }), None);
            assert_eq!(bench.alarms.len(), 1, "{ended:?}");
        }
    }
}

#[test]
fn stalled_responder_excuses_its_own_delay_but_not_a_larger_one() {
    let mut bench = Bench::mesh();
    bench.run(120, SampleKind::Probe, |_| Some(stalled(40.0, 36.0)));
    assert_eq!(bench.alarms, []);
    assert!(bench.samples >= 100, "the path stays fresh: {}", bench.samples);
    bench.round(stalled(80.0, 36.0));
    bench.round(stalled(80.0, 36.0));
    assert_eq!(bench.alarms.len(), 1);
}

#[test]
fn probes_behind_another_hosts_bulk_probe_degrade_nothing() {
    let mut bench = Bench::mesh();
    bench.run(600, SampleKind::Probe, |number| (number % 30 < 20).then(|| behind_bulk(18.0)));
    assert_eq!(bench.alarms, []);
}

#[test]
fn a_responder_that_always_has_a_bulk_probe_hides_a_delay_for_one_round() {
    let mut bench = Bench::mesh();
    bench.round(behind_bulk(18.0));
    assert_eq!((bench.alarms.len(), bench.samples), (0, 0));
    bench.round(behind_bulk(18.0));
    assert_eq!(bench.alarms.len(), 1);
}

#[test]
fn probes_behind_an_own_bulk_probe_degrade_nothing_unless_it_is_stuck() {
    let mut bench = Bench::mesh();
    let probe = bench.next_small();
    assert!(bench.hints.canary(Canary { path: bench.path.id.clone(), bytes: 8 << 20, deadline_ms: 2_000 }));
    assert!(bench.due().iter().any(|probe| probe.kind == SampleKind::Bulk));
    let mut probe = Some(probe);
    while let Some(sent) = probe {
        probe = bench.answer(&sent, after(18.0));
    }
    assert_eq!(bench.alarms, []);
    bench.now = bench.now.plus_ms(1_000);
    bench.probes = 0;
    bench.round(after(18.0));
    assert_eq!((bench.alarms.len(), bench.probes), (1, 4));
}

#[test]
fn a_busy_host_notices_a_delay_that_its_own_stalls_do_not_explain() {
    for (late_ms, is_noticed) in [(6.0, true), (20.0, true), (30.0, false)] {
        let mut bench = Bench::mesh();
        bench.run(10, SampleKind::Probe, |_| Some(Answer { late_ms, ..after(90.0) }));
        assert_eq!((!bench.alarms.is_empty(), bench.health.frozen()), (is_noticed, !is_noticed), "{late_ms} ms late");
    }
}

#[test]
fn late_probes_reach_health_so_that_it_freezes() {
    let mut bench = Bench::mesh();
    bench.run(10, SampleKind::Probe, |_| Some(Answer { late_ms: 30.0, ..after(30.0) }));
    assert!(bench.health.frozen());
    assert_eq!((bench.alarms.len(), bench.samples), (0, bench.probes));
}

#[test]
fn repeats_stay_within_the_budget() {
    let mut bench = Bench::warm("quic", Profile::Mesh, 2);
    bench.run(100, SampleKind::Probe, |number| Some(if number % 2 == 0 { behind_bulk(18.0) } else { after(SMALL_MS) }));
    assert!(bench.probes <= 2 * (100 + 3), "{}", bench.probes);
    assert_eq!(bench.alarms, []);
}

#[test]
fn bulk_probes_that_are_slow_once_or_for_a_known_reason_degrade_nothing() {
    for backend in ["quic", "verbs"] {
        let scripts: [fn(usize) -> Option<Answer>; 3] = [
            |number| (number % 2 == 0).then(|| after(200.0)),
            |_| Some(stalled(200.0, 100.0)),
            |_| Some(behind_bulk(45.0)),
        ];
        for (index, script) in scripts.into_iter().enumerate() {
            let mut bench = Bench::warm(backend, Profile::Mesh, 200);
            bench.run(300, SampleKind::Bulk, script);
            assert_eq!(bench.alarms, [], "{backend}, script {index}");
        }
    }
}

#[test]
fn a_link_so_slow_that_all_bulk_probes_overlap_is_noticed() {
    let mut bench = Bench::warm("quic", Profile::Mesh, 200);
    bench.run(60, SampleKind::Bulk, |_| Some(behind_bulk(500.0)));
    assert!(!bench.alarms.is_empty());
}

#[test]
fn a_lasting_loss_of_bandwidth_costs_one_more_bulk_probe() {
    // The bandwidth track takes the median of five samples. A short probe's delay counts once four probes have been
    // delayed, and the follow-up probes reach that number immediately.
    for (backend, samples) in [("quic", 3), ("verbs", 4)] {
        let mut bench = Bench::warm(backend, Profile::Mesh, 200);
        let mut sent = 0;
        while bench.alarms.is_empty() && bench.now < Mono(0).plus_ms(200_000) {
            bench.run(1, SampleKind::Bulk, |_| {
                sent += 1;
                Some(after(200.0))
            });
        }
        assert_eq!((bench.alarms.len(), sent), (1, samples + 1), "{backend}");
    }
}

#[test]
fn bulk_probe_timeout_counts_unless_the_responder_was_mostly_stalled() {
    for (responder_late_ms, alarms) in [(1_100.0, 0), (900.0, 1)] {
        let mut bench = Bench::mesh();
        let lost = Answer { ended: Ended::TimedOut, ..stalled(2_000.0, responder_late_ms) };
        bench.run(15, SampleKind::Bulk, |number| (number == 0).then_some(lost));
        assert_eq!(bench.alarms.len(), alarms, "{responder_late_ms} ms");
    }
}

#[test]
fn a_canary_is_never_repeated_or_withheld() {
    let mut bench = Bench::mesh();
    assert!(bench.hints.canary(Canary { path: bench.path.id.clone(), bytes: 2 << 20, deadline_ms: 250 }));
    let canary = bench.due().into_iter().find(|probe| probe.bytes == 2 << 20).unwrap();
    assert_eq!(canary.expected, None);
}

/// A path over verbs, on which one long transfer has shown what the rail can do.
fn proven_verbs() -> Bench {
    let mut bench = Bench::warm("verbs", Profile::Mesh, 200);
    let ended = Ended::Landed;
    let bytes = 1 << 30;
    let at = bench.now;
    let measured = Measured { ended, elapsed_ms: 90.0, bytes, shared_here: 0, shared_there: 0, late_ms: 0.0, at };
    let sample = measured.sample(bench.path.id.clone(), SampleKind::Transfer, SampleOutcome::Ok, 0);
    bench.health.step(Now { mono: at, wall_ms: 0 }, Input::Sample(sample), &mut Vec::new());
    bench.run(30, SampleKind::Bulk, |_| None);
    bench
}

#[test]
fn short_bulk_probes_reveal_a_collapse_without_a_transfer_and_also_its_end() {
    let mut bench = proven_verbs();
    let health = |bench: &Bench| bench.health.paths().next().unwrap().1;
    let mut sent = 0;
    while sent == 0 {
        bench.run(1, SampleKind::Bulk, |_| {
            sent += 1;
            Some(after(6.5))
        });
    }
    bench.run(5, SampleKind::Bulk, |_| {
        sent += 1;
        Some(after(6.5))
    });
    assert_eq!(sent, 5, "a scheduled probe, its repetition and three follow-ups");
    assert_eq!(health(&bench).state, PathState::QuarantineCandidate, "{:?}", health(&bench));
    bench.run(300, SampleKind::Bulk, |_| Some(after(6.5)));
    assert_eq!((health(&bench).state, bench.alarms.len()), (PathState::QuarantineCandidate, 1));
    bench.run(45, SampleKind::Bulk, |_| None);
    assert_eq!(health(&bench).state, PathState::Healthy, "sooner than the slow samples expire");
}

#[test]
fn short_bulk_probes_that_share_the_link_or_are_slow_only_briefly_raise_no_alarm() {
    let mut bench = proven_verbs();
    bench.run(30, SampleKind::Bulk, |number| (number < 2).then(|| after(6.5)));
    bench.run(120, SampleKind::Bulk, |_| Some(after(3.0)));
    let remote = Interference { is_receiving: true, ..Interference::default() };
    bench.run(120, SampleKind::Bulk, |_| Some(Answer { remote, ..after(30.0) }));
    assert_eq!(bench.alarms, []);
}

#[test]
fn a_rail_that_stays_slow_for_hours_becomes_the_norm() {
    let mut bench = proven_verbs();
    bench.run(2 * 3_600, SampleKind::Bulk, |_| Some(after(5.5)));
    assert_eq!((bench.health.paths().next().unwrap().1.state, bench.alarms.len()), (PathState::Healthy, 1));
}

#[test]
fn screening_finds_a_collapse_whenever_it_begins_between_two_bulk_probes() {
    for begins_after_s in 1..=10 {
        let mut bench = Bench::mesh();
        bench.run(begins_after_s, SampleKind::Bulk, |_| None);
        let began = bench.now;
        // These are the times at 50 Mb/s.
        bench.screening = after(42.0);
        bench.run(30, SampleKind::Bulk, |_| Some(after(1_340.0)));
        assert_eq!(bench.alarms.len(), 1);
        let found_after_ms = bench.alarms[0].ms_since(began);
        assert!(found_after_ms < 10_000, "{found_after_ms} ms, if it begins after {begins_after_s} s");
    }
}

#[test]
fn slow_or_lost_screening_probes_degrade_nothing_by_themselves() {
    for screening in [after(500.0), Answer { ended: Ended::TimedOut, ..after(2_000.0) }] {
        let mut bench = Bench::mesh();
        bench.screening = screening;
        bench.run(120, SampleKind::Bulk, |_| None);
        assert_eq!(bench.alarms, []);
    }
}

#[test]
fn false_alarms_of_screening_use_at_most_a_quarter_of_the_budget() {
    let mut bench = Bench::mesh();
    let began = bench.now;
    bench.bulk_bytes = 0;
    for period in 0..200 {
        bench.screening = after(if period % 2 == 0 { 42.0 } else { 1.0 });
        bench.run(2, SampleKind::Bulk, |_| None);
    }
    let seconds = bench.now.ms_since(began) / 1_000;
    let scheduled_bytes = seconds * (8 << 20) / 10;
    assert!(bench.bulk_bytes > 3 * scheduled_bytes / 2, "the false alarms must have caused bulk probes");
    let allowed_bytes = scheduled_bytes * 5 / 4 + seconds * (1 << 20) + 3 * (8 << 20);
    assert!(bench.bulk_bytes <= allowed_bytes, "{} bytes in {seconds} s", bench.bulk_bytes);
    assert_eq!(bench.alarms, []);
}

#[test]
fn a_bulk_probe_that_screening_has_caused_is_excused_like_a_scheduled_one() {
    for excused in [stalled(200.0, 100.0), behind_bulk(45.0)] {
        let mut bench = Bench::mesh();
        bench.screening = after(42.0);
        bench.run(30, SampleKind::Bulk, |_| Some(excused));
        assert_eq!(bench.alarms, []);
    }
}

#[test]
fn a_collapse_soon_after_the_start_is_found_although_the_first_bulk_probe_was_discarded() {
    let mut bench = Bench::cold("quic", Profile::Mesh, 200);
    bench.run(6, SampleKind::Bulk, |number| (number == 0).then_some(Answer { late_ms: 57.0, ..after(85.0) }));
    bench.screening = after(42.0);
    bench.run(10, SampleKind::Bulk, |_| Some(after(1_340.0)));
    assert_eq!(bench.alarms.len(), 1);
}
