//! Parsers of vLLM's status routes, as released in 0.2. They sum the values of all ranks.
#![deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]

use super::{Facts, Histogram, Served};
use crate::engines::EngineMetrics;
use crate::engines::adapter::vllm::{parse_metrics, parse_version};
use crate::engines::connector::mooncake::parse_ranks;
use crate::engines::parse_models;

/// One sample of an engine's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Figures {
    pub running: u32,
    pub waiting: u32,
    pub kv_tokens: u64,
    pub kv_tokens_free: u64,
    pub asleep: bool,
    pub work: f64,
    pub token_seconds: f64,
    pub token_count: f64,
    pub fetched_bytes: f64,
    pub fetched_tokens: f64,
    pub fetch_seconds: Histogram,
    pub keeps_kv: bool,
}

/// Copies the fields that [`Figures`] and [`EngineMetrics`] have in common.
macro_rules! convert {
    ($from:ident to $type:ident) => {
        convert!($from, $type, running waiting kv_tokens kv_tokens_free asleep work token_seconds token_count
            fetched_bytes fetched_tokens fetch_seconds keeps_kv)
    };
    ($from:ident, $type:ident, $($field:ident)*) => {{
        let mut to = $type::default();
        $(to.$field = $from.$field;)*
        to
    }};
}

impl Figures {
    pub(super) fn of(ranks: &[(u32, EngineMetrics)]) -> Self {
        let total = EngineMetrics::sum(ranks.iter().map(|(_, metrics)| metrics));
        convert!(total to Self)
    }

    pub(super) fn real(self) -> EngineMetrics {
        convert!(self to EngineMetrics)
    }
}

#[must_use]
pub fn figures(text: &str) -> Option<Figures> {
    let (ranks, ..) = parse_metrics(text);
    (!ranks.is_empty()).then(|| Figures::of(&ranks))
}

#[must_use]
pub fn facts(text: &str) -> Facts {
    parse_metrics(text).1
}

#[must_use]
pub fn version(text: &[u8]) -> Option<String> {
    parse_version(text)
}

#[must_use]
pub fn ranks(text: &[u8]) -> Vec<(u32, String)> {
    parse_ranks(text)
}

pub fn models(text: &[u8], now_s: u64) -> Result<Vec<Served>, String> {
    parse_models(text, now_s)
}
