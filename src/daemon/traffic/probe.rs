//! The probe actor. It sends the probes that [`host::probes`](seam_cores::host::probes) schedules, each over the
//! backend that would carry a transfer, and passes the results to the health core.

mod closed;

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use seam_config::Config;
use seam_cores::health::pace::MIN_DEADLINE_MS;
use seam_cores::health::{Input, SampleKind, SampleOutcome};
use seam_cores::host::Heard;
use seam_cores::host::probes::{Interference, Probe, Prober, Verdict};
use seam_cores::host::transfers::{Ended, Measured};
use seam_io::transport::ended;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::metrics::ProbeResult;
use crate::settings;
use crate::supervisor::Starter;
use crate::traffic::rails::{Rail, peer};
use crate::traffic::state::TrafficState;

pub(crate) use closed::ClosedPorts;

/// The prober's live configuration and random seed.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub config: watch::Receiver<Arc<Config>>,
    pub seed: u64,
    /// Whether this host has engines. If so, they transfer the KV caches, and Seam does not.
    pub(crate) has_hosted_engines: bool,
}

/// Returns the supervisor's function for starting and restarting the actor.
pub(crate) fn starter(traffic: Arc<TrafficState>, settings: Settings) -> Starter {
    Arc::new(move |supervisor: ActorCell| {
        let arguments = (traffic.clone(), settings.clone());
        Box::pin(async move {
            let (actor, _) = Actor::spawn_linked(None, ProbeActor, arguments, supervisor).await?;
            Ok(actor.get_cell())
        })
    })
}

struct ProbeActor;

enum Message {
    /// Check which paths are due.
    Round,
    Ended(Box<(Probe, Observation)>),
}

/// A probe's result.
enum Observation {
    /// The measurement, and the load that the responder reported for itself.
    Measured(Measured, Interference),
    /// No probe on this path has ever had a response, so the mesh connection's round-trip time is used.
    ByMesh(Duration),
}

struct State {
    traffic: Arc<TrafficState>,
    settings: Settings,
    prober: Prober,
    /// The directory version from which the prober last took its paths.
    followed: Option<u64>,
}

impl Actor for ProbeActor {
    type Msg = Message;
    type State = State;
    type Arguments = (Arc<TrafficState>, Settings);

    async fn pre_start(
        &self,
        myself: ActorRef<Message>,
        (traffic, mut settings): Self::Arguments,
    ) -> Result<State, ActorProcessingErr> {
        myself.send_message(Message::Round)?;
        let Settings { config, seed, .. } = &mut settings;
        let config = config.borrow_and_update().clone();
        let mut prober = Prober::new(settings::probe(&config, *seed), traffic.cores.clock.now().mono);
        prober.confirm_for(&settings::health(&config));
        Ok(State { traffic, settings, prober, followed: None })
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Round => {
                let rest = state.round(&myself);
                myself.send_after(rest, || Message::Round);
            }
            Message::Ended(ended) => state.ended(&ended.0, &ended.1, myself),
        }
        Ok(())
    }
}

impl State {
    /// Sends the probes that are due, and returns the time until the next round.
    fn round(&mut self, myself: &ActorRef<Message>) -> Duration {
        let Self { traffic, settings: Settings { config, seed, has_hosted_engines }, prober, followed } = self;
        let now = traffic.cores.clock.now().mono;
        if config.has_changed().unwrap_or(false) {
            let config = config.borrow_and_update().clone();
            prober.configure(settings::probe(&config, *seed), now);
            prober.confirm_for(&settings::health(&config));
        }
        traffic.cores.read_directory(|directory| {
            if followed.replace(directory.version()) != Some(directory.version()) {
                prober.follow(directory.paths(), now);
            }
        });
        if let Some(rails) = traffic.rails.get() {
            prober.read(now, &mut traffic.hints.lock().unwrap_or_else(PoisonError::into_inner));
            let (due, skipped) = prober.due(now);
            if let Some(rail) = skipped.and_then(|rail| rails.get(&rail)) {
                traffic.cores.metrics.probed(rail.kind, ProbeResult::Skipped, None);
            }
            for probe in due {
                tokio::spawn(send(traffic.clone(), probe, *has_hosted_engines, myself.clone()));
            }
        }
        Duration::from_secs_f64(prober.rest_ms(now) / 1e3)
    }

    fn ended(&mut self, probe: &Probe, observation: &Observation, myself: ActorRef<Message>) {
        let now = self.traffic.cores.clock.now().mono;
        let is_receiving = self.traffic.cores.read_directory(|it| it.is_receiving(&probe.path.id.destination));
        let probed = match observation {
            Observation::Measured(measured, remote) => {
                match self.prober.conclude(probe, *measured, Interference { is_receiving, ..*remote }) {
                    Verdict::Report(probed) => Some(probed),
                    Verdict::Repeat { probe, at } => {
                        let traffic = self.traffic.clone();
                        let pause = Duration::from_nanos(at.0.saturating_sub(now.0));
                        let has_hosted_engines = self.settings.has_hosted_engines;
                        tokio::spawn(async move {
                            tokio::time::sleep(pause).await;
                            send(traffic, probe, has_hosted_engines, myself).await;
                        });
                        None
                    }
                    Verdict::Withhold => None,
                }
            }
            Observation::ByMesh(round_trip) => {
                self.prober.measured_otherwise(probe, round_trip.as_secs_f64() * 1e3, now)
            }
        };
        let Some(probed) = probed else { return };
        self.traffic.cores.record_event(|| Heard::Probed(probed.clone()));
        if let Some(sample) = probed.sample() {
            self.traffic.cores.offer_to_health(Input::Sample(sample));
        }
    }
}

