//! Processes that crash, pause or restart.

use seam_cores::ledger::Stage;
use seam_cores::mesh::MeshSize;
use seam_sim::{Action, Settings, Then, World};
use seam_types::sweep::sweep;

use super::common::{MIB, SECOND, assert_safe, class, cores, held, mixed, settings, warm};

/// The number of undelivered leases that `holder` has on `d0`.
fn held_by(world: &World, holder: &str) -> usize {
    let ledger = world.ledger(world.decode(0)).unwrap();
    ledger.held().filter(|held| held.ask.holder.as_str() == holder && held.stage != Stage::Delivered).count()
}

#[test]
fn a_killed_prefill_hosts_leases_are_freed_by_ttl_or_the_down_notice() {
    // Each case: the lease TTL, the gossip, and the time within which everything is freed.
    let direct = |down_after_ms| seam_sim::Gossip::Direct { delay_ms: (100, 300), down_after_ms };
    let cases = [
        (2 * SECOND, direct(5_000), 2_600),
        (20 * SECOND, direct(5_000), 6_000),
        (20 * SECOND, cores(MeshSize::Local, 2, 1), 5_000),
    ];
    for (ttl_ms, gossip, within_ms) in cases {
        for seed in 0..3 {
            let mut base = Settings { gossip: gossip.clone(), ..settings(seed, 2, 1) };
            // Slow rails, so that the writes are in flight when their sender dies.
            base.bandwidth_gbps = 1.0;
            base.ledger.arena_bytes = Some(8 * 64 * MIB);
            base.ledger.kv_bytes = 8 * 64 * MIB;
            base.policy.lease_ttl_ms = ttl_ms;
            base.policy.transfer_budget_ms = 60_000;
            base.idle_ms = 30_000;
            let mut world = warm(base);
            for turn in 0..8 {
                let then = if turn < 3 { Then::Transfer { after_ms: 1 } } else { Then::Hold };
                world.route(0, &class("batch"), 64 * MIB, None, then).unwrap();
                world.run(20);
            }
            assert_eq!(held_by(&world, "p0"), 8, "seed {seed}: all sessions are p0's");
            world.act(Action::Kill(world.prefill(0)));
            // The other host keeps requesting leases, so freed capacity is granted again at once.
            let mut took = None;
            for turn in 0..within_ms / 100 {
                world.route(1, &class("batch"), 64 * MIB, None, Then::Transfer { after_ms: 1 }).unwrap();
                world.run(100);
                if held_by(&world, "p0") == 0 {
                    took.get_or_insert((turn + 1) * 100);
                }
            }
            // A lease being written was extended for as long as the write may take, so the down notice ends it first.
            // If the notice comes after the TTL, only such leases wait for it.
            if ttl_ms < 5_000 {
                assert!(held_by(&world, "p0") <= 3, "seed {seed}: the unused leases have expired");
                let left = world.run_until(5 * SECOND, |world| held_by(world, "p0") == 0);
                assert!(left.is_some(), "seed {seed}: leases being written are freed by the down notice");
            } else {
                assert!(took.is_some(), "seed {seed}, ttl {ttl_ms}: not all leases are freed after {within_ms} ms");
            }
            let fenced = world.audit().stages.iter().filter(|(_, _, _, to)| *to == Some(Stage::Fenced)).count();
            println!("prefill killed, ttl {ttl_ms} ms, seed {seed}: all freed after {took:?} ms, {fenced} fenced");
            assert!(fenced >= 3, "seed {seed}: leases being written are fenced first");
            world.run(5 * SECOND);
            assert!(world.audit().placed.iter().any(|p| p.path.source.as_str() == "p1"), "p1 is served");
            assert_safe(&world, "prefill killed");
        }
    }
}

#[test]
fn a_decode_host_paused_for_10_s_handles_overdue_deadlines_first() {
    for seed in 0..4 {
        let mut base = settings(seed, 2, 1);
        base.policy.lease_ttl_ms = 3_000;
        let mut world = warm(base);
        let host = world.decode(0);
        for _ in 0..8 {
            world.route(0, &class("batch"), 64 * MIB, None, Then::Hold).unwrap();
            world.run(10);
        }
        assert_eq!(held(&world, host), 8, "seed {seed}");
        world.act(Action::Stop(host));
        let stopped = world.now_ms();
        world.run(1_000);
        // Both prefill hosts see the decode host as full: p1 through gossip, and p0 through its own leases.
        world.run(9_000);
        // A new request is routed just as the host resumes.
        world.act(Action::Continue(host));
        let late = world.route(1, &class("batch"), 64 * MIB, None, Then::Hold);
        world.run(2 * SECOND);
        let overdue: Vec<_> = world.audit().stages.iter().filter(|(at, ..)| *at >= stopped + 9_000).take(8).collect();
        assert!(
            overdue.len() == 8 && overdue.iter().all(|(.., from, to)| from.is_some() && to.is_none()),
            "{overdue:?}"
        );
        assert!(late.is_some());
        // The host is used again without intervention.
        world.run(5 * SECOND);
        let again = world.route(1, &class("batch"), 64 * MIB, None, Then::Transfer { after_ms: 1 }).unwrap();
        world.run(2 * SECOND);
        assert!(world.audit().requests[&again].delivered_ms.is_some(), "seed {seed}: the host takes work again");
        assert_safe(&world, "decode stopped");
    }
}

