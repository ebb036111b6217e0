//! The task that keeps the status of one direct engine current. It polls the engine, unless an agent or another gateway
//! does.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use seam_engines::{EngineStatus, State};
use seam_types::core::Mono;
use seam_types::model::NodeName;
use tokio::time::{Instant, sleep, sleep_until};

use super::super::address::RESOLVE_INTERVAL;
use super::super::discovery::Guard;
use super::super::limits::POLL_INTERVAL;
use super::super::poller::Poller;
use super::super::poller::initial_status;
use super::super::shared::{Channel, Key, News};
use super::super::status_log::{is_worth_logging, log_status};
use super::{DirectEngine, DirectEngines};

/// With more engines than this, idle ones are polled less often. An engine with eight ranks returns half a megabyte of
/// metrics per poll.
const MAX_ENGINES_AT_FULL_RATE: usize = 16;
/// The poll interval for idle engines. It is shorter than the pool's idle timeout, so that connections are reused.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval for an engine that is down. This short interval applies only while requests are arriving and no
/// engine is up to serve them.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the gateway checks whether the agent that polls an engine is still there.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

struct Watcher<'a> {
    direct: &'a DirectEngines,
    engine: &'a Arc<DirectEngine>,
    poller: Poller,
    guard: Option<Guard>,
    channel: Channel<'a>,
    last: Arc<EngineStatus>,
}

/// Watches an engine until it has been replaced, or has been removed and has finished its requests.
pub(super) async fn run(direct: Arc<DirectEngines>, engine: Arc<DirectEngine>) {
    let direct = &*direct;
    let spec = &engine.spec;
    let key = || Key::of(spec, &engine.address(), &engine.credentials);
    let mut watcher = Watcher {
        direct,
        engine: &engine,
        poller: Poller::new(spec),
        guard: engine.pod().map(|pod| Guard::new(pod.clone(), spec)),
        channel: direct.shared_polls.join(key()),
        last: initial_status(spec).into(),
    };
    let mut resolve_at = Instant::now();
    while direct.has(&engine) || direct.cores.router.read(|fleet, _| fleet.engines.is_finishing(&spec.name)) {
        if watcher.guard.is_none() && Instant::now() >= resolve_at && direct.has(&engine) {
            direct.resolve(&engine).await;
            resolve_at = Instant::now() + RESOLVE_INTERVAL;
            if watcher.channel.key != key() {
                watcher.channel = direct.shared_polls.join(key());
            }
        }
        if !watcher.follow_agent().await {
            let began = (Instant::now(), direct.cores.clock.now().mono);
            watcher.poll(began.1).await;
            watcher.wait(began).await;
            watcher.follow_gateway().await;
        }
    }
}

