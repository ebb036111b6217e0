//! A decode engine model: each step gives every session one token, and takes longer with more sessions.

use seam_config::plan::Fleet;

/// A session counts as finished when it has fewer tokens left than this, which allows for rounding errors.
const EPSILON_TOKENS: f64 = 1e-6;

/// One engine's true state. [Advance](Self::advance) it before changing any field.
#[derive(Clone, Debug)]
pub(super) struct Engine {
    fleet: Fleet,
    /// For each session, the index of its request and the number of tokens still to generate.
    pub(super) sessions: Vec<(usize, f64)>,
    /// The number of sessions taken by background load.
    pub(super) others: u32,
    /// The factor by which the engine's steps are slower than normal.
    pub(super) slowdown: f64,
    /// Whether the engine accepts new sessions: it is neither draining nor down.
    pub(super) is_open: bool,
    as_of_ms: f64,
}

impl Engine {
    pub(super) fn new(fleet: Fleet) -> Self {
        Self { fleet, sessions: Vec::new(), others: 0, slowdown: 1.0, is_open: true, as_of_ms: 0.0 }
    }

    pub(super) fn running(&self) -> u32 {
        self.sessions.len() as u32 + self.others
    }

    pub(super) fn token_ms(&self) -> f64 {
        self.fleet.token_ms(self.running()) * self.slowdown
    }

    /// Generates tokens up to `now_ms`.
    pub(super) fn advance(&mut self, now_ms: f64) {
        let made = (now_ms - std::mem::replace(&mut self.as_of_ms, now_ms)) / self.token_ms();
        self.sessions.iter_mut().for_each(|(_, left)| *left -= made);
    }

    /// Removes and returns the requests that have all their tokens.
    pub(super) fn take_finished(&mut self) -> Vec<usize> {
        self.sessions.extract_if(.., |(_, left)| *left < EPSILON_TOKENS).map(|(request, _)| request).collect()
    }

    /// The time at which the next session finishes, if nothing changes.
    pub(super) fn next_ms(&self) -> Option<f64> {
        let fewest = self.sessions.iter().map(|(_, left)| *left).reduce(f64::min)?;
        Some(self.as_of_ms + fewest * self.token_ms())
    }
}
