//! What an agent tells others of its engine.
//!
//! It travels as JSON with names: a later version may add fields and states, an earlier one skips
//! what it does not know and takes defaults for what is missing.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Pairing;
use crate::model::Role;

/// One engine, as its agent knows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Card {
    /// Which program it is: `vllm` or `sglang`.
    pub kind: String,
    /// Where others reach it, without a slash at the end.
    pub url: String,
    /// What its host does.
    pub roles: Vec<Role>,
    /// How it is.
    pub state: State,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// What is wrong, in words; empty where nothing is.
    pub detail: String,
    /// It counts as dead since it does not answer in time, as one that is very busy may.
    pub is_late: bool,
    /// It has no connector that could hand KV to another engine, or take it.
    pub keeps_kv: bool,
    /// How it hands KV over, and with whom it can.
    pub pairing: Pairing,
    /// Whether it takes a `priority` with a request, and which way round.
    pub priority: Priority,
    /// Its host takes no new work, at an operator's word.
    pub draining: bool,
    /// What it serves: models, then adapters.
    pub models: Vec<Served>,
    /// How loaded it is.
    pub load: Load,
    /// The key that it asks for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
    /// The certificates, in PEM form, of the authorities that its own may be from; without them those that the
    /// system of whoever asks trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Secret>,
}

impl Card {
    /// Whether it serves a request that no other engine has a part in.
    #[must_use]
    pub fn serves_alone(&self) -> bool {
        self.keeps_kv || self.pairing.connector.protocol().serves_aggregated
    }
}

/// Which `priority` an engine serves first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Priority {
    /// As vLLM does.
    LowFirst,
    /// As SGLang does.
    HighFirst,
    /// It serves in the order of arrival, and may refuse a request that names one.
    #[default]
    #[serde(other)]
    None,
}

impl Priority {
    /// The engine's number for an urgency of 0 to 100.
    #[must_use]
    pub fn of(self, urgency: u8) -> Option<u8> {
        match self {
            Self::LowFirst => Some(100_u8.saturating_sub(urgency)),
            Self::HighFirst => Some(urgency),
            Self::None => None,
        }
    }
}

/// A word that members may know, and that no log shows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// How an engine is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It works.
    Up,
    /// It does not answer, or says itself that it is broken.
    Dead,
    /// It was put to sleep: it answers, and computes nothing.
    Asleep,
    /// Requests run, and no work has been done for too long.
    Stuck,
    /// Nothing is known yet, or it is a word of a later version.
    #[default]
    #[serde(other)]
    Unknown,
}

impl State {
    /// All states.
    pub const ALL: [Self; 5] = [Self::Up, Self::Dead, Self::Asleep, Self::Stuck, Self::Unknown];

    /// The name in logs and records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Dead => "dead",
            Self::Asleep => "asleep",
            Self::Stuck => "stuck",
            Self::Unknown => "unknown",
        }
    }
}

/// One model or adapter that an engine serves, in the words of OpenAI's list of models.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// What clients call it.
    pub id: String,
    /// Since when it has been seen, in seconds since the Unix epoch.
    pub created: u64,
    /// Who made it available.
    pub owned_by: String,
    /// Where it was loaded from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root: Option<String>,
    /// The model that an adapter belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Tokens of a prompt and its answer together at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_model_len: Option<u64>,
}

/// How loaded an engine is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Whether the engine says how many requests it has.
    pub is_read: bool,
    /// Requests that it runs.
    pub running: u32,
    /// Requests that wait in it, for room or for their KV.
    pub waiting: u32,
    /// Requests that fit at once; 0 if that is not said.
    pub max_sessions: u32,
    /// Tokens that its KV cache holds; 0 if that is not known.
    pub kv_tokens: u64,
    /// How many of them are free.
    pub kv_tokens_free: u64,
    /// KV bytes that a token takes.
    pub bytes_per_token: u64,
    /// Its time per output token lately, in milliseconds.
    pub token_time_ms: Option<f64>,
    /// The least and the most that any fetch of KV took in the last five seconds, in milliseconds.
    pub fetch_ms: Option<(f64, f64)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_later_version_adds_is_skipped_and_what_is_missing_takes_its_default() {
        let later = r#"{"url": "http://h:1", "state": "overheated", "fans": [1, 2], "load": {"running": 3, "x": 1}}"#;
        let card: Card = serde_json::from_str(later).unwrap();
        assert_eq!((card.url.as_str(), card.state, card.load.running), ("http://h:1", State::Unknown, 3));
        assert_eq!(card.load.bytes_per_token, 0);
        let text = serde_json::to_string(&Card { state: State::Stuck, ..card.clone() }).unwrap();
        assert!(text.contains(r#""state":"stuck""#) && !text.contains("key"), "{text}");
        let known = Card { key: Some(Secret("hidden".to_owned())), ..card };
        assert!(!format!("{known:?}").contains("hidden"));
        assert_eq!(serde_json::from_str::<Card>(&serde_json::to_string(&known).unwrap()).unwrap(), known);
    }
}
