//! Wraps the SWIM library foca for use in a pure core: keeps its timers and collects its effects.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{Foca, Incarnation, Invalidates, Notification, OwnedNotification, Runtime, Timer};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use seam_types::codec::{self, CodecError, PacketCodec};
use seam_types::core::Mono;
use seam_types::model::{Generation, NodeName};

use super::Member;
use super::size::{TOMBSTONE_MS, Timing};
use super::wire::{Envelope, RecordKind};

/// Maximum number of rumours queued for broadcast.
const MAX_RUMOURS: usize = 2048;

/// The membership protocol of one node.
pub(crate) struct Membership {
    foca: Foca<Member, PacketCodec, ChaCha8Rng, Rumours>,
    /// foca's pending timers, each of which must be passed back to it. Those due together fire in order of creation.
    timers: BTreeMap<(Mono, u64), Timer<Member>>,
    next_timer: u64,
    /// The tombstone timers, one per name, so that a flapping member does not leave a day-long timer behind each time.
    tombstone_timers: BTreeMap<NodeName, (Mono, u64)>,
}

/// The effects of a call into foca.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) sends: Vec<(Member, Vec<u8>)>,
    pub(crate) notifications: Vec<OwnedNotification<Member>>,
    /// New suspicions raised by this node's own probes.
    pub(crate) suspicions: Vec<Suspicion>,
    /// foca returned an error, and continued.
    pub(crate) failed: bool,
    timers: Vec<(Timer<Member>, Duration)>,
}

/// A suspected member, which refutes the suspicion with a higher SWIM incarnation number.
#[derive(Debug)]
pub(crate) struct Suspicion {
    pub(crate) member: Member,
    pub(crate) incarnation: Incarnation,
}

