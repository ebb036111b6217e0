//! Shares the rails' bandwidth among writes, and completes each write when its last byte arrives.

use seam_types::model::PathId;

use super::World;
use crate::event::{Event, Message};
use crate::fault::Fault;
use crate::node::Node;
use crate::rails::Write;
use crate::shares;

impl World {
    /// Recomputes every write's rate. Call it whenever a write starts or ends, a process stops, an edge is cut, or a
    /// fault changes.
    pub(super) fn share_rails(&mut self) {
        let now_ns = self.now_ns;
        let ids: Vec<u64> = self.rails.writes.keys().copied().collect();
        for (id, gbps) in ids.into_iter().zip(self.rates_gbps(self.rails.writes.values())) {
            // A gigabit per second is an eighth of a byte per nanosecond.
            let rate = gbps / 8.0;
            self.rails.update_progress(id, now_ns);
            let Some(write) = self.rails.writes.get_mut(&id) else { continue };
            if (write.rate - rate).abs() < f64::EPSILON {
                continue;
            }
            write.rate = rate;
            write.version += 1;
            if rate > 0.0 {
                let takes_ns = libm::ceil(write.left / rate) as u64;
                let event = Event::WriteFinished { write: id, version: write.version };
                self.queue.push(now_ns.saturating_add(takes_ns), event);
            }
        }
    }

    /// Each write's max-min fair rate, in gigabits per second.
    pub(super) fn rates_gbps<'a>(&self, writes: impl Iterator<Item = &'a Write> + Clone) -> Vec<f64> {
        let moves = |write: &&Write| {
            let both = [write.source, write.destination];
            let fault = self.rails.fault(&write.path.id);
            write.flows
                && both.iter().all(|end| self.nodes.get(*end).is_some_and(Node::is_running))
                && self.network.connects_both(write.source, write.destination)
                && !matches!(fault, Some(Fault::Stall { from_bytes }) if write.bytes >= from_bytes)
        };
        let links = |write: &'a Write| {
            let from = Some(write.source);
            let to = Some(write.destination);
            let rail = &write.path.id.rail;
            let [sends, between, receives] = self.rails.capacities_gbps(&write.path);
            [((from, None, rail), sends), ((from, to, rail), between), ((None, to, rail), receives)]
        };
        let mut rates = shares::fair(&writes.clone().filter(moves).map(links).collect::<Vec<_>>()).into_iter();
        writes.map(|write| if moves(&write) { rates.next().unwrap_or(0.0) } else { 0.0 }).collect()
    }

    /// Completes a write whose last byte is due. Does nothing if the write's rate has changed since the completion was
    /// scheduled.
    pub(super) fn finish_write(&mut self, id: u64, version: u64) {
        self.rails.update_progress(id, self.now_ns);
        let Some(write) = self.rails.writes.get_mut(&id) else { return };
        if write.version != version || !write.flows {
            return;
        }
        write.flows = false;
        write.left = 0.0;
        write.rate = 0.0;
        write.version += 1;
        let destination = write.destination;
        let extra_ns = write.extra_ns;
        self.schedule_message(destination, extra_ns, Message::WriteLanded { write: id });
        self.share_rails();
    }

    /// Whether there is a real fault between a path's ends, or was one in the last ten seconds.
    pub(super) fn is_faulty(&self, path: &PathId) -> bool {
        const RECENT_MS: u64 = 10_000;
        let ends = [self.index_of(&path.source), self.index_of(&path.destination)];
        let [Some(source), Some(destination)] = ends else { return true };
        self.rails.was_faulty(path, self.now_ns, RECENT_MS)
            || !self.network.is_plain(source, destination)
            || self.edge_changed_within(source, destination, RECENT_MS)
            || self.edge_changed_within(destination, source, RECENT_MS)
            || self.was_disrupted(source, RECENT_MS)
            || self.was_disrupted(destination, RECENT_MS)
    }
}
