//! Draws an incident from a seed. Each seed first draws the few kinds of fault that take part (swarm testing), because
//! rare combinations would drown if all were always on.

use crate::dice::Dice;
use crate::incident::{Agents, Arrivals, Fault, FaultKind, Incident, Period, Pool, Server, Setting};
use crate::traffic::request_count;

const MAX_ENDPOINTS: usize = 64;
/// A pool that would get more requests gets longer answers instead, which keeps its load and bounds the time of a play.
const MAX_REQUESTS: u64 = 2_000;
/// Larger incidents get no agents, which bounds the time of their play.
const MAX_AGENTS: usize = 12;
const MAX_ENDPOINTS_WITH_AGENTS: usize = 24;
/// The streams of chance for KV paths, agents, full fleets and NICs. The pools' traffic has the low numbers.
const PATH_STREAM: u64 = 1 << 32;
const AGENT_STREAM: u64 = PATH_STREAM + 1;
const LIMIT_STREAM: u64 = PATH_STREAM + 2;
const NIC_STREAM: u64 = PATH_STREAM + 3;

pub(crate) fn draw(seed: u64) -> Incident {
    let dice = &mut Dice::new(seed, LIMIT_STREAM);
    if dice.chance(3) {
        return near_the_limit(dice, seed);
    }
    let dice = &mut Dice::new(seed, 0);
    let count = dice.vary(1, 20, &[2, 2, 3]);
    let pools: Vec<Pool> = (0..count).map(|_| pool(dice, MAX_ENDPOINTS / count)).collect();
    let gateways = (0..dice.vary(0, 25, &[1, 1, 2])).map(|_| gateway(dice)).collect();
    let kinds: Vec<FaultKind> = (0..dice.pick(&[1, 1, 2, 3])).map(|_| fault_kind(dice)).collect();
    let mut faults = Vec::new();
    for _ in 0..dice.pick(&[0, 1, 1, 1, 2, 2, 3, 4]) {
        let number = dice.index(count);
        let kind = dice.pick(&kinds);
        faults.extend(outbreak(dice, kind, number, &pools[number]));
    }
    let all = [
        Setting::NoRetries,
        Setting::MaxSessions,
        Setting::Reserve,
        Setting::StuckAfter,
        Setting::AlwaysSplit,
        Setting::EngineQueue,
    ];
    let settings = all.into_iter().filter(|_| dice.chance(10)).collect();
    let mut incident = Incident { seed, settings, gateways, agents: None, pools, faults };
    add_paths(&mut Dice::new(seed, PATH_STREAM), &mut incident);
    add_broken_nics(&mut Dice::new(seed, NIC_STREAM), &mut incident);
    add_agents(&mut Dice::new(seed, AGENT_STREAM), &mut incident);
    incident
}

/// A healthy fleet with agents, close to its decode engines' limit on sessions. Independent draws hardly ever give one.
fn near_the_limit(dice: &mut Dice, seed: u64) -> Incident {
    let pool = Pool {
        engines: dice.pick(&[2, 3, 4]),
        prefills: 3,
        poll_ms: dice.pick(&[500, 1_000, 2_000]),
        load: dice.pick(&[70, 80, 90]),
        prompt_tokens: dice.pick(&[1_000, 2_000]),
        streamed: 100,
        batch: 30,
        ..Pool::default()
    };
    let mut settings = vec![Setting::MaxSessions];
    // The reserve leaves 70 % of the sessions to batch, which beyond that load queues without bound, by design.
    if pool.load <= 70 {
        settings.push(Setting::Reserve);
    }
    let gateways = vec![Period { from_s: 0, to_s: None }; dice.index(2)];
    Incident { seed, settings, gateways, agents: Some(Agents::Reporting), pools: vec![pool], faults: Vec::new() }
}

