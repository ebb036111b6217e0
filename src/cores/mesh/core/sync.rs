//! Anti-entropy exchanges: two members compare hashes of their state, and each fetches what it lacks.
//!
//! ```text
//! requester                               responder
//!   │── Roots: two hashes of everything ──▶│ if both match, it replies Same and the exchange ends
//!   │◀── Buckets: 64 hashes per mismatch ──│
//!   │── Entries: the buckets that differ ─▶│
//!   │◀── Delta: records, and a want list ──│
//!   │── Push: the wanted records ─────────▶│
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::RngExt;
use seam_types::core::{Mono, Now};
use seam_types::model::NodeName;

use super::super::membership::Effects;
use super::super::size::Timing;
use super::super::summary::{BUCKETS, BucketSet, Entry, Summary};
use super::super::wire::{Aged, Form, MAX_SYNC, SyncAsk, SyncPush, SyncReply};
use super::super::{MAX_MEMBERS, MAX_ORIGINS, Member, Output, Refusal};
use super::{MeshCore, departures, refusal_of, refuse};

/// Timeout of a round, in milliseconds.
const ROUND_TIMEOUT_MS: u64 = 5_000;
/// Maximum number of this node's exchanges in flight.
const MAX_IN_FLIGHT: usize = 8;
/// Bytes of a message available for records; the rest is for the member list.
const RECORD_BUDGET: usize = MAX_SYNC / 2;
/// The number of bytes in a message that may be used for record versions. This leaves room for the member list, which
/// takes less than half of the message.
const DIGEST_BUDGET: usize = MAX_SYNC / 4;
/// After this many bad signatures or certificates, the rest of a message is ignored.
const MAX_FORGERIES: usize = 16;
/// If an exchange updates more members than this, the updates are not gossiped; other nodes get them from their own
/// exchanges.
const MAX_GOSSIPED_UPDATES: usize = 16;

/// This node's exchanges.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    next_exchange: u64,
    in_flight: BTreeMap<u64, Round>,
    due: Option<Mono>,
    hurry_until: Option<Mono>,
}

/// A round that this node opened.
#[derive(Debug)]
struct Round {
    to: NodeName,
    addr: SocketAddr,
    until: Mono,
    /// Whether this is the first round of its exchange.
    first: bool,
}

impl Syncs {
    pub(super) fn due(&self) -> Option<Mono> {
        self.due
    }

    /// Drops rounds that have timed out, since both the response and the failure notice can be lost.
    fn drop_timed_out(&mut self, now: Now) {
        self.in_flight.retain(|_, round| round.until > now.mono);
    }

    /// Runs exchanges more often for a while after a join or a new record, so that the records spread quickly.
    pub(super) fn hurry_after_change(&mut self, now: Now, timing: &Timing) {
        self.hurry(now, timing, timing.sync * 2);
    }

    /// After a departure, runs a few extra exchanges for the members that rumours miss.
    pub(super) fn hurry_after_departure(&mut self, now: Now, timing: &Timing) {
        self.hurry(now, timing, timing.sync / 2);
    }

    fn hurry(&mut self, now: Now, timing: &Timing, for_ms: u64) {
        let first = now.mono.plus_ms(timing.sync / 8);
        self.due = Some(self.due.map_or(first, |due| due.min(first)));
        self.hurry_until = self.hurry_until.max(Some(now.mono.plus_ms(for_ms)));
    }
}

impl MeshCore {
    pub(super) fn on_seed_seen(&mut self, now: Now, node: NodeName, addr: SocketAddr, out: &mut Vec<Output>) {
        self.syncs.drop_timed_out(now);
        let is_in_flight = self.syncs.in_flight.values().any(|round| round.to == node);
        if node != self.settings.node && !self.live.contains_key(&node) && !is_in_flight {
            self.open(now, node, addr, out);
        }
    }

    pub(super) fn sync_if_due(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.live.is_empty() || self.syncs.due.is_some_and(|due| due > now.mono) {
            return;
        }
        self.syncs.drop_timed_out(now);
        let hurry = self.syncs.hurry_until.is_some_and(|until| until > now.mono);
        let pause = if hurry { self.timing.sync / 8 } else { self.timing.sync };
        // Jitter, so that nodes that started together do not stay in step.
        let pause = pause - pause / 8 + self.rng.random_range(0..=pause / 4);
        self.syncs.due = Some(now.mono.plus_ms(pause));
        let chosen = self.live.values().nth(self.rng.random_range(0..self.live.len()));
        if let Some((name, addr)) = chosen.map(|member| (member.name.clone(), member.addr)) {
            self.open(now, name, addr, out);
        }
    }

