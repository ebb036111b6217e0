//! Takes the gateways' verdicts on the KV transfers from this prefill host. They limit the health of its paths, because
//! good probes say nothing about the network that the engines use.

mod report;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::effects::steps::Executor;
use super::parts::Parts;
use crate::base::model::{NodeName, ObservedPath, PathHealth, Profile};
use crate::io::config::AgentConfig;
pub(crate) use report::{GrayPair, Reports};

/// A gateway repeats its report this often. One that has not for `EXPIRY` is gone.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
const EXPIRY: Duration = Duration::from_secs(10);
const MAX_GATEWAYS: usize = 256;

pub(super) fn receive(parts: &Parts, gateway: NodeName, mut pairs: Vec<GrayPair>) {
    let is_share = |value: f64| (0.0..=1.0).contains(&value);
    pairs.retain(|pair| is_share(pair.health.gfs) && pair.health.bandwidth_ratio.is_none_or(is_share));
    parts.pair_reports.send_modify(|reports| {
        if pairs.is_empty() {
            reports.remove(&gateway);
        } else if reports.len() < MAX_GATEWAYS || reports.contains_key(&gateway) {
            reports.insert(gateway, (Instant::now(), pairs));
        } else {
            parts.cores.metrics.dropped("pair_reports");
        }
    });
}

/// Runs until it is dropped.
pub(super) async fn apply(parts: Arc<Parts>, executor: Arc<Executor>, config: watch::Receiver<Arc<AgentConfig>>) {
    let (mut changes, mut applied) = (parts.pair_reports.subscribe(), Vec::new());
    loop {
        _ = timeout(REPEAT_INTERVAL, changes.changed()).await;
        parts.pair_reports.send_if_modified(|reports| {
            reports.retain(|_, (at, _)| at.elapsed() < EXPIRY);
            false
        });
        let config = config.borrow().clone();
        let paths = match config.policy.profile {
            Profile::Mesh => limited_paths(&parts, &changes.borrow_and_update().clone()),
            Profile::Reference => Vec::new(),
        };
        if paths != applied {
            applied.clone_from(&paths);
            executor.report_gray_pairs(config.node.name.clone(), paths);
        }
    }
}

/// Engines choose their own rail, so a verdict counts for every path to its decode host. The worst one wins.
fn limited_paths(parts: &Parts, reports: &Reports) -> Vec<ObservedPath> {
    if reports.is_empty() {
        return Vec::new();
    }
    parts.cores.read_directory(|directory| {
        let limited = directory.paths().filter_map(|path| {
            let verdicts = reports.values().flat_map(|(_, pairs)| pairs).filter(|it| it.to == path.id.destination);
            let worst = verdicts.max_by(|one, other| one.health.gfs.total_cmp(&other.health.gfs))?;
            // A report without samples would be about a NIC.
            Some(ObservedPath { path: path.id.clone(), health: PathHealth { sample_count: 1, ..worst.health } })
        });
        limited.collect()
    })
}
