//! Judges what Seam says about an incident with one lasting fault. Like an operator, it reads only the console's text.

use std::collections::BTreeSet;
use std::ops::Range;

use seam_findings::{Level, Overview};
use seam_router::{CheckMode, Rules};

use crate::dice::Dice;
use crate::gateway::{Seam, rules};
use crate::incident::{Agents, Fault, FaultKind, Incident, Pool, Server, TRAFFIC_S};
use crate::play::{Ending, Front, Play, Response};
use crate::proxy::Proxy;
use crate::traffic::{Request, requests};
use crate::world::{CallId, Event, Reply, SECOND, Time, World};

/// The time of the fault, and the times at which it must be named and must be gone, in seconds.
const FAULT_S: Range<u64> = 20..125;
const NAMED_AT_S: u64 = 120;
const CLEARED_AT_S: u64 = 225;
const READ_INTERVAL: Time = 5 * SECOND;
/// Seam numbers its own timers from zero.
const READ_TIMER: usize = usize::MAX;
const PROXY_TIMER: usize = usize::MAX - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    Routing,
    Watching,
    WithAgents,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mistake {
    /// The headline does not name the faulty engine.
    NotNamed,
    FalseAllWell,
    /// At some time a finding has named engines, and only healthy ones.
    FalseBlame,
    /// A finding still names the engine after its repair.
    NotCleared,
}

/// A small fleet with steady traffic, and a fault that fails, spoils or delays the requests that meet it.
fn draw(seed: u64) -> Incident {
    use FaultKind::*;
    let dice = &mut Dice::new(seed, 0);
    let of_engines = [Crash, PowerLoss, Hang, Stall, Slow(4), Sleep, Status(400), Status(500), Status(503), Flaky(30)];
    let of_pairs = [BrokenPair, CorruptPair, SlowPair(100), SlowNic(100), HangingPair, SilentPair];
    let kind = dice.pick(&[&of_engines[..], &[Garbage, Wrong(100), Wrong(50)], &of_pairs].concat());
    let is_split = of_pairs.contains(&kind) || dice.chance(25);
    let pool = Pool {
        server: dice.vary(Server::Vllm, 30, &[Server::Sglang]),
        engines: dice.pick(&[2, 3, 4]),
        prefills: if is_split { dice.pick(&[1, 2]) } else { 0 },
        ranks: dice.vary(1, 15, &[2]),
        load: dice.pick(&[10, 25, 40]),
        prompt_tokens: if is_split { 4_000 } else { 400 },
        streamed: dice.pick(&[0, 50, 100]),
        ..Pool::default()
    };
    let engine = dice.index(if kind.is_of_pair() { pool.engines } else { pool.size() });
    let fault = Fault { kind, engine, from_s: FAULT_S.start, to_s: Some(FAULT_S.end), ..Fault::default() };
    Incident { seed, pools: vec![pool], faults: vec![fault], ..Incident::default() }
}

/// Seam with somebody who reads its console. If there is a proxy, the clients use that.
struct Observed {
    seam: Seam,
    proxy: Option<Proxy>,
    /// For each interval: the requests that have ended at Seam, and those of them that have failed.
    ended: Vec<(u64, u64)>,
    overviews: Vec<(u64, Overview)>,
}

impl Observed {
    fn router(&mut self) -> &mut dyn Front {
        match &mut self.proxy {
            Some(proxy) => proxy,
            None => &mut self.seam,
        }
    }

    fn read(&mut self, world: &mut World<'_>) {
        let last_minute = self.ended.iter().rev().take((60 * SECOND / READ_INTERVAL) as usize);
        let counts = last_minute.fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1));
        self.overviews.push((world.now / SECOND, self.seam.overview(world, counts)));
        self.ended.push((0, 0));
        world.at(world.now + READ_INTERVAL, Event::Timer(READ_TIMER));
    }
}

impl Front for Observed {
    fn arrive(&mut self, world: &mut World<'_>, request: usize, body: Request) {
        self.router().arrive(world, request, body);
    }

    fn leave(&mut self, world: &mut World<'_>, request: usize) {
        self.router().leave(world, request);
    }

    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply) {
        match world.calls[call].request {
            Some(_) => self.router().on_reply(world, call, reply),
            None => self.seam.on_reply(world, call, reply),
        }
    }

    fn on_timer(&mut self, world: &mut World<'_>, timer: usize) {
        match timer {
            READ_TIMER => self.read(world),
            PROXY_TIMER => self.router().on_timer(world, timer),
            _ => self.seam.on_timer(world, timer),
        }
    }

    fn on_message(&mut self, world: &mut World<'_>, message: usize) {
        self.seam.on_message(world, message);
    }

    fn responses(&mut self) -> Vec<(usize, Response)> {
        if let Some(proxy) = &mut self.proxy {
            return proxy.responses();
        }
        let responses = self.seam.responses();
        let (ended, failed) = self.ended.last_mut().unwrap();
        for (_, response) in &responses {
            *ended += u64::from(matches!(response, Response::Ended(_)));
            *failed += u64::from(matches!(response, Response::Ended(Ending::Failed(_))));
        }
        responses
    }
}

