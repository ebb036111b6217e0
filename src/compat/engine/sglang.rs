//! Parsers of SGLang's status routes, as released in 0.2. They sum the values of all ranks.
#![deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]

use super::vllm::Figures;
use super::{Facts, Priority, Served};
use crate::base::model::Role;
use crate::engines::adapter::sglang::{normalize_model, parse_loads, parse_server_info};

/// The engine's launch settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub role: Option<Role>,
    pub bootstrap_port: Option<u16>,
    pub max_prompt_tokens: Option<u64>,
    pub priority: Priority,
    pub facts: Facts,
}

#[must_use]
pub fn settings(text: &[u8]) -> Option<Settings> {
    let real = parse_server_info(text)?;
    Some(Settings {
        role: real.mode.role(),
        bootstrap_port: real.bootstrap_port,
        max_prompt_tokens: real.max_prompt_tokens,
        priority: real.priority.unwrap_or_default(),
        facts: real.facts,
    })
}

#[must_use]
pub fn figures(loads: &[u8], metrics: &str) -> Option<(Figures, u32)> {
    let (ranks, max_sessions) = parse_loads(loads, metrics)?;
    Some((Figures::of(&ranks), max_sessions))
}

pub fn name_adapter(served: &mut Served) {
    normalize_model(served);
}
