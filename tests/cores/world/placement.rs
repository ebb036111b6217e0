//! Placement when many hosts decide at once, or on stale load records.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_sim::{Action, Settings, Then};
use seam_types::model::LeaseRefusal;
use seam_types::sweep::sweep;

use super::common::{MIB, SECOND, assert_safe, class, mixed, settings, warm};

#[test]
fn a_burst_from_16_hosts_within_one_gossip_interval_spreads_over_8_equal_hosts() {
    const REQUESTS: usize = 32;
    let mut worst: f64 = 0.0;
    for seed in 0..sweep(1, 6) {
        for work in ["batch", "interactive", "release"] {
            let mut base = settings(seed, 16, 8);
            base.ledger.max_sessions = 16;
            let mut world = warm(base);
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut turns: Vec<(u64, usize)> =
                (0..REQUESTS).map(|turn| (rng.random_range(0..100), turn % 16)).collect();
            turns.sort_unstable();
            let start = world.now_ms();
            for (at_ms, source) in turns {
                world.run((start + at_ms) - world.now_ms());
                world.route(source, &class(work), 8 * MIB, None, Then::Hold).unwrap();
            }
            world.run(SECOND);
            let mut got: BTreeMap<String, usize> = BTreeMap::new();
            for placed in &world.audit().placed {
                *got.entry(placed.path.destination.to_string()).or_default() += 1;
            }
            assert_eq!(got.values().sum::<usize>(), REQUESTS, "seed {seed}, {work}: all are placed");
            let times = *got.values().max().unwrap() as f64 / (REQUESTS as f64 / 8.0);
            println!("burst, seed {seed}, {work}: {got:?}, the fullest has {times:.2} times its share");
            worst = worst.max(times);
            assert_safe(&world, "burst");
        }
    }
    println!("burst: at worst {worst:.2} times the fair share");
    assert!(worst <= 2.5, "{worst:.2} times the fair share");
}

#[test]
fn a_full_host_with_stale_load_gets_at_most_one_request_per_peer_and_interval() {
    for seed in 0..sweep(1, 4) {
        let mut base = settings(seed, 6, 4);
        base.ledger.max_sessions = 16;
        base.arrivals = Some(mixed(4.0, 8 * MIB, 40 * SECOND));
        base.session_ms = 500.0;
        let mut world = warm(Settings { ..base });
        let stale = world.decode(0);
        world.act(Action::Mute(stale));
        world.run(2 * SECOND);
        // Its earlier sessions have ended. Its engine then fills up, and no peer learns of it.
        world.engine_runs(stale, 16);
        let since = world.now_ms();
        world.run(10 * SECOND);
        let asked: Vec<_> = world.audit().asked.iter().filter(|a| a.host == stale && a.at_ms > since).collect();
        assert!(asked.iter().all(|asked| asked.refusal == Some(LeaseRefusal::Sessions)), "seed {seed}");
        let mut intervals: BTreeMap<(usize, u64), u32> = BTreeMap::new();
        for ask in &asked {
            *intervals.entry((ask.asker, ask.at_ms / 100)).or_default() += 1;
        }
        let most = intervals.values().max().copied().unwrap_or(0);
        println!(
            "stale idle, seed {seed}: {} lease requests from 6 hosts in 10 s, at most {most} per interval",
            asked.len()
        );
        assert!(most <= 1, "seed {seed}: {most} lease requests from one host within one interval");
        let askers: BTreeSet<usize> = asked.iter().map(|asked| asked.asker).collect();
        assert_eq!(askers.len(), 6, "seed {seed}: every host learns of the load from a refused lease request");
        assert!(asked.len() <= 6 * 2, "seed {seed}: {} refused lease requests", asked.len());
        let placed = world.audit().placed.iter().filter(|placed| placed.at_ms > since).count();
        assert!(placed > 100, "seed {seed}: work goes on elsewhere: {placed}");
        assert_safe(&world, "stale idle");
    }
}

#[test]
fn only_tolerant_work_is_admitted_until_a_probe_blackout_ends() {
    for seed in 0..3 {
        let mut base = settings(seed, 3, 3);
        base.policy.lease_ttl_ms = 500;
        let mut world = warm(base);
        // No transfer is started, because it would produce a sample.
        let placed = |world: &mut seam_sim::World, work: &str| {
            let request = world.route(0, &class(work), MIB, None, Then::Hold).unwrap();
            world.run(600);
            world.audit().requests[&request].lease.is_some()
        };
        for work in ["batch", "interactive", "release"] {
            assert!(placed(&mut world, work), "seed {seed}: {work} before");
        }
        world.act(Action::Probing(false));
        world.run(20 * SECOND);
        assert!(placed(&mut world, "batch"), "seed {seed}: batch during the blackout");
        for work in ["interactive", "release"] {
            assert!(!placed(&mut world, work), "seed {seed}: {work} during the blackout");
            let record = world.audit().decisions.last().unwrap();
            let codes: Vec<_> = record.candidates.iter().map(|candidate| candidate.code.as_str()).collect();
            assert!(codes.iter().all(|code| *code == "rejected_stale"), "seed {seed}, {work}: {codes:?}");
        }
        world.act(Action::Probing(true));
        world.run(10 * SECOND);
        for work in ["batch", "interactive", "release"] {
            assert!(placed(&mut world, work), "seed {seed}: {work} afterwards");
        }
        assert_safe(&world, "blackout");
    }
}
