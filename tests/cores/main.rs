//! Tests of the cores without sockets: conformance with the published prototype and the documents, recorded histories
//! and traces, mesh simulations in virtual time, and journal replay.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test fails by panicking")]

#[cfg(feature = "agent")]
mod conformance;
#[cfg(feature = "agent")]
mod decision_schema;
#[cfg(feature = "agent")]
mod departures;
#[cfg(feature = "agent")]
mod evidence;
#[cfg(feature = "agent")]
mod experiments;
mod explain;
#[cfg(feature = "agent")]
mod gray_path;
#[cfg(feature = "agent")]
mod mesh_profile;
#[cfg(feature = "agent")]
mod mesh_sim;
#[cfg(feature = "agent")]
mod replay_journal;
#[cfg(feature = "agent")]
mod retrial;
mod scoring_spec;
mod tape;
#[cfg(feature = "agent")]
mod trace;
#[cfg(feature = "agent")]
mod world;
