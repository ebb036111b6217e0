//! Simulated decode engines. A session starts when its transfer is announced, lasts a random time, and then releases
//! its lease.
//!
//! An engine that reports its status survives an agent restart, and so do its sessions, because it has already copied
//! their KV caches out of the agent's memory. Its reports still count those sessions, but do not list the leases of the
//! agent's earlier incarnation. An engine that does not report its status restarts together with its agent, as
//! docs/design/failure-model.md requires.

use seam_cores::ledger::{EngineWord, Input};
use seam_types::model::LeaseId;

use super::World;
use crate::engine::Engine;
use crate::event::{Event, LocalEvent, Message};
use crate::fault::exponential;
use crate::network::nanos;
use crate::node::LedgerRequest;

impl World {
    pub(super) fn begin_session(&mut self, node: usize, lease: LeaseId) {
        let lasts_ns = nanos(exponential(self.settings.session_ms, &mut self.session_rng));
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
            let incarnation = host.incarnation;
            self.dispatch(Event::Deliver {
                node,
                incarnation,
                message: Message::Local(LocalEvent::SessionEnded { lease }),
            });
        }
    }

    /// Handles the agent's notification that a session has ended.
    pub(super) fn session_ended(&mut self, node: usize, lease: LeaseId) {
        self.call_ledger(node, LedgerRequest::NoReply, |key| Input::EngineRelease { key, lease });
    }

    /// Resets a host's engine when its agent dies. An engine that reports its status is not reset, because such an
    /// engine survives its agent.
    pub(super) fn process_died(&mut self, node: usize) {
        let reports = self.settings.engine_word_ms.is_some();
        if !reports && let Some(host) = self.nodes.get_mut(node) {
            host.engine = Engine::default();
        }
    }

    /// Sends a decode engine's periodic status report, if reports are enabled.
    pub(super) fn send_engine_report(&mut self, node: usize) {
        let Some(interval_ms) = self.settings.engine_word_ms else { return };
        let now = self.now_of(node);
        let Some(host) = self.nodes.get(node) else { return };
        let Engine { sessions, others } = &host.engine;
        let is_current = |lease: &&LeaseId| lease.generation == host.generation;
        let word = EngineWord {
            active_sessions: u32::try_from(sessions.len()).unwrap_or(u32::MAX).saturating_add(*others),
            adopted: Some(sessions.iter().filter(is_current).cloned().collect()),
            as_of_ms: Some(now.wall_ms),
            ..EngineWord::default()
        };
        self.call_ledger(node, LedgerRequest::NoReply, |key| Input::Engine { key, word });
        self.set_timer(node, interval_ms, LocalEvent::EngineReport);
    }

    /// Sets how many sessions a decode engine is running without a lease, and reports that number to the ledger.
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
        self.call_ledger(node, LedgerRequest::NoReply, |key| Input::Engine { key, word });
    }
}
