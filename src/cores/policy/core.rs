//! The policy core's state and its `step` function, which dispatches each input to its handler.

use std::sync::Arc;

use seam_types::api::Doubt;
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{Generation, Lease, Mover, PathId, Profile, Reason, RequestId, Workload};
use serde::{Deserialize, Serialize};

use super::messages::{Input, Output};
use super::overrides::{MAX_OVERRIDE_TTL_MS, Overrides};
use super::routes::{RouteCall, Routes};
use super::rules::Rules;
use super::view::{Own, PathFault, View};
use crate::health::Thresholds;

/// The policy's part of the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// The rule set.
    pub profile: Profile,
    /// The thresholds that the rules use.
    pub thresholds: Thresholds,
    /// The classes, by unique name.
    pub workloads: Vec<Arc<Workload>>,
    /// The fingerprint of the whole configuration; goes into every record.
    pub config_hash: Arc<str>,
    /// Whether Seam or the engines move the KV bytes.
    pub mover: Mover,
    /// The largest request, in bytes (the arena's size where Seam moves the bytes).
    pub max_kv_bytes: u64,
    /// How long a lease may wait for its bytes, in milliseconds.
    pub lease_ttl_ms: u64,
    /// Timeout of a lease request, in milliseconds.
    pub lease_timeout_ms: u64,
    /// Maximum number of decode hosts asked per decision, including those asked concurrently.
    pub lease_rounds: u32,
    /// Default time limit for all attempts of a transfer together, in milliseconds.
    pub transfer_budget_ms: u64,
    /// Maximum number of attempts per transfer.
    pub transfer_attempts: u32,
    /// The share of a pool that may be excluded, in [0, 1].
    pub max_excluded_fraction: f64,
    /// Maximum number of requests tracked. The oldest closed ones are evicted first.
    pub max_requests: usize,
    /// Maximum time for which a closed request is kept, in milliseconds.
    pub request_ttl_ms: u64,
    /// Maximum number of paths tracked.
    pub max_paths: usize,
}

/// The policy core: see the [module documentation](super).
///
/// The struct is its own snapshot. Fields that serde skips are derived, and [`restore`](Core::restore) rebuilds them.
/// All others are journaled by name: never rename one, and mark a new one `#[serde(default)]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// This incarnation.
    pub(super) generation: Generation,
    /// This node's identity and rails.
    pub(super) own: Own,
    /// The settings in effect.
    pub(super) settings: Settings,
    /// Number of inputs processed.
    pub(super) turn: u64,
    /// The number of the last decision.
    pub(super) decided: u64,
    /// Paths, their health, and hosts.
    pub(super) view: View,
    /// Requests, and the leases that they hold.
    pub(super) routes: Routes,
    /// Operator overrides.
    pub(super) overrides: Overrides,
}

impl Core for Policy {
    type Input = Input;
    type Output = Output;
    type Snapshot = Self;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        self.turn += 1;
        self.fire_deadlines(now, out);
        out.extend(self.overrides.expire(now.mono).into_iter().map(Output::OverrideEnded));
        match input {
            Input::Peer { generation, record } => {
                if self.view.generation(&record.node).is_some_and(|known| known < generation) {
                    self.void_leases(now, &record.node, generation.saturating_sub(1), out);
                }
                self.view.peer(generation, &record);
            }
            Input::PeerGone { node, generation } => {
                if self.view.peer_gone(&node, generation) {
                    self.void_leases(now, &node, generation, out);
                }
            }
            Input::Load { node, generation, record } => self.view.load(now, &node, generation, record),
            Input::Host { node, generation, record } => self.view.host(&node, generation, record),
            Input::Paths { observer, record } => self.view.observed(&observer, &record),
            Input::Faults { fault, paths } => self.view.set_faults(fault, paths),
            Input::Report(report) => self.view.report(now, &report),
            Input::Route { key, request_id, request, traceparent, forecast } => {
                self.route(
                    now,
                    key,
                    request_id,
                    RouteCall { request, traceparent, forecast, force_least_bad: false },
                    out,
                );
            }
            Input::Serve { key, request_id, request, traceparent, forecast } => {
                self.route(
                    now,
                    key,
                    request_id,
                    RouteCall { request, traceparent, forecast, force_least_bad: true },
                    out,
                );
            }
            Input::LeaseAnswer { ask, reply } => self.on_lease_response(now, ask, reply, out),
            Input::TransferStart { key, lease, bytes } => self.transfer_start(now, key, &lease, bytes, out),
            Input::TransferWaited { lease, ms } => self.transfer_waited(now, &lease, ms, out),
            Input::TransferFailed { key, lease, detail } => self.transfer_failed(now, key, &lease, &detail, out),
            Input::TransferEnded { lease, delivered } => self.transfer_ended(now, &lease, delivered, out),
            Input::Release { key, lease } => {
                let changed = self.release(now, &lease, out);
                out.push(Output::Done { key, changed });
            }
            Input::Unheard { lease } => self.release_undelivered(now, &lease, out),
            Input::Renewed { lease, ttl_ms } => self.on_renewed(now, &lease, ttl_ms),
            Input::Cancel { key, request_id } => {
                let changed = self.cancel(now, &request_id, out);
                out.push(Output::Done { key, changed });
            }
            Input::Override { key, said, ttl_ms } => {
                let until = now.mono.plus_ms(ttl_ms.min(MAX_OVERRIDE_TTL_MS));
                let changed = self.overrides.set(said, until);
                out.push(Output::Done { key, changed });
            }
            Input::Withdraw { key, target } => {
                let changed = self.overrides.withdraw(&target);
                out.push(Output::Done { key, changed });
            }
            Input::Configure(settings) => self.settings = *settings,
            Input::Tick => {}
        }
    }

    fn deadline(&self) -> Option<Mono> {
        [self.routes.deadline(), self.overrides.deadline()].into_iter().flatten().min()
    }

    fn snapshot(&self) -> Self {
        self.clone()
    }

    fn restore(snapshot: Self) -> Self {
        let Routes { requests, next_ask } = snapshot.routes;
        let routes = Routes { requests: requests.restored(), next_ask };
        Self { view: snapshot.view.restored(), routes, ..snapshot }
    }
}