impl Watcher<'_> {
    fn name(&self) -> &NodeName {
        &self.engine.spec.name
    }

    async fn poll(&mut self, began: Mono) {
        let DirectEngine { spec, credentials, .. } = &**self.engine;
        let cores = &self.direct.cores;
        let status = match &mut self.guard {
            Some(guard) => guard.poll(cores, &self.direct.discovery, &mut self.poller, spec, credentials).await,
            None => self.poller.poll(spec, credentials, || cores.clock.now()).await.status,
        };
        if self.direct.has(self.engine) {
            self.channel.publish(|| if self.is_well(&status) { News::Up(status.clone().into()) } else { News::Doubt });
        }
        self.report(status, began);
    }

    fn is_well(&self, status: &EngineStatus) -> bool {
        status.state == State::Up && self.poller.is_well
    }

    /// Whether the router is waiting for a fresh status of the engine, which justifies an early poll.
    fn is_poll_needed(&self) -> bool {
        self.direct.cores.router.read(|fleet, _| fleet.needs_poll(self.name()))
    }

    fn report(&mut self, mut status: EngineStatus, poll_began: Mono) {
        if self.engine.may_be_headless() && self.last.state == State::Unknown && status.state != State::Up {
            return;
        }
        status.draining = self.is_drained();
        if self.direct.has(self.engine) {
            self.announce(&status);
        }
        self.engine.registration().record(&status);
        self.last = Arc::new(status.clone());
        *self.engine.status.lock().unwrap_or_else(PoisonError::into_inner) = self.last.clone();
        self.direct.report(self.engine, status, poll_began);
    }

    /// Whether an order drains the engine, by naming either the engine or its former agent. The former agent counts
    /// because operators usually drain a host and then stop its agent. An engine is not a mesh member and has no
    /// generation, so the lookup passes generation 0.
    fn is_drained(&self) -> bool {
        let former_agent = self.direct.cores.router.read(|fleet, _| fleet.engines.last_host_of(self.name()));
        let book = self.direct.console.orders.book();
        let now = self.direct.cores.clock.now().mono;
        former_agent.iter().chain([self.name()]).any(|host| book.drains(now, host, 0))
    }

    /// Waits until the next poll is due, and checks the engine's health meanwhile. `began` and `poll_began` are the
    /// start of the last poll, on the runtime's clock and on the cores' clock.
    async fn wait(&mut self, (began, poll_began): (Instant, Mono)) {
        let wanted = async {
            self.direct.cores.router.poll_wanted_after(poll_began).await;
            sleep_until(began + MIN_POLL_INTERVAL).await;
        };
        tokio::select! {
            () = sleep_until(began + POLL_INTERVAL) => {}
            () = wanted, if matches!(self.last.state, State::Dead | State::Unknown) => return,
        }
        if self.last.state == State::Unknown {
            let interval = if self.engine.may_be_headless() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
            return sleep_until(began + interval).await;
        }
        while self.last.draining == self.is_drained() && self.direct.has(self.engine) {
            let now = Instant::now();
            let due_at = self.poller.pace.due_at();
            let DirectEngine { spec, credentials, .. } = &**self.engine;
            let mut next = now + POLL_INTERVAL;
            if now >= began + IDLE_POLL_INTERVAL || !self.is_idle_in_large_fleet() {
                let is_trusted = self.guard.as_ref().is_none_or(Guard::is_trusted);
                let is_due = now >= due_at || !is_trusted || self.is_poll_needed();
                if is_due || !self.poller.is_unchanged(spec, credentials).await {
                    return;
                }
                next = next.min(due_at);
            }
            self.channel.publish(|| if self.is_well(&self.last) { News::Unchanged } else { News::Doubt });
            sleep_until(next).await;
        }
    }

    fn is_idle_in_large_fleet(&self) -> bool {
        let is_large_fleet = self.direct.engines.borrow().len() > MAX_ENGINES_AT_FULL_RATE;
        is_large_fleet
            && self.last.state == State::Up
            && self.last.load.requests() == 0
            && !self.direct.cores.router.read(|fleet, _| fleet.has_work_since_status(self.name()))
    }

    /// Uses another gateway's poll results for as long as they arrive and nothing is wrong with the engine.
    async fn follow_gateway(&mut self) {
        let cores = &self.direct.cores;
        if !self.channel.has_publisher() || !self.may_follow() {
            return;
        }
        // The time at which the last status arrived. If the drain state changes, that status is reported again with
        // this time.
        let mut since = cores.clock.now().mono;
        while let Some(news) = self.channel.next().await
            && self.may_follow()
        {
            match news {
                News::Up(status) => {
                    since = cores.clock.now().mono;
                    if self.guard.as_mut().is_some_and(|it| !it.adopt(since, &status)) {
                        break;
                    }
                    self.report(*status, since);
                }
                News::Unchanged if self.last.draining != self.is_drained() => self.report((*self.last).clone(), since),
                News::Unchanged => {}
                News::Doubt => break,
            }
        }
        self.poller.resume();
    }

    fn may_follow(&self) -> bool {
        // Also check that this gateway can reach the engine, which the other gateway's polls do not show.
        self.is_well(&self.last)
            && self.direct.has(self.engine)
            && self.direct.cores.router.read(|fleet, _| fleet.is_direct_and_reachable(self.name()))
    }

    /// Waits for as long as an agent reports the engine. Returns whether one did.
    async fn follow_agent(&mut self) -> bool {
        let spec = &self.engine.spec;
        let cores = &self.direct.cores;
        let engine = &spec.name;
        let agent = || cores.router.read(|fleet, _| fleet.agent_of_direct(&spec.name).cloned());
        let Some(host) = agent() else { return false };
        tracing::info!(%engine, agent = %host, "an agent now reports this engine; the gateway stops polling it");
        while self.direct.has(self.engine) {
            if agent().is_none() {
                tracing::info!(%engine, agent = %host, "the engine's agent is gone; the gateway polls the engine again");
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }
        self.poller = Poller::new(spec);
        if let Some(guard) = &mut self.guard {
            guard.take_over(cores, spec);
        }
        true
    }

    fn announce(&self, new: &EngineStatus) {
        let engine = self.name();
        let old = &self.last;
        let is_first = old.state == State::Unknown;
        if is_worth_logging(old, new) && (!is_first || self.direct.logs_first_status.load(Ordering::Relaxed)) {
            log_status(engine, new);
        }
        if new.state != old.state && !(is_first && new.state == State::Up) {
            self.direct.console.history.record_engine_state(engine, new.state);
        }
    }
}
