//! The handle through which the gateway and the engine pollers step and read the routing core.

mod hash_key;
mod last_errors;
mod lock;
mod samples;

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use seam_config::Config;
use seam_journal::routing::RoutingEntry;
use seam_router::{
    CheckReport, Decision, Finding, Fleet, Input, Output, PeerUpdate, Router, SharedCheck, Step, StepResult,
};
use seam_types::core::{Core as _, Mono};
use seam_types::model::NodeName;
use tokio::sync::{broadcast, watch};

use super::journal::RoutingRecorder;
use crate::clock::Clock;
use crate::metrics::Metrics;
use hash_key::HashKey;
use last_errors::LastErrors;
use lock::{Held, Lock};
use samples::Samples;

/// The maximum number of output check results that can be queued for the next update to a peer gateway.
const MAX_SHARED: usize = 1_024;

/// The owner of the [`Router`].
///
/// The other cores are actors. This one is behind a mutex, because a step takes microseconds and each request needs
/// four steps, which as actor messages would each wait for another task. The clock is read under the lock, so that
/// steps are in time order.
pub struct RouterHandle {
    clock: Clock,
    state: Lock<State>,
    /// The key that is applied to all hashes within the router. It is set only if the router's steps are recorded.
    key: OnceLock<HashKey>,
    changed: watch::Sender<()>,
    polls_wanted_at: watch::Sender<Mono>,
    /// Broadcasts the results of this gateway's own output checks, so that they can be sent to its peers.
    pub checks: broadcast::Sender<SharedCheck>,
    samples: Samples,
    pub(crate) last_errors: LastErrors,
    /// Set once another gateway has sent its first update, which includes that gateway's output check verdicts.
    pub(crate) has_heard_peer: OnceLock<()>,
    /// A copy of the router's count of exclusions. A change in the count tells a running response to check whether its
    /// endpoints have been excluded. The copy is kept outside the lock, because it is read for every frame of every
    /// response.
    exclusions: AtomicU64,
}

struct State {
    router: Router,
    /// A reusable buffer.
    outputs: Vec<Output>,
    recorder: Option<RoutingRecorder>,
    /// For each queued request, the latest step that the router has chosen for it, and the name of the attempt that
    /// this step belongs to.
    waiters: HashMap<u64, watch::Sender<(String, Step)>>,
    /// Whether a thread is already waking queued requests. That thread continues until no more can be woken.
    is_handing_off: bool,
}

impl RouterHandle {
    pub fn new(clock: Clock, metrics: &Metrics) -> Self {
        let router = Router::new(getrandom::u64().unwrap_or_default());
        let state =
            State { router, outputs: Vec::new(), recorder: None, waiters: HashMap::new(), is_handing_off: false };
        Self {
            clock,
            state: Lock::new(state, metrics.router_lock.clone()),
            key: OnceLock::new(),
            changed: watch::Sender::default(),
            polls_wanted_at: watch::Sender::default(),
            checks: broadcast::Sender::new(MAX_SHARED),
            samples: Samples::default(),
            last_errors: LastErrors::default(),
            has_heard_peer: OnceLock::new(),
            exclusions: AtomicU64::new(0),
        }
    }

    /// Records all later steps. Call this before the first request or peer update, because hashes that reach the router
    /// earlier are not keyed.
    pub(crate) fn record_with(&self, recorder: RoutingRecorder) {
        self.key.get_or_init(HashKey::default);
        self.lock().recorder = Some(recorder);
    }

