//! A mock of vLLM and SGLang: their routes, metrics and KV transfers, with timers in place of a model.
//!
//! The mock is as strict as the real engines at their worst. If a real engine could have overwritten KV blocks with
//! another request's, the mock always treats them as overwritten, and transfer parameters that crash vLLM crash the
//! mock.
//!
//! A request passes through `server`, `request` and `connector` (parsing), `generation` (its time on a `rank`) and
//! `response`. An engine keeps KV for its peers in `store`, and they fetch it through `transfer`.

mod adapter_slots;
mod cache;
mod connector;
mod control;
mod engine;
mod error;
mod faults;
mod generation;
mod histogram;
mod leg;
mod log;
mod logprobs;
mod metrics;
mod options;
mod process;
mod prompt;
mod rank;
mod request;
mod response;
mod server;
mod status;
mod store;
mod tokenize;
mod transfer;

use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;

pub use engine::Engine;
pub use error::StartError;
pub use faults::Faults;
pub use leg::Leg;
pub use log::Seen;
pub use options::{Connector, Kind, Options, Role};
pub use rank::Counters;
pub use request::{expected_text, expected_texts};
pub use store::KvCounters;

/// No critical section of the mock leaves its data inconsistent, so a poisoned lock is still usable.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A member of a JSON object; null if it is absent.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    object.get(name).unwrap_or(&Value::Null)
}

fn unix_time() -> std::time::Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}
