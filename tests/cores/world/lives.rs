//! Restarts and pauses of every host under load. No state may leak from one incarnation or pause into the next.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_cores::ledger::Stage;
use seam_cores::mesh::MeshSize;
use seam_sim::{Action, Then, World};
use seam_types::model::{LeaseId, PathState};
use seam_types::sweep::sweep;

use super::common::{MIB, SECOND, assert_safe, cores, held, mixed, settings, warm};

/// Schedules per run, half for each test. `SEAM_LIVES_RUNS` overrides it.
const RUNS: u64 = 8;
const PREFILL: usize = 3;
const DECODE: usize = 4;
/// Any probe or transfer sent to a paused or dead host has finished after this long.
const ENDED_MS: u64 = 6 * SECOND;
/// The longest that a lease may stay granted. An unused lease expires at its TTL. One being written is extended for as
/// long as the write may take.
const GRANTED_MS: u64 = 16 * SECOND;
/// The longest that a lease may stay fenced. An abandoned write ends at its deadline, or once its sender has been
/// silent for long enough.
const FENCED_MS: u64 = 6 * SECOND;

/// A period in which a host was paused or dead.
#[derive(Debug)]
struct Trouble {
    node: usize,
    from_ms: u64,
    until_ms: u64,
}

impl Trouble {
    /// The overlap with this interval, in milliseconds.
    fn within(&self, from_ms: u64, until_ms: u64) -> u64 {
        self.until_ms.min(until_ms).saturating_sub(self.from_ms.max(from_ms))
    }
}

/// Whether this seed's engines report. Those that do outlive their agent; the others restart with it.
fn reports(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// Applies a sequence of pauses and restarts to the first `hosts` hosts.
fn play(seed: u64, hosts: usize) -> (World, Vec<Trouble>) {
    let mut base = settings(seed, PREFILL, DECODE);
    base.bandwidth_gbps = 10.0;
    base.arrivals = Some(mixed(3.0, 16 * MIB, 45 * SECOND));
    base.engine_word_ms = reports(seed).then_some(100);
    if seed % 4 == 3 {
        base.gossip = cores(MeshSize::Local, PREFILL, DECODE);
    }
    let mut world = warm(base);
    let mut rng = ChaCha8Rng::seed_from_u64(!seed);
    let mut troubles: Vec<Trouble> = Vec::new();
    while world.now_ms() < 45 * SECOND {
        let node = rng.random_range(0..hosts);
        let from_ms = world.now_ms();
        if troubles.iter().all(|trouble| trouble.node != node || trouble.until_ms < from_ms) {
            // Very short faults are as likely as ones that last seconds.
            let most_ms = [100, SECOND, 9 * SECOND][rng.random_range(0..3)];
            let until_ms = from_ms + rng.random_range(1..most_ms);
            let (done, undone) = match rng.random() {
                true => (Action::Kill(node), Action::Start(node)),
                false => (Action::Stop(node), Action::Continue(node)),
            };
            world.act(done);
            world.at(until_ms, undone);
            troubles.push(Trouble { node, from_ms, until_ms });
        }
        world.run(rng.random_range(100..3_000));
    }
    world.run(60 * SECOND);
    (world, troubles)
}

/// Asserts that no lease is granted twice, delivered twice or held too long, not counting its host's pauses.
fn assert_leases_valid(world: &World, troubles: &[Trouble], what: &str) {
    let mut given = BTreeSet::new();
    let mut stages: BTreeMap<&LeaseId, (u64, Stage)> = BTreeMap::new();
    let mut delivered = Vec::new();
    for (at_ms, lease, from, to) in &world.audit().stages {
        let host = (PREFILL..PREFILL + DECODE).find(|node| world.name(*node) == Some(&lease.node)).unwrap();
        if from.is_none() {
            assert!(given.insert(lease), "{what}: {lease} was granted twice");
        }
        if let Some((since_ms, stage)) = stages.remove(lease) {
            let paused_ms: u64 =
                troubles.iter().filter(|trouble| trouble.node == host).map(|t| t.within(since_ms, *at_ms)).sum();
            let lasted_ms = at_ms - since_ms - paused_ms;
            let most_ms = match stage {
                Stage::Granted => GRANTED_MS,
                Stage::Fenced => FENCED_MS,
                Stage::Delivered => u64::MAX,
            };
            assert!(lasted_ms <= most_ms, "{what}: {lease} was {stage:?} for {lasted_ms} ms");
        }
        stages.extend(to.map(|stage| (lease, (*at_ms, stage))));
        delivered.extend((*to == Some(Stage::Delivered)).then_some(lease));
    }
    let announced: Vec<&LeaseId> = world.audit().announced.iter().map(|(_, lease)| lease).collect();
    assert_eq!(announced, delivered, "{what}: each delivery is announced once, and no late one is");
}

/// Asserts that a path left HEALTHY only because of a fault at its destination.
fn no_source_blames_its_paths(world: &World, troubles: &[Trouble], what: &str) {
    for (at_ms, path, from, to, _) in &world.audit().transitions {
        let far = |trouble: &&Trouble| world.name(trouble.node) == Some(&path.destination);
        let excused = troubles.iter().filter(far).any(|t| (t.from_ms..=t.until_ms + ENDED_MS).contains(at_ms));
        assert!(*from != PathState::Healthy || excused, "{what}: {path} became {to} at {at_ms} ms: {troubles:?}");
    }
}

fn check(seed: u64, hosts: usize) {
    let (world, troubles) = play(seed, hosts);
    let (what, audit) = (format!("faults on {hosts} hosts, seed {seed}"), world.audit());
    let (asked, failed) = (audit.requests.len(), audit.failed);
    println!("{what}: {} faults, {asked} requests, {} delivered, {failed} failed", troubles.len(), audit.delivered);
    assert_safe(&world, &what);
    assert_leases_valid(&world, &troubles, &what);
    no_source_blames_its_paths(&world, &troubles, &what);
    // A decode host whose engine does not report waits out every lease that its earlier incarnation may have granted.
    let share = if hosts == PREFILL || reports(seed) { 2 } else { 10 };
    assert!(audit.delivered * share > asked as u64, "{what}: {} of {asked}", audit.delivered);
    for host in PREFILL..PREFILL + DECODE {
        assert_eq!(held(&world, host), 0, "{what}: {:?} still has leases", world.name(host));
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SEAM_LIVES_RUNS").map_or(sweep(4, RUNS), |runs| runs.parse().unwrap()) / 2
}

#[test]
fn paused_or_restarted_prefill_hosts_leak_nothing_and_blame_no_path() {
    seeds().for_each(|seed| check(seed, PREFILL));
}

#[test]
fn paused_or_restarted_hosts_grant_nothing_twice_and_leak_nothing() {
    seeds().for_each(|seed| check(seed, PREFILL + DECODE));
}

#[test]
fn a_sender_killed_during_its_first_message_leaves_nothing_held() {
    for after_us in (0..2_000).step_by(20) {
        let mut world = warm(settings(1, 1, 1));
        world.route(0, &"batch".parse().unwrap(), 64 * MIB, None, Then::Transfer { after_ms: 0 }).unwrap();
        world.notice_by(world.now_ns() + after_us * 1_000);
        world.act(Action::Kill(0));
        world.run(GRANTED_MS);
        assert_eq!(held(&world, 1), 0, "killed after {after_us} µs");
    }
}
