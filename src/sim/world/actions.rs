//! Fault injection: applies actions at once or at a scheduled time, and starts, pauses and kills processes.

use seam_types::model::Generation;

use super::World;
use crate::action::Action;
use crate::event::{Event, LocalEvent};
use crate::node::Process;

impl World {
    /// Schedules an action, in milliseconds since the run began.
    pub fn at(&mut self, at_ms: u64, action: Action) {
        self.queue.push((at_ms * 1_000_000).max(self.now_ns), Event::Act(action));
    }

    /// Applies an action at once.
    pub fn act(&mut self, action: Action) {
        match action {
            Action::Kill(node) => self.kill(node),
            Action::Start(node) => self.start(node),
            Action::Stop(node) => {
                self.mark_disrupted(node);
                if let Some(host) = self.nodes.get_mut(node) {
                    host.stop(self.now_ns);
                }
            }
            Action::Continue(node) => self.resume(node),
            Action::Clock { node, offset_ms } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.clock_offset_ms = offset_ms;
                }
            }
            Action::Cut { from, to } => self.network.set_cut(from, to, true),
            Action::Mend { from, to } => {
                self.network.set_cut(from, to, false);
                self.mark_edge_changed(from, to);
            }
            Action::Deafen(node) => {
                for from in 0..self.nodes.len() {
                    self.network.set_cut(from, node, true);
                }
            }
            Action::Partition(island) => {
                for one in 0..self.nodes.len() {
                    for other in 0..self.nodes.len() {
                        if island.contains(&one) != island.contains(&other) {
                            self.network.set_cut(one, other, true);
                        }
                    }
                }
            }
            Action::Heal => {
                for one in 0..self.nodes.len() {
                    for other in 0..self.nodes.len() {
                        if !self.network.connects(one, other) {
                            self.network.set_cut(one, other, false);
                            self.mark_edge_changed(one, other);
                        }
                    }
                }
            }
            Action::Loss { from, to, loss } => {
                self.network.set_loss(from, to, loss);
                self.mark_edge_changed(from, to);
            }
            Action::Slow { from, to, ms } => {
                self.network.set_slow(from, to, ms);
                self.mark_edge_changed(from, to);
            }
            Action::Mute(node) => self.network.set_muted(node, true),
            Action::Unmute(node) => {
                self.network.set_muted(node, false);
                for to in 0..self.nodes.len() {
                    if to != node {
                        self.repair(node, to);
                    }
                }
            }
            Action::Fault { path, fault } => self.rails.set_fault(path, fault, self.now_ns),
            Action::Probing(on) => self.probes.silent = !on,
        }
        self.share_rails();
    }

    /// Limits a host's NIC on one rail to a fraction of its bandwidth, above 0 and up to 1.
    pub fn narrow_card(&mut self, node: usize, rail: usize, share: f64) {
        if let Some(path) = self.path_over(node, node, rail) {
            self.rails.throttle_nic(path.source, path.rail, share);
            self.share_rails();
        }
    }

    /// Sets the datagram loss rate, 0 to 1, of every edge that has no rate of its own.
    pub fn lose_everywhere(&mut self, loss: f64) {
        self.network.link.loss = loss;
    }

    fn kill(&mut self, node: usize) {
        self.mark_disrupted(node);
        if let Some(host) = self.nodes.get_mut(node) {
            host.kill();
        }
        self.process_died(node);
        self.writes_died(node);
        self.probes_died(node);
    }

    pub(super) fn start(&mut self, node: usize) {
        self.start_incarnation(node, None);
    }

    pub(super) fn start_incarnation(&mut self, node: usize, generation: Option<Generation>) {
        self.mark_disrupted(node);
        let now_ns = self.now_ns;
        let has_agents = self.has_agents();
        let Some(host) = self.nodes.get_mut(node).filter(|host| host.process == Process::Dead) else { return };
        if !has_agents {
            host.process = Process::Running;
            return;
        }
        host.start(&self.settings, node, now_ns, generation);
        let decodes = host.decodes;
        let inputs = host.initial_inputs(&self.settings);
        for input in inputs {
            self.post(node, input);
        }
        // With direct gossip, the node and its peers discover each other at the next reachability check.
        match &mut self.direct {
            Some(direct) => direct.restarted(node),
            None => self.start_mesh(node),
        }
        self.set_timer(node, 0, LocalEvent::ProbeRound);
        if decodes {
            self.send_engine_report(node);
        } else {
            self.schedule_arrival(node);
        }
    }

    fn resume(&mut self, node: usize) {
        self.mark_disrupted(node);
        let now_ns = self.now_ns;
        let Some(host) = self.nodes.get_mut(node) else { return };
        let incarnation = host.incarnation;
        let must_drain = host.resume(now_ns);
        if let Some(direct) = &mut self.direct {
            direct.reset_detector(node, now_ns);
        }
        if must_drain {
            self.drain_backlog(node, incarnation);
        }
    }
}
