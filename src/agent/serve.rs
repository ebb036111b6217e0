//! What answers others: the API and the gateway, the use cases under both, other agents' questions, and what they
//! show.

pub mod api;
pub(crate) mod arrivals;
pub(in crate::agent) mod console;
pub(crate) mod engine;
pub(crate) mod gateway;
pub(in crate::agent) mod gauges;
pub(crate) mod http;
pub(in crate::agent) mod questions;
pub mod service;
pub(in crate::agent) mod store;
