//! Gauges whose series can disappear again. This module stores their values, and renders them at each scrape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use metrics::Label;
use seam_router::PairView;
use seam_types::model::{NodeName, PathHealth, PathId, PoolName};
use seam_types::stats::median;

use super::registry::Registry;
use super::{DEFINITIONS, Kind};

/// The `version` label of `seam_build_info`.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The maximum number of series of one gauge, except those of paths. The largest is `seam_gateway_demand`, which has
/// three for each of up to 10,000 listed models.
const MAX_SERIES: usize = 40_000;

/// The values of one path.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PathSeries {
    /// The path's measurements.
    pub health: PathHealth,
}

pub(super) struct Gauges {
    profile: Mutex<String>,
    max_paths: usize,
    values: Mutex<Values>,
}

#[derive(Default)]
struct Values {
    paths: BTreeMap<PathId, (Option<PoolName>, PathSeries)>,
    /// For each path, the health that was observed in the engines' own transfers. The health exported for the path is
    /// never better than this. There is at most one entry for each entry of `paths`.
    limits: BTreeMap<PathId, PathHealth>,
    pairs: Vec<PairView>,
    drained: BTreeSet<NodeName>,
    others: BTreeMap<&'static str, BTreeMap<Vec<String>, f64>>,
}

impl Gauges {
    pub(super) fn new(profile: &str, max_paths: usize) -> Self {
        Self { profile: Mutex::new(profile.to_owned()), max_paths, values: Mutex::default() }
    }

