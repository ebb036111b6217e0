//! Lets a caller supply the simulation's clients and engines. The caller is notified of request outcomes and ends
//! sessions itself. In a world without agents, it also chooses the paths.

use std::collections::VecDeque;

use seam_cores::host::Told;
use seam_cores::ledger;
use seam_types::model::{LeaseId, PathId, PathSpec};

use super::World;
use crate::audit::Audit;
use crate::driver::{Notice, Outside};
use crate::event::LocalEvent;
use crate::fault::Drawn;
use crate::network::nanos;
use crate::rails::Write;
use crate::settings::Settings;

impl World {
    /// Creates a world that the caller advances by calling [`notice_by`](Self::notice_by). If `has_agents` is false,
    /// the world has only hosts, rails and faults.
    ///
    /// # Errors
    /// As [`World::new`].
    pub fn driven(settings: Settings, has_agents: bool) -> Result<Self, String> {
        Self::begin(settings, Some(Outside { notices: VecDeque::new(), has_agents }))
    }

    /// Nanoseconds since the run began.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Runs until the next notice, or until `end_ns`. Each call first clears the audit's `asked` and `stages`.
    pub fn notice_by(&mut self, end_ns: u64) -> Option<Notice> {
        self.audit.asked.clear();
        self.audit.stages.clear();
        loop {
            if let Some(notice) = self.outside.as_mut().and_then(|outside| outside.notices.pop_front()) {
                return Some(notice);
            }
            if !self.process_next(end_ns) {
                self.now_ns = self.now_ns.max(end_ns);
                return None;
            }
        }
    }

    /// Drains a decode host: it accepts no new work until its process restarts.
    pub fn drain(&mut self, node: usize) {
        self.post(node, Told::Ledger(ledger::Input::Drain(true)));
    }

    /// Starts a write in a world without agents, and returns its id; `None` if the path does not exist.
    pub fn write(&mut self, path: &PathId, bytes: u64, deadline_ms: u64) -> Option<u64> {
        let id = self.next_id();
        let mut write = self.bare_write(path, bytes, deadline_ms)?;
        let ends_ns = match self.rails.draw(path, bytes) {
            Drawn::Delay { ms } => {
                write.flows = true;
                write.extra_ns = nanos(ms);
                deadline_ms * 1_000_000
            }
            Drawn::Stall => deadline_ms * 1_000_000,
            Drawn::Lost { ms } => nanos(ms),
            Drawn::Refuse => 0,
        };
        self.set_timer_ns(write.source, ends_ns, LocalEvent::WriteDeadline { write: id });
        self.rails.writes.insert(id, write);
        self.share_rails();
        Some(id)
    }

    /// Ends a write started by [`write`](Self::write), unless it has already ended.
    pub fn written(&mut self, id: u64, landed: bool) {
        self.rails.update_progress(id, self.now_ns);
        if self.rails.writes.remove(&id).is_some() {
            self.share_rails();
            self.notice(|_| Some(Notice::Written(id, landed)));
        }
    }

    /// The initial rate that a new write on this path would get, in gigabits per second.
    #[must_use]
    pub fn would_get_gbps(&self, path: &PathId, bytes: u64) -> f64 {
        let Some(mut write) = self.bare_write(path, bytes, 0) else { return 0.0 };
        write.flows = true;
        self.rates_gbps(self.rails.writes.values().chain([&write])).pop().unwrap_or(0.0)
    }

    /// Bytes that all rails have carried.
    #[must_use]
    pub fn carried_bytes(&self) -> f64 {
        let rails =
            self.nodes.iter().enumerate().flat_map(|(at, node)| node.record.rails.iter().map(move |rail| (at, rail)));
        rails.map(|(node, rail)| self.rails.received(node, &rail.name, self.now_ns)).sum()
    }

    fn bare_write(&self, path: &PathId, bytes: u64, deadline_ms: u64) -> Option<Write> {
        let from = self.index_of(&path.source)?;
        let to = self.index_of(&path.destination)?;
        let spec = PathSpec { id: path.clone(), address: String::new(), bandwidth_gbps: self.settings.bandwidth_gbps };
        // A placeholder: no ledger granted this lease.
        let lease = LeaseId { node: path.destination.clone(), generation: 0, number: 0 };
        Some(Write::new(from, to, spec, lease.clone(), lease, bytes, deadline_ms, self.now_ns))
    }

    pub(super) fn has_agents(&self) -> bool {
        self.outside.as_ref().is_none_or(|outside| outside.has_agents)
    }

    pub(super) fn notice(&mut self, notice: impl FnOnce(&Audit) -> Option<Notice>) {
        if let Some(outside) = &mut self.outside {
            outside.notices.extend(notice(&self.audit));
        }
    }
}
