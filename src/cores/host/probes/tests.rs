//! Tests of the probe schedule and its budgets.

use super::*;
use crate::health::Canary;

fn rates() -> Rates {
    Rates {
        interval_ms: 1_000,
        payload_bytes: 4096,
        budget_per_s: 200,
        min_samples: 3,
        bulk_bytes: 8 << 20,
        bulk_interval_ms: 10_000,
        bulk_budget_bytes: 4 << 20,
        seed: 7,
    }
}

fn paths(count: usize) -> Vec<PathSpec> {
    let spec = |number| PathSpec {
        id: format!("p0>d{number}/r0/quic").parse().unwrap(),
        address: "127.0.0.1:1".into(),
        bandwidth_gbps: 10.0,
    };
    (0..count).map(spec).collect()
}

fn following(rates: Rates, paths: &[PathSpec]) -> Prober {
    let mut prober = Prober::new(rates, Mono(0));
    prober.follow(paths.iter(), Mono(0));
    prober
}

fn ended(ended: Ended) -> Measured {
    Measured { ended, elapsed_ms: 1.0, bytes: 1, shared_here: 0, shared_there: 0, late_ms: 0.0, at: Mono(0) }
}

/// The probes sent on each path. Every probe gets an immediate response.
#[derive(Default)]
struct Sent {
    small: BTreeMap<PathId, Vec<u64>>,
    bulk: BTreeMap<PathId, Vec<u32>>,
    skipped: u32,
}

fn run(prober: &mut Prober, seconds: u64, in_use: &[PathId]) -> Sent {
    let mut sent = Sent::default();
    let mut hints = Hints::default();
    let mut now = Mono(0);
    while now < Mono(0).plus_ms(seconds * 1_000) {
        assert!(in_use.iter().all(|path| hints.used(path, now)));
        prober.read(now, &mut hints);
        let (due, skipped) = prober.due(now);
        sent.skipped += u32::from(skipped.is_some());
        for probe in due {
            prober.ended(&probe, ended(Ended::Landed));
            match probe.kind {
                SampleKind::Bulk => sent.bulk.entry(probe.path.id).or_default().push(probe.bytes),
                _ => sent.small.entry(probe.path.id).or_default().push(now.0 / 1_000_000),
            }
        }
        now = after_ms(now, prober.rest_ms(now));
    }
    sent
}

#[test]
fn thousand_paths_stay_within_budget_prefer_used_paths_and_rotate_others() {
    let list = paths(1000);
    let mut prober = following(rates(), &list);
    // Mark as in use the paths that the hash would pick last.
    let mut last: Vec<_> = prober.paths.values().map(|path| (path.rank, path.spec.id.clone())).collect();
    last.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
    let in_use: Vec<PathId> = last[..20].iter().map(|(_, path)| path.clone()).collect();
    let sent = run(&mut prober, 120, &in_use);

    let probes: usize = sent.small.values().map(Vec::len).sum();
    assert!(probes <= 200 * 121, "{probes} in 120 s");
    assert!(probes >= 150 * 120, "{probes} in 120 s: the budget is there to be used");
    let often = |path: &PathId| sent.small.get(path).map_or(0, Vec::len);
    for path in &in_use {
        assert!(often(path) >= 110, "{path} is in use and was probed {} times", often(path));
    }
    let steady = sent.small.values().filter(|sent| sent.len() >= 110).count();
    assert!((170..=200).contains(&steady), "{steady} paths are probed all the time");
    let turns = sent.small.len() - steady;
    assert!((30..=60).contains(&turns), "{turns} other paths were probed in four rotations");
    assert!(sent.small.values().all(|sent| sent.len() >= 10), "a turn is long enough to prove a path");

    let bytes: u64 = sent.bulk.values().flatten().map(|bytes| u64::from(*bytes)).sum();
    assert!(bytes <= (4 << 20) * 122 && bytes > (4 << 20) * 110, "{bytes} bulk bytes in 120 s");
    assert!(in_use.iter().all(|path| sent.bulk.contains_key(path)), "those in use come first");
}

