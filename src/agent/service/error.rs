/// The reason a service call failed. The call changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The input is invalid.
    #[error("{field}: {detail}")]
    BadInput {
        /// The field at fault.
        field: &'static str,
        /// The value found and the values allowed.
        detail: String,
    },
    /// The named resource does not exist here.
    #[error("{0}")]
    NotFound(String),
    /// The named resource exists, but its state does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// A queue or table is full.
    #[error("{what} is full: {limit} waiting")]
    Overloaded {
        /// The name of the queue or table.
        what: &'static str,
        /// Its capacity.
        limit: usize,
    },
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    ShuttingDown,
}
