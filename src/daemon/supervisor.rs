//! Actor supervision. If an actor that owns a core fails, its state cannot be trusted, so the process exits. An actor
//! that only does I/O is restarted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ractor::concurrency::JoinHandle;
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use seam_io::transport::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use crate::actors::fatal::{CORE_FAILED, core_failed, end_process};
use crate::actors::handles::Cores;

/// The exit status when an older process with the same node name is a mesh member.
const DUPLICATE_NODE: i32 = 1;

/// Delay before a restart, so that a crash loop does not saturate a CPU.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

/// Attempts to start an actor, with exponential backoff, before the process exits.
const START_ATTEMPTS: u32 = 6;

/// Starts an I/O actor under a supervisor.
pub(crate) type Starter = Arc<dyn Fn(ActorCell) -> BoxFuture<'static, Result<ActorCell, SpawnErr>> + Send + Sync>;

/// A message to the supervisor.
pub(crate) enum Message {
    /// Start this actor, and restart it whenever it fails.
    Supervise(&'static str, Starter),
    /// As `Supervise`, after this many failed attempts to start the actor.
    Retry(&'static str, Starter, u32),
}

/// The supervisor.
pub(crate) struct Supervisor;

/// Starts a supervisor.
pub(crate) async fn start() -> Result<(ActorRef<Message>, JoinHandle<()>), SpawnErr> {
    Actor::spawn(None, Supervisor, ()).await
}

impl Actor for Supervisor {
    type Msg = Message;
    type State = HashMap<ActorId, (&'static str, Starter)>;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Message>, (): ()) -> Result<Self::State, ActorProcessingErr> {
        Ok(HashMap::new())
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        supervised: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let (name, starter, failures) = match message {
            Message::Supervise(name, starter) => (name, starter, 0),
            Message::Retry(name, starter, failures) => (name, starter, failures),
        };
        match starter(myself.get_cell()).await {
            Ok(actor) => {
                supervised.insert(actor.get_id(), (name, starter));
            }
            Err(error) => match retry_pause(failures + 1) {
                Some(pause) => {
                    tracing::error!(actor = name, %error, "I/O actor failed to start; retrying");
                    myself.send_after(pause, move || Message::Retry(name, starter, failures + 1));
                }
                None => {
                    tracing::error!(actor = name, %error, "I/O actor failed to start; exiting");
                    end_process(CORE_FAILED);
                }
            },
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Message>,
        event: SupervisionEvent,
        supervised: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(actor, reason) => match supervised.remove(&actor.get_id()) {
                Some((name, starter)) => {
                    tracing::error!(actor = name, %reason, "I/O actor failed; restarting it");
                    myself.send_after(RESTART_PAUSE, move || Message::Supervise(name, starter));
                }
                None => {
                    core_failed(&reason.to_string());
                }
            },
            // Shutdown stops the supervisor first, so this stop is unexpected.
            SupervisionEvent::ActorTerminated(actor, _, reason) => {
                let name = supervised.remove(&actor.get_id()).map(|(name, _)| name);
                tracing::error!(
                    actor = name, id = %actor.get_id(), reason,
                    "actor failed: it stopped unexpectedly and will not be restarted"
                );
            }
            _ => {}
        }
        Ok(())
    }
}

/// Exits the process if the supervisor or the mesh's thread stops. Both must live as long as the agent.
pub(crate) async fn watch(supervisor: JoinHandle<()>, cores: Arc<Cores>) {
    let Some(mesh) = cores.mesh.get() else { return };
    tokio::select! {
        _ = supervisor => core_failed("the supervisor ended"),
        () = mesh.ended() => match mesh.fault() {
            Some(reason) => {
                tracing::error!(%reason, "mesh failed; exiting");
                end_process(DUPLICATE_NODE);
            }
            None => core_failed("the mesh ended"),
        },
    }
}

/// Runs an essential task. If it panics, the process exits.
pub(crate) async fn vital(name: &'static str, task: impl Future<Output = ()>) {
    struct ExitOnPanic(&'static str);
    impl Drop for ExitOnPanic {
        fn drop(&mut self) {
            if std::thread::panicking() {
                core_failed(&format!("{} panicked", self.0));
            }
        }
    }
    let _guard = ExitOnPanic(name);
    task.await;
}

/// Runs a task that owns no state of a core, and starts it again whenever it panics.
pub(crate) async fn restarting<F: Future<Output = ()> + Send + 'static>(name: &'static str, start: impl Fn() -> F) {
    while let Err(error) = AbortOnDropHandle::new(tokio::spawn(start())).await
        && error.is_panic()
    {
        tracing::error!(task = name, %error, "task failed; restarting it");
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}

/// The backoff after this many failed starts, or `None` if no attempts are left.
fn retry_pause(failures: u32) -> Option<Duration> {
    (failures < START_ATTEMPTS).then(|| RESTART_PAUSE * 2_u32.saturating_pow(failures.saturating_sub(1)))
}

#[cfg(test)]
mod tests;