    pub(super) fn configured(&self, profile: &str) {
        profile.clone_into(&mut self.profile.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Updates a path's series. Returns false if the path limit is reached.
    pub(super) fn path(&self, path: &PathId, pool: Option<&PoolName>, series: PathSeries) -> bool {
        let mut values = self.values();
        if let Some(known) = values.paths.get_mut(path) {
            known.1 = series;
            if known.0.as_ref() != pool {
                known.0 = pool.cloned();
            }
            return true;
        }
        if values.paths.len() >= self.max_paths {
            return false;
        }
        values.paths.insert(path.clone(), (pool.cloned(), series));
        true
    }

    pub(super) fn limit_paths(&self, limits: BTreeMap<PathId, PathHealth>) {
        self.values().limits = limits;
    }

    /// Replaces all pairs, and returns how many were omitted because of the path limit. Healthy pairs are omitted
    /// first.
    pub(super) fn pairs(&self, mut pairs: Vec<PairView>) -> usize {
        let omitted = pairs.len().saturating_sub(self.max_paths);
        if omitted > 0 {
            let (gray, healthy) = pairs.into_iter().partition::<Vec<_>, _>(|it| it.health.state.is_degraded());
            pairs = gray.into_iter().chain(healthy).take(self.max_paths).collect();
        }
        self.values().pairs = pairs;
        omitted
    }

    pub(super) fn set_drained(&self, names: BTreeSet<NodeName>) {
        self.values().drained = names;
    }

    pub(super) fn path_gone(&self, path: &PathId) {
        self.values().paths.remove(path);
    }

    /// Sets one series. Returns false if `name` is not a gauge with that many labels, or the series limit is reached.
    pub(super) fn set(&self, name: &'static str, labels: &[&str], value: f64) -> bool {
        let known = DEFINITIONS.iter().any(|definition| {
            definition.name == name && definition.kind == Kind::Gauge && definition.labels.len() == labels.len()
        });
        if !known {
            return false;
        }
        let mut values = self.values();
        let family = values.others.entry(name).or_default();
        let labels: Vec<String> = labels.iter().map(|label| (*label).to_owned()).collect();
        if family.len() >= MAX_SERIES && !family.contains_key(&labels) {
            return false;
        }
        family.insert(labels, value);
        true
    }

    /// Replaces all series of a gauge. Returns the number omitted because of the series limit.
    pub(super) fn replace(&self, name: &'static str, mut family: BTreeMap<Vec<String>, f64>) -> usize {
        let omitted = family.len().saturating_sub(MAX_SERIES);
        (0..omitted).for_each(|_| _ = family.pop_last());
        self.values().others.insert(name, family);
        omitted
    }

    pub(super) fn clear(&self, name: &'static str) {
        self.values().others.remove(name);
    }

    /// Renders the gauges through a new Prometheus exporter. An exporter never drops a series, so reusing one across
    /// scrapes would keep reporting removed series.
    pub(super) fn render(&self) -> String {
        let registry = Registry::new();
        let profile = self.profile.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let labels = vec![Label::new("version", VERSION), Label::new("profile", profile)];
        registry.gauge("seam_build_info", labels).set(1.0);
        let values = self.values();
        for (path, (pool, series)) in &values.paths {
            let labels = vec![
                Label::new("peer", path.destination.to_string()),
                Label::new("pool", pool.as_ref().map(ToString::to_string).unwrap_or_default()),
                Label::new("rail", path.rail.to_string()),
                Label::new("backend", path.backend.as_str()),
            ];
            let health = values.limits.get(path).map_or(series.health, |limit| series.health.shown_with(limit));
            if !values.drained.contains(&path.source) && !values.drained.contains(&path.destination) {
                registry.gauge("seam_path_severity", labels.clone()).set(health.state.severity());
            }
            let always = [
                ("seam_path_gfs", health.gfs),
                ("seam_path_latency_p99_seconds", health.p99_latency_ms / 1000.0),
                ("seam_path_jitter_seconds", health.jitter_ms / 1000.0),
                ("seam_path_drop_ratio", health.mean_drop_rate),
            ];
            let known = health.bandwidth_ratio.map(|ratio| ("seam_path_bandwidth_ratio", ratio));
            for (name, value) in always.into_iter().chain(known) {
                registry.gauge(name, labels.clone()).set(value);
            }
        }
        render_pairs(&registry, &values.pairs, &values.drained);
        for (name, family) in &values.others {
            let names = DEFINITIONS.iter().find(|definition| definition.name == *name).map_or(&[][..], |d| d.labels);
            for (labels, value) in family {
                let labels = names.iter().zip(labels).map(|(name, value)| Label::new(*name, value.clone())).collect();
                registry.gauge(name, labels).set(*value);
            }
        }
        drop(values);
        registry.handle.render()
    }

    fn values(&self) -> MutexGuard<'_, Values> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Renders the path metrics of each prefill/decode pair, and the node metrics of the engines in those pairs. The
/// latency reported for a pair is the delay that the pair adds to a transfer.
fn render_pairs(registry: &Registry, pairs: &[PairView], drained: &BTreeSet<NodeName>) {
    let mut scores = BTreeMap::<(&NodeName, &'static str), Vec<f64>>::new();
    for PairView { prefill: source, decode: peer, health, has_agents, .. } in pairs {
        let labels = vec![Label::new("source", source.to_string()), Label::new("peer", peer.to_string())];
        let known = health.bandwidth_ratio.map(|ratio| ("seam_path_bandwidth_ratio", ratio));
        let always = [
            ("seam_path_gfs", health.gfs),
            ("seam_path_latency_p99_seconds", health.p99_latency_ms / 1000.0),
            ("seam_path_jitter_seconds", health.jitter_ms / 1000.0),
            ("seam_path_drop_ratio", health.mean_drop_rate),
        ];
        for (name, value) in always.into_iter().chain(known) {
            registry.gauge(name, labels.clone()).set(value);
        }
        if drained.contains(source) || drained.contains(peer) {
            continue;
        }
        registry.gauge("seam_path_severity", labels).set(health.state.severity());
        // Compute a node score only for engines without agents. An agent reports the score of its own host, and a pair
        // with agents is in `pairs` only if some of its ranks have a gray failure.
        if !has_agents {
            for end in [(source, "source"), (peer, "destination")] {
                scores.entry(end).or_default().push(health.gfs);
            }
        }
    }
    for ((engine, perspective), scores) in scores {
        let labels = vec![Label::new("perspective", perspective), Label::new("engine", engine.to_string())];
        registry.gauge("seam_node_gfs", labels).set(median(scores).unwrap_or(0.0));
    }
}
