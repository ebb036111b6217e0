//! Runs the demo: sends the stream, injects and clears the fault, and builds the report.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use seam_cores::policy::record::DecisionRecord;
use seam_types::api::{Done, PathLine};
use seam_types::model::{BackendKind, ModelName, NodeName, PathId, PathState, RailName};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::agents::{Host, Mesh};
use super::audit::over_commits;
use super::audit_log::AuditLog;
use super::engine::Engine;
use super::gateway::{Counts, Gateway};
use super::host::RAIL;
use super::machine::Lateness;
use super::plan::Plan;
use super::progress::Progress;
use super::report::{AgentReport, Interesting, Report, ScaleReport};
use super::source::Source;
use super::summary::{Fault, Observation, gray, interesting, summarise};
use super::watch::Watch;
use super::{DemoError, Options, input, story};

/// The delay of the gray path, in milliseconds. It exceeds the strict classes' latency limits, but not batch's.
const FAULT_MS: f64 = 32.0;

/// Maximum requests in flight; further ones wait.
const MAX_IN_FLIGHT: usize = 256;
/// Timeout for reading back delivered bytes after the stream ends.
const READ_BACK_WITHIN: Duration = Duration::from_secs(10);
/// Timeout for the gray path's recovery.
const RETURN_WITHIN: Duration = Duration::from_secs(20);
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// Maximum error messages in the report.
const MAX_ERRORS: usize = 5;

/// A run whose stream has ended, with its mesh still up.
pub struct Run {
    /// The results.
    pub report: Report,
    ending: Vec<String>,
    mesh: Mesh,
    tasks: Tasks,
}

/// Engines and watchers.
struct Tasks {
    stop: CancellationToken,
    set: JoinSet<()>,
}

impl Run {
    /// Runs the demo. `on_progress` receives progress events; `stop` interrupts the run.
    ///
    /// # Errors
    /// An option or the trace is invalid, an agent fails to start, or `stop` is cancelled. Everything is cleaned up in
    /// these cases.
    pub async fn start(
        options: &Options,
        stop: &CancellationToken,
        on_progress: &(dyn Fn(&Progress) + Sync),
    ) -> Result<Self, DemoError> {
        start(options, stop, Audience { on_progress, on_story: &|_| {} }).await
    }

    /// Stops the engines and the agents, and removes their files.
    pub async fn shutdown(self) {
        self.tasks.end().await;
        self.mesh.shutdown().await;
    }
}

/// The receivers of a run's events.
#[derive(Clone, Copy)]
pub struct Audience<'a> {
    /// Receives the progress events: phase changes and request counters.
    pub on_progress: &'a (dyn Fn(&Progress) + Sync),
    /// Receives one line of narration for each event on the gray path.
    pub on_story: &'a (dyn Fn(&str) + Sync),
}

/// As [`Run::start`], but also narrates the events on the gray path to `audience`.
///
/// # Errors As for [`Run::start`].
pub async fn start(options: &Options, stop: &CancellationToken, audience: Audience<'_>) -> Result<Run, DemoError> {
    let on_progress = audience.on_progress;
    options.check()?;
    let (source, trace) = input::read(options)?;
    let plan = Arc::new(Plan::new(options, options.model, &trace));
    drop(trace);
    let scale = scale(options, &plan, source);
    on_progress(&Progress::Planned { prefill: options.prefill, decode: options.decode, scale: scale.clone() });
    let mesh = Mesh::start(options, &plan, stop).await?;
    on_progress(&Progress::Up { agents: agents(&mesh) });
    let mut tasks = Tasks { stop: CancellationToken::new(), set: JoinSet::new() };
    let lateness = Arc::new(Lateness::default());
    tasks.set.spawn({
        let lateness = lateness.clone();
        let stop = tasks.stop.clone();
        async move {
            stop.run_until_cancelled(lateness.watch()).await;
        }
    });
    let outcome = tokio::select! {
        outcome = drive(options, plan, &mesh, &mut tasks, audience) => outcome,
        () = stop.cancelled() => Err(DemoError::Interrupted),
    };
    match outcome {
        Ok((report, ending)) => {
            let report = Report { scale, agents: agents(&mesh), machine: lateness.judge(&report), ..report };
            Ok(Run { report, ending, mesh, tasks })
        }
        Err(error) => {
            tasks.end().await;
            mesh.shutdown().await;
            Err(error)
        }
    }
}

