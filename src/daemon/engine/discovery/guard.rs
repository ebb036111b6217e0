//! Polls a discovered engine, and withholds requests and the engine key while its address may be another pod's.

use std::time::Duration;

use seam_config::EngineSpec;
use seam_engines::{Credentials, EngineStatus, Health, State};
use seam_types::core::Mono;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::api::Error;
use super::identity::{Doubt, Identity, Process};
use super::pods::{Pod, PodEngine};
use super::state::Discovery;
use crate::actors::handles::Cores;
use crate::clock::wall_ms;
use crate::engine::poller::{Polled, Poller, initial_status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between requests to the API server about one pod.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

const REPLACED: &str = "another process answers at its address; waiting until Kubernetes reports a restart, or has \
    kept the pod ready for a minute";

pub(crate) struct Guard {
    pod: PodEngine,
    identity: Identity,
    /// The last status that was returned.
    last: EngineStatus,
    confirm_at: Instant,
}

impl Guard {
    /// Creates a guard for a pod that the API server has just reported as ready.
    pub(crate) fn new(pod: PodEngine, spec: &EngineSpec) -> Self {
        Self { pod, identity: Identity::default(), last: initial_status(spec), confirm_at: Instant::now() }
    }

    /// Takes over from the agent that polled the engine until now, starting from that agent's last report.
    pub(crate) fn take_over(&mut self, cores: &Cores, spec: &EngineSpec) {
        let reported = cores.router.read(|fleet, _| fleet.engines.status_of_direct(&spec.name).map(Process::of));
        self.identity = Identity::inherited(cores.clock.now().mono, reported.unwrap_or_default());
        self.last = initial_status(spec);
    }

    /// Whether the address may be sent the engine key.
    pub(crate) fn is_trusted(&self) -> bool {
        self.identity.doubt().is_none() && !self.last.is_late
    }

    /// Adopts a status that another gateway has polled. Returns false if the status does not come from the known
    /// process.
    pub(crate) fn adopt(&mut self, now: Mono, status: &EngineStatus) -> bool {
        self.identity.observe(now, Process::of(status));
        match self.identity.doubt() {
            Some(_) => self.withhold(REPLACED.to_owned()),
            None => self.last = status.clone(),
        }
        self.identity.doubt().is_none()
    }

    /// As [`Poller::poll`], but reports the engine as dead while its identity is in doubt.
    pub(crate) async fn poll(
        &mut self,
        cores: &Cores,
        discovery: &Discovery,
        poller: &mut Poller,
        spec: &EngineSpec,
        credentials: &Credentials,
    ) -> EngineStatus {
        // Verify the engine's identity if it is in doubt or the last poll timed out. First try to connect, which tells
        // a busy engine from one that is gone: the kernel of a busy engine still accepts connections.
        if (self.identity.doubt().is_some() || self.last.is_late) && self.accepts_connections().await {
            self.verify(cores, discovery, spec, credentials).await;
        }
        if self.identity.doubt().is_none() {
            let Polled { status, health } = poller.poll(spec, credentials, || cores.clock.now()).await;
            if health == Health::Well {
                self.identity.observe(cores.clock.now().mono, Process::of(&status));
            }
            match self.identity.doubt() {
                Some(_) => self.withhold(REPLACED.to_owned()),
                None => self.last = status,
            }
            if matches!(health, Health::Broken(_)) {
                self.accepts_connections().await;
            }
        }
        if self.identity.doubt().is_some() {
            // Replacing the poller aborts its background requests, which also carry the API key.
            *poller = Poller::new(spec);
        }
        self.last.clone()
    }

    /// Whether the address accepts a TCP connection. A failure puts the engine's identity in doubt.
    async fn accepts_connections(&mut self) -> bool {
        let error = match timeout(CONNECT_TIMEOUT, TcpStream::connect(self.pod.socket)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timeout".to_owned(),
        };
        self.identity.note_unreachable();
        self.withhold(format!("connecting to {} failed: {error}", self.pod.socket));
        false
    }

    /// Checks whether the process at the address is still the pod's engine. The process is polled first, and the API
    /// server is asked afterwards. In the opposite order, another pod could take over the address between the API
    /// server's response and the poll.
    async fn verify(&mut self, cores: &Cores, discovery: &Discovery, spec: &EngineSpec, credentials: &Credentials) {
        if Instant::now() < self.confirm_at {
            return;
        }
        if matches!(self.identity.doubt(), Some(Doubt::Unwatched | Doubt::Unreachable)) {
            let keyless = Credentials { key: None, ..credentials.clone() };
            let polled = Poller::new(spec).poll(spec, &keyless, || cores.clock.now()).await;
            self.identity.observe(cores.clock.now().mono, Process::of(&polled.status));
        }
        if self.identity.doubt().is_none() {
            return;
        }
        if !self.identity.may_confirm(cores.clock.now().mono) {
            return self.withhold(REPLACED.to_owned());
        }
        match self.confirm_with_api_server(discovery).await {
            Ok(true) => self.identity.confirm(),
            Ok(false) => self.withhold("its pod is no longer ready at this address".to_owned()),
            Err(error) => {
                cores.metrics.discovery_failed(error.reason());
                let doubt = "its address may now belong to another pod, and the API server has not confirmed the pod";
                self.withhold(format!("{doubt}: {error}"));
            }
        }
        self.confirm_at = Instant::now() + CONFIRM_INTERVAL;
    }

    async fn confirm_with_api_server(&self, discovery: &Discovery) -> Result<bool, Error> {
        let Some(settings) = discovery.settings.borrow().clone() else { return Ok(false) };
        match settings.api.get(&discovery.http, &self.pod.pod).await {
            Ok(object) => Ok(Pod::select(&settings.config, &object).is_some_and(|pod| pod.serves(&self.pod))),
            Err(Error::Status(404, _)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Marks the last trusted status as dead.
    fn withhold(&mut self, detail: String) {
        let status = &mut self.last;
        if status.state != State::Dead {
            status.since_ms = wall_ms();
        }
        status.state = State::Dead;
        status.is_finishing = false;
        status.detail = detail;
        status.accepts_connections = false;
        status.is_paused = false;
        status.load.running = 0;
        status.load.waiting = 0;
        for rank in &mut status.ranks {
            rank.state = State::Dead;
            rank.load.running = 0;
            rank.load.waiting = 0;
        }
    }
}
