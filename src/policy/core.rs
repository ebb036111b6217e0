//! The policy core itself: one turn after the other, each input sent where it belongs.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Costs;
use super::messages::{Input, Output};
use super::overrides::{MAX_OVERRIDE_TTL_MS, Overrides};
use super::routes::{Question, Routes};
use super::rules::Rules;
use super::view::{Own, View};
use crate::core::{Core, Mono, Now};
use crate::health::Thresholds;
use crate::model::{Generation, Lease, Mover, PathId, Profile, RequestId, Workload};

/// The policy's part of the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// Which rules decide.
    pub profile: Profile,
    /// Their numbers.
    pub thresholds: Thresholds,
    /// The classes, by unique name.
    pub workloads: Vec<Arc<Workload>>,
    /// The fingerprint of the whole configuration; goes into every record.
    pub config_hash: Arc<str>,
    /// Who moves the bytes.
    pub mover: Mover,
    /// The largest request, in bytes (the arena's size where Seam moves the bytes).
    pub max_kv_bytes: u64,
    /// How long a lease may wait for its bytes, in milliseconds.
    pub lease_ttl_ms: u64,
    /// How long a decode host may take to answer an ask, in milliseconds.
    pub lease_timeout_ms: u64,
    /// Decode hosts asked for one decision at most, those asked at once included.
    pub lease_rounds: u32,
    /// How long a transfer may take, all attempts together, where the request does not say, in
    /// milliseconds.
    pub transfer_budget_ms: u64,
    /// Attempts of one transfer at most.
    pub transfer_attempts: u32,
    /// The share of a pool that may be excluded, in [0, 1].
    pub max_excluded_fraction: f64,
    /// Requests remembered at most; of those that hold nothing, the oldest are forgotten first.
    pub max_requests: usize,
    /// How long a finished request is remembered at most, in milliseconds.
    pub request_ttl_ms: u64,
    /// Paths kept at most.
    pub max_paths: usize,
}

/// The policy core: see the [module documentation](super).
///
/// It is its own snapshot. What serde skips follows from the rest: [`restore`](Core::restore) makes it anew.
/// All else stands in journals by its name, for ever: a new field is `#[serde(default)]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// This life.
    pub(super) generation: Generation,
    /// What this node is to its peers.
    pub(super) own: Own,
    /// The settings that hold.
    pub(super) settings: Settings,
    /// Counts the inputs.
    pub(super) turn: u64,
    /// The number of the last decision.
    pub(super) decided: u64,
    /// Paths, their health, and hosts.
    pub(super) view: View,
    /// Requests, and the leases that they hold.
    pub(super) routes: Routes,
    /// Operators' words.
    pub(super) overrides: Overrides,
}

impl Core for Policy {
    type Input = Input;
    type Output = Output;
    type Snapshot = Self;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        self.step_with_costs(now, input, Costs::default(), out);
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
    /// Takes one input. Only [`Input::Route`] and [`Input::Serve`] use `costs`.
    pub(crate) fn step_with_costs(&mut self, now: Now, input: Input, costs: Costs, out: &mut Vec<Output>) {
        self.turn += 1;
        self.fire(now, out);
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
            Input::Report(report) => self.view.report(now, &report),
            Input::Route { key, request_id, request, traceparent } => {
                self.route(now, key, request_id, Question { request, traceparent, costs, in_any_case: false }, out);
            }
            Input::Serve { key, request_id, request, traceparent } => {
                self.route(now, key, request_id, Question { request, traceparent, costs, in_any_case: true }, out);
            }
            Input::LeaseAnswer { ask, reply } => self.lease_answered(now, ask, reply, out),
            Input::TransferStart { key, lease, bytes } => self.transfer_start(now, key, &lease, bytes, out),
            Input::TransferWaited { lease, ms } => self.transfer_waited(now, &lease, ms, out),
            Input::TransferFailed { key, lease, detail } => self.transfer_failed(now, key, &lease, &detail, out),
            Input::TransferEnded { lease, delivered } => self.transfer_ended(now, &lease, delivered, out),
            Input::Release { key, lease } => {
                let changed = self.release(now, &lease, out);
                out.push(Output::Done { key, changed });
            }
            Input::Unheard { lease } => self.unheard(now, &lease, out),
            Input::Renewed { lease, ttl_ms } => self.renewed(now, &lease, ttl_ms),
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

    /// The policy of one life of one node.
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

    /// Whether the tokens of this host's own engine take so long that others of its pool are taken before it.
    #[must_use]
    pub fn own_engine_is_slow(&self) -> bool {
        self.own_slowness().is_some()
    }

    /// How many times its pool's time they take then.
    #[must_use]
    pub fn own_slowness(&self) -> Option<f64> {
        let live = Rules::of(self.settings.profile, &self.settings.thresholds).live?;
        self.view.own_token_time_ratio().filter(|ratio| live.slowness(Some(*ratio)) > 0.0)
    }

    /// Why nobody can vouch for a path, if so: it is unproven or stale.
    #[must_use]
    pub fn doubt(&self, path: &super::view::ViewedPath) -> Option<crate::model::Reason> {
        let live = Rules::of(self.settings.profile, &self.settings.thresholds).live?;
        live.doubt(path.evidence, path.age_ms, path.health.sample_count).map(|verdict| verdict.code)
    }

    /// The settings that hold.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Forgets every request, with what it holds and waits for; what is known of paths and hosts
    /// stays. For whoever asks a recorded state what it would have chosen.
    pub fn forget_requests(&mut self) {
        self.routes = Routes::default();
        self.view.forget_asks();
    }

    /// The operator's words that hold.
    #[must_use]
    pub fn overrides(&self) -> &Overrides {
        &self.overrides
    }

    /// What is known of paths and hosts.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The paths on which this node asks for leases or holds some, and how many.
    pub fn paths_in_use(&self) -> impl Iterator<Item = (&PathId, u32)> {
        self.routes.requests.in_use()
    }

    /// How many leases it holds, or has been offered; without a look at each.
    #[must_use]
    pub fn leases_held(&self) -> usize {
        self.routes.requests.leases()
    }

    /// Leases that this node holds and has not used up, with their requests.
    pub fn leases(&self) -> impl Iterator<Item = (&RequestId, &Lease, Mono)> {
        self.routes.leases()
    }
}
