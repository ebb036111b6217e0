//! The view: the merged table of paths and decode hosts from which each decision takes its candidates.
//!
//! This node's own samples take precedence, and other observers' reports fill the gaps. A faulty NIC at either end
//! limits a path's health, and so does a gateway's verdict on its engines' transfers.
//! A host's headroom is its report with the highest revision, from gossip or a lease quote,
//! plus this node's pending lease requests to it.

mod blame_cache;
mod candidates;
mod limits;
mod peer;
mod reports;

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_types::core::{Mono, Now};
use seam_types::model::{
    Blame, Evidence, Generation, HostRecord, LoadRecord, ModelName, Mover, NodeName, NodeRecord, ObservedPath,
    PathHealth, PathId, PathSpec, PathState, PathsRecord, PoolName, Quote, RailRecord, Role, paths_between,
};
use serde::{Deserialize, Serialize};

use super::blame::DegradedPairs;
use super::decide::Target;
use super::narrow::{Narrow, is_narrow};
use crate::health::PathReport;
use blame_cache::BlameCache;
use limits::Limits;
pub(super) use peer::Demand;
use peer::{Load, Peer};
pub use reports::PathFault;
use reports::{Observed, measured};

/// Minimum number of hosts that must report a token time for a pool to have a median.
const MEDIAN_HOSTS: usize = 2;
/// Lower bound of the bandwidth ratio used in predictions.
const MIN_BANDWIDTH_LEFT: f64 = 0.01;

/// This node's identity and rails; fixed for one incarnation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Own {
    /// This node.
    pub node: NodeName,
    /// Its rails, in order of preference.
    pub rails: Vec<RailRecord>,
    /// The model that it serves.
    pub model: Option<ModelName>,
    /// The compatibility tag. Nodes with different tags never pair.
    pub compat: Option<ModelName>,
}

/// The merged table. Fields that serde does not skip are journaled (see [`Policy`](super::Policy)).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// This node.
    own: Own,
    /// Maximum number of paths tracked.
    max_paths: usize,
    /// The live hosts and their records.
    peers: BTreeMap<NodeName, Peer>,
    /// The paths from this node, in order of first appearance.
    rows: Vec<Row>,
    /// The index of each path in `rows`.
    #[serde(skip)]
    index: BTreeMap<PathId, usize>,
    /// Each observer's reports of unhealthy paths, by chunk number.
    observed: Observed,
    /// The paths from this node that have each kind of fault.
    #[serde(default)]
    faults: BTreeMap<PathFault, Vec<ObservedPath>>,
    /// Derived from `observed` and `faults`.
    #[serde(skip)]
    limits: Limits,
    /// Cached blame data, derived from the degraded paths.
    #[serde(skip)]
    blame_cache: BlameCache,
    /// The number of sending hosts and the number of decode hosts, for blame by majority.
    #[serde(skip)]
    witnesses: (usize, usize),
    /// The median token time of each pool in which enough hosts report one.
    #[serde(skip)]
    token_medians: BTreeMap<PoolName, f64>,
    /// The medians must be recomputed.
    #[serde(skip)]
    medians_are_stale: bool,
    /// Number of paths that were left out because the table was full.
    refused_paths: u64,
}

/// One path from this node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Row {
    /// The path. `target` is its destination.
    spec: PathSpec,
    target: Arc<Target>,
    /// The path's health. `evidence` is the origin of that data.
    health: PathHealth,
    evidence: Evidence,
    /// The time of the newest sample, if this node took it.
    heard: Option<Now>,
}

/// A path as the API shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct ViewedPath {
    /// The path.
    pub spec: PathSpec,
    /// The path's destination.
    pub target: Arc<Target>,
    /// The path's health.
    pub health: PathHealth,
    /// The origin of the samples.
    pub evidence: Evidence,
    /// Age of the newest sample, in milliseconds.
    pub age_ms: Option<u64>,
}

impl View {
    /// Creates an empty view. Paths beyond `max_paths` are dropped.
    #[must_use]
    pub fn new(own: Own, max_paths: usize) -> Self {
        Self {
            witnesses: (usize::from(!own.rails.is_empty()), 0),
            own,
            max_paths,
            peers: BTreeMap::new(),
            rows: Vec::new(),
            index: BTreeMap::new(),
            observed: BTreeMap::new(),
            faults: BTreeMap::new(),
            limits: Limits::default(),
            blame_cache: BlameCache::default(),
            token_medians: BTreeMap::new(),
            medians_are_stale: false,
            refused_paths: 0,
        }
    }

