//! How far a request may fill an endpoint.

use serde::{Deserialize, Serialize};

/// How full an endpoint may be when a request is sent there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Admission {
    /// The request waits in the gateway while all endpoints have enough requests waiting.
    #[default]
    Normal,
    /// Likewise, but there is a backlog, which must not all go to one endpoint that has yet to show that it is full.
    Backlog,
    /// Likewise, but its class leaves a reserve to more urgent ones.
    BelowReserve,
    /// It continues a stream, which has had its turn.
    Granted,
    /// It waits inside the engine, unless the operator's limit on sessions is reached.
    InEngine,
    /// It needs no GPU, so no limit on sessions applies.
    Exempt,
}