fn add_paths(dice: &mut Dice, incident: &mut Incident) {
    use FaultKind::*;
    for (number, pool) in incident.pools.iter_mut().enumerate().filter(|(_, pool)| pool.prefills > 0) {
        pool.transfer_us = dice.pick(&[5, 5, 30]);
        if dice.chance(50) {
            let factor = dice.pick(&[10, 30, 100]);
            let kind =
                dice.pick(&[SlowNic(factor), SlowNic(factor), SlowPair(factor), HangingPair, FailingPair, SilentPair]);
            let is_at_prefill = !kind.is_of_pair() && dice.chance(50);
            let engine = if is_at_prefill { pool.engines } else { dice.index(pool.engines) };
            let from_s = if dice.chance(25) { 0 } else { dice.within(10..60) };
            let to_s = dice.chance(50).then(|| from_s + dice.within(20..60));
            incident.faults.push(Fault { kind, pool: number, engine, rank: None, from_s, to_s });
        }
    }
}

/// Gives pools tensor parallelism, and some of those with healthy KV paths NICs that carry nothing.
fn add_broken_nics(dice: &mut Dice, incident: &mut Incident) {
    use FaultKind::*;
    for (number, pool) in incident.pools.iter_mut().enumerate().filter(|(_, pool)| pool.prefills > 0) {
        pool.workers = dice.pick(&[1, 1, 2, 8]);
        if incident.faults.iter().any(|it| it.pool == number && it.kind.is_of_path()) || !dice.chance(40) {
            continue;
        }
        let kind = dice.pick(&[FailingNic, FailingWorker, HangingNic]);
        let engine = if dice.chance(50) { pool.engines } else { dice.index(pool.engines) };
        let from_s = dice.within(10..60);
        let to_s = dice.chance(50).then(|| from_s + dice.within(20..60));
        // One rank, or all but one.
        let bad_ranks = dice.pick(&[1, pool.ranks - 1]).max(1);
        for rank in 0..bad_ranks {
            let rank = if pool.ranks > 1 { Some(rank) } else { None };
            incident.faults.push(Fault { kind, pool: number, engine, rank, from_s, to_s });
        }
    }
}

fn add_agents(dice: &mut Dice, incident: &mut Incident) {
    use FaultKind::*;
    let pools = &incident.pools;
    // A server without metrics cannot prove its identity, so it needs its agent by design.
    let fits = pools.iter().map(Pool::size).sum::<usize>() <= MAX_AGENTS
        && pools.iter().map(|pool| pool.size() * pool.ranks).sum::<usize>() <= MAX_ENDPOINTS_WITH_AGENTS
        && pools.iter().all(|it| it.server != Server::Plain);
    if !fits || !dice.chance(if pools.iter().any(|pool| pool.prefills > 0) { 70 } else { 15 }) {
        return;
    }
    incident.agents = Some(dice.vary(Agents::Reporting, 25, &[Agents::Listed]));
    for _ in 0..dice.pick(&[0, 1, 1, 1, 2]) {
        let slow = SlowAgent(dice.pick(&[100, 400, 1_000, 3_000]));
        let kind = dice.pick(&[
            slow,
            slow,
            DeadAgent,
            StoppedAgent,
            CutFromGateways,
            CutFromAgents,
            IsolatedAgent,
            PowerLoss,
            PowerLoss,
        ]);
        let number = dice.index(pools.len());
        // A gateway knows an engine only once its agent has reported it.
        let faults = outbreak(dice, kind, number, &pools[number]).into_iter().filter(|fault| fault.from_s > 0);
        incident.faults.extend(faults);
    }
}

