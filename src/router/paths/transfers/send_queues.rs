//! Prevents head-of-line blocking in the send queues of a prefill rank.
//!
//! With some connectors, a prefill rank has a few send queues, and each queue writes one KV cache at a time. A slow
//! transfer then delays all those behind it, wherever they go. The gateway therefore chooses each transfer's queue: the
//! transfers to slow receivers get the first queues, and all others use the rest in turn. The gateways of a mesh share
//! their evidence, so they reserve the same queues.
//!
//! A transfer can still end up behind a slow one that began before its path was suspected. That wait is not held
//! against its own path.

use std::collections::BTreeSet;

use seam_engines::connector::SEND_QUEUES;
use seam_types::core::Mono;

use super::Transfers;
use super::transfer::{QueueSlot, Reported, Transfer};
use crate::engines::{EndpointId, Engines};
use crate::paths::estimates::{Estimates, PathCondition, Suspect};
use crate::paths::part::{Part, Path, Side};
use crate::paths::scales::{MAX_BESIDE, MIN_SAMPLES};

/// The receivers to which the transfers of one sender are likely to be slow.
#[derive(Default)]
struct SlowReceivers {
    all: BTreeSet<EndpointId>,
    /// The receiver that was late first. It has the first queue to itself, and the others share the second. A receiver
    /// that is suspected by mistake thus does not queue behind the one that caused the suspicion.
    first: Option<EndpointId>,
}

impl SlowReceivers {
    /// Finds the slow receivers of this path's sender.
    fn of(estimates: &Estimates, path: Path) -> Self {
        let mut slow = Self::default();
        let mut first_since = Mono(u64::MAX);
        for (part, suspect) in estimates.suspects() {
            if !needs_isolation(*part, suspect) {
                continue;
            }
            for late in &suspect.paths {
                if late.model != path.model || !path.with_end(Side::Decode, late.to).crosses(*part) {
                    continue;
                }
                slow.all.insert(late.to.endpoint());
                if suspect.since < first_since {
                    first_since = suspect.since;
                    slow.first = Some(late.to.endpoint());
                }
            }
        }
        slow
    }

    /// The number of queues that healthy paths leave to these receivers.
    fn reserved_queues(&self) -> u8 {
        self.all.len().min(2) as u8
    }
}

/// Whether a part lies on the paths to all receivers of a sender.
fn is_shared(part: Part) -> bool {
    part.is_fabric() || part.side() == Some(Side::Prefill)
}

/// Whether the late paths of a suspect should be confined to one queue each. A delay that was brief, or that timely
/// transfers have followed, may be noise. Occasional stalls of a shared part would only delay more transfers if those
/// had fewer queues.
fn needs_isolation(part: Part, suspect: &Suspect) -> bool {
    let is_acute = suspect.example.took >= suspect.example.limit && suspect.timely_since < MIN_SAMPLES as u64;
    let is_serious = suspect.condition == PathCondition::Gray || is_acute;
    is_serious && (suspect.is_steady() || !is_shared(part))
}

/// Whether a path crosses a gray part that some other paths of its sender avoid.
fn has_gray_part_of_its_own(estimates: &Estimates, path: Path) -> bool {
    estimates.exposures(path).any(|it| it.condition == PathCondition::Gray && !is_shared(it.part))
}

impl Transfer {
    pub(crate) fn is_blocked(&self) -> bool {
        self.slot.is_some_and(|slot| slot.is_blocked)
    }

    pub(crate) fn send_queue(&self) -> Option<u8> {
        self.slot.map(|slot| slot.queue)
    }

    fn shares_queue_with(&self, other: &Self) -> bool {
        self.path.from == other.path.from && self.send_queue() == other.send_queue()
    }

    /// Whether this transfer may hold up one to another receiver. An isolated transfer may do so even if it began later,
    /// because a cached prompt reaches its queue sooner.
    fn is_ahead_of(&self, other: &Self) -> bool {
        let Some((own_slot, other_slot)) = self.slot.zip(other.slot) else { return false };
        if !self.shares_queue_with(other) || self.path.to == other.path.to {
            return false;
        }
        if own_slot.is_isolated == other_slot.is_isolated {
            return self.id.number < other.id.number;
        }
        own_slot.is_isolated
    }
}

