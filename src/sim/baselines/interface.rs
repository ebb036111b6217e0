//! The trait that every baseline implements, and the inputs that a baseline gets.

use seam_cores::policy::decide::{Candidate, Load};
use seam_types::model::PathState;

/// The maximum number of pools that a baseline keeps state for. No bundled trace has this many pools, and their state
/// takes a few MiB at worst.
pub(super) const MAX_POOLS: usize = 4_096;

/// The request that a baseline routes.
#[derive(Clone, Copy, Debug)]
pub struct Ask<'a> {
    /// The arrival time, in milliseconds since the start of the run; never decreases between calls.
    pub at_ms: f64,
    /// The ids of the prompt's prefix blocks, in order, if the trace has them.
    pub prefix_blocks: Option<&'a [u64]>,
}

/// A baseline's view of one pool.
#[derive(Clone, Copy, Debug)]
pub struct Sight<'a> {
    /// The pool's name, which a baseline uses as the key for its per-pool state.
    pub name: &'a str,
    /// The state of the path to the pool, according to Seam's health model.
    pub state: PathState,
    /// Gray Failure Score in [0, 1].
    pub gfs: f64,
    /// The p99 latency of the path to the pool, in milliseconds. In a CSV replay, this is the row's latency.
    pub latency_ms: f64,
    /// The pool's session counts.
    pub load: Load,
}

impl<'a> Sight<'a> {
    /// The view of `candidate`, named after its pool.
    #[must_use]
    pub fn of(candidate: &'a Candidate) -> Self {
        Self {
            name: candidate.target.pool.as_str(),
            state: candidate.health.state,
            gfs: candidate.health.gfs,
            latency_ms: candidate.health.p99_latency_ms,
            load: Load::of(&candidate.capacity),
        }
    }
}

/// The result of a request that a baseline placed.
#[derive(Clone, Copy, Debug)]
pub struct Finished<'a> {
    /// The finish time, in milliseconds since the start of the run.
    pub at_ms: f64,
    /// The chosen pool's name.
    pub name: &'a str,
    /// The request's duration, in milliseconds.
    pub elapsed_ms: f64,
    /// How long the request would take on an idle, healthy path, in milliseconds. Must be above 0.
    pub ideal_ms: f64,
    /// Whether it succeeded.
    pub ok: bool,
}

/// A baseline policy that Seam is compared with.
pub trait Rival {
    /// Returns the index of the chosen pool; `None` only if `pools` is empty. Pool names must be unique. The choice
    /// counts as a placement, and may update the baseline's state.
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize>;

    /// Reports the result of an earlier choice. The default ignores it.
    fn finished(&mut self, _outcome: &Finished<'_>) {}
}
