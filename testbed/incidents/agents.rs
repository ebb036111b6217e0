//! Races recorded coding agents through Seam's real router and through models of other routers, in front of modelled
//! engines. The method is that of the shape `agents` of the race on real vLLM.

mod recordings;
mod rivals;

use seam_router::Rules;
use seam_types::stats::quantile;
use serde::Deserialize;
use serde_json::{Map, Value};

use self::rivals::{Rival, Rule};
use crate::gateway::{self, Seam};
use crate::incident::{Incident, Period, Pool, Setting};
use crate::play::{Ending, Play};
use crate::traffic::Request;
use crate::world::{SECOND, Time};

const WARM_UP: Time = 180 * SECOND;
const COLUMNS: [&str; 9] = [
    "turns a minute",
    "hits, %",
    "first token: mean, s",
    "p50",
    "p95",
    "longest",
    "whole answer: mean, s",
    "fewest turns of an agent",
    "failed",
];

#[derive(Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Options {
    agents: Option<u64>,
    seeds: u64,
    first_seed: u64,
    minutes: u64,
    max_pause_s: u32,
    /// The agents start one after the other within this time.
    ramp_s: u64,
    /// The API keys among which the agents are divided.
    keys: u64,
    gateways: usize,
    engines: usize,
    ranks: usize,
    /// With prefill engines, every request is split.
    prefills: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            agents: None,
            seeds: 10,
            first_seed: 1,
            minutes: 10,
            max_pause_s: 60,
            ramp_s: 150,
            keys: 1,
            gateways: 1,
            engines: 4,
            ranks: 1,
            prefills: 0,
        }
    }
}

impl Options {
    fn parse(arguments: &[&str]) -> Result<Self, String> {
        let field = |text: &&str| {
            let (name, number) = text.split_once('=').unwrap_or((text, ""));
            let least = if name == "minutes" { WARM_UP / SECOND / 60 + 1 } else { 1 };
            match number.parse() {
                Ok(number) if (least..=100_000).contains(&number) => Ok((name.to_owned(), Value::from(number))),
                _ => Err(format!("{name}: found '{number}', allowed a number from {least} to 100000")),
            }
        };
        let fields = arguments.iter().map(field).collect::<Result<Map<_, _>, _>>()?;
        serde_json::from_value(fields.into()).map_err(|error| error.to_string())
    }

    fn incident(&self, seed: u64) -> Incident {
        let Self { engines, ranks, prefills, .. } = *self;
        let pool = Pool { engines, ranks, prefills, slots: 256, kv_tokens: 900_000, slowness: 1.0, ..Pool::default() };
        Incident {
            seed,
            settings: Vec::from_iter((prefills > 0).then_some(Setting::AlwaysSplit)),
            gateways: vec![Period { from_s: 0, to_s: None }; self.gateways - 1],
            pools: vec![pool],
            ..Incident::default()
        }
    }
}

#[derive(Clone, Copy)]
enum Router {
    Seam,
    SeamWithoutWaits,
    Other(Rule),
}

const ROUTERS: [(&str, Router); 5] = [
    ("seam", Router::Seam),
    ("seam without waits", Router::SeamWithoutWaits),
    ("cache-aware", Router::Other(Rule::CacheAware)),
    ("sticky", Router::Other(Rule::Sticky)),
    ("llm-d", Router::Other(Rule::LlmD)),
];

pub(crate) fn run(trace: &str, arguments: &[&str]) -> Result<(), String> {
    let options = Options::parse(arguments)?;
    let recordings = recordings::read(trace)?;
    println!("| agents | router | {} |\n|{}", COLUMNS.join(" | "), " --- |".repeat(COLUMNS.len() + 2));
    for agents in options.agents.map_or(vec![28, 36, 44, 56], |agents| vec![agents]) {
        // The models of the other routers do not split requests.
        for (name, router) in ROUTERS.iter().filter(|(_, it)| options.prefills == 0 || !matches!(it, Router::Other(_)))
        {
            let mut means = [0.0; COLUMNS.len()];
            for seed in options.first_seed..options.first_seed + options.seeds {
                let requests = recordings::requests(&recordings, agents, seed, &options);
                let figures = heat(*router, &options.incident(seed), &requests, options.minutes * 60 * SECOND);
                means.iter_mut().zip(figures).for_each(|(mean, figure)| *mean += figure / options.seeds as f64);
            }
            println!("| {agents} | {name} | {} |", means.map(|mean| format!("{mean:.1}")).join(" | "));
        }
    }
    Ok(())
}

