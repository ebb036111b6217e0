//! Fault injection: a wrapper around any backend whose faults can be switched at run time.

mod faults;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use seam_types::model::NodeName;
use tokio::time::{Instant, sleep};

use super::{Backend, BoxFuture, PathError, Peer, Write, Written};
pub use faults::{Fault, FaultMode, Faults, InvalidFaults};

/// A handle that controls one rail's injected faults. Clones share the state.
#[derive(Clone, Default)]
pub struct FaultSwitch {
    active: Arc<Mutex<Option<Active>>>,
}

struct Active {
    faults: Faults,
    rng: ChaCha8Rng,
}

impl FaultSwitch {
    /// Creates a switch with no faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the faults (`None` clears them) and reseeds the random sequence. Operations in flight are unaffected.
    ///
    /// # Errors
    /// If a field is invalid; the faults are then unchanged.
    pub fn set(&self, faults: Option<Faults>) -> Result<(), InvalidFaults> {
        if let Some(faults) = &faults {
            faults.validate()?;
        }
        *self.active() = faults.map(|faults| Active { rng: ChaCha8Rng::seed_from_u64(faults.seed), faults });
        Ok(())
    }

    /// The current faults.
    #[must_use]
    pub fn get(&self) -> Option<Faults> {
        self.active().as_ref().map(|active| active.faults.clone())
    }

    /// Draws the fault for the next operation of `bytes` bytes with `peer`.
    fn draw(&self, peer: &NodeName, bytes: u64) -> Fault {
        match self.active().as_mut() {
            Some(Active { faults, rng }) if faults.concerns(peer) => faults.sample(bytes, rng),
            _ => Fault::Delay(Duration::ZERO),
        }
    }

    fn active(&self) -> MutexGuard<'_, Option<Active>> {
        // The value is replaced in one step, so a poisoned lock is safe to use.
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend with fault injection. One fault is drawn per outgoing probe or write; incoming requests are unaffected.
/// Reported times include the injected delay.
pub struct Faulty<B> {
    inner: B,
    switch: FaultSwitch,
}

impl<B: Backend> Faulty<B> {
    /// Wraps `inner` with the faults of `switch`.
    pub fn new(inner: B, switch: FaultSwitch) -> Self {
        Self { inner, switch }
    }

    /// The wrapped backend.
    pub fn inner(&self) -> &B {
        &self.inner
    }
}

impl<B: Backend> Backend for Faulty<B> {
    fn forget(&self, node: &NodeName) {
        self.inner.forget(node);
    }

    fn address(&self) -> String {
        self.inner.address()
    }

    fn probe<'a>(
        &'a self,
        peer: &'a Peer,
        payload_bytes: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Duration, PathError>> {
        Box::pin(async move {
            let delay = match self.switch.draw(&peer.node, payload_bytes.into()) {
                // A lost probe waits for its echo until the deadline.
                Fault::Lost(_) | Fault::Stall => return Err(timed_out(peer, deadline).await),
                Fault::Refuse => return Err(refused(peer)),
                Fault::Delay(delay) => delay,
                Fault::Unanswered => Duration::ZERO,
            };
            let left = inject_delay(peer, delay, deadline).await?;
            let elapsed = self.inner.probe(peer, payload_bytes, left).await;
            elapsed.map(|elapsed| elapsed + delay).map_err(|error| with_deadline(error, deadline))
        })
    }

    fn write<'a>(&'a self, peer: &'a Peer, write: Write) -> BoxFuture<'a, Result<Written, PathError>> {
        Box::pin(async move {
            let deadline = write.deadline;
            let delay = match self.switch.draw(&peer.node, write.blocks.bytes()) {
                Fault::Stall => return Err(timed_out(peer, deadline).await),
                Fault::Refuse => return Err(refused(peer)),
                Fault::Unanswered => {
                    let began = Instant::now();
                    self.inner.write(peer, write).await?;
                    sleep(deadline.saturating_sub(began.elapsed())).await;
                    return Err(late(peer, deadline));
                }
                Fault::Lost(delay) => {
                    inject_delay(peer, delay, deadline).await?;
                    let detail = "injected fault: the transfer was lost".to_owned();
                    return Err(PathError::PeerGone { peer: peer.node.clone(), detail });
                }
                Fault::Delay(delay) => delay,
            };
            let left = inject_delay(peer, delay, deadline).await?;
            let written = self.inner.write(peer, Write { deadline: left, ..write }).await;
            written
                .map(|written| Written { elapsed: written.elapsed + delay, ..written })
                .map_err(|error| with_deadline(error, deadline))
        })
    }

    fn refusals(&self) -> Vec<(&'static str, u64)> {
        self.inner.refusals()
    }

    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        self.inner.device_errors()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }
}

/// Sleeps for `delay` and returns the rest of `deadline`, or times out.
async fn inject_delay(peer: &Peer, delay: Duration, deadline: Duration) -> Result<Duration, PathError> {
    if delay.is_zero() {
        return Ok(deadline);
    }
    match deadline.checked_sub(delay).filter(|left| !left.is_zero()) {
        Some(left) => {
            sleep(delay).await;
            Ok(left)
        }
        None => Err(timed_out(peer, deadline).await),
    }
}

async fn timed_out(peer: &Peer, deadline: Duration) -> PathError {
    sleep(deadline).await;
    late(peer, deadline)
}

fn late(peer: &Peer, deadline: Duration) -> PathError {
    with_deadline(PathError::TimedOut { peer: peer.node.clone(), limit_ms: 0, doubt: None }, deadline)
}

fn refused(peer: &Peer) -> PathError {
    PathError::Refused { peer: peer.node.clone(), detail: "injected fault: refused".to_owned() }
}

/// Makes a timeout report the caller's deadline rather than the remainder after the injected delay.
fn with_deadline(error: PathError, deadline: Duration) -> PathError {
    match error {
        PathError::TimedOut { peer, doubt, .. } => {
            PathError::TimedOut { peer, limit_ms: u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX), doubt }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
