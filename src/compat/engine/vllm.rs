//! Parsers of vLLM's status routes, as released in 0.2. They add up its ranks.
#![deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]

use super::{Facts, Served};
pub use crate::engines::EngineMetrics as Figures;
use crate::engines::adapter::vllm::{parse_metrics, parse_version};
use crate::engines::connector::mooncake::parse_ranks;
use crate::engines::parse_models;

#[must_use]
pub fn figures(text: &str) -> Option<Figures> {
    let (ranks, ..) = parse_metrics(text);
    (!ranks.is_empty()).then(|| Figures::sum(ranks.iter().map(|(_, metrics)| metrics)))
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
