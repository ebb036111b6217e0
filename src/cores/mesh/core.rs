//! The mesh core's state and its `step` function, which fires due timers and then handles the input.

mod claims;
mod departures;
mod own;
mod sync;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use foca::OwnedNotification;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::codec::{self, CodecError, PacketReader};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{Generation, HostRecord, NodeName, NodeRecord, PathsRecord};
use serde::{Deserialize, Serialize};

use super::membership::{Effects, Membership};
use super::records::{Body, Records};
use super::size::Timing;
use super::summary::{FNV_BASIS, fnv};
use super::wire::{Aged, Envelope, RecordKind};
use super::{Input, MAX_AHEAD_MS, MAX_PACKET, Member, MemberState, MeshEvent, Output, Refusal, Settings};
use claims::Suspicions;
use departures::{Cause, Departures};
use own::Own;
use sync::Syncs;

/// The state of one node's mesh.
pub struct MeshCore {
    settings: Settings,
    timing: Timing,
    membership: Membership,
    /// The live members, excluding this node.
    live: BTreeMap<NodeName, Member>,
    records: Records,
    own: Own,
    syncs: Syncs,
    suspicions: Suspicions,
    departures: Departures,
    /// The time of the last message from any peer.
    last_contact: Option<Mono>,
    /// The members that this node knew when it stopped hearing from all of its peers. It is `None` while the node is
    /// not isolated.
    members_before_isolation: Option<Vec<foca::Member<Member>>>,
    left: bool,
    /// The core has taken at least one step.
    run: bool,
    rng: ChaCha8Rng,
}

/// The settings needed to recreate a core at the start of an incarnation.
///
/// foca's state cannot be serialised, so a core that has run can be rebuilt only by replaying all its inputs from the
/// first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The core's initial settings.
    pub settings: Settings,
}

/// A record as the API shows it.
#[derive(Clone, Debug)]
pub struct RecordView<'a> {
    /// The record.
    pub envelope: &'a Envelope,
    /// The record's estimated age, in milliseconds.
    pub age_ms: u64,
}