#[test]
fn a_lease_request_to_a_paused_host_finds_the_expired_sessions_free() {
    for seed in 0..4 {
        let mut base = settings(seed, 2, 1);
        base.policy.lease_ttl_ms = 3_000;
        let mut world = warm(base);
        let host = world.decode(0);
        for _ in 0..7 {
            world.route(0, &class("batch"), 64 * MIB, None, Then::Hold).unwrap();
            world.run(10);
        }
        world.act(Action::Stop(host));
        world.route(1, &class("batch"), 64 * MIB, None, Then::Hold).unwrap();
        world.route(0, &class("batch"), 64 * MIB, None, Then::Hold).unwrap();
        world.run(4_500);
        let before = world.audit().asked.len();
        world.act(Action::Continue(host));
        world.run(50);
        let asked = &world.audit().asked[before..];
        println!("a delayed lease request, seed {seed}: {asked:?}");
        assert!(!asked.is_empty() && asked.iter().all(|asked| asked.refusal.is_none()), "seed {seed}: {asked:?}");
        // The requester has stopped waiting, so the granted lease is released.
        world.run(SECOND);
        assert_eq!(held(&world, host), 0, "seed {seed}");
        assert_safe(&world, "a delayed lease request");
    }
}

#[test]
fn a_restarted_decode_host_is_used_again_and_keeps_no_old_leases() {
    for (seed, away_ms) in [(0, 500), (1, 500), (2, 9_000), (3, 9_000)].into_iter().step_by(sweep(2, 1)) {
        for gossip in [settings(seed, 2, 2).gossip, cores(MeshSize::Local, 2, 2)] {
            let mut base = Settings { gossip, ..settings(seed, 2, 2) };
            base.arrivals = Some(mixed(6.0, 32 * MIB, 40 * SECOND));
            // The engine's report ends the new incarnation's uncertainty about the old one's leases.
            base.engine_word_ms = Some(100);
            let mut world = warm(base);
            let host = world.decode(0);
            let old = world.generation(host);
            assert!(world.audit().placed.iter().any(|placed| placed.path.destination.as_str() == "d0"));
            world.act(Action::Kill(host));
            world.run(away_ms);
            world.act(Action::Start(host));
            let back = world.now_ms();
            let new = world.generation(host);
            assert!(new > old);
            world.run(15 * SECOND);
            let again = world
                .audit()
                .stages
                .iter()
                .find(|(_, lease, ..)| lease.node.as_str() == "d0" && lease.generation == new);
            let again = again.map(|(at, ..)| at - back);
            println!("restarted after {away_ms} ms, seed {seed}: first lease after {again:?} ms");
            assert!(again.is_some_and(|ms| ms < 5_000), "seed {seed}: {again:?}");
            let ledger = world.ledger(host).unwrap();
            assert!(ledger.held().all(|held| held.lease.id.generation == new));
            let late = world.audit().announced.iter().filter(|(at, lease)| *at > back && lease.generation == old);
            assert_eq!(late.filter(|(_, lease)| lease.node.as_str() == "d0").count(), 0, "seed {seed}");
            // Its peers forget the session counts of the old incarnation.
            for peer in 0..2 {
                let policy = world.policy(peer).unwrap();
                assert_eq!(policy.view().generation(world.name(host).unwrap()), Some(new), "seed {seed}");
            }
            assert_safe(&world, "decode restarted");
        }
    }
}

#[test]
fn a_transfer_that_outlives_its_lease_fails_and_is_never_announced() {
    for seed in 0..4 {
        // The sender asks to start writing only after the lease has expired.
        let mut base = settings(seed, 1, 1);
        base.policy.lease_ttl_ms = 2_000;
        base.policy.transfer_budget_ms = 30_000;
        let mut world = warm(base);
        let (source, host) = (world.prefill(0), world.decode(0));
        let request = world.route(source, &class("batch"), 64 * MIB, None, Then::Transfer { after_ms: 500 }).unwrap();
        world.run(100);
        world.act(Action::Slow { from: source, to: host, ms: Some(3_000.0) });
        world.run(40 * SECOND);
        let fate = world.audit().requests[&request].clone();
        assert!(
            fate.lease.is_some() && fate.delivered_ms.is_none() && fate.failed_ms.is_some(),
            "seed {seed}: {fate:?}"
        );
        println!("outlived, seed {seed}: {:?}", world.audit().failure(fate.lease.as_ref().unwrap()));
        assert!(world.audit().announced.is_empty(), "seed {seed}");
        world.run(10 * SECOND);
        assert_eq!(held(&world, host), 0, "seed {seed}");
        assert_safe(&world, "outlived");

        // The lease holder is declared down during the transfer.
        let mut base = settings(seed, 2, 1);
        base.bandwidth_gbps = 0.2;
        base.policy.transfer_budget_ms = 60_000;
        let mut world = warm(base);
        let (source, host) = (world.prefill(0), world.decode(0));
        let request = world.route(source, &class("batch"), 256 * MIB, None, Then::Transfer { after_ms: 1 }).unwrap();
        world.run(SECOND);
        world.act(Action::Partition(vec![source]));
        world.run(7 * SECOND);
        assert_eq!(held(&world, host), 0, "seed {seed}: the lease is fenced, then freed once its sender is silent");
        world.act(Action::Heal);
        world.run(60 * SECOND);
        let fate = &world.audit().requests[&request];
        let first = fate.lease.as_ref().unwrap();
        assert!(world.audit().announced.iter().all(|(_, lease)| lease != first), "seed {seed}: {fate:?}");
        assert_safe(&world, "outlived its holder");
    }
}
