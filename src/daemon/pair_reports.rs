//! Applies the verdicts on the KV transfers from this prefill host. They come from the gateways and from this host's
//! own probes of the KV network. A verdict caps the health of the affected paths, because good probes on a rail do not
//! disprove it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_types::model::{Blame, NodeName, ObservedPath, PathHealth, Profile};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::actors::handles::Cores;
use crate::effects::steps::Executor;
use crate::rpc::gray_pair::GrayPair;

/// How often a gateway repeats its report. A gateway that has sent no report for `EXPIRY` is assumed to be gone.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const EXPIRY: Duration = Duration::from_secs(10);
pub(super) const MAX_GATEWAYS: usize = 256;

pub(crate) struct PairReports {
    cores: Arc<Cores>,
    /// The latest report of each gateway that has gray pairs.
    reports: watch::Sender<BTreeMap<NodeName, (Instant, Vec<GrayPair>)>>,
}

impl PairReports {
    pub(super) fn new(cores: Arc<Cores>) -> Self {
        Self { cores, reports: watch::Sender::default() }
    }

    pub(super) fn receive(&self, gateway: NodeName, mut pairs: Vec<GrayPair>) {
        pairs.retain(GrayPair::is_valid);
        self.reports.send_modify(|reports| {
            if pairs.is_empty() {
                reports.remove(&gateway);
            } else if reports.len() < MAX_GATEWAYS || reports.contains_key(&gateway) {
                reports.insert(gateway, (Instant::now(), pairs));
            } else {
                self.cores.metrics.dropped("pair_reports");
            }
        });
    }

    /// The worst health that any gateway reports for the transfers to each decode host.
    pub(super) fn by_destination(&self, config: &Config) -> BTreeMap<NodeName, PathHealth> {
        let mut all = BTreeMap::new();
        if config.policy.profile == Profile::Mesh {
            for pair in self.reports.borrow().values().flat_map(|(_, pairs)| pairs) {
                let worst = all.entry(pair.to.clone()).or_insert(pair.health);
                *worst = worst.shown_with(&pair.health);
            }
        }
        all
    }

    /// Applies the verdicts to this host's paths as they change, until this future is dropped. `probed` has the verdicts
    /// of this host's own probes.
    pub(super) async fn apply(
        self: Arc<Self>,
        mut probed: watch::Receiver<Vec<GrayPair>>,
        executor: Arc<Executor>,
        config: watch::Receiver<Arc<Config>>,
    ) {
        let mut changes = self.reports.subscribe();
        let mut applied = Vec::new();
        loop {
            tokio::select! {
                _ = timeout(REPEAT_INTERVAL, changes.changed()) => {}
                Ok(()) = probed.changed() => {}
            }
            self.reports.send_if_modified(|reports| {
                reports.retain(|_, (at, _)| at.elapsed() < EXPIRY);
                false
            });
            let config = config.borrow().clone();
            let mut verdicts = probed.borrow_and_update().clone();
            verdicts.extend(changes.borrow_and_update().values().flat_map(|(_, pairs)| pairs).cloned());
            let paths = match config.policy.profile {
                Profile::Mesh => limited_paths(&self.cores, &verdicts),
                Profile::Reference => Vec::new(),
            };
            if paths != applied {
                applied.clone_from(&paths);
                executor.report_gray_pairs(paths);
            }
        }
    }
}

/// The paths whose health the verdicts cap. Engines choose their own rail, so a verdict applies to every path to its
/// decode host. If several verdicts apply, the worst one wins.
fn limited_paths(cores: &Cores, verdicts: &[GrayPair]) -> Vec<(ObservedPath, Option<Blame>)> {
    if verdicts.is_empty() {
        return Vec::new();
    }
    cores.read_directory(|directory| {
        let limited = directory.paths().filter_map(|path| {
            let of_path = verdicts.iter().filter(|it| it.to == path.id.destination);
            let worst = of_path.clone().map(|it| it.health).reduce(|worst, limit| worst.shown_with(&limit))?;
            let blame = of_path.max_by(|one, other| one.health.gfs.total_cmp(&other.health.gfs))?.blame;
            // Set a sample count, because a report without samples would be read as a NIC fault.
            Some((ObservedPath { path: path.id.clone(), health: PathHealth { sample_count: 1, ..worst } }, blame))
        });
        limited.collect()
    })
}