impl Transfers {
    /// Chooses the send queue for the next transfer on a path. Returns `None` if the gateway cannot choose its sender's
    /// queues.
    pub(crate) fn next_slot(&self, engines: &Engines, estimates: &Estimates, path: Path) -> Option<QueueSlot> {
        let pairing = &engines.by_id(path.from.engine)?.status.pairing;
        if !pairing.connector.protocol().has_send_queues(&pairing.facts) {
            return None;
        }
        let last = self.ranks.get(&path.from.endpoint()).map_or(0, |rank| rank.last_send_queue);
        let mut slot =
            QueueSlot { queue: (last + 1) % SEND_QUEUES, is_isolated: false, is_blocked: false, waited_ms: 0 };
        if !self.has_other_receivers(path) {
            return Some(slot);
        }
        let receiver = path.to.endpoint();
        let slow = SlowReceivers::of(estimates, path);
        let is_gray = has_gray_part_of_its_own(estimates, path);
        let held = self.held_queues(path, &slow);
        slot.is_isolated = is_gray || slow.all.contains(&receiver);
        if slot.is_isolated {
            slot.queue = u8::from(slow.all.contains(&receiver) && slow.first != Some(receiver));
            // A suspect path may be healthy, so it does not have to wait behind another. The last queue always stays
            // free for the healthy paths.
            if !is_gray && let Some(free) = (slot.queue..SEND_QUEUES - 1).find(|queue| !held.contains(queue)) {
                slot.queue = free;
            }
        } else {
            let risky = self.risky_queues(path);
            let in_turn = (1..=SEND_QUEUES).map(|step| (last + step) % SEND_QUEUES);
            let reserved = 0..slow.reserved_queues();
            slot.queue = in_turn.min_by_key(|it| (held.contains(it), reserved.contains(it), risky.contains(it)))?;
        }
        Some(slot)
    }

    /// Gives a new transfer its send queue.
    pub(super) fn assign_slot(&mut self, engines: &Engines, estimates: &Estimates, transfer: &mut Transfer) {
        transfer.slot = self.next_slot(engines, estimates, transfer.path);
        if let Some(slot) = transfer.slot
            && !slot.is_isolated
        {
            self.ranks.entry(transfer.path.from.endpoint()).or_default().last_send_queue = slot.queue;
        }
    }

    /// Whether the path's sender also sends to other ranks. If not, there is nobody to protect.
    fn has_other_receivers(&self, path: Path) -> bool {
        path.to.has_siblings || self.pairs_of_sender(path.from.engine).any(|(pair, _)| *pair != path.pair())
    }

    /// The queues of the path's sender in which a transfer to another receiver is late, or is expected to be.
    fn held_queues(&self, path: Path, slow: &SlowReceivers) -> BTreeSet<u8> {
        let mut held = BTreeSet::new();
        for other in self.sent_by(path) {
            let is_slow = other.late().is_some() || slow.all.contains(&other.path.to.endpoint());
            if is_slow && other.path.to != path.to && !other.is_blocked() {
                held.extend(other.send_queue());
            }
        }
        held
    }

    /// The queues to avoid in case a link has just become slow, and no transfer is late yet. That link would lead to the
    /// receiver of the sender's oldest transfer. This receiver therefore leaves one queue to the others, and the others
    /// prefer the queues that it does not use.
    fn risky_queues(&self, path: Path) -> BTreeSet<u8> {
        let Some(oldest) = self.sent_by(path).min_by_key(|it| it.id.number) else { return BTreeSet::new() };
        let of_receiver = self.sent_by(path).filter(|it| it.path.to == oldest.path.to);
        let used = BTreeSet::from_iter(of_receiver.filter_map(Transfer::send_queue));
        if oldest.path.to != path.to {
            return used;
        }
        let unused = BTreeSet::from_iter((0..SEND_QUEUES).filter(|queue| !used.contains(queue)));
        if unused.len() == 1 { unused } else { BTreeSet::new() }
    }

    /// The transfers in flight from the path's sender, up to a fixed limit.
    fn sent_by(&self, path: Path) -> impl Iterator<Item = &Transfer> {
        self.in_flight.values().filter(move |it| it.path.from == path.from).take(4 * MAX_BESIDE)
    }

    /// Marks a late transfer as blocked if an overdue transfer to another receiver is ahead of it, and withdraws what
    /// has been reported about it.
    pub(super) fn check_for_blocker(&mut self, now: Mono, transfer: &mut Transfer) {
        if transfer.slot.is_none() || transfer.is_blocked() || transfer.ended_at().is_some() {
            return;
        }
        let has_blocker = self.sent_by(transfer.path).any(|it| it.is_ahead_of(transfer) && now >= it.due());
        if has_blocker && let Some(slot) = &mut transfer.slot {
            slot.is_blocked = true;
            self.withdraw(transfer);
        }
    }

    /// Restarts the time limits of the transfers that have waited behind a late one, which has now ended.
    pub(super) fn release_blocked(&mut self, now: Mono, ended: &Transfer) {
        if ended.slot.is_none() || now < ended.due() {
            return;
        }
        for transfer in self.in_flight.values_mut().filter(|it| ended.shares_queue_with(it)) {
            if transfer.is_blocked() && transfer.late().is_some() {
                transfer.reported = Reported::Nothing;
            } else if !ended.is_ahead_of(transfer) {
                continue;
            }
            if let Some(slot) = &mut transfer.slot
                && transfer.reported == Reported::Nothing
            {
                slot.is_blocked = false;
                slot.waited_ms = now.ms_since(transfer.since);
            }
        }
    }

    /// Whether the path's sender has send queues, and one of them holds a test that is overdue. The sender then gets no
    /// other test, because each slow write occupies one of its queues and one of its CPU cores.
    pub(crate) fn has_overdue_test(&self, now: Mono, path: Path) -> bool {
        let mut tests = self.in_flight.values().rev().take_while(|it| it.is_test());
        tests.any(|it| it.slot.is_some() && it.prefill == path.from.endpoint() && now >= it.due())
    }
}
