//! Runs any of an agent's four cores on the values of a journal, and catches its panics.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use seam_cores::health::HealthCore;
use seam_cores::ledger::Ledger;
use seam_cores::mesh::MeshCore;
use seam_cores::policy::Policy;
use seam_journal::{Input, Said, Snapshot, Taped, Turn};
use seam_types::core::Core as _;

use super::outputs::kinds;

thread_local! {
    static IN_STEP: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is replaying a step. A panic there is caught and reported with the step, so a panic hook can
/// stay silent.
#[must_use]
pub fn in_step() -> bool {
    IN_STEP.get()
}

pub(super) enum AnyCore {
    Health(Box<HealthCore>),
    Policy(Box<Policy>),
    Ledger(Box<Ledger>),
    Mesh(Box<MeshCore>),
}

/// The outputs of one replayed step.
pub(super) struct Stepped {
    pub(super) digest: u64,
    pub(super) said: Vec<Said>,
    /// The number of outputs of each kind, if their digest differs from the recorded one.
    pub(super) kinds: BTreeMap<String, u64>,
}

impl AnyCore {
    /// Returns `None` for a mesh core that has already run. A snapshot that no real core produced may cause a panic,
    /// whose message is the error.
    pub(super) fn restore(snapshot: Snapshot) -> Result<Option<Self>, String> {
        guarded(|| match snapshot {
            Snapshot::Health(state) => Some(Self::Health(Box::new(HealthCore::restore(*state)))),
            Snapshot::Policy(state) => Some(Self::Policy(Box::new(Policy::restore(*state)))),
            Snapshot::Ledger(state) => Some(Self::Ledger(Box::new(Ledger::restore(*state)))),
            Snapshot::Mesh(state) => Some(Self::Mesh(Box::new(MeshCore::restore(*state)))),
            Snapshot::MeshRunning => None,
        })
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        match self {
            Self::Health(core) => core.taped_snapshot(),
            Self::Policy(core) => core.taped_snapshot(),
            Self::Ledger(core) => core.taped_snapshot(),
            Self::Mesh(core) => core.taped_snapshot(),
        }
    }

    /// Repeats a recorded step. Returns `None` if it is another core's, and the message if the core panics.
    pub(super) fn step(&mut self, turn: &Turn, scratch: &mut Vec<u8>) -> Result<Option<Stepped>, String> {
        guarded(|| match (self, &turn.input) {
            (Self::Health(core), Input::Health(input)) => Some(step(core.as_mut(), input, turn, scratch)),
            (Self::Policy(core), Input::Policy(input)) => Some(step(core.as_mut(), input, turn, scratch)),
            (Self::Ledger(core), Input::Ledger(input)) => Some(step(core.as_mut(), input, turn, scratch)),
            (Self::Mesh(core), Input::Mesh(input)) => Some(step(core.as_mut(), input, turn, scratch)),
            _ => None,
        })
    }
}

fn step<C: Taped>(core: &mut C, input: &C::Input, turn: &Turn, scratch: &mut Vec<u8>) -> Stepped {
    let mut outputs = Vec::new();
    core.step(turn.now, input.clone(), &mut outputs);
    let digest = C::digest(&outputs, scratch);
    let kinds = if digest == turn.digest { BTreeMap::new() } else { kinds(&outputs) };
    Stepped { digest, said: outputs.iter().filter_map(C::said).collect(), kinds }
}

/// Runs core code, and returns the panic message if it panics.
fn guarded<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    IN_STEP.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IN_STEP.set(false);
    result.map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no panic message");
        text.chars().take(500).collect()
    })
}