fn pool(dice: &mut Dice, max_endpoints: usize) -> Pool {
    let server = dice.vary(Server::Vllm, 40, &[Server::Sglang, Server::Sglang, Server::Plain]);
    let is_plain = server == Server::Plain;
    let ranks = dice.vary(1, if is_plain { 0 } else { 15 }, &[2, 2, 4, 8]);
    let prefills = dice.vary(0, if is_plain { 0 } else { 25 }, &[1, 2, 2, 3]).min(max_endpoints / ranks / 2);
    let few = dice.pick(&[1, 2, 2, 3, 3, 4, 4, 6, 8]);
    let mut pool = Pool {
        server,
        engines: dice.vary(few, 3, &[16, 16, 32, 64]).min(max_endpoints / ranks - prefills),
        prefills,
        ranks,
        slots: dice.pick(&[4, 4, 8, 8, 16, 32, 256]),
        kv_tokens: dice.vary(1 << 20, 15, &[1 << 17]),
        unlike: dice.chance(20),
        poll_ms: dice.vary(500, if is_plain { 0 } else { 20 }, &[1_000, 2_000, 4_500]),
        load: dice.pick(&[2, 10, 25, 25, 50, 50, 80, 110, 200]),
        arrivals: dice.vary(Arrivals::Steady, 35, &[Arrivals::Bursts, Arrivals::Lull]),
        prompt_tokens: dice.pick(&[50, 400, 400, 1_000, 4_000]),
        output_tokens: dice.pick(&[40, 200, 200, 200, 500, 500, 1_200, 3_000]),
        turns: dice.vary(1, 25, &[3, 6]),
        clients: dice.vary(1, 30, &[2, 10]),
        streamed: dice.pick(&[0, 50, 100]),
        batch: dice.vary(0, 15, &[30, 70]),
        adapter: dice.vary(0, 10, &[50]),
        leaving: dice.vary(0, 15, &[5, 30]),
        invalid: dice.vary(0, 10, &[5, 40]),
        faulty: dice.vary(0, 10, &[2, 20]),
        poison_s: dice.chance(4).then(|| dice.within(10..80)),
        long_prompt_s: dice.chance(10).then(|| dice.within(10..80)),
        ..Pool::default()
    };
    while request_count(&pool) > MAX_REQUESTS {
        if pool.output_tokens < 3_000 { pool.output_tokens *= 2 } else { pool.slots /= 2 }
    }
    pool
}

fn gateway(dice: &mut Dice) -> Period {
    let from_s = if dice.chance(50) { dice.within(10..110) } else { 0 };
    Period { from_s, to_s: dice.chance(25).then(|| from_s + dice.within(20..60)) }
}

fn fault_kind(dice: &mut Dice) -> FaultKind {
    use FaultKind::*;
    let slow = Slow(dice.pick(&[2, 4, 10]));
    dice.pick(&[
        Crash,
        Crash,
        Drain,
        Drain,
        Hang,
        Stall,
        slow,
        Sleep,
        Pause,
        Abort,
        Status(400),
        Status(429),
        Status(500),
        Status(503),
        Flaky(30),
        Garbage,
        Wrong(100),
        Wrong(50),
        BrokenPair,
        CorruptPair,
        LateMetrics,
        LatePolls,
        FrozenMetrics,
        PhantomLoad,
        Unlisted,
    ])
}

/// One kind of fault on one engine, on several at once, or on several in turn, as in a rolling restart.
fn outbreak(dice: &mut Dice, kind: FaultKind, number: usize, pool: &Pool) -> Vec<Fault> {
    use FaultKind::*;
    let size = pool.size();
    let count = dice.vary(1, 40, &[2, size.div_ceil(2), size / 2, size]).clamp(1, size);
    let lasts_s = dice.within(3..45);
    let heals = dice.chance(60) || count == size;
    let gap_s = dice.pick(&[0, 0, 3, lasts_s + 2]);
    let first_s = if dice.chance(10) { 0 } else { dice.within(5..70) };
    let first = dice.index(size);
    let fits_rank = matches!(kind, Stall | Slow(_) | Garbage | Wrong(_) | Status(500) | Flaky(_)) && pool.ranks > 1;
    let rank = (fits_rank && dice.chance(60)).then(|| dice.index(pool.ranks));
    let fault = |turn: usize| {
        let from_s = first_s + turn as u64 * gap_s;
        let to_s = (heals || kind == Abort).then_some(from_s + lasts_s);
        Fault { kind, pool: number, engine: (first + turn) % size, rank, from_s, to_s }
    };
    (0..count).map(fault).filter(|fault| fault.from_s < 110).collect()
}