impl Policy {
    /// Creates the policy core for one incarnation of a node.
    #[must_use]
    pub fn new(generation: Generation, own: Own, settings: Settings) -> Self {
        let view = View::new(own.clone(), settings.max_paths);
        Self {
            generation,
            own,
            settings,
            turn: 0,
            decided: 0,
            view,
            routes: Routes::default(),
            overrides: Overrides::default(),
        }
    }

    /// The share of a pool that may be excluded, in [0, 1]: all of it in the reference profile.
    #[must_use]
    pub fn max_excluded_fraction(&self) -> f64 {
        match self.settings.profile {
            Profile::Reference => 1.0,
            Profile::Mesh => self.settings.max_excluded_fraction,
        }
    }

    /// Whether this host's engine is so slow per token that the rest of its pool is preferred.
    #[must_use]
    pub fn own_engine_is_slow(&self) -> bool {
        self.own_slowness().is_some()
    }

    /// Returns this host's time per token relative to its pool's median, if its engine counts as slow.
    #[must_use]
    pub fn own_slowness(&self) -> Option<f64> {
        let live = Rules::of(self.settings.profile, &self.settings.thresholds).live?;
        self.view.own_token_time_ratio().filter(|ratio| live.slowness(Some(*ratio)) > 0.0)
    }

    /// Returns whether a path is unproven or stale.
    #[must_use]
    pub fn doubt(&self, path: &super::view::ViewedPath) -> Option<Doubt> {
        let live = Rules::of(self.settings.profile, &self.settings.thresholds).live?;
        let verdict = live.doubt(path.evidence, path.age_ms, path.health.sample_count)?;
        Some(if verdict.code == Reason::RejectedStale { Doubt::Stale } else { Doubt::Unproven })
    }

    /// The settings in effect.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Drops all requests with their leases and pending lease requests, but keeps the view. Used for what-if queries on
    /// a recorded state.
    pub fn forget_requests(&mut self) {
        self.routes = Routes::default();
        self.view.reset_pending_requests();
    }

    /// Refiles the chunks of path reports that are stored under this node's own name as the faults that `fault_of`
    /// gives for their numbers. Call it on a snapshot, before [`restore`](Core::restore).
    pub fn refile_own_chunks(&mut self, fault_of: fn(u16) -> Option<PathFault>) {
        self.view.refile_own_chunks(fault_of);
    }

    /// The overrides in effect.
    #[must_use]
    pub fn overrides(&self) -> &Overrides {
        &self.overrides
    }

    /// The current view of paths and hosts.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the paths on which this node has or is requesting leases, with a count for each.
    pub fn paths_in_use(&self) -> impl Iterator<Item = (&PathId, u32)> {
        self.routes.requests.in_use()
    }

    /// Counts the leases held or offered, without iterating over requests.
    #[must_use]
    pub fn leases_held(&self) -> usize {
        self.routes.requests.leases()
    }

    /// The leases of this node's open requests, each with its request id and deadline.
    pub fn leases(&self) -> impl Iterator<Item = (&RequestId, &Lease, Mono)> {
        self.routes.leases()
    }
}