    /// Rebuilds the derived fields after deserialisation.
    pub(super) fn restored(mut self) -> Self {
        self.reindex();
        self.limits = Limits::of(self.reports(), &self.own.node, &self.own.node);
        self.peers_changed();
        self
    }

    /// Adds or updates a live node. That includes this node, which is a destination for other nodes' paths.
    pub fn peer(&mut self, generation: Generation, record: &NodeRecord) {
        if let Some(peer) = self.peers.get_mut(&record.node) {
            if generation < peer.generation {
                return;
            }
            if generation > peer.generation {
                // Discard all state from the earlier incarnation.
                peer.load = None;
                peer.host = HostRecord::default();
                peer.unanswered = 0;
                peer.silence = None;
                self.drop_rows(&record.node);
            }
        }
        match self.peers.get_mut(&record.node) {
            Some(peer) => {
                peer.generation = generation;
                peer.record = record.clone();
            }
            None => {
                self.peers.insert(record.node.clone(), Peer::new(generation, record.clone()));
            }
        }
        self.pair(record);
        self.peers_changed();
    }

    /// Removes a peer, unless a newer incarnation is known. Returns true if it was removed.
    pub fn peer_gone(&mut self, node: &NodeName, generation: Generation) -> bool {
        if self.peers.get(node).is_none_or(|peer| peer.generation > generation) {
            return false;
        }
        self.peers.remove(node);
        self.drop_rows(node);
        self.observed.retain(|(observer, _), _| observer != node);
        if *node == self.own.node {
            self.faults.clear();
        }
        self.fill_from_observers();
        self.peers_changed();
        true
    }

    /// Updates a host's headroom from gossip.
    pub fn load(&mut self, now: Now, node: &NodeName, generation: Generation, record: LoadRecord) {
        if let Some(peer) = self.peers.get_mut(node)
            && peer.generation == generation
            && peer.load.as_ref().is_none_or(|known| known.record.revision < record.revision)
        {
            peer.load = Some(Load { record, heard: now });
            self.medians_are_stale = true;
        }
    }

    /// Updates a host's status other than its headroom.
    pub fn host(&mut self, node: &NodeName, generation: Generation, record: HostRecord) {
        if let Some(peer) = self.peers.get_mut(node).filter(|peer| peer.generation == generation) {
            peer.host = record;
        }
    }

    /// Updates a host's headroom from the quote in a lease response.
    pub fn quoted(&mut self, now: Now, node: &NodeName, quote: Quote) {
        let Some(peer) = self.peers.get_mut(node) else { return };
        peer.silence = None;
        if let Some(load) = &mut peer.load
            && load.record.revision <= quote.revision
        {
            self.medians_are_stale |= load.record.token_time_ms != quote.token_time_ms;
            load.heard = now;
            load.record = LoadRecord {
                revision: quote.revision,
                active_sessions: quote.active_sessions,
                max_sessions: quote.max_sessions,
                kv_bytes_free: quote.kv_bytes_free,
                inbound_bytes: quote.inbound_bytes,
                token_time_ms: quote.token_time_ms,
                ..load.record.clone()
            };
        }
    }

