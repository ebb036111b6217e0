//! A mock of vLLM and SGLang: their routes, metrics and KV transfers, with timers in place of a model.
//!
//! The mock is as strict as the real engines at their worst. If a real engine could have overwritten KV blocks with
//! another request's, the mock always treats them as overwritten, and transfer parameters that crash vLLM crash the
//! mock. A gateway's mistakes have these results:
//!
//! | mistake | result |
//! | --- | --- |
//! | NIXL: KV that was fetched before, has expired or is another prompt's | status 200 and wrong text |
//! | NIXL: `remote_block_ids` missing, or too few for the prompt | 500, and a crash |
//! | NIXL: the engine id, request id, host or port missing | no response, and a crash when the client disconnects |
//! | SGLang: more than 128 logprobs for a token in a prefill leg | 500, and a crash |
//! | a prefill engine that is down or has restarted, the wrong prefill rank, or a reused room or transfer id | 500 |
//! | concurrent legs with different rooms or transfer ids | 500 at the timeout |
//! | concurrent legs with several prompts or choices, or SGLang without a room | 400 |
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
mod prefill_queue;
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
pub use faults::{Faults, TransferFaults};
pub use leg::Leg;
pub use log::Seen;
pub use options::{Connector, Kind, Options, Role};
pub use rank::Counters;
pub use request::{expected_text, expected_texts};
pub use store::KvCounters;

/// Locks a mutex and ignores poisoning, because no critical section of the mock leaves its data inconsistent.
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
