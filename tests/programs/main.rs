//! Tests of both programs without a mesh: help, errors, configuration, certificates, and the `seamctl` commands that
//! read files.
#![cfg(feature = "agent")]
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod certificates;
mod cli;
mod cli_queries;
mod compare;
mod config;
mod https;
mod init;
mod replay;
mod simulate;
mod timeline;

#[path = "../support"]
#[allow(dead_code, reason = "each crate uses a part of the shared support")]
mod support {
    pub(crate) mod tls_proxy;
}
