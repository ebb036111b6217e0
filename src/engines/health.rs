//! The result of one health check of an engine. `tracker.rs` derives the engine's state from successive results.

/// The result of an engine's health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The check passed.
    Well,
    /// The check failed, or the engine was unreachable; holds the error.
    Broken(String),
    /// The check timed out, which also happens to a busy engine; holds the error.
    Late(String),
}
