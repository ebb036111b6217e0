//! Chooses the defaults of `[gateway.cost]`: `testbed/incidents/run tune 30`. It needs `python3`.
//!
//! Seam's real router serves the conversations of the race in front of modelled engines, on seeds that the race does not
//! report. Each row changes one setting, and gives its figures relative to those of the defaults. A default is changed
//! if another value is better in some shape and worse in none, and the race on real vLLM then has to confirm that.

use std::process::Command;

use seam_router::Rules;
use seam_types::stats::quantile;
use serde::Deserialize;

use crate::gateway::Seam;
use crate::incident::{Fault, FaultKind, Incident, Pool};
use crate::play::Play;
use crate::traffic::{Request, START};
use crate::world::Time;

/// As in the race.
const DILATION: f64 = 2.5;

const FIRST_SEED: u32 = 101;
/// The name of each shape, its traffic, and whether an engine turns slow.
const SHAPES: [(&str, &str, bool); 5] = [
    ("chat", "chat", false),
    ("tight", "tight", false),
    ("full", "full", false),
    ("sustained", "sustained", false),
    ("slow", "chat", true),
];

type Change = fn(&mut Rules);

const CHANGES: [(&str, Change); 10] = [
    ("cache = 2", |rules| rules.weights.cache_percent = 200),
    ("cache = 8", |rules| rules.weights.cache_percent = 800),
    ("evict = 0", |rules| rules.weights.evict_percent = 0),
    ("evict = 4", |rules| rules.weights.evict_percent = 400),
    ("context = 0", |rules| rules.weights.context_percent = 0),
    ("context = 0.1", |rules| rules.weights.context_percent = 10),
    ("batch = 10ms", |rules| rules.weights.batch_us = 10_000),
    ("batch = 40ms", |rules| rules.weights.batch_us = 40_000),
    ("new_conversation_wait = 0s", |rules| rules.new_conversation_wait_ms = 0),
    ("new_conversation_wait = 10s", |rules| rules.new_conversation_wait_ms = 10_000),
];

/// One line of `conversations.py`.
#[derive(Deserialize)]
struct Traffic {
    system_tokens: u64,
    seconds: f64,
    conversations: Vec<Conversation>,
}

#[derive(Deserialize)]
struct Conversation {
    start_s: f64,
    turns: Vec<Turn>,
}

#[derive(Deserialize)]
struct Turn {
    new_tokens: u64,
    output_tokens: u64,
    pause_s: f64,
}

pub(crate) fn run(seeds: u32) {
    let shapes = SHAPES.map(|(_, traffic, has_fault)| (draw(traffic, seeds), has_fault));
    let measure = |rules| shapes.each_ref().map(|(heats, has_fault)| figures(heats, rules, *has_fault));
    let row = |title: &str, cells: [String; 5]| println!("| {title} | {} |", cells.join(" | "));

    println!("First token (mean, p95), whole answer (mean) and tokens/s, over {seeds} seeds. Times are in ms.\n");
    row("", SHAPES.map(|(name, ..)| name.to_owned()));
    row("---", SHAPES.map(|_| "---".to_owned()));
    let defaults = measure(Rules::default());
    row("defaults", defaults.map(|it| it.map(|figure| format!("{figure:.0}")).join(", ")));
    for (title, change) in CHANGES {
        let mut rules = Rules::default();
        change(&mut rules);
        let changed = measure(rules);
        let ratio = |shape: usize, at: usize| format!("{:.2}", changed[shape][at] / defaults[shape][at]);
        row(title, std::array::from_fn(|shape| [0, 1, 2, 3].map(|at| ratio(shape, at)).join(", ")));
    }
}

fn draw(traffic: &str, seeds: u32) -> Vec<Traffic> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/testbed/engines/emulated/conversations.py");
    let seeds = (FIRST_SEED..FIRST_SEED + seeds).map(|seed| seed.to_string());
    let output = Command::new("python3").args([script, traffic]).args(seeds).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::Deserializer::from_slice(&output.stdout).into_iter().map(Result::unwrap).collect()
}

fn requests(traffic: &Traffic) -> Vec<Request> {
    let mut all = Vec::new();
    for (conversation, Conversation { start_s, turns }) in (0..).zip(&traffic.conversations) {
        let mut history = traffic.system_tokens;
        for (number, turn) in turns.iter().enumerate() {
            let at_s = turn.pause_s + if number == 0 { *start_s } else { 0.0 };
            all.push(Request {
                at_us: (at_s * DILATION * 1e6) as Time + if number == 0 { START } else { 0 },
                is_later_turn: number > 0,
                conversation,
                prompt: history + turn.new_tokens,
                system: traffic.system_tokens,
                output: turn.output_tokens,
                is_streamed: true,
                ..Request::default()
            });
            history += turn.new_tokens + turn.output_tokens;
        }
    }
    all
}

/// With `has_fault`, one of the four engines becomes four times slower after a third of the time.
fn figures(heats: &[Traffic], rules: Rules, has_fault: bool) -> [f64; 4] {
    let (mut first_ms, mut whole_ms, mut seconds, mut tokens) = (Vec::new(), 0.0, 0.0, 0.0);
    for traffic in heats {
        let pool = Pool { engines: 4, slots: 256, kv_tokens: 65_536, slowness: DILATION, ..Pool::default() };
        let from_s = (traffic.seconds * DILATION / 3.0) as u64;
        let fault = has_fault.then(|| Fault { kind: FaultKind::Slow(4), engine: 1, from_s, ..Fault::default() });
        let incident = Incident { pools: vec![pool], faults: Vec::from_iter(fault), ..Incident::default() };
        let requests = requests(traffic);
        let mut play = Play::new(&incident, &requests);
        play.last_turn_at = Time::MAX;
        let mut seam = Seam::new(&mut play.world, rules);
        play.run(&mut seam);
        for (request, outcome) in requests.iter().zip(&play.outcomes) {
            let ms_until = |time: Time| (time - outcome.sent_at.unwrap()) as f64 / 1e3;
            first_ms.push(ms_until(outcome.first_byte_at.unwrap()));
            whole_ms += ms_until(outcome.ended_at);
            tokens += request.output as f64;
        }
        seconds += (play.world.now - START) as f64 / 1e6;
    }
    let count = first_ms.len() as f64;
    [first_ms.iter().sum::<f64>() / count, quantile(&mut first_ms, 0.95).unwrap(), whole_ms / count, tokens / seconds]
}
