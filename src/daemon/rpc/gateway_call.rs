//! The calls of the API that an agent can pass on to a gateway.

use serde::{Deserialize, Serialize};

/// A call of the API that only a gateway can serve.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GatewayCall {
    Engines,
    CheckReport(CheckQuery),
    OrderChecks(CheckOrder),
}

/// The body of `POST /v1/checks`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckOrder {
    /// The name or URL of the engine to check with its pairs; `None` for all.
    #[serde(default)]
    pub engine: Option<String>,
    /// Send only the short prompt.
    #[serde(default)]
    pub is_quick: bool,
}

/// The query of `GET /v1/checks`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CheckQuery {
    /// Only what concerns the engine with this name or URL.
    pub(crate) engine: Option<String>,
    /// List the requests of each finding.
    pub(crate) requests: bool,
    /// An agent without a gateway asks one of its mesh.
    pub(crate) forward: bool,
}
