//! Vets the membership claims that peers relay: that a member is down, or that another process has this node's name.
//!
//! In SWIM, a member is suspected everywhere before it is declared down. A claim without a prior suspicion, from a
//! faulty or dishonest member, is therefore downgraded to a suspicion, which a live member refutes.

use std::collections::BTreeMap;

use seam_types::core::{Mono, Now};
use seam_types::model::NodeName;

use super::super::membership::{Effects, Suspicion};
use super::super::{MAX_AHEAD_MS, MAX_MEMBERS, Member, Output, Refusal};
use super::{MeshCore, refuse};

/// Minimum interval between rejoins after others declare this node down, in milliseconds.
const REJOIN_INTERVAL_MS: u64 = 5_000;

/// The start time of each member's suspicion.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    since: BTreeMap<NodeName, SuspicionRecord>,
    rejoined_at: Option<Mono>,
}

#[derive(Debug)]
struct SuspicionRecord {
    member: Member,
    incarnation: foca::Incarnation,
    since: Mono,
    /// The last time at which a peer claimed that this member is down, and this node downgraded that claim to a
    /// suspicion.
    raised: Option<Mono>,
}

/// The verdict on a claim that another member is down.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Accept the claim.
    Accepted,
    /// Reject the claim.
    Refused(Refusal),
    /// Replace the claim with this suspicion.
    Downgraded(foca::Member<Member>),
}

impl Suspicions {
    /// Records a local or relayed suspicion. A repeated one keeps its original start time.
    pub(super) fn record(&mut self, now: Now, suspicion: &Suspicion) {
        let Suspicion { member, incarnation } = suspicion;
        let known = self.since.get(&member.name);
        if known.is_some_and(|doubt| doubt.member == *member && doubt.incarnation >= *incarnation) {
            return;
        }
        let raised = known.and_then(|doubt| doubt.raised);
        let doubt = SuspicionRecord { member: member.clone(), incarnation: *incarnation, since: now.mono, raised };
        self.since.insert(member.name.clone(), doubt);
    }

    /// Forgets the suspicion of a member that is down.
    pub(super) fn forget(&mut self, name: &NodeName) {
        self.since.remove(name);
    }

    /// Judges a peer's claim that the member `known` is down, when this node does not consider it down. The claim is
    /// accepted once the suspicion is `min_suspicion_ms` old.
    fn judge(&mut self, now: Now, known: &foca::Member<Member>, min_suspicion_ms: u64) -> Verdict {
        let suspected = known.state() == foca::State::Suspect;
        let doubt = self.since.get_mut(&known.id().name).filter(|doubt| doubt.member == *known.id());
        if let Some(doubt) = doubt {
            if suspected
                && doubt.incarnation == known.incarnation()
                && now.mono.ms_since(doubt.since) >= min_suspicion_ms
            {
                return Verdict::Accepted;
            }
            if suspected || doubt.raised.is_some_and(|raised| now.mono.ms_since(raised) < 2 * min_suspicion_ms) {
                return Verdict::Refused(Refusal::UnprovenDown);
            }
        }
        let suspicion = Suspicion { member: known.id().clone(), incarnation: known.incarnation() };
        self.record(now, &suspicion);
        if let Some(doubt) = self.since.get_mut(&known.id().name) {
            doubt.raised = Some(now.mono);
        }
        Verdict::Downgraded(foca::Member::new(suspicion.member, suspicion.incarnation, foca::State::Suspect))
    }

    /// Returns true if this node may rejoin now, after others declared it down. Rejoins are rate-limited.
    pub(super) fn try_rejoin(&mut self, now: Now) -> bool {
        let may = self.rejoined_at.is_none_or(|last| now.mono.ms_since(last) >= REJOIN_INTERVAL_MS);
        if may {
            self.rejoined_at = Some(now.mono);
        }
        may
    }
}

impl MeshCore {
    /// Checks that the member is already known, or fits within `MAX_MEMBERS`.
    pub(super) fn check_member_limit(&self, member: &Member) -> Result<(), Refusal> {
        let mut known = self.membership.known();
        if known.len() < MAX_MEMBERS || member.name == self.settings.node || known.any(|m| m.id().name == member.name) {
            return Ok(());
        }
        Err(Refusal::TooManyMembers)
    }

