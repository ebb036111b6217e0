//! Reads this host's NICs once a second, and reports their faults: to operators, and as evidence for routing.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_cores::nics::{Nic, paths};
use seam_findings::Kind;
use seam_io::nics::devices::shows_counters;
use seam_io::nics::{HostNics, Selection, own_functions};
use seam_types::model::{NodeName, ObservedPath};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::effects::steps::Executor;
use super::kv_network::handles::Handles;

const INTERVAL: Duration = Duration::from_secs(1);

/// Reads the NICs and reports their faults, until this future is dropped.
pub(super) async fn watch(handles: Arc<Handles>, executor: Arc<Executor>, current: watch::Receiver<Arc<Config>>) {
    let mut host = HostNics::default();
    let mut reported = Vec::new();
    let mut unknown = Vec::new();
    let mut has_warned = false;
    let own_functions = own_functions(Path::new("/sys"));
    loop {
        let config = current.borrow().clone();
        let sysfs = config.nics.sysfs.clone();
        let node = &config.node.name;
        let listed = BTreeSet::from_iter(config.hosted_engines().into_iter().flat_map(|engine| engine.entry.nics));
        let listed = Vec::from_iter(listed.into_iter().filter(|name| !config.nics.ignore.contains(name)));
        let of_rails = config.rails.iter().filter_map(|rail| handles.traffic.rails.get()?.get(&rail.name)?.nic.clone());
        let selection = Selection {
            ignored: config.nics.ignore.clone(),
            listed: listed.iter().chain(&config.nics.kv).chain(&own_functions).cloned().chain(of_rails).collect(),
        };
        let time = handles.cores.clock.now();
        let required = [&listed[..], &config.nics.kv].concat();
        let update = move || (host.update(time, &sysfs, &selection, &required), host);
        let mut now: Vec<Nic>;
        (now, host) = spawn_blocking(update).await.unwrap_or_default();
        handles.kv_network.annotate(&mut now);

        let lacks_counters = |nic: &&Nic| nic.rdma_layer.is_some() && nic.is_up && nic.retransmissions_per_s.is_none();
        if !has_warned && let Some(nic) = now.iter().find(lacks_counters) {
            has_warned = true;
            let cause = if shows_counters(&config.nics.sysfs, &nic.name) {
                "its driver has no such counter that Seam knows"
            } else {
                "its counters are hidden; in a pod, mount the host's /sys and set nics.sysfs to it"
            };
            tracing::warn!(nic = nic.name, "the retransmissions of this RDMA port are not measured: {cause}");
        }
        unknown = warn_of_unknown_ports(&handles, node, (listed, &now), &unknown);
        announce(&handles, node, &handles.nics.send_replace(now.clone()), &now);
        let paths = faulty_paths(&handles, &config, &now).unwrap_or_default();
        if paths != reported {
            reported.clone_from(&paths);
            executor.report_nic_paths(node.clone(), paths);
        }
        handles.cores.metrics.replace("seam_nic_fault", now.iter().map(|nic| fault_series(nic, &now)));
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The labels and the value of a NIC in `seam_nic_fault`.
fn fault_series(nic: &Nic, all: &[Nic]) -> (Vec<String>, f64) {
    (vec![nic.name.clone(), nic.may_carry_kv(all).to_string()], u8::from(nic.fault.is_some()).into())
}

/// Logs the faults that have begun or ended, and adds them to the console's history.
fn announce(handles: &Handles, node: &NodeName, before: &[Nic], now: &[Nic]) {
    let history = &handles.console.history;
    for Nic { name, fault, .. } in now {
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
}

/// Returns the ports that engines list but this agent has never seen. Logs a warning for each one that is not in
/// `warned`.
fn warn_of_unknown_ports(
    handles: &Handles,
    node: &NodeName,
    (mut listed, nics): (Vec<String>, &[Nic]),
    warned: &[String],
) -> Vec<String> {
    let known: Vec<&str> = nics.iter().map(|nic| nic.name.as_str()).collect();
    listed.retain(|name| !known.contains(&name.as_str()));
    for name in listed.iter().filter(|name| !warned.contains(name)) {
        let text = format!("engines.nics lists {name:?}, but {node} has only the ports {known:?}");
        tracing::warn!("{text}");
        handles.console.history.record(node, Kind::Other, text);
    }
    listed
}

/// The paths over this host's rails whose NIC has a fault.
fn faulty_paths(handles: &Handles, config: &Config, nics: &[Nic]) -> Option<Vec<ObservedPath>> {
    let rails = handles.traffic.rails.get()?;
    let faulty = config.rails.iter().filter_map(|rail| {
        let name = rails.get(&rail.name)?.nic.as_ref()?;
        Some((&rail.name, nics.iter().find(|nic| nic.name == *name && nic.fault.is_some())?))
    });
    let faulty = Some(Vec::from_iter(faulty)).filter(|faulty| !faulty.is_empty())?;
    let own = handles.cores.own_record()?;
    Some(handles.cores.read_directory(|directory| {
        let peers = directory.peers().values().map(|peer| &*peer.record);
        paths::reports(&own, peers, &faulty, &config.policy.thresholds)
    }))
}
