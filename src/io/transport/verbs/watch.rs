//! Monitors the port's state and error counters. Runs on its own thread, because reading counters can take a device's
//! firmware milliseconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::device::{Device, VerbsError};
use super::sysfs;
use crate::transport::waker::{Waker, wait};

/// The polling interval, in addition to the device's own events.
const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of events read per iteration.
const MAX_EVENTS: usize = 64;

/// A handle to the monitor's results. Dropping it stops the thread.
pub(super) struct PortWatch {
    monitor: Arc<Monitor>,
}

struct Monitor {
    waker: Waker,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The reason that the port is down, if it is.
    down: Option<String>,
    errors: BTreeMap<&'static str, u64>,
    /// The thread should exit.
    over: bool,
}

impl PortWatch {
    pub(super) fn start(device: Arc<Device>) -> Result<Self, VerbsError> {
        let waker = Waker::new().map_err(|error| VerbsError::System(format!("eventfd: {error}")))?;
        let monitor = Arc::new(Monitor { waker, state: Mutex::default() });
        let thread_side = Arc::clone(&monitor);
        let thread = std::thread::Builder::new().name("seam-verbs-port".to_owned());
        thread.spawn(move || thread_side.run(&device)).map_err(|error| VerbsError::System(error.to_string()))?;
        Ok(Self { monitor })
    }

    /// The reason that the port is down, if it is.
    pub(super) fn down(&self) -> Option<String> {
        self.monitor.state().down.clone()
    }

    /// The error counts since start.
    pub(super) fn errors(&self) -> Vec<(&'static str, u64)> {
        self.monitor.state().errors.iter().map(|(name, count)| (*name, *count)).collect()
    }
}

impl Drop for PortWatch {
    fn drop(&mut self) {
        self.monitor.state().over = true;
        self.monitor.waker.wake();
    }
}

impl Monitor {
    fn state(&self) -> MutexGuard<'_, State> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self, device: &Device) {
        let port = &device.port;
        let before: BTreeMap<&str, u64> = port.errors().into_iter().collect();
        let mut failed = false;
        while !self.state().over {
            let [_, is_readable] = wait([self.waker.as_fd(), device.events()], Some(INTERVAL));
            self.waker.clear();
            let mut kinds = Vec::new();
            while is_readable && kinds.len() < MAX_EVENTS {
                // Reading an event blocks, so read one only while the descriptor is readable.
                let Some(kind) = device.event() else { break };
                kinds.push(kind);
                if wait([device.events()], Some(Duration::ZERO)) == [false] {
                    break;
                }
            }
            if is_readable && kinds.is_empty() {
                // A removed device's descriptor stays readable without yielding events, so avoid spinning.
                std::thread::sleep(INTERVAL);
            }
            let state = port.state_now();
            let errors = port.errors();
            let mut monitor = self.state();
            for kind in kinds {
                failed |= kind == DEVICE_FATAL;
                if let Some((name, description)) = fault(kind) {
                    *monitor.errors.entry(name).or_default() += 1;
                    tracing::warn!(
                        device = port.device,
                        port = port.number,
                        event = description,
                        "RDMA device, port or queue failed"
                    );
                }
            }
            for (name, count) in errors {
                let base = before.get(name).copied().unwrap_or_default();
                // A device that was reset counts from 0 again. Keep the highest count seen, so that the reported count
                // never falls.
                let counted = monitor.errors.entry(name).or_default();
                *counted = (*counted).max(count.saturating_sub(base));
            }
            let down = match (failed, sysfs::is_active(&state)) {
                (true, _) => Some(format!("{} has failed", port.device)),
                (false, true) => None,
                (false, false) => Some(format!("port {} of {} is in the state {state}", port.number, port.device)),
            };
            if monitor.down != down {
                match &down {
                    Some(description) => {
                        tracing::error!(cause = description, "RDMA port failed; its paths are down until it recovers")
                    }
                    None => tracing::info!(device = port.device, port = port.number, "RDMA port recovered"),
                }
                monitor.down = down;
            }
        }
    }
}

const DEVICE_FATAL: i32 = 8;

/// The counter name and description of an event, if it is a fault. Devices add new events, mostly to report changes, so
/// an unknown one is not a fault.
fn fault(kind: i32) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        0 => ("event_queue", "a completion queue has failed"),
        1 => ("event_queue_pair", "a queue pair has failed"),
        2 => ("event_request", "a peer sent an invalid request"),
        3 => ("event_access", "a peer's write violated access rights"),
        DEVICE_FATAL => ("event_device", "the device has failed"),
        10 => ("event_port", "the port went down"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_fault_events_count_as_faults() {
        let faults: Vec<i32> = (-1..100).chain([i32::MIN, i32::MAX]).filter(|kind| fault(*kind).is_some()).collect();
        assert_eq!(faults, [0, 1, 2, 3, DEVICE_FATAL, 10]);
    }
}