impl Membership {
    pub(crate) fn new(identity: Member, timing: &Timing, seed: u64) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let foca = Foca::with_custom_broadcast(identity, timing.config(), rng, PacketCodec, Rumours);
        Self { foca, timers: BTreeMap::new(), next_timer: 0, tombstone_timers: BTreeMap::new() }
    }

    pub(crate) fn identity(&self) -> &Member {
        self.foca.identity()
    }

    pub(crate) fn deadline(&self) -> Option<Mono> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// Returns all known members except this node, including those that are down.
    pub(crate) fn known(&self) -> impl ExactSizeIterator<Item = &foca::Member<Member>> {
        self.foca.iter_membership_state()
    }

    /// Fires the first timer that is due, if one is.
    pub(crate) fn fire(&mut self, now: Mono, effects: &mut Effects) -> bool {
        let Some(first) = self.timers.first_entry().filter(|entry| entry.key().0 <= now) else { return false };
        let timer = first.remove();
        let suspected = match &timer {
            Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id.clone()),
            Timer::RemoveDown(member) => {
                self.tombstone_timers.remove(&member.name);
                None
            }
            _ => None,
        };
        let sent = effects.sends.len();
        self.run(now, effects, |foca, effects| foca.handle_timer(timer, effects));
        let is_down = |member: &Member| {
            self.get(&member.name).is_some_and(|known| known.id() == member && known.state() == foca::State::Down)
        };
        if suspected.is_some_and(|member| !is_down(&member)) {
            // The member refuted the suspicion in time, but foca has still queued a packet that declares it down. Drop
            // that packet.
            effects.sends.truncate(sent);
        }
        true
    }

    /// Makes a down member's tombstone timer due now.
    pub(crate) fn forget(&mut self, now: Mono, name: &NodeName) {
        if let Some(key) = self.tombstone_timers.get_mut(name)
            && let Some(timer) = self.timers.remove(key)
        {
            key.0 = now;
            self.timers.insert(*key, timer);
        }
    }

    /// Expires all tombstones but the newest `keep`, if they are at least `min_age_ms` old. Returns their names.
    pub(crate) fn forget_oldest(&mut self, now: Mono, keep: usize, min_age_ms: u64) -> Vec<NodeName> {
        let Some(excess) = self.tombstone_timers.len().checked_sub(keep) else { return Vec::new() };
        let mut by_age: Vec<_> = self.tombstone_timers.iter().map(|(name, key)| (*key, name)).collect();
        by_age.sort_unstable();
        let latest = now.plus_ms(TOMBSTONE_MS.saturating_sub(min_age_ms));
        let oldest = by_age.into_iter().take(excess).take_while(|((due, _), _)| *due <= latest);
        let names: Vec<_> = oldest.map(|(_, name)| name.clone()).collect();
        names.iter().for_each(|name| self.forget(now, name));
        names
    }

    /// Handles the membership part of a packet.
    pub(crate) fn packet(&mut self, now: Mono, packet: &[u8], effects: &mut Effects) {
        self.run(now, effects, |foca, effects| foca.handle_data(packet, effects));
    }

    /// Looks up a member by name.
    pub(crate) fn get(&self, name: &NodeName) -> Option<&foca::Member<Member>> {
        self.known().find(|member| member.id().name == *name)
    }

    /// Encodes the membership part of a packet with different claims.
    pub(crate) fn repack(
        header: &foca::Header<Member>,
        claims: &[foca::Member<Member>],
    ) -> Result<Vec<u8>, CodecError> {
        use foca::Codec as _;
        let mut bytes = Vec::with_capacity(super::MAX_PACKET);
        PacketCodec.encode_header(header, &mut bytes)?;
        // There are no more claims than in the original packet, so the count fits.
        bytes.extend(u16::try_from(claims.len()).unwrap_or_default().to_be_bytes());
        for claim in claims {
            PacketCodec.encode_member(claim, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Builds the packet by which this node tells a member directly that it is leaving.
    pub(crate) fn farewell(&self, to: &Member, incarnation: Incarnation) -> Result<Vec<u8>, CodecError> {
        let me = self.identity().clone();
        let claims = [foca::Member::new(me.clone(), incarnation, foca::State::Down)];
        let header = foca::Header { src: me, src_incarnation: 0, dst: to.clone(), message: foca::Message::Gossip };
        Self::repack(&header, &claims)
    }

    /// Merges a peer's member list, and gossips the changes if `spread` is set.
    pub(crate) fn learn(&mut self, now: Mono, members: Vec<foca::Member<Member>>, spread: bool, effects: &mut Effects) {
        self.run(now, effects, |foca, effects| foca.apply_many(members.into_iter(), spread, effects));
    }

    /// Queues a validated record for gossip. Returns false if it was not queued, as when the queue is full; exchanges
    /// then spread it.
    pub(crate) fn spread(&mut self, record: &[u8]) -> bool {
        self.foca.custom_broadcast_backlog() < MAX_RUMOURS && self.foca.add_broadcast(record).unwrap_or(false)
    }

    /// Rejoins as `identity`.
    pub(crate) fn become_identity(&mut self, now: Mono, identity: Member, effects: &mut Effects) {
        self.run(now, effects, |foca, effects| {
            foca.change_identity(identity, &mut *effects)?;
            // Makes foca notice that it still has members, and restart its timers.
            foca.apply_many(std::iter::empty(), false, effects)
        });
    }

    pub(crate) fn leave(&mut self, now: Mono, effects: &mut Effects) {
        self.run(now, effects, |foca, effects| foca.leave_cluster(effects));
        self.timers.clear();
        self.tombstone_timers.clear();
    }

    fn run(
        &mut self,
        now: Mono,
        effects: &mut Effects,
        call: impl FnOnce(&mut Foca<Member, PacketCodec, ChaCha8Rng, Rumours>, &mut Effects) -> Result<(), foca::Error>,
    ) {
        effects.failed |= call(&mut self.foca, effects).is_err();
        for (timer, after) in effects.timers.drain(..) {
            if let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer {
                effects.suspicions.push(Suspicion { member: member_id.clone(), incarnation: *incarnation });
            }
            let due = now.plus_ms(u64::try_from(after.as_millis()).unwrap_or(u64::MAX));
            let key = (due, self.next_timer);
            if let Timer::RemoveDown(member) = &timer
                && let Some(earlier) = self.tombstone_timers.insert(member.name.clone(), key)
            {
                // That timer was for an earlier identity, which this one replaces.
                self.timers.remove(&earlier);
            }
            self.timers.insert(key, timer);
            self.next_timer += 1;
        }
    }
}

impl Runtime<Member> for Effects {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        self.notifications.push(notification.to_owned());
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        self.sends.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Member>, after: Duration) {
        self.timers.push((event, after));
    }
}

/// Tells foca which rumour replaces which. Incoming rumours are removed from the packet before foca sees it, validated,
/// and queued one by one, so this handler validates nothing.
struct Rumours;

/// The key and version of the record in a rumour.
struct Rumour {
    origin: NodeName,
    kind: RecordKind,
    version: (Generation, u64),
}

impl Invalidates for Rumour {
    fn invalidates(&self, other: &Self) -> bool {
        self.kind == other.kind && self.origin == other.origin && self.version >= other.version
    }
}

impl foca::BroadcastHandler<Member> for Rumours {
    type Key = Rumour;
    type Error = CodecError;

    fn receive_item(&mut self, data: &[u8], sender: Option<&Member>) -> Result<Option<Rumour>, CodecError> {
        if sender.is_some() {
            return Ok(None);
        }
        let Envelope { origin, kind, generation, seq, .. } = codec::decode(data)?;
        Ok(Some(Rumour { origin, kind, version: (generation, seq) }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::MeshSize;
    use super::*;

    fn member(name: &str, renewals: u32) -> Member {
        let name = NodeName::new(name).unwrap();
        Member { name, addr: "10.0.0.1:7".parse().unwrap(), generation: 5, renewals }
    }

    #[test]
    fn member_that_flaps_a_thousand_times_leaves_one_timer() {
        let mut membership = Membership::new(member("me", 0), &MeshSize::Lan.timing(), 1);
        let mut effects = Effects::default();
        for renewals in 0..1_000 {
            for state in [foca::State::Alive, foca::State::Down] {
                let claim = foca::Member::new(member("x", renewals), 0, state);
                membership.learn(Mono(0), vec![claim], true, &mut effects);
            }
        }
        let of_x = |timer: &&Timer<Member>| matches!(timer, Timer::RemoveDown(member) if member.name.as_str() == "x");
        assert_eq!(membership.timers.values().filter(of_x).count(), 1);
        while membership.fire(Mono(0).plus_ms(25 * 3_600_000), &mut effects) {}
        assert_eq!(membership.known().len(), 0, "it is forgotten after a day");
    }
}
