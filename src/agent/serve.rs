//! The agent's servers: the HTTP API, the gateway, the service layer under both, RPCs from other agents, and the state
//! that they expose.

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