    pub(super) fn on_sync_request(
        &mut self,
        now: Now,
        exchange: u64,
        from: &NodeName,
        bytes: &[u8],
        out: &mut Vec<Output>,
    ) {
        let ask = match Form::decode::<SyncAsk>(bytes) {
            Ok(ask) => ask,
            Err(error) => return refuse(out, refusal_of(&error), from),
        };
        self.record_contact(now, out);
        let reply = match ask {
            SyncAsk::Roots { members, records } => {
                let mine = self.members_summary();
                let buckets = |differs: bool, summary: &Summary| if differs { summary.buckets() } else { Vec::new() };
                match (mine.root() != members, self.records.summary().root() != records) {
                    (false, false) => SyncReply::Same,
                    (members, records) => SyncReply::Buckets {
                        members: buckets(members, &mine),
                        records: buckets(records, self.records.summary()),
                    },
                }
            }
            SyncAsk::Entries { member_buckets, members, record_buckets, digest } => {
                self.learn(now, from, members, out);
                let buckets = BucketSet(record_buckets);
                let (records, want) = self.records.compare(now.mono, buckets, &digest, RECORD_BUDGET);
                SyncReply::Delta { members: self.members_in(BucketSet(member_buckets)), records, want }
            }
        };
        // The request's form sets the size limit of its response, so respond in the same form.
        match Form::of(bytes).encode(&reply) {
            Ok(bytes) => out.push(Output::SyncReply { exchange, bytes }),
            Err(error) => refuse(out, refusal_of(&error), from),
        }
    }

    pub(super) fn on_sync_failure(&mut self, exchange: u64) {
        self.syncs.in_flight.remove(&exchange);
    }

    pub(super) fn on_sync_response(
        &mut self,
        now: Now,
        exchange: u64,
        from: &NodeName,
        bytes: &[u8],
        out: &mut Vec<Output>,
    ) {
        let round = match self.syncs.in_flight.remove(&exchange) {
            Some(round) if round.to == *from => round,
            _ => return refuse(out, Refusal::Unasked, from),
        };
        let reply = match Form::decode::<SyncReply>(bytes) {
            Ok(reply) => reply,
            Err(error) => return refuse(out, refusal_of(&error), from),
        };
        match (round.first, reply) {
            (true, SyncReply::Same) => self.record_contact(now, out),
            (true, SyncReply::Buckets { members, records }) => {
                let fits = |buckets: &[u64]| buckets.is_empty() || buckets.len() == BUCKETS;
                if !fits(&members) || !fits(&records) {
                    return refuse(out, Refusal::Malformed, from);
                }
                self.record_contact(now, out);
                let differing =
                    (self.members_summary().differing(&members), self.records.summary().differing(&records));
                self.open_second_round(now, round, differing, out);
            }
            (false, SyncReply::Delta { members, records, want }) => {
                self.learn(now, from, members, out);
                self.take_records(now, from, records, out);
                if want.is_empty() {
                    return;
                }
                let push = SyncPush { records: self.records.take(now.mono, &want, RECORD_BUDGET) };
                match Form::Named.encode(&push) {
                    Ok(bytes) => out.push(Output::SyncPush { exchange, bytes }),
                    Err(error) => refuse(out, refusal_of(&error), from),
                }
            }
            (true, SyncReply::Delta { .. }) | (false, SyncReply::Same | SyncReply::Buckets { .. }) => {
                refuse(out, Refusal::Unasked, from);
            }
        }
    }

    pub(super) fn on_sync_push(&mut self, now: Now, from: &NodeName, bytes: &[u8], out: &mut Vec<Output>) {
        match Form::decode::<SyncPush>(bytes) {
            Ok(push) => self.take_records(now, from, push.records, out),
            Err(error) => refuse(out, refusal_of(&error), from),
        }
    }

    fn open(&mut self, now: Now, to: NodeName, addr: SocketAddr, out: &mut Vec<Output>) {
        if self.syncs.in_flight.len() >= MAX_IN_FLIGHT {
            return;
        }
        let records = self.records.summary().root();
        let ask = SyncAsk::Roots { members: self.members_summary().root(), records };
        self.send_request(Round { to, addr, until: now.mono.plus_ms(ROUND_TIMEOUT_MS), first: true }, &ask, out);
    }

    /// Starts the second round, for the member and record buckets that differ.
    fn open_second_round(&mut self, now: Now, round: Round, differing: (BucketSet, BucketSet), out: &mut Vec<Output>) {
        // Start at a random bucket, so that buckets that do not fit this message are included in a later one.
        let first = self.rng.random_range(0..BUCKETS);
        let (record_buckets, digest) = self.records.digest(differing.1, first, DIGEST_BUDGET);
        let ask = SyncAsk::Entries {
            member_buckets: differing.0.0,
            members: self.members_in(differing.0),
            record_buckets: record_buckets.0,
            digest,
        };
        self.send_request(Round { until: now.mono.plus_ms(ROUND_TIMEOUT_MS), first: false, ..round }, &ask, out);
    }

    fn send_request(&mut self, round: Round, ask: &SyncAsk, out: &mut Vec<Output>) {
        match Form::Named.encode(ask) {
            Ok(bytes) => {
                let exchange = self.syncs.next_exchange;
                self.syncs.next_exchange += 1;
                out.push(Output::SyncAsk { exchange, to: round.to.clone(), addr: round.addr, bytes });
                self.syncs.in_flight.insert(exchange, round);
            }
            Err(error) => out.push(Output::Refused { reason: refusal_of(&error), from: None }),
        }
    }