    /// Vets a membership claim relayed by `from`. Returns the claim, a suspicion in its place, or `None` to drop it.
    pub(super) fn vet_claim(
        &mut self,
        now: Now,
        from: &NodeName,
        claim: foca::Member<Member>,
        out: &mut Vec<Output>,
    ) -> Option<foca::Member<Member>> {
        let refused = |out: &mut Vec<Output>| {
            refuse(out, Refusal::UnprovenDown, from);
            None
        };
        if *claim.id() == *self.membership.identity() {
            // A suspicion at the highest SWIM incarnation number cannot be refuted, so it counts as down.
            let over = claim.state() == foca::State::Down
                || claim.state() == foca::State::Suspect && claim.incarnation() == foca::Incarnation::MAX;
            return if over && !self.suspicions.try_rejoin(now) { refused(out) } else { Some(claim) };
        }
        match claim.state() {
            foca::State::Alive => return Some(claim),
            foca::State::Suspect => {
                let suspicion = Suspicion { member: claim.id().clone(), incarnation: claim.incarnation() };
                if self.live.get(&claim.id().name) == Some(claim.id()) {
                    self.suspicions.record(now, &suspicion);
                }
                return Some(claim);
            }
            // Any member may declare itself down.
            foca::State::Down if claim.id().name == *from => return Some(claim),
            foca::State::Down => {}
        }
        let name = &claim.id().name;
        let known = self.membership.get(name).filter(|known| known.state() != foca::State::Down);
        let Some(known) = known.filter(|known| !known.id().supersedes(claim.id())) else { return Some(claim) };
        match self.suspicions.judge(now, known, self.timing.min_suspicion_ms()) {
            Verdict::Accepted => Some(claim),
            Verdict::Refused(reason) => {
                refuse(out, reason, from);
                None
            }
            Verdict::Downgraded(suspicion) => {
                refuse(out, Refusal::UnprovenDown, from);
                Some(suspicion)
            }
        }
    }

    /// Reports a claim that this node's name is live at another address: a duplicate process, or an earlier incarnation
    /// not yet detected as down. This incarnation's own previous address does not count.
    pub(super) fn report_duplicate_name(&self, claim: &foca::Member<Member>, out: &mut Vec<Output>) {
        let Member { name, addr, generation, renewals } = claim.id();
        let mine = self.membership.identity();
        let moved = *generation == mine.generation && *renewals < mine.renewals;
        if *name == mine.name && *addr != mine.addr && !moved && claim.state() != foca::State::Down {
            out.push(Output::Rival { addr: *addr });
        }
    }

    /// If `claim` has this node's name and would supersede it, rejoins with a higher generation. Such a claim is either
    /// about a dead incarnation or false.
    pub(super) fn outrank(&mut self, now: Now, claim: &Member, out: &mut Vec<Output>) {
        let mine = self.membership.identity();
        if claim.name != mine.name || !claim.supersedes(mine) {
            return;
        }
        let generation = claim.generation.max(mine.generation).saturating_add(1);
        if generation > now.wall_ms.saturating_add(MAX_AHEAD_MS) || !self.own.try_outrank(now) {
            return;
        }
        let identity = Member { generation, renewals: 0, ..mine.clone() };
        let mut effects = Effects::default();
        self.membership.become_identity(now.mono, identity, &mut effects);
        self.apply_effects(now, &mut effects, out);
        out.push(Output::Renewed(self.membership.identity().clone()));
        self.records.drop_origin(&self.settings.node);
        self.republish_all(now, out);
    }
}

#[cfg(test)]
mod tests {
    use seam_types::codec::{self, Blob};
    use seam_types::core::Core as _;

    use super::super::super::membership::Membership;
    use super::super::super::wire::SyncAsk;
    use super::super::super::{Input, MeshEvent, MeshSize, Settings};
    use super::*;
    use foca::{Header, Message, State};

