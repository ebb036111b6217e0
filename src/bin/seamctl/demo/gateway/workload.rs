//! Generates multi-turn conversations from a seed. Each is about one document and has a fixed schedule.
//!
//! Every request, history included, is known in advance, so both gateways get the same bytes.

use std::ops::Range;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde_json::json;

use crate::demo::chat::{Chat, text};

const TURNS: usize = 5;
const SYSTEM_PROMPT_TOKENS: usize = 100;
const DOCUMENT_TOKENS: Range<usize> = 1_000..2_000;
const QUESTION_TOKENS: Range<usize> = 20..80;
const OUTPUT_TOKENS: Range<usize> = 16..33;
const CONVERSATION_GAP_MS: Range<u64> = 100..500;
const TURN_GAP_MS: Range<u64> = 600..1_400;

/// A part of the schedule, named after the fault that begins with it. Faults stay in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Healthy,
    Slow,
    Killed,
    Garbled,
}

impl Phase {
    pub(super) const ALL: [Self; 4] = [Self::Healthy, Self::Slow, Self::Killed, Self::Garbled];

    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(match self {
            Self::Healthy | Self::Killed | Self::Garbled => 7,
            Self::Slow => 10,
        })
    }

    /// Returns the phase that is active at `time`, and the time since that phase began; `None` after the last phase.
    fn at(mut time: Duration) -> Option<(Self, Duration)> {
        for phase in Self::ALL {
            match time.checked_sub(phase.duration()) {
                Some(rest) => time = rest,
                None => return Some((phase, time)),
            }
        }
        None
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Conversation {
    turns: Vec<Turn>,
}

impl Conversation {
    pub(super) fn turns_in(&self, phase: Phase) -> impl Iterator<Item = &Turn> {
        self.turns.iter().filter(move |turn| turn.phase == phase)
    }
}

/// One streaming chat request.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Turn {
    phase: Phase,
    /// The send time, relative to the start of its phase. The client also waits for the response to the previous turn.
    pub(super) due: Duration,
    pub(super) chat: Chat,
}

pub(super) fn generate(seed: u64) -> Vec<Conversation> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let system_prompt = text(&mut random, SYSTEM_PROMPT_TOKENS);
    let mut conversations = Vec::new();
    let mut start = Duration::ZERO;
    while Phase::at(start).is_some() {
        conversations.push(conversation(&mut random, conversations.len() + 1, &system_prompt, start));
        start += Duration::from_millis(random.random_range(CONVERSATION_GAP_MS));
    }
    conversations
}

fn conversation(random: &mut ChaCha8Rng, number: usize, system_prompt: &str, mut time: Duration) -> Conversation {
    let mut messages = vec![json!({"role": "system", "content": system_prompt})];
    let mut turns = Vec::new();
    for turn in 1..=TURNS {
        let Some((phase, due)) = Phase::at(time) else { break };
        let tokens = random.random_range(if turn == 1 { DOCUMENT_TOKENS } else { QUESTION_TOKENS });
        messages.push(json!({"role": "user", "content": text(random, tokens)}));
        let id = format!("chat-{number}-turn-{turn}");
        let chat = Chat::new(id, "interactive", &messages, random.random_range(OUTPUT_TOKENS));
        messages.push(json!({"role": "assistant", "content": chat.expected_text}));
        turns.push(Turn { phase, due, chat });
        time += Duration::from_millis(random.random_range(TURN_GAP_MS));
    }
    Conversation { turns }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_seed_decides_the_workload() {
        let first = generate(1);
        assert!(first == generate(1));
        assert!(first != generate(2));
    }

    #[test]
    fn a_turn_repeats_the_history_and_the_last_response() {
        let turns = generate(1).swap_remove(0).turns;
        assert_eq!(turns.len(), TURNS);
        let messages = |turn: &Turn| serde_json::from_slice::<Value>(&turn.chat.body).unwrap()["messages"].take();
        let first = messages(&turns[0]);
        let second = messages(&turns[1]);
        assert_eq!(first.as_array().unwrap()[..], second.as_array().unwrap()[..2]);
        assert_eq!(second[2]["content"], turns[0].chat.expected_text);
        assert_eq!(turns[0].chat.expected_text.len(), 4 * turns[0].chat.output_tokens);
    }

    #[test]
    fn phases_follow_each_other() {
        assert_eq!(Phase::at(Duration::ZERO), Some((Phase::Healthy, Duration::ZERO)));
        assert_eq!(Phase::at(Phase::Healthy.duration()), Some((Phase::Slow, Duration::ZERO)));
        assert_eq!(Phase::at(Phase::ALL.map(Phase::duration).into_iter().sum()), None);
    }
}
