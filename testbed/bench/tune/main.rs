//! Chooses the defaults of `[gateway.cost]`: `cargo bench --bench tune [-- SEEDS]`. It needs `python3`.
//!
//! Seam's real router serves the conversations of the race in front of modelled engines, on seeds that the race does not
//! report. Each row changes one setting, and gives its figures relative to those of the defaults. A default is changed
//! if another value is better in some shape and worse in none, and the race on real vLLM then has to confirm that.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark fails by panicking")]

mod engine;
mod heat;

use std::process::Command;

use heat::{Served, Traffic};
use seam::unstable::quantile;
use seam::unstable::routing::Rules;

const FIRST_SEED: u32 = 101;
/// The name of each shape, its traffic, and whether an engine turns slow.
const SHAPES: [(&str, &str, bool); 6] = [
    ("chat", "chat", false),
    ("tight", "tight", false),
    ("full", "full", false),
    ("sustained", "sustained", false),
    ("slow", "chat", true),
    ("agents", "agents", false),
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

fn main() {
    let seeds = std::env::args().nth(1).filter(|it| it != "--bench").map_or(30, |it| it.parse().unwrap());
    let shapes = SHAPES.map(|(_, traffic, has_fault)| (draw(traffic, seeds), has_fault));
    let measure = |rules| shapes.each_ref().map(|(heats, has_fault)| figures(heats, rules, *has_fault));
    let row = |title: &str, cells: [String; 6]| println!("| {title} | {} |", cells.join(" | "));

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

fn figures(heats: &[Traffic], rules: Rules, has_fault: bool) -> [f64; 4] {
    let heats: Vec<Vec<Served>> = heats.iter().map(|traffic| heat::play(traffic, rules, has_fault)).collect();
    let all = || heats.iter().flatten();
    let mut first_ms: Vec<f64> = all().map(|it| (it.first - it.sent) * 1e3).collect();
    let (count, whole_ms) = (first_ms.len() as f64, all().map(|it| (it.last - it.sent) * 1e3).sum::<f64>());
    let seconds: f64 = heats.iter().map(|heat| heat.iter().map(|it| it.last).fold(0.0, f64::max)).sum();
    let tokens = all().map(|it| it.job.output).sum::<u64>() as f64;
    [first_ms.iter().sum::<f64>() / count, quantile(&mut first_ms, 0.95).unwrap(), whole_ms / count, tokens / seconds]
}