impl MeshCore {
    /// Creates a core that knows no other member.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let timing = settings.size.timing();
        let seed = own_seed(&settings);
        let identity =
            Member { name: settings.node.clone(), addr: settings.addr, generation: settings.generation, renewals: 0 };
        Self {
            timing,
            membership: Membership::new(identity, &timing, seed),
            live: BTreeMap::new(),
            records: Records::new(settings.cluster.clone(), settings.ca_der.clone()),
            own: Own::default(),
            syncs: Syncs::default(),
            suspicions: Suspicions::default(),
            departures: Departures::default(),
            last_contact: None,
            members_before_isolation: None,
            left: false,
            run: false,
            rng: ChaCha8Rng::seed_from_u64(!seed),
            settings,
        }
    }

    /// Whether the core has taken a step, after which its snapshot alone cannot restore it.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.run
    }

    /// This node as others see it.
    #[must_use]
    pub fn identity(&self) -> &Member {
        self.membership.identity()
    }

    /// Returns all known members except this node, including those that are down.
    pub fn members(&self) -> impl Iterator<Item = (&Member, MemberState)> {
        self.membership.known().map(|member| (member.id(), member.state().into()))
    }

    /// Returns the number of other live members.
    #[must_use]
    pub fn live_count(&self) -> usize {
        self.live.len()
    }

    /// Returns the node record of any node, including this one.
    #[must_use]
    pub fn node_record(&self, node: &NodeName) -> Option<&NodeRecord> {
        self.records.node(node).map(AsRef::as_ref)
    }

    /// Returns every unexpired record.
    pub fn records(&self, now: Now) -> impl Iterator<Item = RecordView<'_>> {
        self.records.iter(now.mono).map(|(envelope, age_ms)| RecordView { envelope, age_ms })
    }

    fn handle_input(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::SeedSeen { node, addr } => self.on_seed_seen(now, node, addr, out),
            Input::Packet { from, bytes } => self.on_packet(now, &from, &bytes.0, out),
            Input::SyncAsked { exchange, from, bytes } => self.on_sync_request(now, exchange, &from, &bytes.0, out),
            Input::SyncReplied { exchange, from, bytes } => self.on_sync_response(now, exchange, &from, &bytes.0, out),
            Input::SyncPushed { from, bytes } => self.on_sync_push(now, &from, &bytes.0, out),
            Input::SyncFailed { exchange } => self.on_sync_failure(exchange),
            Input::PublishNode(record) => self.publish_node(now, &record, out),
            Input::PublishLoad(record) => self.publish_load(now, &record, out),
            Input::PublishPaths(chunks) => self.publish_paths(now, &chunks, out),
            Input::PublishHost(record) => self.publish_host(now, &record, out),
            Input::Signed { kind, seq, signature } => self.on_signature(now, kind, seq, signature, out),
            Input::Moved(addr) => self.on_address_change(now, addr, out),
            Input::Leave => self.leave(now, out),
            Input::Tick => {}
        }
    }

    fn fire_timers(&mut self, now: Now, out: &mut Vec<Output>) {
        self.detect_isolation(now);
        self.expire_departures(now);
        let mut effects = Effects::default();
        while self.membership.fire(now.mono, &mut effects) {
            self.apply_effects(now, &mut effects, out);
        }
        for (origin, kind) in self.records.expire(now.mono) {
            self.on_record_expired(origin, kind, out);
        }
        self.refresh(now, out);
        self.sync_if_due(now, out);
    }

    fn on_record_expired(&mut self, origin: NodeName, kind: RecordKind, out: &mut Vec<Output>) {
        if origin == self.settings.node {
            return;
        }
        match kind {
            // Nothing needs to be done, because a live member keeps its leases even if its records expire. When its
            // node record expires, so does the public key in that record. The member's new records are then rejected,
            // and its headroom goes stale.
            RecordKind::Node | RecordKind::Load => {}
            // Reset the host record to its defaults.
            RecordKind::Host => {
                if let Some(generation) = self.live.get(&origin).map(|member| member.generation) {
                    let record = HostRecord::default();
                    out.push(Output::Event(MeshEvent::Host { node: origin, generation, record }));
                }
            }
            RecordKind::Paths(chunk) => {
                let record = PathsRecord { chunk, paths: Vec::new() };
                out.push(Output::Event(MeshEvent::Paths { observer: origin, record }));
            }
        }
    }

    fn on_packet(&mut self, now: Now, from: &NodeName, bytes: &[u8], out: &mut Vec<Output>) {
        let packet = match PacketReader::<Member>::read(bytes, MAX_PACKET) {
            Ok(packet) => packet,
            Err(error) => return refuse(out, refusal_of(&error), from),
        };
        if packet.header.src.name != *from {
            return refuse(out, Refusal::WrongSource, from);
        }
        let claims = || std::iter::once(&packet.header.src).chain(packet.members.iter().map(foca::Member::id));
        for claim in claims() {
            if let Err(reason) = check_generation(now, claim).and_then(|()| self.check_member_limit(claim)) {
                return refuse(out, reason, from);
            }
        }
        self.record_contact(now, out);
        for claim in claims() {
            self.outrank(now, claim, out);
        }
        // `TurnUndead` tells the receiver that it has been declared down.
        if packet.header.message == foca::Message::TurnUndead
            && packet.header.dst == *self.membership.identity()
            && !self.suspicions.try_rejoin(now)
        {
            return refuse(out, Refusal::UnprovenDown, from);
        }
        let mut effects = Effects::default();
        let farewells = departures::farewells(&packet.members, Some(&packet.header.src));
        let before = packet.members.len();
        let mut has_changed_claims = false;
        let mut members = Vec::with_capacity(before);
        for claim in packet.members {
            self.report_duplicate_name(&claim, out);
            let original = claim.clone();
            let vetted = self.vet_claim(now, from, claim, out);
            has_changed_claims |= vetted.as_ref() != Some(&original);
            members.extend(vetted);
        }
        if has_changed_claims {
            match Membership::repack(&packet.header, &members) {
                Ok(bytes) => self.membership.packet(now.mono, &bytes, &mut effects),
                Err(error) => return refuse(out, refusal_of(&error), from),
            }
        } else {
            self.membership.packet(now.mono, packet.membership, &mut effects);
        }
        self.apply_effects(now, &mut effects, out);
        self.record_farewells(now, farewells);
        for bytes in packet.records {
            let envelope = codec::decode::<Envelope>(bytes).map_err(|error| refusal_of(&error));
            let aged = envelope.map(|envelope| Aged { age_ms: 0, envelope });
            if let Err(reason) = aged.and_then(|aged| self.record(now, aged, Some(bytes), out)) {
                refuse(out, reason, from);
            }
        }
    }

    /// Rejoins at a new address, in the same incarnation.
    fn on_address_change(&mut self, now: Now, addr: SocketAddr, out: &mut Vec<Output>) {
        let mine = self.membership.identity();
        if mine.addr == addr {
            return;
        }
        let identity = Member { addr, renewals: mine.renewals.saturating_add(1), ..mine.clone() };
        let mut effects = Effects::default();
        self.membership.become_identity(now.mono, identity, &mut effects);
        self.apply_effects(now, &mut effects, out);
    }

    /// Handles a record received from a peer; `rumour` has its bytes if it came in a packet.
    fn record(&mut self, now: Now, aged: Aged, rumour: Option<&[u8]>, out: &mut Vec<Output>) -> Result<(), Refusal> {
        let origin = aged.envelope.origin.clone();
        let generation = aged.envelope.generation;
        if origin == self.settings.node {
            let mine = self.own.wrote(&aged.envelope, self.membership.identity().generation);
            return if mine { Ok(()) } else { Err(Refusal::OwnName) };
        }
        if rumour.is_some() && matches!(aged.envelope.kind, RecordKind::Node | RecordKind::Host) {
            return Err(Refusal::TooLarge);
        }
        let live_generation = self.live.get(&origin).map(|member| member.generation);
        let before = self.records.node(&origin).cloned();
        let Some(body) = self.records.accept(now, live_generation, aged)? else { return Ok(()) };
        if let Some(rumour) = rumour {
            self.membership.spread(rumour);
        }
        match body {
            Body::Node(record) if before.as_ref() == Some(&record) => {}
            Body::Node(record) => out.push(Output::Event(MeshEvent::Node { generation, record })),
            Body::Load(record) => out.push(Output::Event(MeshEvent::Load { node: origin, generation, record })),
            Body::Paths(record) => out.push(Output::Event(MeshEvent::Paths { observer: origin, record })),
            Body::Host(record) => out.push(Output::Event(MeshEvent::Host { node: origin, generation, record })),
        }
        Ok(())
    }

    /// Applies the effects of a call into membership.
    fn apply_effects(&mut self, now: Now, effects: &mut Effects, out: &mut Vec<Output>) {
        if std::mem::take(&mut effects.failed) {
            out.push(Output::Refused { reason: Refusal::Protocol, from: None });
        }
        for suspicion in effects.suspicions.drain(..) {
            self.suspicions.record(now, &suspicion);
        }
        for notification in effects.notifications.drain(..) {
            match notification {
                OwnedNotification::MemberUp(member) => self.on_member_up(now, member, out),
                OwnedNotification::MemberDown(member) => self.on_member_down(now, &member, out),
                OwnedNotification::Rename(old, new) => self.on_member_renamed(now, &old, new, out),
                OwnedNotification::Active => self.syncs.hurry_after_change(now, &self.timing),
                OwnedNotification::Rejoin(member) => {
                    out.push(Output::Renewed(member));
                    self.syncs.hurry_after_change(now, &self.timing);
                }
                OwnedNotification::Idle | OwnedNotification::Defunct => {}
            }
        }
        if self.is_isolated(now) {
            effects.sends.clear();
        }
        for (to, bytes) in effects.sends.drain(..) {
            out.push(Output::Packet { to: to.name, addr: to.addr, bytes });
        }
    }

    fn on_member_up(&mut self, now: Now, member: Member, out: &mut Vec<Output>) {
        self.syncs.hurry_after_change(now, &self.timing);
        out.push(Output::Member { member: member.clone(), state: MemberState::Alive });
        self.departures.remove(&member.name);
        self.live.insert(member.name.clone(), member);
    }

    fn on_member_down(&mut self, now: Now, member: &Member, out: &mut Vec<Output>) {
        self.syncs.hurry_after_departure(now, &self.timing);
        self.departures.record(now, member, Cause::Died);
        self.suspicions.forget(&member.name);
        if let Some(member) = self.live.remove(&member.name) {
            self.forget_incarnation(&member.name, member.generation, out);
            out.push(Output::Member { member, state: MemberState::Down });
        }
    }

    fn on_member_renamed(&mut self, now: Now, old: &Member, new: Member, out: &mut Vec<Output>) {
        // If the generation has changed, forget the old incarnation here. When a member restarts before it is seen as
        // down, foca reports only this rename, and no down event.
        if self.live.contains_key(&new.name) {
            if old.generation != new.generation {
                self.forget_incarnation(&old.name, old.generation, out);
            }
            self.on_member_up(now, new, out);
        }
    }

    fn forget_incarnation(&mut self, node: &NodeName, generation: Generation, out: &mut Vec<Output>) {
        self.records.drop_origin(node);
        out.push(Output::Event(MeshEvent::Gone { node: node.clone(), generation }));
    }

    /// Whether this node has heard no peer for too long. The fault may be its own, so it must not spread the claim that
    /// all others are down. Anti-entropy exchanges continue, and a successful one ends the isolation.
    fn is_isolated(&self, now: Now) -> bool {
        self.last_contact.is_some_and(|last_contact| now.mono.ms_since(last_contact) >= self.timing.isolated_after)
    }

    /// Saves the member list when this node becomes isolated.
    fn detect_isolation(&mut self, now: Now) {
        if self.members_before_isolation.is_none() && self.is_isolated(now) {
            self.members_before_isolation = Some(self.membership.known().cloned().collect());
        }
    }

    /// Notes a message from a peer. If this node was isolated, it discards what it concluded meanwhile and rejoins with
    /// the saved member list.
    fn record_contact(&mut self, now: Now, out: &mut Vec<Output>) {
        self.last_contact = Some(now.mono);
        let Some(before) = self.members_before_isolation.take() else { return };
        let unchanged = before
            .iter()
            .filter(|member| member.state() != foca::State::Down)
            .all(|member| self.live.get(&member.id().name) == Some(member.id()));
        if unchanged {
            return;
        }
        let Some(identity) = foca::Identity::renew(self.membership.identity()) else { return };
        self.membership = Membership::new(identity.clone(), &self.timing, self.rng.random());
        out.push(Output::Renewed(identity));
        let mut effects = Effects::default();
        self.membership.learn(now.mono, before, false, &mut effects);
        self.apply_effects(now, &mut effects, out);
    }

    fn leave(&mut self, now: Now, out: &mut Vec<Output>) {
        // Tell each member directly. A member accepts at once that a node is down only if it hears this from that node
        // itself.
        let farewell = |member: &Member| Some((member.clone(), self.membership.farewell(member, 0).ok()?));
        let farewells: Vec<_> = self.live.values().filter_map(farewell).collect();
        let mut effects = Effects::default();
        self.membership.leave(now.mono, &mut effects);
        effects.notifications.clear();
        effects.sends = farewells;
        self.apply_effects(now, &mut effects, out);
        self.left = true;
    }
}