/// As [`Report::to_text`], but adds an explanation of one decision and a comparison with round robin. The tables are
/// left out unless `verbose` is set.
#[must_use]
pub fn summary(run: &Run, verbose: bool, colour: bool, kept: bool, journals: Option<&str>) -> String {
    if verbose {
        run.report.to_text_with(&run.ending, colour, kept, journals)
    } else {
        run.report.to_brief_text(&run.ending, colour, kept, journals)
    }
}

impl Tasks {
    async fn end(mut self) {
        self.stop.cancel();
        while self.set.join_next().await.is_some() {}
    }
}

async fn drive(
    options: &Options,
    plan: Arc<Plan>,
    mesh: &Mesh,
    tasks: &mut Tasks,
    audience: Audience<'_>,
) -> Result<(Report, Vec<String>), DemoError> {
    let mut prefill = Vec::new();
    for host in mesh.prefill() {
        prefill.push((host.client.clone(), Source::new(host.arena(&plan)?, plan.slot_bytes)));
    }
    let mut arenas = Vec::new();
    for host in mesh.decode() {
        arenas.push((host.client.clone(), host.arena(&plan)?));
    }
    let audit_log = Arc::new(AuditLog::new(options.seed));
    for (client, arena) in arenas {
        let engine = Engine::new(client, arena, plan.clone(), audit_log.clone());
        tasks.set.spawn(engine.run(tasks.stop.clone()));
    }
    let watch = Arc::new(Watch::default());
    for host in mesh.prefill() {
        let name =
            NodeName::new(&host.spec.name).map_err(|error| DemoError::start(&host.spec.name, error.to_string()))?;
        tasks.set.spawn(watch.clone().follow(name, host.client.clone(), audit_log.clone(), tasks.stop.clone()));
    }
    let gateway = Arc::new(Gateway {
        prefill,
        plan,
        audit_log,
        model: ModelName::new(options.model.name).ok(),
        seed: options.seed,
        counts: Counts::default(),
        used: std::sync::Mutex::default(),
    });
    let stage = Stage { options, mesh, gateway: &gateway, watch: &watch, audience };
    stage.play().await
}

/// The state that the phases of a run share.
struct Stage<'a> {
    options: &'a Options,
    mesh: &'a Mesh,
    gateway: &'a Arc<Gateway>,
    watch: &'a Watch,
    audience: Audience<'a>,
}

