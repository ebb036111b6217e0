//! Reads this host's NICs once a second, and reports their faults in the log, the metrics and the console.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::parts::Parts;
use crate::cores::console::Kind;
use crate::cores::nics::{Monitor, Nic};
use crate::io::config::AgentConfig;
use crate::io::nics;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(super) async fn watch(parts: Arc<Parts>, current: watch::Receiver<Arc<AgentConfig>>) {
    let mut monitor = Monitor::default();
    loop {
        let config = current.borrow().clone();
        let sysfs = config.nics.sysfs.clone();
        // Drivers ask the firmware for some counters, which takes milliseconds.
        let mut readings = tokio::task::spawn_blocking(move || nics::read(&sysfs)).await.unwrap_or_default();
        readings.retain(|reading| !config.nics.ignore.contains(&reading.name));
        let now = monitor.update(parts.cores.clock.now(), &readings);
        let before = parts.nics.send_replace(now.clone());
        let (node, history) = (&config.node.name, &parts.console.history);
        for Nic { name, fault, .. } in &now {
            match (fault, before.iter().any(|nic| nic.name == *name && nic.fault.is_some())) {
                (Some(fault), false) => {
                    tracing::warn!(nic = name, "NIC check failed: {name} {fault}");
                    history.record(node, Kind::Other, format!("{name} on {node} {fault}"));
                }
                (None, true) => {
                    tracing::info!(nic = name, "NIC has recovered");
                    history.record(node, Kind::Other, format!("{name} on {node} has recovered"));
                }
                _ => {}
            }
        }
        let faults = now.into_iter().map(|nic| (vec![nic.name], u8::from(nic.fault.is_some()).into()));
        parts.cores.metrics.replace("seam_nic_fault", faults);
        tokio::time::sleep(INTERVAL).await;
    }
}
