//! Faults that can be switched on and off while an engine runs.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use twox_hash::XxHash64;

use super::options::MAX_TIME;

const MAX_SLOW: f64 = 10_000.0;
const MAX_SLOW_PEERS: usize = 256;

/// The faults of one rank. The JSON form is the body of `PUT /mock/faults`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// Prefill and decode take this many times as long.
    pub slow: f64,
    /// Requests are admitted but produce no tokens. Health checks pass.
    pub stall: bool,
    /// Like SIGSTOP: requests get no response. If every rank hangs, so do health checks and metrics.
    pub hang: bool,
    /// New requests wait and running ones pause. vLLM shows it in its metrics, SGLang by a 503 from `/ready`.
    pub sleep: bool,
    /// Generation requests fail with this status. In vLLM, `/v1/models` fails too if every rank has this fault.
    pub error_status: Option<u16>,
    /// The engine's health checks return 503, while it goes on serving.
    pub unhealthy: bool,
    /// The engine is still loading its model: all of its routes return 503.
    pub loading: bool,
    /// Milliseconds added to each KV fetch from the engines with these names.
    pub slow_fetch_ms: BTreeMap<String, u64>,
    /// KV fetches from the engines with these names take this many times as long, and queue for the link.
    pub slow_link: BTreeMap<String, f64>,
    /// Faults that affect all KV transfers from or to the rank, as a bad NIC would.
    pub transfers: TransferFaults,
    /// A decode leg does not wait for its KV, and responds with wrong text and status 200.
    pub skip_fetch: bool,
    /// Every output token is `!!!!`, with status 200, as if the weights contained a NaN.
    pub garble: bool,
    /// The KV from the engines with these names arrives corrupted, which gives wrong text and status 200.
    pub corrupt_fetch: BTreeSet<String>,
    /// Extra requests that the rank reports as running, as if another gateway had sent them.
    pub extra_running: u32,
    /// Extra requests that the rank reports as waiting.
    pub extra_waiting: u32,
}

/// The faults of one rank's KV transfers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferFaults {
    /// Milliseconds added to every transfer.
    pub delay_ms: u64,
    /// The share of transfers that stall.
    pub stall_share: f64,
    /// The length of a stall, in milliseconds.
    pub stall_ms: u64,
    /// The share of transfers that fail.
    pub fail_share: f64,
    /// The random seed that decides which of the rank's transfers stall or fail.
    pub seed: u64,
}

impl TransferFaults {
    fn validate(&self) -> Result<(), String> {
        for (name, share) in [("stall_share", self.stall_share), ("fail_share", self.fail_share)] {
            if !(0.0..=1.0).contains(&share) {
                return Err(format!("transfers.{name}: found {share}, allowed 0 to 1"));
            }
        }
        for (name, ms) in [("delay_ms", self.delay_ms), ("stall_ms", self.stall_ms)] {
            if Duration::from_millis(ms) > MAX_TIME {
                return Err(format!("transfers.{name}: found {ms}, allowed 0 to {}", MAX_TIME.as_millis()));
            }
        }
        if (self.stall_share > 0.0) != (self.stall_ms > 0) {
            return Err("transfers: found only one of stall_share and stall_ms, allowed both or neither".to_owned());
        }
        Ok(())
    }

    /// Returns the delay of a rank's next transfer, or `None` if that transfer fails. `draws` counts the transfers that
    /// the rank has made while a fault was set, so that each gets a different random value.
    pub(super) fn draw(&self, rank: usize, draws: &AtomicU64) -> Option<Duration> {
        if *self == Self::default() {
            return Some(Duration::ZERO);
        }
        let position = [rank as u64, draws.fetch_add(1, Ordering::Relaxed)].map(u64::to_le_bytes);
        let bits = XxHash64::oneshot(self.seed, position.as_flattened());
        let [stall, failure] = [bits as u32, (bits >> 32) as u32].map(|it| f64::from(it) / (f64::from(u32::MAX) + 1.0));
        if failure < self.fail_share {
            return None;
        }
        let stall_ms = if stall < self.stall_share { self.stall_ms } else { 0 };
        Some(Duration::from_millis(self.delay_ms.saturating_add(stall_ms)))
    }
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            slow: 1.0,
            stall: false,
            hang: false,
            sleep: false,
            error_status: None,
            unhealthy: false,
            loading: false,
            slow_fetch_ms: BTreeMap::new(),
            slow_link: BTreeMap::new(),
            transfers: TransferFaults::default(),
            skip_fetch: false,
            garble: false,
            corrupt_fetch: BTreeSet::new(),
            extra_running: 0,
            extra_waiting: 0,
        }
    }
}

impl Faults {
    /// Reads and validates the JSON form. The error names the field.
    pub(super) fn from_json(json: Value) -> Result<Self, String> {
        if !json.is_object() {
            return Err(r#"expected a JSON object, such as {"slow": 4}"#.to_owned());
        }
        let faults: Self = serde_path_to_error::deserialize(json).map_err(|error| error.to_string())?;
        faults.validate().map(|()| faults)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if !(0.0..=MAX_SLOW).contains(&self.slow) {
            return Err(format!("slow: found {}, allowed 0 to {MAX_SLOW}", self.slow));
        }
        if let Some(status) = self.error_status.filter(|status| !(400..=599).contains(status)) {
            return Err(format!("error_status: found {status}, allowed 400 to 599"));
        }
        let max_ms = MAX_TIME.as_secs() * 1_000;
        if self.slow_fetch_ms.len() > MAX_SLOW_PEERS || self.slow_fetch_ms.values().any(|ms| *ms > max_ms) {
            return Err(format!("slow_fetch_ms: allowed at most {MAX_SLOW_PEERS} engines, with 0 to {max_ms} ms each"));
        }
        let is_valid = |factor: &f64| (1.0..=MAX_SLOW).contains(factor);
        if self.slow_link.len() > MAX_SLOW_PEERS || !self.slow_link.values().all(is_valid) {
            return Err(format!("slow_link: allowed at most {MAX_SLOW_PEERS} engines, with 1 to {MAX_SLOW} each"));
        }
        self.transfers.validate()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.stall || self.hang || self.sleep
    }
}

impl FromStr for Faults {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_json(serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_decides_which_transfers_stall() {
        let stalls = |seed| {
            let faults = TransferFaults { stall_share: 0.2, stall_ms: 9, seed, ..TransferFaults::default() };
            let draws = AtomicU64::new(0);
            Vec::from_iter((0..1_000).filter(|_| faults.draw(0, &draws) == Some(Duration::from_millis(9))))
        };
        assert!((160..240).contains(&stalls(1).len()));
        assert_eq!(stalls(1), stalls(1));
        assert_ne!(stalls(1), stalls(2));
    }

    #[test]
    fn invalid_transfer_faults_are_named() {
        for (name, value) in [("fail_share", "1.5"), ("stall_share", "0.2"), ("delay_ms", "3600001"), ("stal", "1")] {
            let error = format!(r#"{{"transfers": {{"{name}": {value}}}}}"#).parse::<Faults>().unwrap_err();
            assert!(error.contains(name), "{error}");
        }
    }
}
