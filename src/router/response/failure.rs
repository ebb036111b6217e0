//! Why an attempt on an engine has failed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::request::{Lookup, RequestProfile};

/// The failure of a leg that produced no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Decides what is retried, and what is avoided afterwards.
    pub cause: Cause,
    /// The error text, for logs and `explain`.
    pub detail: String,
    /// Set if the request itself may have caused the failure. Only stored logs have a value other than 0.
    pub signature: Option<u64>,
}

/// The kinds of [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// No connection was made, so the engine has not seen the request.
    Connect,
    /// The connection broke, or the engine's error response shows that it has crashed.
    Disconnected,
    /// A pooled connection was found closed, and the leg could not simply be sent again.
    StaleConnection,
    /// The engine returned a server error or an invalid response.
    ServerError,
    /// The engine returned 429 or 503.
    Overloaded,
    /// The engine lacks the route or the previous response, or cannot serve this leg of this request.
    Unsupported,
    /// The engine was asked for a model that it does not list, and does not have it.
    NoModel,
    /// The engine's context is too short for the request, and another's is longer.
    TooLong,
    /// The engine accepted the request, and then seems to have lost it.
    Lost,
    /// The engine ended the response with the finish reason `abort`, as it does on an operator's order.
    Aborted,
    /// The prefill response has no KV transfer parameters.
    NoKv,
    /// The prefill engine offers its KV cache at an address that the decode engine cannot reach.
    KvUnreachable,
    /// The output check has excluded the endpoint or its pair.
    WrongOutput,
    /// The KV transfer has taken far longer than a slow path would explain.
    KvHangs,
    /// The engine returned 401 for a request that had the gateway's key, and not the client's.
    KeyRejected,
}

impl Cause {
    /// The cause of failure for an engine's HTTP status; `None` for a success, or if the client is at fault.
    #[must_use]
    pub fn of_status(status: u16, demand: &RequestProfile) -> Option<Self> {
        let RequestProfile { route, previous_response, lookup, .. } = *demand;
        // Only one engine has a stored response, and this gateway may not know which.
        let may_be_elsewhere = route.is_auxiliary() || route.is_native() || previous_response.is_some();
        Some(match status {
            429 | 503 => Self::Overloaded,
            404 if lookup == Lookup::Unknown => Self::NoModel,
            404 | 405 if may_be_elsewhere => Self::Unsupported,
            404 if lookup != Lookup::Listed => Self::NoModel,
            // Engines do not redirect, but a proxy in front of one may.
            300..400 | 500..600 => Self::ServerError,
            _ => return None,
        })
    }

    /// The `reason` label of the retry counter.
    pub fn label(self) -> &'static str {
        match self {
            Self::Connect | Self::Disconnected | Self::StaleConnection => "broken",
            Self::ServerError => "unable",
            Self::Overloaded => "busy",
            Self::Unsupported | Self::NoModel | Self::TooLong => "absent",
            Self::Lost | Self::Aborted | Self::KvHangs => "lost",
            Self::NoKv => "no_kv",
            Self::KvUnreachable => "hidden",
            Self::WrongOutput => "wrong_output",
            Self::KeyRejected => "key_rejected",
        }
    }

    pub fn because(self, detail: impl Into<String>) -> Failure {
        Failure { cause: self, detail: detail.into(), signature: None }
    }

    /// Whether an engine may respond like this when it could not fetch or send a KV cache.
    pub(crate) fn may_be_failed_fetch(self) -> bool {
        matches!(self, Self::ServerError | Self::Aborted | Self::NoKv | Self::KvHangs | Self::Lost)
    }
}

impl Failure {
    pub fn no_kv() -> Self {
        Cause::NoKv.because(
            "the response has no KV transfer parameters: start the engine with --kv-transfer-config and a connector \
             such as NixlConnector",
        )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}
