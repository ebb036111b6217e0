//! Turns recorded conversations into the requests of agents. `testbed/engines/emulated/README.md` has the format.

use std::process::Command;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Options;
use crate::dice::Dice;
use crate::scheduler::STEP_US;
use crate::traffic::{Request, START};
use crate::world::{SECOND, Time};

const BLOCK_TOKENS: u64 = 64;
/// The tools and the system prompt, as far as all agents share them.
const SYSTEM_TOKENS: u64 = 160 * BLOCK_TOKENS;

/// The pause before a turn in seconds, the blocks that it keeps and adds, its output tokens, and whether it calls a tool.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Turn(pub(super) f64, pub(super) u64, pub(super) u64, pub(super) u64, pub(super) IgnoredAny);

#[derive(Deserialize)]
pub(super) struct Recording {
    pub(super) turns: Vec<Turn>,
}

/// Reads a file that is plain or compressed.
pub(super) fn read(path: &str) -> Result<Vec<Recording>, String> {
    // gzip would report a missing file under another name.
    std::fs::metadata(path).map_err(|error| format!("{path}: {error}"))?;
    let output = Command::new("gzip").args(["-dcf", "--", path]).output().map_err(|error| format!("gzip: {error}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = serde_json::Deserializer::from_str(text.trim_start_matches('\u{feff}')).into_iter();
    let recordings: Vec<Recording> = lines.collect::<Result<_, _>>().map_err(|error| format!("{path}: {error}"))?;
    if recordings.iter().all(|recording| recording.turns.is_empty()) {
        return Err(format!("{path}: found no turn, allowed 1 or more"));
    }
    Ok(recordings)
}

/// Each agent plays one recording after the other, the first from a random turn on.
pub(super) fn requests(recordings: &[Recording], agents: u64, seed: u64, options: &Options) -> Vec<Request> {
    let starts = Vec::from_iter(recordings.iter().flat_map(|it| (0..it.turns.len()).map(|at| &it.turns[at..])));
    let mut all = Vec::new();
    for agent in 0..agents {
        let dice = &mut Dice::new(seed, 100 + agent);
        let first = all.len();
        let mut turns = dice.pick(&starts);
        let mut least_time = 0;
        while least_time < options.minutes * 60 * SECOND {
            let mut previous = None;
            for turn in turns {
                let mut request = request(*turn, previous, all.len() as u64);
                request.at_us = request.at_us.min(Time::from(options.max_pause_s) * SECOND);
                request.client = agent % options.keys;
                least_time += request.at_us + request.output * STEP_US as Time;
                all.push(*previous.insert(request));
            }
            turns = &recordings[dice.index(recordings.len())].turns;
        }
        all[first].is_later_turn = false;
        all[first].at_us = START + options.ramp_s * SECOND * agent / agents;
    }
    all
}

/// A turn that does not extend the previous one begins the conversation `unused`.
fn request(Turn(pause_s, kept, added, output, _): Turn, previous: Option<Request>, unused: u64) -> Request {
    let shared = (kept * BLOCK_TOKENS).max(SYSTEM_TOKENS);
    let (conversation, parent) = match previous {
        Some(previous) if shared >= previous.prompt => (previous.conversation, previous.parent),
        Some(previous) => (unused, Some((previous.conversation, shared))),
        None => (unused, None),
    };
    Request {
        at_us: if previous.is_some() { (pause_s * 1e6) as Time } else { 0 },
        is_later_turn: true,
        conversation,
        parent,
        prompt: ((kept + added) * BLOCK_TOKENS).max(shared + BLOCK_TOKENS),
        system: SYSTEM_TOKENS,
        output: output.max(1),
        is_streamed: true,
        ..Request::default()
    }
}
