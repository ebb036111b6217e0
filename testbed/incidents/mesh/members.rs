//! Starts and stops the agents, and models membership and gossip by their delays.

use seam_cores::host::Told;
use seam_cores::ledger;
use seam_cores::mesh::MeshEvent;

use super::agent::Agent;
use super::{Mesh, Message, Notice};
use crate::gateway::clock;
use crate::incident::FaultKind;
use crate::world::{MS, Time, World};

const GOSSIP_TIME: Time = 200 * MS;
/// The mesh declares a member down after this long.
const DOWN_AFTER: Time = 5_500 * MS;
/// An agent that is told to stop drains for this long before it leaves.
const LEAVE_TIME: Time = 500 * MS;

impl Mesh {
    /// Brings one host's process and membership in line with its faults.
    pub(super) fn supervise(&mut self, world: &mut World<'_>, number: usize) {
        let now = clock(world.now);
        let is_killed = self.has(world, number, FaultKind::DeadAgent) || self.has(world, number, FaultKind::PowerLoss);
        let is_stopped = self.has(world, number, FaultKind::StoppedAgent);
        let is_isolated = self.has(world, number, FaultKind::IsolatedAgent);
        let host = &mut self.hosts[number];
        match &mut host.agent {
            Some(_) if is_killed => host.agent = None,
            Some(agent) if is_stopped && !agent.is_leaving => {
                agent.is_leaving = true;
                agent.tell(now, Told::Ledger(ledger::Input::Drain(true)));
                host.leaves_at = world.now + LEAVE_TIME;
            }
            Some(agent) if agent.is_leaving && world.now >= host.leaves_at => {
                host.agent = None;
                host.longest_lease = None;
                host.has_left = true;
            }
            None if !is_killed && !is_stopped => {
                let generation = 1 + world.now + number as u64;
                host.agent = Some(Agent::start(now, generation, host.record.clone(), host.longest_lease));
                host.has_left = false;
                host.report = None;
                host.tick_at = None;
                self.notices.push(Notice::Started(number));
            }
            Some(_) | None => {}
        }
        let host = &mut self.hosts[number];
        match &host.agent {
            Some(agent) if !is_isolated => {
                host.seen_at = world.now;
                if host.member.replace(agent.generation) != host.member {
                    self.join(world, number);
                }
            }
            _ if host.has_left || world.now >= host.seen_at + DOWN_AFTER => self.remove(world, number),
            _ => {}
        }
    }

    fn other_members(&self, number: usize) -> Vec<usize> {
        (0..self.hosts.len()).filter(|other| *other != number && self.hosts[*other].member.is_some()).collect()
    }

    fn join(&mut self, world: &mut World<'_>, number: usize) {
        for other in self.other_members(number) {
            for (from, to) in [(number, other), (other, number)] {
                let records = self.hosts[from].agent.iter().flat_map(|agent| agent.published.values().cloned());
                for event in Vec::from_iter(records) {
                    self.gossip(world, to, event);
                }
            }
        }
    }

    fn remove(&mut self, world: &mut World<'_>, number: usize) {
        let Some(generation) = self.hosts[number].member.take() else { return };
        for other in self.other_members(number) {
            let gone =
                |host: usize, generation| MeshEvent::Gone { node: self.hosts[host].record.node.clone(), generation };
            let (own, others) = (gone(number, generation), gone(other, self.hosts[other].member.unwrap()));
            self.gossip(world, other, own);
            self.gossip(world, number, others);
        }
    }

    /// Other members relay a record, so only isolation stops it.
    pub(super) fn publish(&mut self, world: &mut World<'_>, from: usize, event: &MeshEvent) {
        let is_cut = |mesh: &Self, world: &World<'_>, host| mesh.has(world, host, FaultKind::IsolatedAgent);
        for to in self.other_members(from) {
            let is_needed = match event {
                MeshEvent::Paths { .. } => !self.hosts[to].decodes(),
                _ => self.hosts[to].prefills(),
            };
            if is_needed && !is_cut(self, world, from) && !is_cut(self, world, to) {
                self.gossip(world, to, event.clone());
            }
        }
    }

    fn gossip(&mut self, world: &mut World<'_>, to: usize, event: MeshEvent) {
        self.post(world, world.now + GOSSIP_TIME, to, Message::Gossip(event));
    }
}