    /// Counts a lease request in flight to a host, until `remove_pending_request` is called.
    pub(super) fn add_pending_request(&mut self, node: &NodeName) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.unanswered = peer.unanswered.saturating_add(1);
        }
    }

    pub(super) fn remove_pending_request(&mut self, node: &NodeName) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.unanswered = peer.unanswered.saturating_sub(1);
        }
    }

    /// Resets the counts of lease requests in flight.
    pub(super) fn reset_pending_requests(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.unanswered = 0);
    }

    /// Starts or extends a host's backoff after a lease timeout.
    pub(super) fn back_off(&mut self, now: Now, node: &NodeName, mover: Mover) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.back_off(now, mover);
        }
    }

    /// Whether a peer's model or tag rules out this node's KV caches.
    pub(super) fn is_incompatible(&self, node: &NodeName) -> bool {
        self.peers.get(node).is_some_and(|peer| !peer.is_compatible(&self.own, None))
    }

    pub(super) fn rails_of(&self, node: &NodeName) -> &[RailRecord] {
        self.peers.get(node).map_or(&[], |peer| &peer.record.rails)
    }

    pub(super) fn is_draining(&self, node: &NodeName) -> bool {
        self.peers.get(node).and_then(|peer| peer.load.as_ref()).is_some_and(|load| load.record.draining)
    }

    /// Updates one of this node's paths from its own health report.
    pub fn report(&mut self, now: Now, report: &PathReport) {
        if let Some(row) = self.index.get(&report.path).and_then(|&at| self.rows.get_mut(at)) {
            let summarize = |health: &PathHealth| (health.state, is_narrow(health));
            let changed = (row.evidence, summarize(&row.health)) != (Evidence::Own, summarize(&report.health));
            row.health = report.health;
            row.evidence = Evidence::Own;
            // Backdate the sample, so that a decision sees its true age.
            let taken = Mono(now.mono.0.saturating_sub(report.age_ms.saturating_mul(1_000_000)));
            row.heard = Some(Now { mono: taken, ..now });
            if changed {
                self.blame_cache.invalidate();
            }
        }
    }

    /// Stores one chunk of an observer's unhealthy paths.
    pub fn observed(&mut self, observer: &NodeName, record: &PathsRecord) {
        let key = (observer.clone(), record.chunk);
        let before = if record.paths.is_empty() {
            self.observed.remove(&key)
        } else {
            self.observed.insert(key, record.paths.clone())
        };
        if before.iter().flatten().chain(&record.paths).any(|seen| seen.path.source == self.own.node) {
            self.fill_from_observers();
        }
        self.blame_cache.invalidate();
    }

    /// The generation of a peer that is alive.
    #[must_use]
    pub fn generation(&self, node: &NodeName) -> Option<Generation> {
        self.peers.get(node).map(|peer| peer.generation)
    }

    /// The rails and addresses of one of this node's paths.
    #[must_use]
    pub fn spec(&self, path: &PathId) -> Option<&PathSpec> {
        self.index.get(path).and_then(|&at| self.rows.get(at)).map(|row| &row.spec)
    }

    /// Predicts the transfer time of `bytes` on one of this node's paths, in milliseconds. The prediction includes the
    /// other bytes that the destination is receiving. If there is a `quote`, its count of inbound bytes already
    /// includes this transfer, so `bytes` is not added again.
    pub(super) fn predict(&self, path: &PathId, bytes: u64, quote: Option<&Quote>) -> Option<f64> {
        let row = self.index.get(path).and_then(|&at| self.rows.get(at))?;
        let all_bytes = match quote {
            Some(quote) => quote.inbound_bytes.max(bytes),
            None => {
                let load = self.peers.get(&path.destination).and_then(|peer| peer.load.as_ref());
                load.map_or(0, |load| load.record.inbound_bytes).saturating_add(bytes)
            }
        };
        Some(predicted_ms(&row.spec, &self.limits.limit(path, row.health), all_bytes))
    }

    /// Returns the size in bytes of the largest transfer that has failed on a path. Returns 0 if none has failed, or if
    /// large enough transfers have succeeded since.
    pub(super) fn failed_bytes(&self, path: &PathId) -> u64 {
        self.index.get(path).and_then(|&at| self.rows.get(at)).map_or(0, |row| row.health.failed_bytes)
    }

    /// Number of paths that were left out because the table was full.
    #[must_use]
    pub fn refused_paths(&self) -> u64 {
        self.refused_paths
    }

    /// Returns the number of paths from this node.
    #[must_use]
    pub fn path_count(&self) -> usize {
        self.rows.len()
    }

    /// Every path from this node, in order of first appearance.
    pub fn paths(&self, now: Now) -> impl Iterator<Item = ViewedPath> {
        self.rows.iter().map(move |row| ViewedPath {
            spec: row.spec.clone(),
            target: row.target.clone(),
            health: self.limits.limit(&row.spec.id, row.health),
            evidence: row.evidence,
            age_ms: row.heard.map(|heard| now.mono.ms_since(heard.mono)),
        })
    }

    /// Every host's newest headroom, with its age in milliseconds.
    pub fn loads(&self, now: Now) -> impl Iterator<Item = (&NodeName, &LoadRecord, u64)> {
        self.peers.iter().filter_map(move |(node, peer)| {
            peer.load.as_ref().map(|load| (node, &load.record, now.mono.ms_since(load.heard.mono)))
        })
    }

    /// Returns one score for each live sender: the worst GFS among its paths to `node`, or 0 if it reports none of
    /// those paths as unhealthy.
    #[must_use]
    pub fn observers_of(&self, node: &NodeName) -> Vec<f64> {
        self.scores_from(node, |_| true)
    }

    /// As [`observers_of`](Self::observers_of), for the senders that `counts` accepts.
    pub fn scores_from(&self, node: &NodeName, counts: impl Fn(&NodeName) -> bool) -> Vec<f64> {
        let senders = self.peers.values().filter(|peer| peer.record.sends() && counts(&peer.record.node));
        senders.map(|peer| self.worst_gfs(&peer.record.node, node)).collect()
    }

    /// The worst GFS that `observer` reports for a path to `node`, or 0.
    fn worst_gfs(&self, observer: &NodeName, node: &NodeName) -> f64 {
        let chunks = self.observed.range((observer.clone(), 0)..=(observer.clone(), u16::MAX));
        let mut lists = Vec::from_iter(chunks.map(|(_, paths)| paths));
        if *observer == self.own.node {
            lists.extend(self.faults.values());
        }
        let reports = lists.into_iter().flatten().filter(|seen| seen.path.destination == *node);
        reports.map(|seen| seen.health.gfs).fold(0.0, f64::max)
    }

    /// Returns the senders that are blamed for a degraded path.
    #[must_use]
    pub fn blamed_sources(&self) -> Vec<NodeName> {
        let (sources, destinations) = self.witnesses;
        self.blame_data().0.blamed_sources(sources, destinations)
    }

    /// Returns the component to blame for a path's state, if that can be determined.
    #[must_use]
    pub fn blame(&self, path: &PathId, state: PathState) -> Option<Blame> {
        let (degraded_pairs, narrow) = self.blame_data();
        let (sources, destinations) = self.witnesses;
        self.limits.blame(path, state).or_else(|| narrow.blame(path, self.own.rails.len(), destinations)).or_else(
            || {
                state
                    .is_degraded()
                    .then(|| degraded_pairs.blame(&path.source, &path.destination, sources, destinations))?
            },
        )
    }

    fn blame_data(&self) -> &(DegradedPairs, Narrow) {
        self.blame_cache.get_or_compute(|| {
            let own = self.rows.iter().filter(|row| row.evidence == Evidence::Own && row.health.state.is_degraded());
            let others = measured(self.reports(), &self.own.node).filter(|seen| seen.health.state.is_degraded());
            own.map(|row| (&row.spec.id, &row.health)).chain(others.map(|seen| (&seen.path, &seen.health)))
        })
    }

    fn peers_changed(&mut self) {
        let this_sends = !self.own.rails.is_empty() && !self.peers.contains_key(&self.own.node);
        let sources = self.peers.values().filter(|peer| peer.record.sends()).count() + usize::from(this_sends);
        let destinations = self.peers.values().filter(|peer| peer.record.has_role(Role::Decode)).count();
        self.witnesses = (sources, destinations);
        self.medians_are_stale = true;
        self.blame_cache.invalidate();
    }

    /// Recomputes each pool's median token time if anything has changed.
    pub(super) fn refresh_medians(&mut self) {
        if std::mem::take(&mut self.medians_are_stale) {
            self.token_medians = self.medians();
        }
    }

    /// This host's time per token divided by the median of its pool.
    pub(super) fn own_token_time_ratio(&self) -> Option<f64> {
        let own = self.peers.get(&self.own.node)?;
        let median = self.medians().remove(own.record.pool.as_ref()?).filter(|median| *median > 0.0)?;
        Some(own.load.as_ref()?.record.token_time_ms? / median)
    }

    fn medians(&self) -> BTreeMap<PoolName, f64> {
        let mut times: BTreeMap<&PoolName, Vec<f64>> = BTreeMap::new();
        for peer in self.peers.values() {
            if let (Some(pool), Some(load)) = (&peer.record.pool, &peer.load)
                && let Some(token_time_ms) = load.record.token_time_ms
            {
                times.entry(pool).or_default().push(token_time_ms);
            }
        }
        let median = |(pool, mut times): (&PoolName, Vec<f64>)| {
            if times.len() < MEDIAN_HOSTS {
                return None;
            }
            times.sort_by(f64::total_cmp);
            // With two hosts, use the faster one's time as the median; otherwise the slower could never count as slow.
            let middle = if times.len() == 2 { 0 } else { times.len() / 2 };
            let median = *times.get(middle)?;
            Some((pool.clone(), median))
        };
        times.into_iter().filter_map(median).collect()
    }

    /// Adds the paths to a decode host, and forgets those that its new record no longer has.
    fn pair(&mut self, record: &NodeRecord) {
        let specs = if record.has_role(Role::Decode) {
            paths_between(&self.own.node, &self.own.rails, record)
        } else {
            Vec::new()
        };
        let keep = |row: &Row| row.spec.id.destination != record.node || specs.iter().any(|s| s.id == row.spec.id);
        if !self.rows.iter().all(keep) {
            self.rows.retain(keep);
            self.reindex();
        }
        for spec in specs {
            let Some(target) = target(&spec, record) else { continue };
            if let Some(row) = self.index.get(&spec.id).and_then(|&at| self.rows.get_mut(at)) {
                row.spec = spec;
                row.target = target;
            } else if self.rows.len() < self.max_paths {
                self.index.insert(spec.id.clone(), self.rows.len());
                self.rows.push(Row {
                    spec,
                    target,
                    health: PathHealth::UNKNOWN,
                    evidence: Evidence::None,
                    heard: None,
                });
            } else {
                self.refused_paths += 1;
            }
        }
        self.fill_from_observers();
    }

    fn drop_rows(&mut self, node: &NodeName) {
        self.rows.retain(|row| row.spec.id.destination != *node);
        self.reindex();
    }

    fn reindex(&mut self) {
        self.index = self.rows.iter().enumerate().map(|(at, row)| (row.spec.id.clone(), at)).collect();
    }

    /// Uses other observers' reports for paths on which this node has no samples.
    fn fill_from_observers(&mut self) {
        self.limits = Limits::of(self.reports(), &self.own.node, &self.own.node);
        let reports = reports::all(&self.observed, &self.faults, &self.own.node);
        let observed = worst(measured(reports, &self.own.node), &self.own.node);
        for row in self.rows.iter_mut().filter(|row| row.evidence != Evidence::Own) {
            (row.health, row.evidence) = match observed.get(&row.spec.id) {
                Some(health) => (*health, Evidence::Observed),
                None => (PathHealth::UNKNOWN, Evidence::None),
            };
        }
    }
}

