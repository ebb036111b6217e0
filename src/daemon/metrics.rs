//! The agent's Prometheus metrics. Each agent has its own [`Metrics`] and recorder, because the demo runs many agents
//! in one process.
//!
//! Every metric is declared once, in `DEFINITIONS`. Handles on the request path are cached by enum, so that recording
//! needs no name lookup or allocation. Transient series (paths, pools) are stored as values and rendered at scrape
//! time, so that a removed path leaves no stale series.

mod definitions;
mod family;
mod gateway;
mod gauges;
mod lock;
mod models;
mod registry;
mod text;
mod totals;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use metrics::{Counter, Histogram, Label};
use seam_cores::health::Discard;
use seam_cores::policy::record::DecisionRecord;
use seam_router::PairView;
use seam_types::model::{
    BackendKind, LeaseRefusal, NodeName, Outcome, PathHealth, PathId, PathState, PoolName, RailName, Reason,
    WorkloadName,
};

use family::{Durations, Family, Grid};
use gauges::Gauges;
use models::Models;
use registry::Registry;
use totals::Totals;
use usage::Usage;

pub(crate) use definitions::DEFINITIONS;
pub use definitions::{Definition, Kind};
pub use family::{Direction, MoveResult, ProbeResult};
pub use gauges::PathSeries;
pub(crate) use lock::LockTimes;
pub(crate) use totals::JOURNAL_QUEUE;
pub(crate) use usage::{RequestTokens, Tokens};

/// Maximum number of classes with their own series; further ones count as `other`.
const MAX_WORKLOADS: usize = 300;

/// Maximum number of series of a counter labelled by strings, such as queues or gossip kinds.
const MAX_LABEL_VALUES: usize = 64;

/// The metrics of one agent.
pub struct Metrics {
    registry: Arc<Registry>,
    gauges: Gauges,
    totals: Totals,
    workloads: RwLock<BTreeMap<WorkloadName, Arc<WorkloadMetrics>>>,
    other: Arc<WorkloadMetrics>,
    models: Models,
    usage: Usage,
    pub(crate) router_lock: Arc<LockTimes>,
    transitions: Grid<PathState, PathState>,
    decision_seconds: Histogram,
    route_seconds: Histogram,
    lease_requests: Family<Option<LeaseRefusal>>,
    transfers: Grid<BackendKind, MoveResult>,
    transfer_bytes: Grid<BackendKind, Direction>,
    transfer_seconds: Durations,
    probes: Grid<BackendKind, ProbeResult>,
    probe_seconds: Durations,
    bulk_probe_bytes: Family<BackendKind>,
    discarded: Family<Discard>,
    gossip_bytes: RwLock<BTreeMap<(Direction, &'static str), Counter>>,
    dropped: RwLock<BTreeMap<&'static str, Counter>>,
    mesh_refused: RwLock<BTreeMap<&'static str, Counter>>,
    reloads: RwLock<BTreeMap<&'static str, Counter>>,
    omitted: Counter,
    journal_bytes: Counter,
    journal_gaps: Counter,
}

/// The counters of one class.
pub struct WorkloadMetrics {
    decisions: Family<Outcome>,
    rejections: Family<Reason>,
    requests: gateway::Requests,
}

impl WorkloadMetrics {
    fn new(registry: &Arc<Registry>, name: &str) -> Arc<Self> {
        let label = Label::new("workload", name.to_owned());
        Arc::new(Self {
            decisions: Family::new(registry, "seam_decisions_total", vec![label.clone()], "outcome"),
            rejections: Family::new(registry, "seam_candidate_rejections_total", vec![label.clone()], "code"),
            requests: gateway::Requests::new(label),
        })
    }

    /// Counts a decision for this class.
    pub fn decided(&self, outcome: Outcome) {
        self.decisions.counter(outcome).increment(1);
    }

    /// Counts a rejected candidate for this class.
    pub fn rejected(&self, code: Reason) {
        self.rejections.counter(code).increment(1);
    }
}

impl Metrics {
    /// Creates the metrics, with per-path series for at most `max_paths` paths.
    #[must_use]
    pub fn new(profile: &str, max_paths: usize) -> Self {
        let registry = Arc::new(Registry::new());
        let counter = |name| registry.counter(name, Vec::new());
        let histogram = |name| registry.histogram(name, Vec::new());
        Self {
            gauges: Gauges::new(profile, max_paths),
            totals: Totals::default(),
            workloads: RwLock::default(),
            other: WorkloadMetrics::new(&registry, "other"),
            models: Models::default(),
            usage: Usage::default(),
            router_lock: Arc::default(),
            transitions: Grid::new(&registry, "seam_state_transitions_total", "from", "to"),
            decision_seconds: histogram("seam_decision_seconds"),
            route_seconds: histogram("seam_route_seconds"),
            lease_requests: Family::new(&registry, "seam_lease_requests_total", Vec::new(), "result"),
            transfers: Grid::new(&registry, "seam_transfers_total", "backend", "result"),
            transfer_bytes: Grid::new(&registry, "seam_transfer_bytes_total", "backend", "direction"),
            transfer_seconds: Durations::new(&registry, "seam_transfer_seconds"),
            probes: Grid::new(&registry, "seam_probes_total", "backend", "result"),
            probe_seconds: Durations::new(&registry, "seam_probe_seconds"),
            bulk_probe_bytes: Family::new(&registry, "seam_bulk_probe_bytes_total", Vec::new(), "backend"),
            discarded: Family::new(&registry, "seam_samples_discarded_total", Vec::new(), "reason"),
            gossip_bytes: RwLock::default(),
            dropped: RwLock::default(),
            mesh_refused: RwLock::default(),
            reloads: RwLock::default(),
            omitted: counter("seam_path_series_omitted_total"),
            journal_bytes: counter("seam_journal_bytes_total"),
            journal_gaps: counter("seam_journal_gaps_total"),
            registry,
        }
    }

