//! The ids of engines and endpoints, and the [`Target`] that a routing choice returns.

use std::fmt;
use std::sync::Arc;

use seam_engines::connector::Rank;
use seam_engines::{Credentials, EngineKind, Pairing, Priority};
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

/// Identifies an engine within one router. Unlike its name, it stays the same when its watcher changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EngineId(pub(crate) u32);

impl EngineId {
    pub const fn first_rank(self) -> EndpointId {
        EndpointId { engine: self, rank: 0 }
    }
}

/// One rank of one engine: the unit of routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointId {
    /// The engine.
    pub engine: EngineId,
    /// The rank's position in that engine.
    pub rank: u16,
}

/// What the gateway needs to send a request to an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The engine's name in records and logs.
    pub name: NodeName,
    /// The host whose agent polls the engine, if any.
    pub agent: Option<NodeName>,
    /// The engine's base URL.
    pub url: String,
    /// A hash that identifies the engine's process, based on its URL and metrics. Gateways compare it to confirm that
    /// they mean the same process.
    #[serde(default)]
    pub process: u64,
    /// The kind of engine; `None` until it is detected, and for kinds that only later versions know.
    pub kind: Option<EngineKind>,
    /// The engine's KV connector, and the properties that a partner must match.
    pub pairing: Pairing,
    /// The order in which the engine serves values of `priority`.
    pub priority: Priority,
    /// The engine ends every stream with its usage, unless the request declines that.
    pub streams_usage: bool,
    /// Requests select a rank by its number in the whole deployment, and not by its position.
    #[serde(default)]
    pub takes_global_ranks: bool,
    /// Becomes part of every request's cache salt unless it is 0, so that no request hits KV blocks from before a verdict
    /// of wrong output. Flushing the cache is no alternative, because engines refuse that while they are busy.
    #[serde(default)]
    pub cache_epoch: u32,
    /// The engine's credentials. They are passed through to the gateway, and left out of recordings.
    #[serde(skip)]
    pub credentials: Credentials,
}

impl Contact {
    /// Whether the engine is known to ignore or reject a cache salt on the route with this path.
    pub fn lacks_salt_on(&self, path: &str) -> bool {
        self.kind.is_some_and(|kind| kind.adapter().unsalted_routes.contains(&path))
    }
}

/// The leg that an endpoint is chosen for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Prefill,
    Decode { prefill: EndpointId },
    Aggregated,
}

impl Purpose {
    /// A decode leg, where its prefill engine does not matter.
    pub(crate) const ANY_DECODE: Self = Self::Decode { prefill: EngineId(0).first_rank() };

    pub(crate) fn source(self) -> Option<EngineId> {
        if let Self::Decode { prefill } = self { Some(prefill.engine) } else { None }
    }
}

/// An endpoint that was chosen for a leg.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The endpoint whose load includes the request.
    pub endpoint: EndpointId,
    /// The rank to select; `None` if the engine reports no ranks, or picks one itself on this route.
    pub rank: Option<Rank>,
    /// The engine's contact details at the time of the choice.
    pub engine: Arc<Contact>,
    /// The engine is down or ejected, and was chosen because no other is left.
    pub is_failing: bool,
    /// The prompt tokens that the endpoint has to compute or fetch.
    pub uncached_tokens: u64,
    /// The sequence number of the routing choice that selected this endpoint.
    pub choice: u64,
    /// The sequence number of the cached prefix's last use in the endpoint's index, for detecting cache misses. `None`
    /// if nothing is cached, or the prefix may still be queued.
    pub(crate) prefix_use: Option<u64>,
}

impl Target {
    /// The number by which the request selects its rank; `None` if it selects none.
    pub fn selected_rank(&self) -> Option<u32> {
        let rank = self.rank.filter(|rank| rank.count > 1)?;
        Some(if self.engine.takes_global_ranks { rank.id } else { rank.index })
    }

    /// Whether the request selects one of several ranks.
    pub(crate) fn has_siblings(&self) -> bool {
        self.rank.is_some_and(|rank| rank.count > 1)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rank.filter(|rank| rank.count > 1) {
            Some(rank) => write!(f, "{} rank {}", self.engine.name, rank.id),
            None => self.engine.name.fmt(f),
        }
    }
}
