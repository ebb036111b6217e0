//! Why the gateway itself answers a request with an error.

/// The gateway's own error response to a request that no engine served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Decides the status and the error code.
    pub reason: RejectReason,
    /// The cause and the next step, for the client.
    pub message: String,
}

/// The kinds of [`Rejection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// The prompt exceeds every engine's limit.
    PromptTooLong,
    /// The request needs an aggregated engine, and there is none.
    CannotSplit,
    /// No engine has the model.
    UnknownModel,
    /// No engine of the kind that serves the route has the model.
    UnknownRoute,
    /// The model has no engine at present.
    ModelUnavailable,
    /// The same request is proven to crash engines.
    Poison,
    /// A step's result did not match the step.
    Internal,
    /// The request's retries are used up.
    EnginesFailed,
    /// No suitable engine is up.
    NoEngine,
    /// The request cannot be split at present, and may not be aggregated.
    NoPair,
    /// The request timed out waiting for capacity.
    WaitTimeout,
    /// The client's time to live has expired in the queue.
    TtlExpired,
    /// Too many requests are waiting.
    QueueFull,
    /// The request would have had to wait in a stopping gateway. Only stored routing logs contain this.
    Stopping,
    /// The request's deadline has passed.
    Deadline,
}

impl RejectReason {
    /// The HTTP status, the error code, and the seconds for `Retry-After`.
    pub fn response(self) -> (u16, &'static str, Option<u64>) {
        const RETRY: Option<u64> = Some(5);
        match self {
            Self::PromptTooLong => (400, "context_length_exceeded", None),
            Self::CannotSplit => (400, "cannot_split", None),
            Self::UnknownModel => (404, "model_not_found", None),
            Self::UnknownRoute => (404, "unknown_url", None),
            Self::ModelUnavailable => (503, "model_unavailable", RETRY),
            Self::Poison => (422, "request_crashes_engines", None),
            Self::Internal => (500, "gateway_error", None),
            Self::EnginesFailed => (502, "engines_failed", RETRY),
            Self::NoEngine => (503, "no_engine", RETRY),
            Self::NoPair => (503, "no_way", RETRY),
            Self::WaitTimeout | Self::QueueFull => (503, "engines_full", RETRY),
            Self::TtlExpired => (429, "ttl_expired", None),
            Self::Stopping => (503, "draining", RETRY),
            Self::Deadline => (504, "deadline_exceeded", None),
        }
    }
}