/// The console at each reading, with the time in seconds.
fn play(incident: &Incident, setup: Setup) -> Vec<(u64, Overview)> {
    // The traffic runs twice, so that it outlasts the repair.
    let mut all = requests(incident);
    let again =
        |it: Request| Request { at_us: it.at_us + TRAFFIC_S * SECOND, conversation: it.conversation ^ (1 << 50), ..it };
    all.extend(requests(incident).into_iter().map(again));
    let mut play = Play::new(incident, &all);
    let (world, rules) = (&mut play.world, rules(incident));
    let (seam, proxy) = match setup {
        Setup::Routing => (Seam::new(world, rules), None),
        Setup::WithAgents => (Seam::with_agents(world, rules, Agents::Reporting), None),
        Setup::Watching => {
            let rules = Rules { output_check: CheckMode::Observe, ..rules };
            (Seam::new(world, rules), Some(Proxy::with_timer(world, PROXY_TIMER)))
        }
    };
    world.at(READ_INTERVAL, Event::Timer(READ_TIMER));
    let mut observed = Observed { seam, proxy, ended: vec![(0, 0)], overviews: Vec::new() };
    play.run(&mut observed);
    observed.overviews
}

/// The engines in each finding that claims a fault. That an engine is full is no such claim.
fn blamed(overview: &Overview) -> impl Iterator<Item = (BTreeSet<usize>, &String)> {
    let faults = overview.findings.iter().filter(|it| it.level != Level::Notice && !it.text.contains("(full)"));
    faults.map(|finding| {
        let words = finding.text.split(|letter: char| !letter.is_alphanumeric());
        (words.filter_map(|word| word.strip_prefix('e')?.parse().ok()).collect(), &finding.text)
    })
}

fn mistakes(incident: &Incident, setup: Setup) -> Vec<(Mistake, String)> {
    let (overviews, faulty) = (play(incident, setup), incident.faults[0].engine);
    let at = |seconds| &overviews.iter().rfind(|(time, _)| *time <= seconds).unwrap().1;
    let (during, mut found) = (at(NAMED_AT_S), Vec::new());
    if !blamed(during).any(|(engines, text)| engines.contains(&faulty) && *text == during.headline) {
        found.push((Mistake::NotNamed, during.headline.clone()));
    }
    if during.headline.starts_with("all well") {
        found.push((Mistake::FalseAllWell, String::new()));
    }
    found.extend(overviews.iter().find_map(|(time, overview)| {
        let (_, text) = blamed(overview).find(|(engines, _)| !engines.is_empty() && !engines.contains(&faulty))?;
        Some((Mistake::FalseBlame, format!("at {time} s: {text}")))
    }));
    if let Some((_, text)) = blamed(at(CLEARED_AT_S)).find(|(engines, _)| engines.contains(&faulty)) {
        found.push((Mistake::NotCleared, text.clone()));
    }
    found
}

/// Prints each mistake and the counts of each set-up, and returns the mistakes.
pub(crate) fn run(seeds: Range<u64>) -> Vec<Mistake> {
    let mut all = Vec::new();
    for setup in [Setup::Routing, Setup::Watching, Setup::WithAgents] {
        let first = all.len();
        for incident in seeds.clone().map(draw) {
            let (Fault { kind, engine, .. }, Pool { server, engines, prefills, .. }) =
                (incident.faults[0], &incident.pools[0]);
            for (mistake, text) in mistakes(&incident, setup) {
                println!(
                    "{} {setup:?} {mistake:?}: {kind:?} on e{engine} of {engines}+{prefills} {server:?}: {text}",
                    incident.seed
                );
                all.push(mistake);
            }
        }
        let kinds = [Mistake::NotNamed, Mistake::FalseAllWell, Mistake::FalseBlame, Mistake::NotCleared];
        let counts = kinds.map(|kind| format!("{kind:?} {}", all[first..].iter().filter(|it| **it == kind).count()));
        println!("{setup:?}, of {} incidents: {}", seeds.end - seeds.start, counts.join(", "));
    }
    all
}