/// Sends a probe, and reports its result to the actor even after a panic.
async fn send(traffic: Arc<TrafficState>, probe: Probe, has_hosted_engines: bool, actor: ActorRef<Message>) {
    let task = traffic.clone();
    let sent = probe.clone();
    // Measure in a separate task, so that a panic is caught. Otherwise the path would wait forever for this probe.
    let observation =
        tokio::spawn(async move { measure(&task, &sent, has_hosted_engines).await }).await.unwrap_or_else(|_| {
            let at = traffic.cores.clock.now().mono;
            let measured = Measured {
                ended: Ended::Local,
                elapsed_ms: 0.0,
                bytes: 0,
                shared_here: 0,
                shared_there: 0,
                late_ms: 0.0,
                at,
            };
            Observation::Measured(measured, Interference::default())
        });
    // Ignore a failure. It means that the actor has restarted, and the new actor does not know this probe.
    let _ = actor.send_message(Message::Ended(Box::new((probe, observation))));
}

async fn measure(traffic: &TrafficState, probe: &Probe, has_hosted_engines: bool) -> Observation {
    let small = probe.kind == SampleKind::Probe;
    let bytes = u64::from(probe.bytes);
    let start = Instant::now();
    let measured = |ended, elapsed: Duration, shared_here| Measured {
        ended,
        elapsed_ms: elapsed.as_secs_f64() * 1e3,
        bytes,
        shared_here,
        shared_there: 0,
        late_ms: traffic.lateness.since(start),
        at: traffic.cores.clock.now().mono,
    };
    let Some(rail) = traffic.rails.get().and_then(|rails| rails.get(&probe.path.id.rail)) else {
        return Observation::Measured(measured(Ended::Local, Duration::ZERO, 0), Interference::default());
    };
    let replacement = traffic.kv_round_trips.borrow().get(&probe.path.id.destination).copied();
    if let Some(round_trip) = replacement.filter(|it| small || !it.awaits_canary) {
        let ended = if small { Ended::Landed } else { Ended::Local };
        let measured = Measured { bytes: 0, late_ms: 0.0, ..measured(ended, round_trip.time, 0) };
        return Observation::Measured(measured, Interference::default());
    }
    let before = rail.in_flight_bytes();
    // A bulk probe counts as load for concurrent small probes.
    let sending = (!small).then(|| rail.sending(bytes));
    let deadline = Duration::from_millis(probe.deadline_ms);
    let result = rail.backend.probe(&peer(&probe.path), probe.bytes, deadline).await;
    let elapsed = result.as_ref().copied().unwrap_or_else(|_| start.elapsed());
    drop(sending);
    let measured = measured(ended(&result), elapsed, before.max(rail.in_flight_bytes()));
    let result = match measured.of_probe() {
        Some(SampleOutcome::Ok) => ProbeResult::Ok,
        Some(SampleOutcome::Lost) => ProbeResult::Lost,
        Some(SampleOutcome::Failed) => ProbeResult::Failed,
        None => ProbeResult::Skipped,
    };
    traffic.cores.metrics.probed(rail.kind, result, (small && result != ProbeResult::Skipped).then_some(elapsed));
    // Fall back to the mesh's round-trip time only if the path has never responded: later losses are real.
    if small && !probe.warm && result == ProbeResult::Lost {
        // Fall back only if the engines transfer the KV caches. Seam's own transfers use the probed port, so they would
        // fail too.
        if has_hosted_engines
            && let Some(mesh) = traffic.cores.mesh.get()
            && let Some(round_trip) = traffic.closed_ports.round_trip(mesh, &probe.path).await
        {
            return Observation::ByMesh(round_trip);
        }
    } else if !small && result != ProbeResult::Skipped {
        traffic.cores.metrics.bulk_probed(rail.kind, bytes);
    }
    if !probe.expected.is_some_and(|expected| expected.needs_explanation(probe.kind, &measured)) {
        return Observation::Measured(measured, Interference::default());
    }
    // Ask the responder about its load. If the probe timed out, wait as briefly as possible for the answer, so that the
    // loss is reported promptly.
    let round_trip = if measured.ended == Ended::TimedOut { Duration::ZERO } else { elapsed };
    let remote = responder_load(rail, probe, start, round_trip).await.unwrap_or_default();
    tracing::debug!(
        path = %probe.path.id,
        bytes,
        elapsed_ms = measured.elapsed_ms,
        late_ms = measured.late_ms,
        responder_late_ms = remote.responder_late_ms,
        responder_had_bulk_probe = remote.has_bulk_probe,
        "probe was slower than usual"
    );
    Observation::Measured(measured, remote)
}

/// Asks the responder of a probe that was sent at `start` whether it was stalled or busy.
async fn responder_load(rail: &Rail, probe: &Probe, start: Instant, round_trip: Duration) -> Option<Interference> {
    let deadline = (2 * round_trip).max(Duration::from_millis(MIN_DEADLINE_MS));
    let load = rail.quic.as_ref()?.load_of(&peer(&probe.path), start, deadline).await?;
    Some(Interference {
        responder_late_ms: load.stalled.as_secs_f64() * 1e3,
        has_bulk_probe: load.bulk_probes > 0,
        ..Interference::default()
    })
}