    /// The counters of one class. Cache the result on hot paths.
    #[must_use]
    pub fn workload(&self, name: &WorkloadName) -> Arc<WorkloadMetrics> {
        if let Some(found) = self.workloads.read().unwrap_or_else(PoisonError::into_inner).get(name) {
            return Arc::clone(found);
        }
        let mut workloads = self.workloads.write().unwrap_or_else(PoisonError::into_inner);
        if workloads.len() >= MAX_WORKLOADS && !workloads.contains_key(name) {
            return Arc::clone(&self.other);
        }
        Arc::clone(workloads.entry(name.clone()).or_insert_with(|| WorkloadMetrics::new(&self.registry, name.as_str())))
    }

    /// Counts a decision of an agent or of a gateway, and the candidates that it has rejected.
    pub(crate) fn count_decision(&self, record: &DecisionRecord) {
        let workload = self.workload(&record.workload.name);
        workload.decided(record.outcome);
        for candidate in record.candidates.iter().filter(|candidate| !candidate.admissible) {
            workload.rejected(candidate.code);
        }
    }

    /// Counts a path state transition.
    pub fn transition(&self, from: PathState, to: PathState) {
        self.transitions.counter(from, to).increment(1);
    }

    /// Records the policy's time for one decision.
    pub(crate) fn decision_took(&self, elapsed: Duration) {
        self.decision_seconds.record(elapsed.as_secs_f64());
    }

    /// Records the duration of a route request, including its lease.
    pub(crate) fn route_took(&self, elapsed: Duration) {
        self.totals.routed(elapsed);
        self.route_seconds.record(elapsed.as_secs_f64());
    }

    /// Counts a lease request; `None` means that it was granted.
    pub(crate) fn lease_requested(&self, refusal: Option<LeaseRefusal>) {
        self.lease_requests.counter(refusal).increment(1);
    }

    /// Records the result and duration of a transfer attempt.
    pub(crate) fn transfer_ended(&self, backend: BackendKind, result: MoveResult, elapsed: Duration) {
        self.transfers.counter(backend, result).increment(1);
        self.transfer_seconds.record(backend, elapsed);
    }

    /// Counts transfer bytes sent or received.
    pub fn moved(&self, backend: BackendKind, direction: Direction, bytes: u64) {
        self.transfer_bytes.counter(backend, direction).increment(bytes);
    }

    /// Records a probe; `elapsed` is set if it got a response.
    pub fn probed(&self, backend: BackendKind, result: ProbeResult, elapsed: Option<Duration>) {
        self.probes.counter(backend, result).increment(1);
        if let Some(elapsed) = elapsed {
            self.probe_seconds.record(backend, elapsed);
        }
    }

    /// Counts the bytes of a bulk probe.
    pub(crate) fn bulk_probed(&self, backend: BackendKind, bytes: u64) {
        self.bulk_probe_bytes.counter(backend).increment(bytes);
    }

    /// Counts a discarded sample.
    pub fn discarded(&self, reason: Discard) {
        self.discarded.counter(reason).increment(1);
    }

    /// Counts gossip bytes; `kind` is the mesh's traffic kind.
    pub fn gossip(&self, direction: Direction, kind: &'static str, bytes: u64) {
        let labels = || vec![Label::new("direction", direction.as_str()), Label::new("kind", kind)];
        self.labelled_counter(&self.gossip_bytes, (direction, kind), "seam_gossip_bytes_total", labels)
            .increment(bytes);
    }

    /// Counts one item dropped by a bounded queue or buffer.
    pub fn dropped(&self, queue: &'static str) {
        self.dropped_many(queue, 1);
    }

    /// Counts `count` items dropped by a bounded queue or buffer.
    pub fn dropped_many(&self, queue: &'static str, count: u64) {
        self.totals.dropped(queue, count);
        let labels = || vec![Label::new("queue", queue)];
        self.labelled_counter(&self.dropped, queue, "seam_queue_dropped_total", labels).increment(count);
    }

    /// Counts a config reload by its result.
    pub fn reloaded(&self, result: &'static str) {
        let labels = || vec![Label::new("result", result)];
        self.labelled_counter(&self.reloads, result, "seam_config_reloads_total", labels).increment(1);
    }