fn heat(router: Router, incident: &Incident, requests: &[Request], end: Time) -> [f64; COLUMNS.len()] {
    let mut play = Play::new(incident, requests);
    play.last_turn_at = end;
    let mut rules = gateway::rules(incident);
    match router {
        Router::Other(rule) => play.run(&mut Rival::new(rule)),
        Router::Seam | Router::SeamWithoutWaits => {
            if matches!(router, Router::SeamWithoutWaits) {
                rules = Rules { new_conversation_wait_ms: 0, ..rules };
                // Taking turns on prefill engines also holds new conversations back.
                if incident.pools.iter().any(|pool| pool.prefills > 0) {
                    rules.queue = seam_router::QueueMode::Engine;
                }
            }
            let mut seam = Seam::new(&mut play.world, rules);
            play.run(&mut seam);
        }
    }
    figures(&play, end)
}

/// A turn that has no first token at the end counts with its wait so far.
fn figures(play: &Play<'_>, end: Time) -> [f64; COLUMNS.len()] {
    let mut first_s = Vec::new();
    let mut turns_by_agent = Vec::new();
    let (mut whole, mut prompt_tokens, mut cached_tokens, mut failed) = (0, 0, 0, 0);
    for (request, outcome) in play.requests.iter().zip(&play.outcomes) {
        turns_by_agent.extend((!request.is_later_turn).then_some(0_u32));
        let Some(sent_at) = outcome.sent_at.filter(|at| *at < end) else { continue };
        let first_at = outcome.first_byte_at.map_or(end, |at| at.min(end));
        first_s.extend((first_at > WARM_UP).then_some((first_at - sent_at) as f64 / 1e6));
        if outcome.ending != Some(Ending::Served) {
            failed += 1;
        } else if (WARM_UP..end).contains(&outcome.ended_at) {
            *turns_by_agent.last_mut().unwrap() += 1;
            whole += outcome.ended_at - sent_at;
            prompt_tokens += request.prompt;
            cached_tokens += play.world.calls[outcome.calls[0]].cached;
        }
    }
    let turns = f64::from(turns_by_agent.iter().sum::<u32>());
    let [median, p95, longest] = [0.5, 0.95, 1.0].map(|share| quantile(&mut first_s, share).unwrap_or(f64::NAN));
    [
        turns * 60e6 / (end - WARM_UP) as f64,
        100.0 * cached_tokens as f64 / prompt_tokens as f64,
        first_s.iter().sum::<f64>() / first_s.len() as f64,
        median,
        p95,
        longest,
        whole as f64 / 1e6 / turns,
        turns_by_agent.into_iter().min().unwrap().into(),
        failed.into(),
    ]
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::recordings::{Recording, Turn};
    use super::*;
    use seam_types::sweep::sweep;

    /// Each conversation has about 100,000 tokens and rewrites its end in every tenth turn. Nine fit into a rank.
    #[test]
    fn waiting_for_room_serves_more_turns_and_starves_no_agent() {
        let turn =
            |at: u64| Turn((2 + at * 7 % 17) as f64, 1_500 + 4 * at - u64::from(at % 10 == 9) * 99, 4, 150, IgnoredAny);
        let recordings = [Recording { turns: (0..60).map(turn).collect() }];
        let pool = Options { engines: 2, keys: 26, ..Options::default() };
        let fleets = [
            pool,
            Options { gateways: 2, ..pool },
            Options { engines: 1, ranks: 2, ..pool },
            Options { prefills: 2, ..pool },
        ];
        for options in fleets.into_iter().take(sweep(1, fleets.len())) {
            let requests = recordings::requests(&recordings, 26, 1, &options);
            let [[turns, .., fewest, failed], [turns_without, ..]] = [Router::Seam, Router::SeamWithoutWaits]
                .map(|it| heat(it, &options.incident(1), &requests, 600 * SECOND));
            assert!(
                turns > 1.3 * turns_without && fewest >= 1.0 && failed == 0.0,
                "{turns} {turns_without} {fewest} {failed}"
            );
        }
    }
}