    fn lock(&self) -> Held<'_, State> {
        self.state.lock()
    }

    /// Steps the router and returns its output, of which there is at most one per input. If the step has freed
    /// capacity, also wakes queued requests to use it. If the output is [`Step::Wait`], the caller must then call
    /// [`next_step`](Self::next_step).
    pub fn step(&self, mut input: Input) -> Option<Output> {
        let copy = self.key.get().map(|key| {
            input.map_hashes(|hash| key.apply(hash));
            input.clone()
        });
        let mut state = self.lock();
        let output = self.apply(&mut state, input, copy);
        self.hand_off(state);
        output
    }

    /// Wakes queued requests until none can start.
    fn hand_off<'a>(&'a self, mut state: Held<'a, State>) {
        // Only one thread at a time wakes queued requests. A long queue may be released at once, and if every thread
        // helped with that, none would be left to relay responses.
        if !state.is_handing_off {
            let mut has_released = false;
            while state.router.next_waiter().is_some() {
                state.is_handing_off = true;
                // Let other threads take the lock only if the last wake removed a request from the queue. The reason is
                // that most steps make the router try all of the queue's lanes again. If another thread stepped the
                // router after every wake, a lane without capacity would be retried endlessly, and the lanes behind it
                // would starve.
                state = if has_released { self.state.give_way(state) } else { self.state.relock(state) };
                has_released = state.router.next_waiter().is_some_and(|request| self.wake(&mut state, request));
            }
            state.is_handing_off = false;
        }
    }

    /// Lets a queued request try to start. Returns whether it has stopped waiting.
    fn wake(&self, state: &mut State, request: u64) -> bool {
        let input = Input::Result(request, StepResult::Waited);
        let output = self.apply(state, input.clone(), self.key.get().map(|_| input));
        !matches!(output, Some(Output::Step { step: Step::Wait(_), .. }))
    }

    /// Steps the router with `input`. If the step is to be recorded, `copy` is a clone of that input.
    fn apply(&self, state: &mut State, input: Input, copy: Option<Input>) -> Option<Output> {
        let State { router, outputs, recorder, waiters, .. } = state;
        let now = self.clock.now();
        if let Some(recorder) = recorder {
            recorder.snapshot_if_due(router, now.mono);
        }
        if let Input::End(request) | Input::Cancel(request) = &input
            && !waiters.is_empty()
        {
            waiters.remove(request);
        }
        let has_waited = matches!(input, Input::Result(_, StepResult::Waited));
        router.step(now, input, outputs);
        if self.exclusions() != router.fleet().checks.exclusions {
            self.exclusions.store(router.fleet().checks.exclusions, Ordering::Relaxed);
        }
        let output = outputs.pop();
        if let Some((recorder, input)) = recorder.as_mut().zip(copy) {
            let decision = output.as_ref().and_then(Decision::of);
            recorder.record(RoutingEntry::Step { now, input, decision }, now.mono);
        }
        if let Some(Output::Step { request, attempt, step }) = &output
            && (has_waited || matches!(step, Step::Wait(_)))
        {
            let next = || (attempt.clone(), step.clone());
            let slot = waiters.entry(*request).or_insert_with(|| watch::Sender::new(next()));
            slot.send_if_modified(|known| std::mem::replace(known, next()).1 != *step);
            let wanted_at = router.fleet().polls_wanted_at;
            self.polls_wanted_at.send_if_modified(|at| std::mem::replace(at, wanted_at) != wanted_at);
        }
        output
    }

    /// Waits until the router has a new step for a queued request. Returns the step and the name of its attempt.
    pub(crate) async fn next_step(&self, request: u64) -> Option<(String, Step)> {
        let mut slot = self.lock().waiters.get(&request)?.subscribe();
        loop {
            let (attempt, step) = slot.borrow_and_update().clone();
            let Step::Wait(until) = step else {
                self.lock().waiters.remove(&request);
                return Some((attempt, step));
            };
            match tokio::time::timeout_at(self.clock.instant(until), slot.changed()).await {
                Ok(changed) => changed.ok()?,
                Err(_) => {
                    let mut state = self.lock();
                    if matches!(slot.has_changed(), Ok(false)) {
                        self.wake(&mut state, request);
                        self.hand_off(state);
                    }
                }
            }
        }
    }

    /// Resolves when a request that arrived after `since` has found no engine that is up.
    pub(crate) async fn poll_wanted_after(&self, since: Mono) {
        // Cannot fail: `self` owns the sender.
        let _ = self.polls_wanted_at.subscribe().wait_for(|at| *at > since).await;
    }

    /// A number that rises whenever the output check excludes something.
    pub fn exclusions(&self) -> u64 {
        self.exclusions.load(Ordering::Relaxed)
    }

    /// Records the result of an output check. `is_own` is true if this gateway ran the check, and false if a peer did.
    pub(crate) fn record_check(&self, (result, sample): SharedCheck, is_own: bool) {
        let is_known = || is_own || self.read(|fleet, _| fleet.checker().is_about_own_engines(&result));
        if let Some(sample) = &sample
            && is_known()
        {
            self.samples.add(&result.subject, sample);
        }
        self.step(Input::Checked { result: Box::new(result.clone()), is_own });
        if is_own {
            // Fails only if no other gateway listens.
            _ = self.checks.send((result, sample));
        }
    }

    /// The output check's current findings, each with a sample of the expected and the received text.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = self.read(|fleet, _| fleet.checker().findings().to_vec());
        self.samples.attach(&mut findings);
        findings
    }

    /// Builds the report of the output check, with the results that involve `engine`, or with all of them. A fleet has
    /// one for each pair of engines, so other threads get the lock after each engine's. The findings can therefore be
    /// newer than the results.
    pub(crate) fn check_report(&self, engine: Option<&NodeName>) -> CheckReport {
        let mut state = self.lock();
        let mut results = Vec::new();
        for id in state.router.fleet().checker().listed_engines() {
            results.push(state.router.fleet().checker().last_results(id, engine));
            state = self.state.give_way(state);
        }
        drop(state);
        let results = results.into_iter().flatten().collect();
        let mut report = self.read(|fleet, now| fleet.checker().check_report(now, engine, results));
        self.samples.attach(&mut report.findings);
        report
    }

    /// Adds the length and the ids of a request's response to the journal, if there is one.
    pub(crate) fn record_response(&self, request: u64, output_tokens: u64, ids: Vec<String>) {
        self.record(|| RoutingEntry::Response { request, output_tokens, ids });
    }

    /// Adds an entry that is not a step to the journal, if there is one.
    pub(crate) fn record(&self, entry: impl FnOnce() -> RoutingEntry) {
        if self.key.get().is_some() {
            let entry = entry();
            if let Some(recorder) = &mut self.lock().recorder {
                recorder.record(entry, self.clock.now().mono);
            }
        }
    }

    /// [`Fleet::peer_update`], with the plain hashes that all gateways share.
    pub fn peer_update(&self, cursor: &mut Option<usize>) -> (PeerUpdate, usize) {
        let (mut update, missed) = self.read(|fleet, _| fleet.peer_update(cursor));
        if let Some(key) = self.key.get() {
            update.map_hashes(|hash| key.remove(hash));
        }
        (update, missed)
    }

    /// [`Fleet::prefixes`], with the plain hashes that all gateways share.
    pub(crate) fn prefixes(&self, engine: &NodeName, rank: u16) -> Vec<(u64, u64)> {
        let mut blocks = self.read(|fleet, _| fleet.engines.prefixes(engine, rank));
        if let Some(key) = self.key.get() {
            blocks.iter_mut().for_each(|(hash, _)| *hash = key.remove(*hash));
        }
        blocks
    }

    /// Steps the router with an input that changes the fleet, and wakes the tasks that have subscribed to such changes.
    pub fn report(&self, input: Input) -> Option<Output> {
        let output = self.step(input);
        self.changed.send_replace(());
        output
    }

    /// Whether the router has had [`Input::Stored`] with this hash.
    pub(crate) fn knows_response(&self, hash: u64) -> bool {
        let hash = self.key.get().map_or(hash, |key| key.apply(hash));
        self.read(|fleet, _| fleet.knows_response(hash))
    }

    pub(crate) fn configure(&self, config: &Config) {
        self.step(Input::Configure(config.rules(), Box::new(config.policy.thresholds.clone())));
        self.step(Input::ConfiguredModels(config.gateway_or_default().models.iter().cloned().collect()));
    }

    pub fn read<T>(&self, read: impl FnOnce(&Fleet, Mono) -> T) -> T {
        self.read_router(|router| read(router.fleet(), self.clock.now().mono))
    }

    pub(crate) fn read_router<T>(&self, read: impl FnOnce(&Router) -> T) -> T {
        read(&self.lock().router)
    }

    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