    /// Returns the summary of all members that are not down.
    fn members_summary(&self) -> Summary {
        let up = |member: &foca::Member<Member>| {
            (member.state() != foca::State::Down).then(|| Entry::of_member(member.id(), member.state()))
        };
        let me = Entry::of_member(self.membership.identity(), foca::State::Alive);
        self.membership.known().filter_map(up).chain([me]).collect()
    }

    /// Returns the members in `buckets`, including those that are down.
    fn members_in(&self, buckets: BucketSet) -> Vec<foca::Member<Member>> {
        let me = foca::Member::alive(self.membership.identity().clone());
        let is_in = |member: &foca::Member<Member>| Entry::of_member(member.id(), member.state()).is_in(buckets);
        std::iter::once(me).chain(self.membership.known().cloned()).filter(is_in).collect()
    }

    /// Merges a peer's member list, keeping only claims that are new and plausible.
    fn learn(&mut self, now: Now, from: &NodeName, members: Vec<foca::Member<Member>>, out: &mut Vec<Output>) {
        self.record_contact(now, out);
        let known: BTreeMap<_, _> =
            self.membership.known().map(|member| (member.id().name.clone(), member.clone())).collect();
        let mut free_slots = MAX_MEMBERS.saturating_sub(known.len());
        let mut farewells = departures::farewells(&members, None);
        farewells.retain(|(member, _)| known.contains_key(&member.name));
        let mut updates = Vec::new();
        let mut about_me = Vec::new();
        for member in members.into_iter().take(MAX_MEMBERS) {
            if let Err(reason) = super::check_generation(now, member.id()) {
                refuse(out, reason, from);
            } else if member.id().name == self.settings.node {
                about_me.push(member);
            } else if known.get(&member.id().name) == Some(&member) {
                // Nothing new.
            } else if known.contains_key(&member.id().name) {
                updates.extend(self.vet_claim(now, from, member, out));
            } else if member.state() == foca::State::Down {
                // Ignore unknown members that are down; otherwise their tombstones would circulate forever.
            } else if free_slots > 0 {
                free_slots -= 1;
                updates.push(member);
            } else {
                refuse(out, Refusal::TooManyMembers, from);
            }
        }
        for claim in &about_me {
            self.report_duplicate_name(claim, out);
            self.outrank(now, claim.id(), out);
        }
        for claim in about_me {
            updates.extend(self.vet_claim(now, from, claim, out));
        }
        let spread = updates.len() <= MAX_GOSSIPED_UPDATES;
        let mut effects = Effects::default();
        self.membership.learn(now.mono, updates, spread, &mut effects);
        self.apply_effects(now, &mut effects, out);
        self.record_farewells(now, farewells);
    }

    fn take_records(&mut self, now: Now, from: &NodeName, records: Vec<Aged>, out: &mut Vec<Output>) {
        let mut forgeries = 0;
        for record in records.into_iter().take(MAX_ORIGINS * 4) {
            if let Err(reason) = self.record(now, record, None, out) {
                refuse(out, reason, from);
                // Stop after a few forgeries, because verification is expensive and an honest relay sends only records
                // that it has verified.
                forgeries += usize::from(matches!(reason, Refusal::BadSignature | Refusal::BadCertificate));
                if forgeries >= MAX_FORGERIES {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use seam_types::core::Core;

    use super::super::super::{Input, MeshSize, Settings};
    use super::*;

    #[test]
    fn lone_node_opens_another_round_after_a_timeout() {
        let name = |text: &str| NodeName::new(text).unwrap();
        let addr = "127.0.0.1:1".parse().unwrap();
        let mut core = MeshCore::new(Settings {
            node: name("p0"),
            cluster: "c".to_owned(),
            ca_der: Vec::new(),
            addr,
            generation: 7,
            size: MeshSize::Lan,
            seed: 1,
        });
        let mut opened = |ms: u64, seed: &str| -> usize {
            let mut out = Vec::new();
            let now = Now { mono: Mono(0).plus_ms(ms), wall_ms: 1_800_000_000_000 };
            core.step(now, Input::SeedSeen { node: name(seed), addr }, &mut out);
            out.iter().filter(|output| matches!(output, Output::SyncAsk { .. })).count()
        };
        assert_eq!(opened(0, "d0"), 1);
        assert_eq!(opened(ROUND_TIMEOUT_MS - 1, "d0"), 0, "a round is in flight");
        assert_eq!(opened(ROUND_TIMEOUT_MS, "d0"), 1);
        // Timed-out rounds do not count towards the limit either.
        for seed in 1..MAX_IN_FLIGHT {
            assert_eq!(opened(ROUND_TIMEOUT_MS, &format!("d{seed}")), 1);
        }
        assert_eq!(opened(ROUND_TIMEOUT_MS, "d8"), 0, "the limit");
        assert_eq!(opened(2 * ROUND_TIMEOUT_MS, "d8"), 1);
    }
}
