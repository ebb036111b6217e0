//! Collects decisions, transfers, membership changes and overrides.

use seam_cores::policy::overrides::{Override, OverrideTarget};
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{Generation, LeaseId, NodeName, Outcome};

use crate::timeline::facts::{Decision, Ended, Facts, Leased, MemberEvent, MemberEventKind, Overridden, Transfer};

/// The maximum number of characters kept of a free-form text.
const MAX_TEXT_CHARS: usize = 200;

impl Facts {
    pub(super) fn decided(&mut self, index: usize, at: u64, record: &DecisionRecord) {
        let Some(node) = self.node(index) else { return };
        let path = record.chosen.as_ref().and_then(|chosen| chosen.path.as_ref());
        let lane = path.and_then(|path| self.lane(&node, path, index));
        if let (Some(lane), Some(lease)) = (lane, &record.lease) {
            if let Some(incarnation) = self.incarnations.get_mut(index) {
                incarnation.add_lease(lease.id.clone(), Leased { lane, granted: at, transfer: None });
            }
            // A retry's transfer starts with its decision.
            if record.attempt > 1 {
                self.transfer(index, at, &lease.id, lane);
            }
        }
        if !self.is_requested(at) || !self.reserve_event() {
            return;
        }
        let decision = Decision {
            at,
            strict: record.workload.is_strict(),
            outcome: record.outcome,
            class: record.workload.name.clone(),
            request: record.request_id.clone(),
        };
        match lane.and_then(|lane| self.lanes.get_mut(lane)) {
            Some(lane) => lane.decisions.push(decision),
            None if record.outcome == Outcome::NoAdmissiblePool => {
                self.refused.entry(node).or_default().push(decision);
            }
            None => self.left_out += 1,
        }
    }

    pub(super) fn is_requested(&self, at: u64) -> bool {
        (self.requested.from..=self.requested.to).contains(&at)
    }

    pub(super) fn transfer(&mut self, index: usize, at: u64, lease: &LeaseId, lane: usize) {
        if at > self.requested.to || !self.reserve_event() {
            return;
        }
        let Some(lane) = self.lanes.get_mut(lane) else { return };
        lane.transfers.push(Transfer { from: at, to: at, end: Ended::Unknown });
        let transfer = lane.transfers.len() - 1;
        if let Some(leased) = self.incarnations.get_mut(index).and_then(|incarnation| incarnation.lease_mut(lease)) {
            leased.transfer = Some(transfer);
        }
    }

    pub(super) fn transfer_ended(&mut self, index: usize, at: u64, lease: &LeaseId, end: Ended) {
        let Some(leased) = self.incarnations.get_mut(index).and_then(|incarnation| incarnation.end_lease(lease)) else {
            self.unknown_leases += 1;
            return;
        };
        let Some(lane) = self.lanes.get_mut(leased.lane) else { return };
        if let Some(transfer) = leased.transfer.and_then(|transfer| lane.transfers.get_mut(transfer)) {
            transfer.to = at.max(transfer.from);
            transfer.end = end;
        } else if matches!(end, Ended::Failed(_)) && self.reserve_event() {
            let failed = Transfer { from: leased.granted, to: at.max(leased.granted), end };
            if let Some(lane) = self.lanes.get_mut(leased.lane) {
                lane.transfers.push(failed);
            }
        }
    }

    pub(super) fn member(&mut self, index: usize, at: u64, member: &NodeName, generation: Generation, here: bool) {
        let Some(observer) = self.node(index).filter(|node| node != member) else { return };
        let known = self.members.get(member).and_then(|seen| seen.seen.get(&observer)).and_then(|seen| seen.known);
        let kind = match (known, here) {
            // Ignore reports about an earlier incarnation, and repeats.
            (Some((later, _)), _) if later > generation => return,
            (Some((same, true)), true) if same == generation => return,
            (Some((_, false)), false) => return,
            (Some((_, true)), true) => MemberEventKind::Restarted,
            (Some((_, false)) | None, true) => MemberEventKind::Joined,
            // A member that was never seen to join can leave too, because it may have joined before the journal begins.
            (Some((_, true)) | None, false) => MemberEventKind::Left,
        };
        if !self.reserve_change() {
            return;
        }
        let member = self.members.entry(member.clone()).or_default();
        let seen = member.seen.entry(observer.clone()).or_default();
        seen.known = Some((generation, here));
        seen.incarnation = index;
        let at = at.max(seen.changes.last().map_or(0, |(before, _)| *before));
        seen.changes.push((at, Some(here)));
        member.events.push(MemberEvent { at, observer, kind });
    }

    pub(super) fn overridden(&mut self, index: usize, at: u64, rule: Override, ttl_ms: u64) {
        let Some(node) = self.node(index) else { return };
        let key = (node, rule.target);
        let state = rule.state;
        let reason = truncated(&rule.reason);
        let to = at.saturating_add(ttl_ms);
        if let Some(last) = self.overrides.get_mut(&key).and_then(|spans| spans.last_mut())
            && last.open
            && last.incarnation == index
        {
            if (last.state, &last.reason) == (state, &reason) {
                last.to = to;
                return;
            }
            last.to = at;
            last.open = false;
        }
        if self.reserve_change() {
            let span = Overridden { from: at, to, state, reason, incarnation: index, open: true };
            self.overrides.entry(key).or_default().push(span);
        }
    }

    pub(super) fn override_ended(&mut self, index: usize, at: u64, target: &OverrideTarget) {
        let Some(node) = self.node(index) else { return };
        let spans = self.overrides.get_mut(&(node, target.clone()));
        if let Some(last) = spans.and_then(|spans| spans.last_mut())
            && last.open
            && last.incarnation == index
        {
            last.to = at;
            last.open = false;
        }
    }
}

pub(super) fn truncated(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