    /// Counts bytes and gaps written to the journal.
    pub(crate) fn journal_written(&self, bytes: u64, gaps: u64) {
        self.journal_bytes.increment(bytes);
        self.journal_gaps.increment(gaps);
    }

    /// Publishes the current profile and configuration hash.
    pub fn configured(&self, profile: &str, config_hash: &str) {
        self.gauges.configured(profile);
        self.clear("seam_config_info");
        self.set("seam_config_info", &[config_hash], 1.0);
    }

    /// Counts `count` messages or connections that the mesh rejected for `reason`.
    pub(crate) fn disbelieved(&self, reason: &'static str, count: u64) {
        let labels = || vec![Label::new("reason", reason)];
        self.labelled_counter(&self.mesh_refused, reason, "seam_mesh_refused_total", labels).increment(count);
    }

    /// Counts `count` requests or connections that a rail rejected or aborted for `reason`. Cardinality is bounded by
    /// the configured rails times their backends' reasons.
    pub(crate) fn rail_refused(&self, rail: &RailName, reason: &'static str, count: u64) {
        let labels = vec![Label::new("rail", rail.as_str().to_owned()), Label::new("reason", reason)];
        self.registry.counter("seam_rail_refused_total", labels).increment(count);
    }

    /// Counts errors reported by a rail's device.
    pub(crate) fn rail_device_errors(&self, rail: &RailName, counter: &'static str, count: u64) {
        let labels = vec![Label::new("rail", rail.as_str().to_owned()), Label::new("counter", counter)];
        self.registry.counter("seam_rail_device_errors_total", labels).increment(count);
    }

    /// Updates the series of one path. Beyond `max_paths` paths, counts the update as omitted instead.
    pub fn path(&self, path: &PathId, pool: Option<&PoolName>, series: PathSeries) {
        if !self.gauges.path(path, pool, series) {
            self.omitted.increment(1);
        }
    }

    /// Sets the best health that each of these paths may export. `limits` holds the health observed in the engines' own
    /// transfers. A path's series then report the worse of that value and the path's own measurements.
    pub fn limit_paths(&self, limits: BTreeMap<PathId, PathHealth>) {
        self.gauges.limit_paths(limits);
    }

    /// Sets the drained hosts and engines. Their paths still export measurements, but no `seam_path_severity`.
    pub(crate) fn set_drained(&self, names: BTreeSet<NodeName>) {
        self.gauges.set_drained(names);
    }

    /// Replaces the series of the engine pairs (one prefill and one decode engine each). `pairs` lists the pairs for
    /// which no agent exports series.
    pub fn pairs(&self, pairs: Vec<PairView>) {
        self.omitted.increment(self.gauges.pairs(pairs) as u64);
    }

    /// Removes the series of a path.
    pub(crate) fn path_gone(&self, path: &PathId) {
        self.gauges.path_gone(path);
    }

    /// Sets a gauge; `labels` are the label values in the order of its definition. The series keeps its value until it
    /// is set again or [`Metrics::clear`]ed. An unknown gauge or a wrong number of labels is ignored and counted as
    /// `seam_queue_dropped_total{queue="metrics"}`.
    pub fn set(&self, name: &'static str, labels: &[&str], value: f64) {
        if !self.gauges.set(name, labels, value) {
            self.dropped("metrics");
        }
    }

    /// Replaces every series of a gauge at once, so that no scrape finds it missing.
    pub fn replace(&self, name: &'static str, series: impl IntoIterator<Item = (Vec<String>, f64)>) {
        let omitted = self.gauges.replace(name, series.into_iter().collect());
        if omitted > 0 {
            self.dropped_many("metrics", omitted as u64);
        }
    }

    /// Removes every series of a gauge. The caller then sets the series that still exist.
    pub fn clear(&self, name: &'static str) {
        self.gauges.clear(name);
    }

    /// Moves recorded durations into their buckets. Call it every few seconds, so that they do not accumulate between
    /// scrapes.
    pub(crate) fn run_upkeep(&self) {
        self.registry.handle.run_upkeep();
    }

    /// Renders all metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = self.registry.handle.render();
        self.models.render(&mut text);
        self.usage.render(&mut text);
        self.router_lock.render(&mut text);
        text.push_str(&self.gauges.render());
        text
    }

    fn labelled_counter<K: Ord + Copy>(
        &self,
        counters: &RwLock<BTreeMap<K, Counter>>,
        key: K,
        name: &'static str,
        labels: impl Fn() -> Vec<Label>,
    ) -> Counter {
        if let Some(counter) = counters.read().unwrap_or_else(PoisonError::into_inner).get(&key) {
            return counter.clone();
        }
        let mut counters = counters.write().unwrap_or_else(PoisonError::into_inner);
        if counters.len() >= MAX_LABEL_VALUES {
            return Counter::noop();
        }
        counters.entry(key).or_insert_with(|| self.registry.counter(name, labels())).clone()
    }
}

#[cfg(test)]
mod tests;