/// Returns the worst report on each path from `source`; the last one wins a tie.
fn worst<'a>(reports: impl Iterator<Item = &'a ObservedPath>, source: &NodeName) -> BTreeMap<&'a PathId, PathHealth> {
    let mut worst = BTreeMap::new();
    for seen in reports.filter(|seen| seen.path.source == *source) {
        let known: &mut PathHealth = worst.entry(&seen.path).or_insert(seen.health);
        if seen.health.gfs.total_cmp(&known.gfs).is_ge() {
            *known = seen.health;
        }
    }
    worst
}

/// Predicts the transfer time of `bytes` in milliseconds: p99 latency plus the time at the path's remaining bandwidth.
fn predicted_ms(spec: &PathSpec, health: &PathHealth, bytes: u64) -> f64 {
    let left = health.bandwidth_ratio.unwrap_or(1.0).clamp(MIN_BANDWIDTH_LEFT, 1.0);
    health.p99_latency_ms + bytes as f64 * 8.0 / (spec.bandwidth_gbps * left * 1e6)
}

/// Returns the path's target, or `None` if its host has no pool.
fn target(spec: &PathSpec, record: &NodeRecord) -> Option<Arc<Target>> {
    Some(Arc::new(Target { pool: record.pool.clone()?, node: Some(record.node.clone()), path: Some(spec.id.clone()) }))
}
