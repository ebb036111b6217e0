//! How far a request may fill an endpoint.

use serde::{Deserialize, Serialize};

/// How full an endpoint may be when a request is sent there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The request waits in the gateway while all endpoints have enough requests waiting.
    #[default]
    Normal,
    /// Like `Normal`, but the gateway has a backlog. An endpoint that has not yet reported being full gets only a
    /// limited burst, so that it does not receive the whole backlog.
    Backlog,
    /// Like `Normal`, but the request's class must leave some capacity in reserve for more urgent classes.
    BelowReserve,
    /// The request resumes a stream that was already admitted.
    Granted,
    /// The request waits inside the engine, unless the operator's limit on sessions is reached.
    InEngine,
    /// The request needs no GPU, so no limit on sessions applies.
    Exempt,
}
