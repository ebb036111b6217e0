//! What can be done to a world, now or at a set time.

use super::event::{Event, Own};
use super::fault::Fault;
use super::node::Process;
use super::world::World;
use crate::model::{Generation, PathId};

/// Something done to a world. Hosts are numbered, prefill hosts first.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// A host's process dies at once.
    Kill(usize),
    /// A dead host's process starts anew, under the same name in a new generation.
    Start(usize),
    /// A host's process stands still, as under SIGSTOP.
    Stop(usize),
    /// It runs on, and hears what it missed.
    Continue(usize),
    /// A host's wall clock is wrong by so much, in milliseconds.
    Clock {
        /// Which host.
        node: usize,
        /// By how much.
        offset_ms: i64,
    },
    /// Nothing gets from one host to another.
    Cut {
        /// From here.
        from: usize,
        /// To there.
        to: usize,
    },
    /// It does again.
    Mend {
        /// From here.
        from: usize,
        /// To there.
        to: usize,
    },
    /// Nothing reaches this host, while others hear it.
    Deafen(usize),
    /// These hosts and all others do not hear each other.
    Partition(Vec<usize>),
    /// Nothing is cut any more.
    Heal,
    /// The share of datagrams that is lost on an edge; none for the network's own.
    Loss {
        /// From here.
        from: usize,
        /// To there.
        to: usize,
        /// The share, 0 to 1.
        loss: Option<f64>,
    },
    /// Everything on an edge takes this much longer, in milliseconds.
    Slow {
        /// From here.
        from: usize,
        /// To there.
        to: usize,
        /// How much; none for nothing.
        ms: Option<f64>,
    },
    /// A host's load records are held back (direct gossip only).
    Mute(usize),
    /// They are not.
    Unmute(usize),
    /// A directed path misbehaves; none for no longer.
    Fault {
        /// Which path.
        path: PathId,
        /// How.
        fault: Option<Fault>,
    },
    /// Probes are sent, or none at all.
    Probing(bool),
}

impl World {
    /// Does something at a set time, in milliseconds since the run began.
    pub fn at(&mut self, at_ms: u64, action: Action) {
        self.queue.push((at_ms * 1_000_000).max(self.now_ns), Event::Act(action));
    }

    /// Does something now.
    pub fn act(&mut self, action: Action) {
        match action {
            Action::Kill(node) => self.kill(node),
            Action::Start(node) => self.start(node),
            Action::Stop(node) => {
                self.trouble(node);
                if let Some(host) = self.nodes.get_mut(node) {
                    host.stop(self.now_ns);
                }
            }
            Action::Continue(node) => self.carry_on(node),
            Action::Clock { node, offset_ms } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.clock_offset_ms = offset_ms;
                }
            }
            Action::Cut { from, to } => self.network.set_cut(from, to, true),
            Action::Mend { from, to } => {
                self.network.set_cut(from, to, false);
                self.mended(from, to);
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
                            self.mended(one, other);
                        }
                    }
                }
            }
            Action::Loss { from, to, loss } => {
                self.network.set_loss(from, to, loss);
                self.mended(from, to);
            }
            Action::Slow { from, to, ms } => {
                self.network.set_slow(from, to, ms);
                self.mended(from, to);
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

    /// A host's card on the rail of this number carries only a share of its bandwidth, above 0 and up to 1.
    pub fn narrow_card(&mut self, node: usize, rail: usize, share: f64) {
        if let Some(path) = self.path_over(node, node, rail) {
            self.rails.narrow_card(path.source, path.rail, share);
            self.share_rails();
        }
    }

    /// The share of datagrams that is lost on every edge without one of its own, 0 to 1.
    pub fn lose_everywhere(&mut self, loss: f64) {
        self.network.link.loss = loss;
    }

    fn kill(&mut self, node: usize) {
        self.trouble(node);
        if let Some(host) = self.nodes.get_mut(node) {
            host.kill();
        }
        self.process_died(node);
        self.writes_died(node);
        self.probes_died(node);
    }

    pub(super) fn start(&mut self, node: usize) {
        self.start_life(node, None);
    }

    pub(super) fn start_life(&mut self, node: usize, generation: Option<Generation>) {
        self.trouble(node);
        let (now_ns, has_agents) = (self.now_ns, self.has_agents());
        let Some(host) = self.nodes.get_mut(node).filter(|host| host.process == Process::Dead) else { return };
        if !has_agents {
            host.process = Process::Running;
            return;
        }
        host.start(&self.settings, node, now_ns, generation);
        let (decodes, words) = (host.decodes, host.first_words(&self.settings));
        for word in words {
            self.tell(node, word);
        }
        // With direct gossip the next beat brings it to the others, and them to it.
        match &mut self.direct {
            Some(direct) => direct.restarted(node),
            None => self.start_mesh(node),
        }
        self.later(node, 0, Own::ProbeRound);
        if decodes {
            self.engine_reads(node);
        } else {
            self.next_arrival(node);
        }
    }

    fn carry_on(&mut self, node: usize) {
        self.trouble(node);
        let now_ns = self.now_ns;
        let Some(host) = self.nodes.get_mut(node) else { return };
        let (life, waits) = (host.life, host.carry_on(now_ns));
        if let Some(direct) = &mut self.direct {
            direct.carried_on(node, now_ns);
        }
        if waits {
            self.works_off(node, life);
        }
    }
}