impl Stage<'_> {
    /// Returns the report, and the paragraphs that end its text.
    async fn play(&self) -> Result<(Report, Vec<String>), DemoError> {
        let (injected, gray_path) = watch::channel(None);
        let (mut observations, mut fault) = tokio::select! {
            streamed = self.stream(&injected) => streamed?,
            never = self.tell_detection(gray_path) => match never {},
            never = self.tick() => match never {},
        };
        let audit_log = &self.gateway.audit_log;
        let stream_ms = audit_log.now_ms();
        let delivered: Vec<_> = observations
            .iter()
            .enumerate()
            .filter(|(_, seen)| seen.moved.as_ref().is_some_and(|moved| moved.delivered))
            .map(|(index, _)| index)
            .collect();
        // If this times out, the bytes that have not been read back yet count as not verified.
        let _ = timeout(READ_BACK_WITHIN, audit_log.all_read(&delivered)).await;
        for (index, seen) in observations.iter_mut().enumerate() {
            if let Some(moved) = &mut seen.moved {
                moved.verified = moved.delivered && audit_log.verified(index) == Some(true);
            }
        }
        if let Some(fault) = &mut fault {
            if let Some(text) = story::placement(&gray(&observations, &self.watch.changes(), fault)) {
                self.tell(&text);
            }
            self.clear(fault).await?;
        }
        let mut report = summarise(&observations, &self.watch.changes(), fault.as_ref());
        report.over_commits = over_commits(&audit_log.held(), self.gateway.plan.max_sessions);
        report.stream_ms = stream_ms;
        report.errors.extend(audit_log.errors());
        report.errors.truncate(MAX_ERRORS);
        report.interesting = interesting(&observations, fault.as_ref()).and_then(|(routed, why)| {
            let host = self.mesh.hosts.iter().find(|host| host.spec.name == routed.source)?;
            Some(Interesting { decision: routed.decision.clone(), api: host.url.clone(), why: why.to_owned() })
        });
        let mut ending = Vec::new();
        if let Some(fault) = &fault {
            ending.extend(self.example(&report).await.map(|record| story::decision(&record, &fault.path)));
            let destinations = Vec::from_iter(self.mesh.decode().map(|host| host.spec.name.as_str()));
            let detected_after_ms = report.gray.as_ref().and_then(|gray| gray.detected_after_ms);
            ending.push(story::round_robin(&observations, fault, detected_after_ms, &destinations));
        }
        Ok((report, ending))
    }

    /// Fetches the record of the report's example decision. After a long run, the agent may no longer have it.
    async fn example(&self, report: &Report) -> Option<DecisionRecord> {
        let Interesting { decision, api, .. } = report.interesting.as_ref()?;
        let host = self.mesh.hosts.iter().find(|host| host.url == *api)?;
        host.client.get(&format!("/v1/decisions/{decision}")).await.ok()
    }

    fn tell(&self, text: &str) {
        (self.audience.on_story)(&format!("{:6.1} s  {text}", self.gateway.audit_log.now_ms() / 1_000.0));
    }

    /// Narrates the current health of `path`, as the first prefill host sees it.
    async fn tell_health(&self, path: &PathId) {
        let Some(host) = self.mesh.prefill().next() else { return };
        let lines: Vec<PathLine> = host.client.get("/v1/paths").await.unwrap_or_default();
        if let Some(PathLine { health, .. }) = lines.iter().find(|line| line.path == *path) {
            self.tell(&format!("{path} is {}, with a gray failure score (GFS) of {:.2}", health.state, health.gfs));
        }
    }

    async fn tell_detection(&self, mut gray_path: watch::Receiver<Option<PathId>>) -> Infallible {
        let path = gray_path.wait_for(Option::is_some).await.ok().and_then(|path| path.clone());
        if let Some(path) = path {
            self.watch.reaches(&path, |state| state != PathState::Healthy).await;
            self.tell_health(&path).await;
        }
        std::future::pending().await
    }

    /// Sends each request at its scheduled time, and injects the fault after a quarter of them.
    async fn stream(
        &self,
        injected: &watch::Sender<Option<PathId>>,
    ) -> Result<(Vec<Observation>, Option<Fault>), DemoError> {
        let plan = &self.gateway.plan;
        let permits = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let mut serving = JoinSet::new();
        let mut observations: Vec<Option<Observation>> = vec![None; plan.requests.len()];
        let mut fault = None;
        let start = Instant::now();
        for (index, planned) in plan.requests.iter().enumerate() {
            sleep_until(start + planned.at).await;
            if index == plan.fault_index() {
                let fault = fault.insert(self.turn_gray().await?);
                injected.send_replace(Some(fault.path.clone()));
            }
            let Ok(permit) = permits.clone().acquire_owned().await else { break };
            let gateway = self.gateway.clone();
            serving.spawn(async move {
                let seen = gateway.serve(index).await;
                drop(permit);
                (index, seen)
            });
        }
        while let Some(served) = serving.join_next().await {
            match served {
                Ok((index, seen)) => {
                    if let Some(place) = observations.get_mut(index) {
                        *place = seen;
                    }
                }
                Err(error) => self.gateway.audit_log.error(error),
            }
        }
        Ok((observations.into_iter().flatten().collect(), fault))
    }

    /// Delays the first prefill host's most used path.
    async fn turn_gray(&self) -> Result<Fault, DemoError> {
        let (host, path) = self.gray_path()?;
        self.tell_health(&path).await;
        let body = serde_json::json!({
            "rail": RAIL,
            "mode": "clean",
            "base_ms": FAULT_MS,
            "peers": [path.destination],
            "seed": self.options.seed,
        });
        host.client.put::<Done>("/v1/faults", &body).await?;
        let on_ms = self.gateway.audit_log.now_ms();
        (self.audience.on_progress)(&Progress::Gray { path: path.to_string(), at_ms: on_ms });
        self.tell(&format!("it still delivers every byte, but {FAULT_MS} ms late"));
        Ok(Fault { path, on_ms, off_ms: None })
    }

    fn gray_path(&self) -> Result<(&Host, PathId), DemoError> {
        let host = self.mesh.prefill().next().ok_or_else(|| DemoError::start("p0", "the demo has no prefill host"))?;
        let used = self.gateway.used.lock().unwrap_or_else(PoisonError::into_inner);
        let of_host = used.iter().filter(|(path, _)| path.source.as_str() == host.spec.name);
        // Ties go to the last path. The choice does not matter as long as it is deterministic.
        let most_used = of_host.max_by_key(|(_, times)| **times).map(|(path, _)| path.clone());
        let path = most_used.or_else(|| first_path(host, self.mesh.decode().next()?));
        path.map(|path| (host, path))
            .ok_or_else(|| DemoError::start(&host.spec.name, "no path to a decode host was found"))
    }

    async fn clear(&self, fault: &mut Fault) -> Result<(), DemoError> {
        let Some(host) = self.mesh.prefill().next() else { return Ok(()) };
        // A request without a fault mode clears the rail's faults.
        let body = serde_json::json!({"rail": RAIL});
        host.client.put::<Done>("/v1/faults", &body).await?;
        let off_ms = self.gateway.audit_log.now_ms();
        fault.off_ms = Some(off_ms);
        (self.audience.on_progress)(&Progress::Cleared { path: fault.path.to_string(), at_ms: off_ms });
        // If the path does not recover in time, the report shows that.
        let _ = timeout(RETURN_WITHIN, self.watch.reaches(&fault.path, |state| state == PathState::Healthy)).await;
        self.tell_health(&fault.path).await;
        Ok(())
    }

    async fn tick(&self) -> Infallible {
        let mut ticks = interval_at(Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
        loop {
            ticks.tick().await;
            let counts = &self.gateway.counts;
            (self.audience.on_progress)(&Progress::Stream {
                elapsed_ms: self.gateway.audit_log.now_ms(),
                requests: self.gateway.plan.requests.len(),
                finished: counts.finished.load(Ordering::Relaxed),
                in_flight: counts.in_flight.load(Ordering::Relaxed),
                delivered: counts.delivered.load(Ordering::Relaxed),
                verified: self.gateway.audit_log.verified_count(),
            });
        }
    }
}

fn first_path(from: &Host, to: &Host) -> Option<PathId> {
    Some(PathId {
        source: NodeName::new(&from.spec.name).ok()?,
        destination: NodeName::new(&to.spec.name).ok()?,
        rail: RailName::new(RAIL).ok()?,
        backend: BackendKind::Mock,
    })
}

fn agents(mesh: &Mesh) -> Vec<AgentReport> {
    mesh.hosts.iter().map(|host| AgentReport { name: host.spec.name.clone(), api: host.url.clone() }).collect()
}

fn scale(options: &Options, plan: &Plan, source: String) -> ScaleReport {
    ScaleReport {
        source,
        model: options.model.name.to_owned(),
        shrink: plan.shrink,
        largest_true_bytes: plan.largest_true_bytes,
        speedup: options.speedup,
        max_sessions: plan.max_sessions,
        mean_sessions: plan.mean_sessions,
    }
}
