//! Engine status and its parsers, as released in 0.2.

use serde::{Deserialize, Serialize};

use crate::base::api::EngineLine;
use crate::base::core::Now;
use crate::base::model::Role;
use crate::engines::{self, Credentials, EngineStatus, Poll, StatusTracker};
pub use crate::engines::{
    Facts, Health, Histogram, Limits as Terms, Load, Model as Served, Priority, Secret, State, TOKEN_TIME_HOLDS_MS,
};

pub mod sglang;
pub mod vllm;

/// The KV connector between two engines: the values of `engine.connector`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Connector {
    #[default]
    Nixl,
    NixlPush,
    Mooncake,
    SharedCache,
    Sglang,
    /// A connector that 0.2 did not have.
    #[serde(other)]
    Unknown,
}

const CONNECTORS: [(Connector, engines::Connector); 5] = [
    (Connector::Nixl, engines::Connector::Nixl),
    (Connector::NixlPush, engines::Connector::NixlPush),
    (Connector::Mooncake, engines::Connector::Mooncake),
    (Connector::SharedCache, engines::Connector::SharedCache),
    (Connector::Sglang, engines::Connector::Sglang),
];

impl From<Connector> for engines::Connector {
    fn from(released: Connector) -> Self {
        CONNECTORS.iter().find(|(known, _)| *known == released).map_or(Self::Unknown, |(_, real)| *real)
    }
}

impl From<engines::Connector> for Connector {
    fn from(real: engines::Connector) -> Self {
        CONNECTORS.iter().find(|(_, known)| *known == real).map_or(Self::Unknown, |(released, _)| *released)
    }
}

impl Connector {
    #[must_use]
    pub fn is_nixl(self) -> bool {
        engines::Connector::from(self).returns_parameters()
    }

    #[must_use]
    pub fn is_together(self) -> bool {
        engines::Connector::from(self).is_concurrent()
    }
}

/// The properties that two engines must share to exchange a KV cache.
#[deprecated = "the gateway's internals are no longer public; read `GET /v1/engines`"]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pairing {
    pub connector: Connector,
    pub facts: Facts,
    pub bootstrap: Option<(String, u16)>,
    pub ranks: Vec<(u32, String)>,
    pub max_prompt_tokens: Option<u64>,
}

impl Pairing {
    #[must_use]
    pub fn fits(&self, other: &Self) -> bool {
        self.real().is_compatible(&other.real())
    }

    #[must_use]
    pub fn difference(&self, other: &Self) -> String {
        self.real().difference(&other.real())
    }

    fn real(&self) -> engines::Pairing {
        let Self { connector, facts, bootstrap, ranks, max_prompt_tokens } = self.clone();
        engines::Pairing { connector: connector.into(), facts, bootstrap, ranks, max_prompt_tokens }
    }
}

/// The status of an engine, aggregated over all its ranks.
#[deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Card {
    pub kind: String,
    pub url: String,
    pub roles: Vec<Role>,
    pub state: State,
    pub since_ms: u64,
    pub detail: String,
    pub is_late: bool,
    pub keeps_kv: bool,
    pub pairing: Pairing,
    pub priority: Priority,
    pub draining: bool,
    pub models: Vec<Served>,
    pub load: Load,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Secret>,
}

impl Card {
    #[must_use]
    pub fn serves_alone(&self) -> bool {
        self.status().serves_aggregated()
    }

    pub(super) fn status(&self) -> EngineStatus {
        let card = self.clone();
        EngineStatus {
            kind: card.kind,
            url: card.url,
            roles: card.roles,
            state: card.state,
            since_ms: card.since_ms,
            detail: card.detail,
            is_late: card.is_late,
            aggregated_only: card.keeps_kv,
            pairing: card.pairing.real(),
            priority: card.priority,
            draining: card.draining,
            models: card.models,
            load: card.load,
            ..EngineStatus::default()
        }
    }

    pub(super) fn credentials(&self) -> Credentials {
        Credentials { key: self.key.clone(), ca: self.ca.clone(), ..Credentials::default() }
    }
}

impl From<&Card> for EngineLine {
    fn from(card: &Card) -> Self {
        Self::from(&card.status())
    }
}

/// One poll of an engine.
#[deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    pub health: Health,
    pub figures: Option<vllm::Figures>,
    pub models: Option<Vec<Served>>,
}

/// Derives a [`Card`] from successive polls.
#[deprecated = "does not report data-parallel ranks; read `GET /v1/engines`"]
#[derive(Clone, Debug)]
pub struct Judge {
    tracker: StatusTracker,
    card: Card,
}

impl Judge {
    #[must_use]
    pub fn new(card: Card) -> Self {
        Self { tracker: StatusTracker::new(card.status()), card }
    }

    pub fn read(&mut self, now: Now, terms: Terms, reading: Reading) -> &Card {
        let ranks = Vec::from_iter(reading.figures.map(|figures| (0, figures.real())));
        let status = self.tracker.update(now, terms, Poll { health: reading.health, ranks, models: reading.models });
        let EngineStatus { state, since_ms, detail, is_late, aggregated_only, models, load, .. } = status.clone();
        let fixed = std::mem::take(&mut self.card);
        self.card = Card { state, since_ms, detail, is_late, keeps_kv: aggregated_only, models, load, ..fixed };
        &self.card
    }

    pub fn drain(&mut self, on: bool) -> &Card {
        self.card.draining = on;
        &self.card
    }

    #[must_use]
    pub fn card(&self) -> &Card {
        &self.card
    }
}
