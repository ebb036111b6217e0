//! Simulated decode engines. A session starts when its transfer is announced, lasts a random time, and then releases
//! its lease.
//!
//! An engine that reports its status survives an agent restart, and so do its sessions. It has copied their bytes out,
//! so it lists no leases of an earlier incarnation, but counts all its sessions. An engine that does not report
//! restarts with the agent, as docs/failure-model.md requires of such hosts.

use std::collections::BTreeSet;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::event::{Event, Heard, Own};
use super::fault::exponential;
use super::network::nanos;
use super::node::LedgerQuestion;
use super::world::World;
use crate::base::model::LeaseId;
use crate::cores::ledger::{EngineWord, Input};

/// The random generator for all engines.
pub(super) struct Engines(ChaCha8Rng);

impl Engines {
    pub(super) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }
}

/// The true state of one host's engine, whatever its agent knows.
#[derive(Default)]
pub(super) struct Engine {
    /// The sessions that came with leases.
    sessions: BTreeSet<LeaseId>,
    /// The number of sessions without a lease.
    others: u32,
}

impl Engine {
    /// Ends the session of a freed lease, if it had started.
    pub(super) fn freed(&mut self, lease: &LeaseId) {
        self.sessions.remove(lease);
    }

    /// Whether the running sessions, plus `to_come` leases that may still start one, exceed `fit`.
    pub(super) fn is_over_committed(&self, fit: u32, to_come: usize) -> bool {
        let all = u32::try_from(self.sessions.len().saturating_add(to_come)).unwrap_or(u32::MAX);
        all.saturating_add(self.others) > fit
    }
}

impl World {
    pub(super) fn begin_session(&mut self, node: usize, lease: LeaseId) {
        let lasts_ns = nanos(exponential(self.settings.session_ms, &mut self.engines.0));
        if let Some(host) = self.nodes.get_mut(node) {
            host.engine.sessions.insert(lease.clone());
        }
        if self.outside.is_none() {
            self.queue.push(self.now_ns + lasts_ns, Event::SessionEnds { node, lease });
        }
    }

    /// Ends a session. The agent is notified if it is running, or once it resumes.
    pub fn session_ends(&mut self, node: usize, lease: LeaseId) {
        let Some(host) = self.nodes.get_mut(node) else { return };
        if host.engine.sessions.remove(&lease) {
            let life = host.life;
            self.happens(Event::At { node, life, heard: Heard::Own(Own::SessionEnded { lease }) });
        }
    }

    /// Handles the agent's notification that a session has ended.
    pub(super) fn session_ended(&mut self, node: usize, lease: LeaseId) {
        self.ask_ledger(node, LedgerQuestion::Nobody, |key| Input::EngineRelease { key, lease });
    }

    /// Resets the engine when its agent dies, unless engines report their status.
    pub(super) fn process_died(&mut self, node: usize) {
        let reports = self.settings.engine_word_ms.is_some();
        if let Some(host) = self.nodes.get_mut(node).filter(|_| !reports) {
            host.engine = Engine::default();
        }
    }

    /// Sends a decode engine's periodic status report, if reports are enabled.
    pub(super) fn engine_reads(&mut self, node: usize) {
        let Some(interval_ms) = self.settings.engine_word_ms else { return };
        let now = self.now_of(node);
        let Some(host) = self.nodes.get(node) else { return };
        let Engine { sessions, others } = &host.engine;
        let this_life = |lease: &&LeaseId| lease.generation == host.generation;
        let word = EngineWord {
            active_sessions: u32::try_from(sessions.len()).unwrap_or(u32::MAX).saturating_add(*others),
            adopted: Some(sessions.iter().filter(this_life).cloned().collect()),
            as_of_ms: Some(now.wall_ms),
            ..EngineWord::default()
        };
        self.ask_ledger(node, LedgerQuestion::Nobody, |key| Input::Engine { key, word });
        self.later(node, interval_ms, Own::EngineReads);
    }

    /// Sets a decode engine's number of sessions without a lease, and reports it to the ledger.
    pub fn engine_runs(&mut self, node: usize, others: u32) {
        self.engine_runs_at(node, others, None);
    }

    /// Like `engine_runs`, and also reports the time per token, in milliseconds.
    pub fn engine_runs_at(&mut self, node: usize, others: u32, token_time_ms: Option<f64>) {
        if let Some(host) = self.nodes.get_mut(node) {
            host.engine.others = others;
        }
        self.engine_word(node, EngineWord { active_sessions: others, token_time_ms, ..EngineWord::default() });
    }

    /// Sends an arbitrary engine status to the ledger, whether true or not.
    pub fn engine_word(&mut self, node: usize, word: EngineWord) {
        self.ask_ledger(node, LedgerQuestion::Nobody, |key| Input::Engine { key, word });
    }
}
