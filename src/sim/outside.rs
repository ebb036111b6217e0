//! A world whose clients and engines are somebody else's: they hear what becomes of requests, and say when a session
//! ends. Where no agents run they also choose the paths.

use std::collections::VecDeque;
use std::sync::Arc;

use super::event::Own;
use super::fault::Drawn;
use super::network::nanos;
use super::rails::Write;
use super::settings::Settings;
use super::world::World;
use crate::host::Told;
use crate::ledger;
use crate::model::{LeaseId, PathId, PathSpec, RequestId};
use crate::policy::record::DecisionRecord;

/// What has happened in a world.
#[derive(Clone, Debug)]
pub enum Notice {
    /// An agent has decided. The audit does not keep the record.
    Decided(Arc<DecisionRecord>),
    /// A request got no lease.
    Refused(RequestId),
    /// An attempt on this path has failed.
    Broke(PathId),
    /// No attempt of a request is left.
    Failed(RequestId),
    /// A request's bytes are with a decode host, whose session lasts until [`World::session_ends`].
    Landed(RequestId, LeaseId),
    /// One of [`World::write`] has ended, and whether its bytes landed.
    Written(u64, bool),
}

pub(super) struct Outside {
    /// Those of one event at most.
    notices: VecDeque<Notice>,
    has_agents: bool,
}

impl World {
    /// A world that is run by [`notice_by`](Self::notice_by). Without agents it is hosts, rails and faults.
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

    /// Runs until there is something to tell, or it is `end_ns`. Of asks and leases the audit keeps the newest only.
    pub fn notice_by(&mut self, end_ns: u64) -> Option<Notice> {
        self.audit.asked.clear();
        self.audit.stages.clear();
        loop {
            if let Some(notice) = self.outside.as_mut().and_then(|outside| outside.notices.pop_front()) {
                return Some(notice);
            }
            if !self.next_by(end_ns) {
                self.now_ns = self.now_ns.max(end_ns);
                return None;
            }
        }
    }

    /// A decode host takes no new work for the rest of its process's life.
    pub fn drain(&mut self, node: usize) {
        self.tell(node, Told::Ledger(ledger::Input::Drain(true)));
    }

    /// Begins to move bytes where no agents run; none if there is no such path.
    pub fn write(&mut self, path: &PathId, bytes: u64, deadline_ms: u64) -> Option<u64> {
        let id = self.next_id();
        let mut write = self.bare_write(path, bytes, deadline_ms)?;
        let ends_ns = match self.rails.draw(path, bytes) {
            Drawn::Delay { ms } => {
                (write.flows, write.extra_ns) = (true, nanos(ms));
                deadline_ms * 1_000_000
            }
            Drawn::Stall => deadline_ms * 1_000_000,
            Drawn::Lost { ms } => nanos(ms),
            Drawn::Refuse => 0,
        };
        self.later_ns(write.source, ends_ns, Own::WriteDeadline { write: id });
        self.rails.writes.insert(id, write);
        self.share_rails();
        Some(id)
    }

    /// Ends one of [`write`](Self::write), unless it has ended.
    pub fn written(&mut self, id: u64, landed: bool) {
        self.rails.count(id, self.now_ns);
        if self.rails.writes.remove(&id).is_some() {
            self.share_rails();
            self.notice(|_| Some(Notice::Written(id, landed)));
        }
    }

    /// Gigabits per second that one more write on a path would begin with.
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
        rails.map(|(node, rail)| self.rails.came(node, &rail.name, self.now_ns)).sum()
    }

    fn bare_write(&self, path: &PathId, bytes: u64, deadline_ms: u64) -> Option<Write> {
        let (from, to) = (self.index_of(&path.source)?, self.index_of(&path.destination)?);
        let spec = PathSpec { id: path.clone(), address: String::new(), bandwidth_gbps: self.settings.bandwidth_gbps };
        // No ledger has granted it.
        let lease = LeaseId { node: path.destination.clone(), generation: 0, number: 0 };
        Some(Write::new(from, to, spec, lease.clone(), lease, bytes, deadline_ms, self.now_ns))
    }

    pub(super) fn has_agents(&self) -> bool {
        self.outside.as_ref().is_none_or(|outside| outside.has_agents)
    }

    pub(super) fn notice(&mut self, notice: impl FnOnce(&super::Audit) -> Option<Notice>) {
        if let Some(outside) = &mut self.outside {
            outside.notices.extend(notice(&self.audit));
        }
    }
}