    const WALL_MS: u64 = 1_800_000_000_000;

    fn member(name: &str) -> Member {
        let name = NodeName::new(name).unwrap();
        Member { name, addr: "10.0.0.1:7".parse().unwrap(), generation: WALL_MS, renewals: 0 }
    }

    /// Takes a step at `ms`. Returns the refusals, whether `x` is gone, and whether this node rejoined.
    fn step(core: &mut MeshCore, ms: u64, input: Input) -> (Vec<Refusal>, bool, bool) {
        let mut out = Vec::new();
        core.step(Now { mono: Mono(1).plus_ms(ms), wall_ms: WALL_MS + ms }, input, &mut out);
        let reasons = out.iter().filter_map(|output| match output {
            Output::Refused { reason, .. } => Some(*reason),
            _ => None,
        });
        let gone =
            |output: &Output| matches!(output, Output::Event(MeshEvent::Gone { node, .. }) if node.as_str() == "x");
        let rejoins = |output: &Output| matches!(output, Output::Renewed(_));
        (reasons.collect(), out.iter().any(gone), out.iter().any(rejoins))
    }

    fn packet(core: &MeshCore, from: &str, message: Message<Member>, claims: &[foca::Member<Member>]) -> Input {
        let header = Header { src: member(from), src_incarnation: 0, dst: core.identity().clone(), message };
        let bytes = Membership::repack(&header, claims).unwrap();
        Input::Packet { from: member(from).name, bytes: Blob(bytes) }
    }

    fn core_with_two_peers() -> MeshCore {
        let mut core = MeshCore::new(Settings {
            node: member("me").name,
            cluster: "c".to_owned(),
            ca_der: Vec::new(),
            addr: member("me").addr,
            generation: WALL_MS,
            size: MeshSize::Lan,
            seed: 1,
        });
        let members = ["liar", "x"].map(|name| foca::Member::alive(member(name))).to_vec();
        let ask = SyncAsk::Entries { member_buckets: 0, members, record_buckets: 0, digest: Vec::new() };
        let bytes = Blob(codec::encode(&ask).unwrap());
        step(&mut core, 0, Input::SyncAsked { exchange: 1, from: member("liar").name, bytes });
        assert_eq!(core.live_count(), 2);
        core
    }

    #[test]
    fn down_claim_needs_a_prior_suspicion_unless_it_is_about_the_sender() {
        let mut core = core_with_two_peers();
        let claim = |name, state| [foca::Member::new(member(name), 0, state)];
        let down = packet(&core, "liar", Message::Gossip, &claim("x", State::Down));
        assert_eq!(step(&mut core, 10, down.clone()), (vec![Refusal::UnprovenDown], false, false));
        assert_eq!(step(&mut core, 500, down.clone()), (vec![Refusal::UnprovenDown], false, false), "too soon");
        assert_eq!(step(&mut core, 1_100, down), (vec![], true, false), "x did not refute the suspicion in time");

        let mut core = core_with_two_peers();
        let suspect = packet(&core, "liar", Message::Gossip, &claim("x", State::Suspect));
        step(&mut core, 10, suspect);
        let refuted = [foca::Member::new(member("x"), 1, State::Alive)];
        let refuted = packet(&core, "x", Message::Gossip, &refuted);
        step(&mut core, 600, refuted);
        let itself = packet(&core, "x", Message::Gossip, &claim("x", State::Down));
        assert_eq!(step(&mut core, 700, itself), (vec![], true, false), "x declares itself down");
    }

    #[test]
    fn node_declared_down_rejoins_at_a_limited_rate() {
        let mut core = core_with_two_peers();
        let mut rejoins = 0;
        for ms in 0..9_000 {
            let input = if ms % 2 == 0 {
                packet(&core, "liar", Message::TurnUndead, &[])
            } else {
                let claim = foca::Member::new(core.identity().clone(), 0, State::Down);
                packet(&core, "liar", Message::Gossip, &[claim])
            };
            rejoins += u32::from(step(&mut core, 10 + ms, input).2);
        }
        assert_eq!(rejoins, 2);
    }
}
