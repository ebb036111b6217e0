//! Generates the chats and the documents of the batch job from a seed. No two prompts share a prefix.

use std::ops::Range;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde_json::json;

use super::{GRAY_DELAY_MS, GRAY_ENGINE};
use crate::demo::chat::{Chat, text};

pub(super) const CHAT_CLASS: &str = "chat";
const OUTPUT_TOKENS: usize = 16;
/// A mock needs 40 to 80 ms for such a prompt.
const CHATS: Traffic = Traffic { class: CHAT_CLASS, prompt_tokens: 1_000..2_000, gap_ms: 100..300 };
/// A mock needs about a second for such a prompt. With the chats, the prefill engines are busy two thirds of the time.
const DOCUMENTS: Traffic = Traffic { class: "batch", prompt_tokens: 20_000..30_000, gap_ms: 500..1_500 };

struct Traffic {
    class: &'static str,
    prompt_tokens: Range<usize>,
    gap_ms: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Chats,
    Batch,
    Gray,
}

impl Phase {
    pub(super) const ALL: [Self; 3] = [Self::Chats, Self::Batch, Self::Gray];

    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(match self {
            Self::Chats => 6,
            Self::Batch | Self::Gray => 15,
        })
    }

    pub(super) fn description(self) -> String {
        match self {
            Self::Chats => "only chats".to_owned(),
            Self::Batch => "a batch job sends long documents too".to_owned(),
            Self::Gray => format!("the job goes on, and KV transfers to {GRAY_ENGINE} take {GRAY_DELAY_MS} ms longer"),
        }
    }
}

/// The requests of one phase.
pub(super) struct Workload {
    pub(super) phase: Phase,
    pub(super) chats: Vec<Arrival>,
    pub(super) documents: Vec<Arrival>,
}

pub(super) struct Arrival {
    /// The send time, relative to the start of the phase.
    pub(super) due: Duration,
    pub(super) chat: Chat,
}

pub(super) fn generate(seed: u64) -> Vec<Workload> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut workloads = Vec::new();
    for phase in Phase::ALL {
        let chats = arrivals(&mut random, &CHATS, phase);
        let documents = if phase == Phase::Chats { Vec::new() } else { arrivals(&mut random, &DOCUMENTS, phase) };
        workloads.push(Workload { phase, chats, documents });
    }
    workloads
}

fn arrivals(random: &mut ChaCha8Rng, traffic: &Traffic, phase: Phase) -> Vec<Arrival> {
    let mut arrivals = Vec::new();
    let mut due = Duration::ZERO;
    while due < phase.duration() {
        let id = format!("phase-{}-{}-{}", phase as usize + 1, traffic.class, arrivals.len() + 1);
        let tokens = random.random_range(traffic.prompt_tokens.clone());
        let message = json!({"role": "user", "content": text(random, tokens)});
        arrivals.push(Arrival { due, chat: Chat::new(id, traffic.class, &[message], OUTPUT_TOKENS) });
        due += Duration::from_millis(random.random_range(traffic.gap_ms.clone()));
    }
    arrivals
}
