//! Tells the agents that advise other routers which decode hosts give wrong output.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use seam_types::model::{NodeName, Role};
use tokio::time::{Instant, sleep};

use super::state::Gateway;
use crate::pair_reports::REPEAT_INTERVAL;
use crate::rpc::client::call_one;
use crate::rpc::{Ack, Rpc};

const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the gateway is dropped. The reports are repeated, because agents let them expire.
pub(super) async fn report(gateway: Weak<Gateway>) {
    let mut reported = BTreeMap::new();
    let mut sent_at = Instant::now();
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let current = by_source(&gateway);
        if current == reported && sent_at.elapsed() < REPEAT_INTERVAL {
            continue;
        }
        for source in BTreeSet::from_iter(current.keys().chain(reported.keys())) {
            let hosts = current.get(source).cloned().unwrap_or_default();
            // An agent that does not respond must not delay the others.
            tokio::spawn(send(gateway.clone(), source.clone(), hosts));
        }
        reported = current;
        sent_at = Instant::now();
    }
}

/// The decode hosts that each member must avoid. Members that need to avoid none are left out.
fn by_source(gateway: &Gateway) -> BTreeMap<NodeName, BTreeSet<NodeName>> {
    let cores = &gateway.cores;
    let mut all = BTreeMap::new();
    if cores.router.exclusions() == 0 {
        return all;
    }
    let sources = cores.hosts(|record| record.has_role(Role::Prefill) || record.has_role(Role::Router));
    for source in sources.into_keys().chain([gateway.node.clone()]) {
        let hosts = cores.router.read(|fleet, _| fleet.wrong_destinations(&source));
        if !hosts.is_empty() {
            all.insert(source, hosts);
        }
    }
    all
}

async fn send(gateway: Arc<Gateway>, source: NodeName, hosts: BTreeSet<NodeName>) {
    let rpc = Rpc::WrongOutput { gateway: gateway.node.clone(), hosts: Vec::from_iter(hosts) };
    call_one::<Ack>(&gateway.cores, &gateway.node, &source, &rpc).await;
}