impl Core for MeshCore {
    type Input = Input;
    type Output = Output;
    type Snapshot = Snapshot;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        self.run = true;
        if self.left {
            return;
        }
        self.fire_timers(now, out);
        self.handle_input(now, input, out);
    }

    fn deadline(&self) -> Option<Mono> {
        if self.left {
            return None;
        }
        let sync = if self.live.is_empty() { None } else { self.syncs.due() };
        [self.membership.deadline(), self.records.next_expiry(), self.own.due(), sync].into_iter().flatten().min()
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { settings: self.settings.clone() }
    }

    fn restore(snapshot: Snapshot) -> Self {
        Self::new(snapshot.settings)
    }
}

/// Derives a seed for this node and incarnation, so that nodes configured with the same seed make different choices.
fn own_seed(settings: &Settings) -> u64 {
    let hash = fnv(FNV_BASIS, &settings.seed.to_le_bytes());
    fnv(fnv(hash, &settings.generation.to_le_bytes()), settings.node.as_str().as_bytes())
}

/// Rejects a generation that lies too far in the future.
fn check_generation(now: Now, member: &Member) -> Result<(), Refusal> {
    if member.generation > now.wall_ms.saturating_add(MAX_AHEAD_MS) {
        return Err(Refusal::FutureGeneration);
    }
    Ok(())
}

fn refuse(out: &mut Vec<Output>, reason: Refusal, from: &NodeName) {
    out.push(Output::Refused { reason, from: Some(from.clone()) });
}

fn refusal_of(error: &CodecError) -> Refusal {
    if matches!(error, CodecError::TooLong { .. }) { Refusal::TooLarge } else { Refusal::Malformed }
}
