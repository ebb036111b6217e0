//! What is known about the client of a request.

use std::sync::Arc;

use axum::http::HeaderMap;
use tokio::sync::Notify;

use super::keep_alive::EngineCalls;
use crate::base::core::{Mono, Now};
use crate::base::model::WorkloadName;
use crate::cores::routing::Class;

/// The client of a request, and its priority.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) headers: HeaderMap,
    /// The name of its key, if the gateway has keys. That key is not in `headers`.
    pub(super) name: Option<String>,
    /// Its own id for the request, as far as that can be part of the ids that engines log.
    pub(super) id: Option<String>,
    pub(super) workload: WorkloadName,
    pub(super) class: Class,
    pub(super) arrived: Now,
    pub(super) deadline: Option<Mono>,
    /// Set if it gets keep-alives.
    pub(super) calls: Option<EngineCalls>,
    /// Set for a request in parts. Notified when a part has passed its prefill engine.
    pub(super) prefilled: Option<Arc<Notify>>,
}
