//! The `Core` trait, which every deterministic state machine implements, and its time types.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A point on a monotonic clock, in nanoseconds since an arbitrary origin of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mono(pub u64);

impl Mono {
    /// This point moved `ms` milliseconds into the future, saturating.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000)))
    }

    /// Whole milliseconds from `earlier` to this point; 0 if `earlier` is later.
    #[must_use]
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }

    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms.saturating_mul(1_000_000)))
    }

    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The time from `earlier` to this point; zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The time of one step, read once by the caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// Monotonic time; never decreases between steps.
    pub mono: Mono,
    /// Milliseconds since the Unix epoch; may jump either way.
    pub wall_ms: u64,
}

/// A pure state machine (sans-I/O): all input arrives through [`step`](Core::step), and all effects leave through
/// `out`.
///
/// Expired deadlines fire before a step's input, so a process that was suspended handles its overdue deadlines first. A
/// core has one owner, so the order of its calls is the order of its input log.
pub trait Core: Sized {
    /// An input to the core. One variant is a tick, which only advances time.
    type Input: Clone + std::fmt::Debug + Serialize + serde::de::DeserializeOwned;
    /// An effect for the caller to perform.
    type Output: Clone + std::fmt::Debug + PartialEq;
    /// The complete, bounded state, from which an equal core can be restored.
    type Snapshot: Serialize + serde::de::DeserializeOwned;

    /// Processes one input at `now`, and appends the outputs to `out`.
    fn step(&mut self, now: Now, input: Self::Input, out: &mut Vec<Self::Output>);

    /// The time at which [`step`](Core::step) must be called even if there is no input.
    fn deadline(&self) -> Option<Mono>;

    /// Returns a snapshot of the current state. Every input log starts with a snapshot.
    fn snapshot(&self) -> Self::Snapshot;

    /// Restores a core that responds to any further inputs as the original would.
    fn restore(snapshot: Self::Snapshot) -> Self;
}
