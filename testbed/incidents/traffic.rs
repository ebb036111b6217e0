//! The requests of an incident. They depend only on its seed and its pools, so every router gets the same ones.

use crate::dice::Dice;
use crate::incident::{Arrivals, Incident, Pool, Setting, TRAFFIC_S};
use crate::scheduler::{CONTEXT_TOKEN_US, STEP_US, TOKEN_US};
use crate::world::{SECOND, Time};

/// Traffic begins once the gateway has polled its engines.
pub(crate) const START: Time = 3 * SECOND;

/// What is wrong with a request itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    Invalid,
    Faulty,
    Poison,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Request {
    pub(crate) pool: usize,
    /// The time of a conversation's first turn. For a later one, the pause after the previous request has ended.
    pub(crate) at_us: Time,
    pub(crate) is_later_turn: bool,
    /// The prompt extends that of the conversation's previous turn.
    pub(crate) conversation: u64,
    /// The conversation from which this one branches off, and the tokens that they share.
    pub(crate) parent: Option<(u64, u64)>,
    pub(crate) prompt: u64,
    /// The start of the prompt that all conversations share. Engines always have it cached.
    pub(crate) system: u64,
    pub(crate) output: u64,
    pub(crate) client: u64,
    pub(crate) is_streamed: bool,
    pub(crate) is_batch: bool,
    pub(crate) is_for_adapter: bool,
    /// The number of that adapter.
    pub(crate) adapter: u64,
    pub(crate) leaves_after_us: Option<Time>,
    pub(crate) defect: Option<Defect>,
}

/// The requests that a rank runs at once, given their size.
pub(crate) fn batch_size(pool: &Pool) -> f64 {
    (pool.slots as f64).min(pool.kv_tokens as f64 / context(pool))
}

fn context(pool: &Pool) -> f64 {
    ((pool.prompt_tokens + pool.output_tokens) * (pool.turns + 1) / 2) as f64
}

/// The time of a mean answer on a full rank.
pub(crate) fn answer_time(pool: &Pool) -> Time {
    let step_us = STEP_US + batch_size(pool) * (TOKEN_US + context(pool) * CONTEXT_TOKEN_US);
    let prompts_us = if pool.prefills > 0 { 0.0 } else { batch_size(pool) * pool.prompt_tokens as f64 * TOKEN_US };
    ((pool.output_tokens as f64 * step_us + prompts_us) * pool.slowness) as Time
}

pub(crate) fn request_count(pool: &Pool) -> u64 {
    let mut per_us = pool.engines as f64 * batch_size(pool) / answer_time(pool) as f64;
    if pool.prefills > 0 {
        per_us = per_us.min(pool.prefills as f64 / (pool.prompt_tokens as f64 * TOKEN_US * pool.slowness));
    }
    (per_us * pool.ranks as f64 * (TRAFFIC_S * SECOND) as f64 * f64::from(pool.load) / 100.0).ceil() as u64
}

pub(crate) fn requests(incident: &Incident) -> Vec<Request> {
    let mut all = Vec::new();
    for (number, pool) in incident.pools.iter().enumerate() {
        let dice = &mut Dice::new(incident.seed, 2 + number as u64);
        let first = |all: &Vec<Request>, at_us| Request {
            pool: number,
            at_us,
            conversation: all.len() as u64,
            prompt: 400,
            output: 100,
            ..Request::default()
        };
        for _ in 0..request_count(pool).div_ceil(pool.turns) {
            let at = dice.within(0..TRAFFIC_S * SECOND);
            let at = match pool.arrivals {
                Arrivals::Bursts => at / (30 * SECOND) * 30 * SECOND + at % (2 * SECOND),
                Arrivals::Lull if (40 * SECOND..100 * SECOND).contains(&at) => continue,
                Arrivals::Lull | Arrivals::Steady => at,
            };
            all.extend(conversation(dice, pool, first(&all, START + at)));
        }
        if let Some(at_s) = pool.poison_s {
            all.push(Request { defect: Some(Defect::Poison), ..first(&all, at_s * SECOND) });
        }
        if let Some(at_s) = pool.long_prompt_s {
            all.push(Request { prompt: 40_000, ..first(&all, at_s * SECOND) });
        }
    }
    if incident.has(Setting::LongAnswers) {
        all.iter_mut().filter(|request| request.client == 0).for_each(|request| request.output *= 5);
    }
    all
}

fn conversation(dice: &mut Dice, pool: &Pool, first: Request) -> Vec<Request> {
    let common = Request {
        client: dice.within(0..100) % pool.clients,
        is_streamed: dice.chance(pool.streamed),
        is_batch: dice.chance(pool.batch),
        is_for_adapter: dice.chance(pool.adapter),
        adapter: first.conversation / pool.turns % pool.adapters.max(1),
        ..first
    };
    let prompt_tokens = match pool.document_tokens {
        Some(tokens) if common.is_batch => tokens,
        _ => pool.prompt_tokens,
    };
    let mut history = 0;
    let turn = |turn| {
        let prompt = history + dice.around(prompt_tokens);
        let output = dice.around(pool.output_tokens);
        history = prompt + output;
        let patience = dice.around(answer_time(pool) / 2);
        let invalid = dice.chance(pool.invalid).then_some(Defect::Invalid);
        Request {
            at_us: if turn == 0 { first.at_us } else { dice.around(2 * SECOND) },
            is_later_turn: turn > 0,
            prompt,
            output,
            leaves_after_us: dice.chance(pool.leaving).then_some(patience),
            defect: invalid.or(dice.chance(pool.faulty).then_some(Defect::Faulty)),
            ..common
        }
    };
    (0..pool.turns).map(turn).collect()
}
