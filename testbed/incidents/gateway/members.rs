//! Passes the agents' reports to the routers, and checks the engines whose agents have stopped reporting.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use seam_engines::{EngineStatus, Health, Incarnation};
use seam_router::{Address, EngineId, Input, Proof, StatusUpdate, Target};

use super::polls::{TIMEOUT, Watcher};
use super::{Gateway, Seam, Timer, engine_name, engine_number, mono};
use crate::incident::FaultKind;
use crate::mesh::Notice;
use crate::world::{MS, Reply, SECOND, Time, World};

/// A subscription fails after five seconds of silence, and the agent counts as gone after three attempts to renew it.
const UNSUBSCRIBED_AFTER: Time = 12 * SECOND;
const CHECK_INTERVAL: Time = 500 * MS;
/// The timeout of the check that precedes a request.
const CONFIRM_TIMEOUT: Time = 5 * SECOND;

/// The process that answers at an engine's address. The error says whether reading its metrics times out.
fn read_incarnation(world: &World<'_>, number: usize) -> Result<Incarnation, bool> {
    let engine = &world.engines[number];
    if matches!(engine.health(), Health::Late(_)) || engine.has(FaultKind::LateMetrics) {
        return Err(true);
    }
    engine.process.map(|start| Incarnation { start, tokens: 0 }).ok_or(false)
}

impl Seam {
    pub(super) fn on_notice(&mut self, world: &mut World<'_>, notice: Notice) {
        match notice {
            Notice::Started(host) => self.restart_agent_watcher(world, host),
            Notice::Report(host, status, age_ms) => self.on_report(world, host, *status, age_ms),
            Notice::Decided(key, record) => self.on_decided(world, key, record),
            Notice::Leased(key, reply) => self.on_leased(world, key, Some(reply)),
        }
    }

    fn on_report(&mut self, world: &World<'_>, host: usize, status: EngineStatus, age_ms: u64) {
        let name = engine_name(host);
        let update = Box::new(StatusUpdate {
            address: Address { host: name.to_string(), ..Address::default() },
            agent: Some(name.clone()),
            name,
            status,
            poll_began: None,
            age_ms,
            credentials: Default::default(),
        });
        for gateway in self.running() {
            self.step(world.now, gateway, Input::Status(update.clone()));
        }
        self.reports.insert(host, (world.now, update));
    }

    /// Tells the routers about the members of the mesh.
    pub(super) fn follow_members(&mut self, world: &mut World<'_>) {
        let Some(mesh) = &self.mesh else { return };
        let mut inputs = Vec::new();
        self.reports.retain(|host, (heard_at, _)| {
            let is_gone = !mesh.is_member(*host) || world.now >= *heard_at + UNSUBSCRIBED_AFTER;
            if is_gone {
                let input = if mesh.has_left(*host) { Input::AgentLeft } else { Input::AgentGone };
                inputs.push(input(engine_name(*host)));
            }
            !is_gone
        });
        if world.now.is_multiple_of(SECOND) {
            let decodes = (0..world.engines.len()).filter(|it| mesh.is_member(*it) && !world.engines[*it].is_prefill);
            inputs.push(Input::DecodeHosts(BTreeSet::from_iter(decodes.map(engine_name))));
            inputs.push(Input::Blamed(mesh.blamed()));
        }
        for gateway in self.running() {
            for input in &inputs {
                self.step(world.now, gateway, input.clone());
            }
            let Gateway { router, name, .. } = &self.gateways[gateway];
            for id in Vec::from_iter(router.fleet().engines_to_check(name)) {
                if let Entry::Vacant(entry) = self.orphans.entry((gateway, id)) {
                    entry.insert(None);
                    self.check_orphan(world, gateway, id);
                }
            }
        }
    }

    pub(super) fn check_orphan(&mut self, world: &mut World<'_>, gateway: usize, id: EngineId) {
        let Some((contact, _)) = self.gateways[gateway].router.fleet().expected_process(id) else {
            self.orphans.remove(&(gateway, id));
            return;
        };
        let number = engine_number(&contact.name);
        let proof = match read_incarnation(world, number) {
            Ok(incarnation) => {
                let watcher = self.orphans.get_mut(&(gateway, id)).unwrap();
                let status = watcher.get_or_insert_with(|| Watcher::new(world, number)).poll(world);
                let models = Vec::from_iter(status.models.iter().map(|model| model.id.clone()));
                if models.is_empty() {
                    Proof::Missing
                } else {
                    Proof::Shown { incarnation, models, poll: Some(Box::new(status)) }
                }
            }
            Err(true) => return self.at(world, world.now + TIMEOUT, Timer::OrphanCheckTimesOut(gateway, id)),
            Err(false) => Proof::Refuted("connection refused".to_owned()),
        };
        self.end_orphan_check(world, gateway, id, proof);
    }

    pub(super) fn end_orphan_check(&mut self, world: &mut World<'_>, gateway: usize, id: EngineId, proof: Proof) {
        self.step(world.now, gateway, Input::Proof(id, proof));
        self.at(world, world.now + CHECK_INTERVAL, Timer::CheckOrphan(gateway, id));
    }

    /// Checks the process of an engine whose last report is old. The error has the leg's failure, and its delay.
    pub(super) fn confirm(&mut self, world: &World<'_>, gateway: usize, target: &Target) -> Result<(), (Reply, Time)> {
        let (fleet, name) = (self.gateways[gateway].router.fleet(), &target.engine.name);
        if target.engine.agent.is_none() {
            return Ok(());
        }
        let Some((id, expected)) = fleet.unconfirmed_process(mono(world.now), name) else { return Ok(()) };
        match read_incarnation(world, engine_number(name)) {
            Ok(found) => {
                self.step(world.now, gateway, Input::ProcessFound(id, found));
                if found == expected { Ok(()) } else { Err((Reply::Refused, MS)) }
            }
            Err(true) => Err((Reply::Error { status: 503, text: "reading its metrics failed" }, CONFIRM_TIMEOUT)),
            Err(false) => Err((Reply::Refused, MS)),
        }
    }
}