#[test]
fn a_new_path_is_proven_soon_and_then_probed_at_its_interval() {
    let sent = run(&mut following(rates(), &paths(1)), 30, &[]);
    let times = &sent.small.values().next().unwrap();
    let gaps: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(gaps[..3].iter().all(|gap| (199..=301).contains(gap)), "{gaps:?}");
    assert!(gaps[4..].iter().all(|gap| (799..=1201).contains(gap)), "{gaps:?}");
    let bulk = &sent.bulk.values().next().unwrap();
    assert!((2..=4).contains(&bulk.len()), "{bulk:?} in 30 s");
    assert_eq!(sent.skipped, 0);
}

/// The probes that are due at `seconds` after the start.
fn due(prober: &mut Prober, seconds: u64, hints: &mut Hints) -> Vec<Probe> {
    let now = Mono(0).plus_ms(seconds * 1_000);
    prober.read(now, hints);
    prober.due(now).0
}

#[test]
fn one_probe_in_flight_per_path_and_the_first_response_is_not_a_sample() {
    let mut prober = following(rates(), &paths(1));
    let mut hints = Hints::default();
    due(&mut prober, 0, &mut hints);
    let mut outcomes = Vec::new();
    for (second, how) in
        [Ended::TimedOut, Ended::Landed, Ended::Landed, Ended::Refused, Ended::Local].into_iter().enumerate()
    {
        let second = 4 * second as u64 + 2;
        let sent = due(&mut prober, second, &mut hints);
        assert_eq!(sent.len(), 1);
        assert!(due(&mut prober, second + 2, &mut hints).is_empty());
        outcomes.push(prober.ended(&sent[0], ended(how)).unwrap().sample().map(|sample| sample.outcome));
        assert_eq!(prober.ended(&sent[0], ended(how)), None, "a probe ends only once");
    }
    let lost = SampleOutcome::Lost;
    let ok = SampleOutcome::Ok;
    let failed = SampleOutcome::Failed;
    assert_eq!(outcomes, [Some(lost), None, Some(ok), Some(failed), None]);
}

#[test]
fn probe_is_ignored_if_its_path_changed_address() {
    let mut list = paths(1);
    let mut prober = following(rates(), &list);
    let mut hints = Hints::default();
    due(&mut prober, 0, &mut hints);
    let sent = due(&mut prober, 2, &mut hints);
    list[0].address = "127.0.0.1:2".into();
    prober.follow(list.iter(), Mono(0).plus_ms(2_000));
    assert_eq!(prober.ended(&sent[0], ended(Ended::TimedOut)), None);
}

#[test]
fn canary_waits_only_for_a_bulk_probe_in_flight() {
    let list = paths(2);
    let mut prober = following(Rates { bulk_bytes: 0, ..rates() }, &list);
    let mut hints = Hints::default();
    assert!(run(&mut prober, 60, &[]).bulk.is_empty(), "size 0 disables bulk probes");
    let canary = |bytes| Canary { path: list[0].id.clone(), bytes, deadline_ms: 300 };
    assert!(hints.canary(canary(1 << 20)) && hints.canary(canary(2 << 20)));
    let bulk = |probes: Vec<Probe>| probes.into_iter().filter(|probe| probe.kind == SampleKind::Bulk);
    let first: Vec<Probe> = bulk(due(&mut prober, 61, &mut hints)).collect();
    assert_eq!(first.iter().map(|probe| (probe.bytes, probe.deadline_ms)).collect::<Vec<_>>(), [(2 << 20, 300)]);
    assert!(hints.canary(canary(3 << 20)));
    assert_eq!(bulk(due(&mut prober, 62, &mut hints)).count(), 0);
    assert!(hints.canary(canary(4 << 20)));
    assert_eq!(bulk(due(&mut prober, 63, &mut hints)).count(), 0);
    prober.ended(&first[0], ended(Ended::Landed));
    let next: Vec<Probe> = bulk(due(&mut prober, 64, &mut hints)).collect();
    assert_eq!(next.iter().map(|probe| probe.bytes).collect::<Vec<_>>(), [4 << 20], "only the newest queued canary");
    prober.ended(&next[0], ended(Ended::Landed));
    assert_eq!(bulk(due(&mut prober, 65, &mut hints)).count(), 0, "each is sent once");
}

#[test]
fn bulk_probes_are_no_larger_than_their_rail_needs() {
    let mut list = paths(2);
    list[1].bandwidth_gbps = 1.0;
    assert_eq!(list.iter().map(|path| rates().bulk_bytes_on(path)).collect::<Vec<_>>(), [8 << 20, 1_000_000]);
}
