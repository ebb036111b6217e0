//! Members that are gone: whether each left or died, and when it is forgotten.
//!
//! Membership knows only "down", and keeps that tombstone for a day so that the halves of a partition find each other.
//! A member leaves by declaring itself down. It uses [`LEFT`] as the SWIM incarnation number, which every member
//! relays unchanged, so a node that missed this *farewell* still learns that the member left cleanly.
//!
//! Forgetting a tombstone changes the packets that follow. To keep stored journals replayable, a
//! tombstone is dropped early only after such a farewell, or when there are more tombstones than [`MAX_TOMBSTONES`].

use std::collections::BTreeMap;

use seam_types::core::{Mono, Now};
use seam_types::model::NodeName;

use super::super::{Member, MemberState, Output};
use super::MeshCore;

/// The SWIM incarnation number that marks a farewell. A member never reaches it by refuting suspicions.
const LEFT: foca::Incarnation = foca::Incarnation::MAX;
/// How long a member that died stays listed, in milliseconds. The tombstone of a member that left cleanly is kept for
/// the same time.
const RETENTION_MS: u64 = 600_000;
/// Beyond this many tombstones the oldest are forgotten.
const MAX_TOMBSTONES: usize = 256;
/// Minimum age of a tombstone before it is forgotten, in milliseconds; otherwise late gossip would revive its member.
const MIN_TOMBSTONE_MS: u64 = 60_000;
const UPKEEP_MS: u64 = 1_000;

/// The recent departures. There is at most one for each known member, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct Departures {
    by_name: BTreeMap<NodeName, Departure>,
    next_upkeep: Mono,
}

#[derive(Debug)]
struct Departure {
    member: Member,
    at: Mono,
    cause: Cause,
}

/// Why a member is gone. If several causes are recorded, the one listed last here wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Died,
    /// It declared itself down, without [`LEFT`].
    UnmarkedFarewell,
    Farewell,
}

/// Returns the farewells among `claims`. `sender` is the member that sent them in a packet, if any.
pub(super) fn farewells(claims: &[foca::Member<Member>], sender: Option<&Member>) -> Vec<(Member, Cause)> {
    let farewell = |claim: &foca::Member<Member>| match claim.incarnation() {
        LEFT => Some((claim.id().clone(), Cause::Farewell)),
        _ => (Some(claim.id()) == sender).then(|| (claim.id().clone(), Cause::UnmarkedFarewell)),
    };
    claims.iter().filter(|claim| claim.state() == foca::State::Down).filter_map(farewell).collect()
}

impl Departures {
    pub(super) fn record(&mut self, now: Now, member: &Member, cause: Cause) {
        match self.by_name.get_mut(&member.name).filter(|known| known.member == *member) {
            Some(known) => known.cause = known.cause.max(cause),
            None => {
                _ = self.by_name.insert(member.name.clone(), Departure { member: member.clone(), at: now.mono, cause })
            }
        }
    }

    pub(super) fn remove(&mut self, name: &NodeName) {
        self.by_name.remove(name);
    }
}

impl MeshCore {
    /// Returns the other members to show to operators: the live ones, and those that died in the last ten minutes.
    pub fn listed_members(&self, now: Now) -> impl Iterator<Item = (&Member, MemberState)> {
        self.members().filter(move |(member, state)| {
            let is_recent_death = |it: &Departure| it.cause == Cause::Died && now.mono.ms_since(it.at) < RETENTION_MS;
            *state != MemberState::Down || self.departures.by_name.get(&member.name).is_some_and(is_recent_death)
        })
    }

    /// Returns the members that recently left cleanly.
    pub fn members_that_left(&self) -> impl Iterator<Item = &NodeName> {
        let left = self.departures.by_name.iter().filter(|(_, departure)| departure.cause != Cause::Died);
        left.map(|(name, _)| name).filter(|name| !self.live.contains_key(*name))
    }

    /// The packets that tell every member that this node leaves for good. Send them before those of
    /// [`Input::Leave`](super::super::Input::Leave), which say only that it is down.
    #[must_use]
    pub fn farewell_packets(&self) -> Vec<Output> {
        let packet = |member: &Member| {
            let bytes = self.membership.farewell(member, LEFT).ok()?;
            Some(Output::Packet { to: member.name.clone(), addr: member.addr, bytes })
        };
        self.live.values().filter_map(packet).collect()
    }

    /// Records which members left cleanly. Call it after membership has applied the claims. A farewell decides how a
    /// departure is shown, never whether a member is down.
    pub(super) fn record_farewells(&mut self, now: Now, farewells: Vec<(Member, Cause)>) {
        for (member, cause) in farewells {
            if self.membership.get(&member.name).is_some_and(|known| *known.id() == member) {
                self.departures.record(now, &member, cause);
            }
        }
    }

    /// Expires old departures, and triggers the timers that remove their tombstones.
    pub(super) fn expire_departures(&mut self, now: Now) {
        if now.mono < self.departures.next_upkeep {
            return;
        }
        self.departures.next_upkeep = now.mono.plus_ms(UPKEEP_MS);
        let forgotten = self.membership.forget_oldest(now.mono, MAX_TOMBSTONES, MIN_TOMBSTONE_MS);
        forgotten.iter().for_each(|name| self.departures.remove(name));
        self.departures.by_name.retain(|name, departure| {
            let is_over = now.mono.ms_since(departure.at) >= RETENTION_MS;
            if is_over && departure.cause == Cause::Farewell {
                self.membership.forget(now.mono, name);
            }
            !is_over
        });
    }
}
