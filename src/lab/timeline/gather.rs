//! Converts journal entries to the timeline's facts.

pub mod dynamo;
mod events;
pub mod gateway;

use std::collections::BTreeSet;

use seam_cores::health;
use seam_cores::mesh::MemberState;
use seam_cores::policy;
use seam_journal::{Entry, Header, Input, Part, Said, Snapshot, Turn};
use seam_types::core::Now;
use seam_types::model::{NodeName, PathId, PathState};

use super::facts::{End, Ended, Facts, Incarnation, Lane, Leased, MAX_CHANGES, reserve};
use super::lack::{HoleCauses, Lack};
use events::truncated;

impl Facts {
    pub(super) fn start_segment(&mut self, header: &Header) {
        let key = (header.node.clone(), header.generation);
        if let Some(incarnation) = self.incarnation_of.get(&key) {
            self.current = Some(*incarnation);
            return;
        }
        if !self.reserve_change() {
            self.current = None;
            return;
        }
        self.end_previous_incarnation(&header.node);
        self.incarnations.push(Incarnation::new(header));
        self.incarnation_of.insert(key, self.incarnations.len() - 1);
        self.current = Some(self.incarnations.len() - 1);
    }

    /// Handles the end of a node's previous incarnation. From the time of that end, the paths and members that the
    /// incarnation observed are marked as unknown.
    fn end_previous_incarnation(&mut self, node: &NodeName) {
        let ends: Vec<u64> = self.incarnations.iter().map(|incarnation| incarnation.last).collect();
        let end = |incarnation: usize| ends.get(incarnation).copied().unwrap_or_default();
        let known = |(_, lane): &(usize, &Lane)| lane.observer == *node && lane.state().is_some();
        let lanes: Vec<(usize, usize)> =
            self.lanes.iter().enumerate().filter(known).map(|(index, lane)| (index, lane.incarnation)).collect();
        lanes.into_iter().for_each(|(lane, incarnation)| self.change(lane, incarnation, end(incarnation), None));
        for seen in self.members.values_mut().filter_map(|member| member.seen.get_mut(node)) {
            if seen.known.take().is_some() && reserve(&mut self.changes, MAX_CHANGES, &mut self.left_out) {
                seen.changes.push((end(seen.incarnation), None));
            }
        }
    }

    pub(super) fn add_entry(&mut self, entry: &Entry) {
        let Some(index) = self.current else {
            self.left_out += 1;
            return;
        };
        let Some(at) = self.advance_to(index, entry.now()) else { return };
        match entry {
            Entry::Snapshot(snapshot) => self.snapshot(index, at, snapshot),
            Entry::Turn(turn) => self.add_step(index, at, turn),
            Entry::Gap(gap) => {
                let since = self
                    .incarnations
                    .get(index)
                    .map_or(at, |incarnation| incarnation.axis.at_ms(gap.since.mono))
                    .min(at);
                let description = format!("{} steps of the {} core are not in the journal", gap.lost, gap.part);
                self.gap(index, since, at, description);
                if gap.part == Part::Health {
                    self.forget_paths(index, since);
                }
            }
            Entry::Panicked(input, _) => self.end(index, End::Panicked(input.part().as_str())),
            Entry::Closed(_) => self.end(index, End::Closed),
            Entry::Heard(..) => {}
            Entry::Unknown(unknown) if unknown.panicked => self.end(index, End::Panicked(unknown.part.as_str())),
            Entry::Unknown(unknown) => self.add_outputs(index, at, &unknown.said),
        }
    }

    pub(super) fn interrupted(&mut self, lack: Lack) {
        let Some(index) = self.current else { return };
        let Some(incarnation) = self.incarnations.get_mut(index) else { return };
        let last = incarnation.last;
        incarnation.interrupted.get_or_insert((last, HoleCauses::default())).1.add(lack);
        self.forget_paths(index, last);
    }

    /// Advances the incarnation's clock to an entry's time and returns it. The clock never goes back.
    fn advance_to(&mut self, index: usize, now: Option<Now>) -> Option<u64> {
        let incarnation = self.incarnations.get_mut(index)?;
        if let Some(now) = now {
            incarnation.last = incarnation.last.max(incarnation.axis.at_ms(now.mono));
        }
        let at = incarnation.last;
        self.cover(at);
        let incarnation = self.incarnations.get_mut(index)?;
        let unread = now.and(incarnation.interrupted.take());
        if let Some((since, causes)) = unread {
            self.gap(index, since, at, causes.describe());
        }
        Some(at)
    }

    /// Extends the recorded ranges to an entry's time.
    fn cover(&mut self, at: u64) {
        let widen = |range: &mut Option<(u64, u64)>| {
            *range = Some(range.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
        };
        widen(&mut self.recorded);
        if (self.requested.from..=self.requested.to).contains(&at) {
            widen(&mut self.within);
        }
    }

    fn gap(&mut self, index: usize, since: u64, until: u64, description: String) {
        if self.reserve_change()
            && let Some(incarnation) = self.incarnations.get_mut(index)
        {
            incarnation.gaps.push((since, until, description));
        }
    }

    fn end(&mut self, index: usize, end: End) {
        if let Some(incarnation) = self.incarnations.get_mut(index) {
            incarnation.end = end;
        }
    }

    fn node(&self, index: usize) -> Option<NodeName> {
        self.incarnations.get(index).map(|incarnation| incarnation.node.clone())
    }

    fn snapshot(&mut self, index: usize, at: u64, snapshot: &Snapshot) {
        match snapshot {
            Snapshot::Health(snapshot) => self.health(index, at, snapshot),
            Snapshot::Policy(policy) => {
                for (rule, left_ms) in policy.overrides().list(policy_time(self.incarnations.get(index), at)) {
                    self.overridden(index, at, rule, left_ms);
                }
            }
            Snapshot::Ledger(_) | Snapshot::Mesh(_) | Snapshot::MeshRunning => {}
        }
    }

    fn health(&mut self, index: usize, at: u64, snapshot: &health::Snapshot) {
        let there: BTreeSet<&PathId> = snapshot.paths.iter().map(|known| &known.path).collect();
        for known in &snapshot.paths {
            self.set_path_state(index, at, &known.path, known.track.state());
        }
        let gone = |(_, lane): &(usize, &Lane)| {
            lane.incarnation == index && lane.state().is_some() && !there.contains(&lane.path)
        };
        let lanes: Vec<usize> = self.lanes.iter().enumerate().filter(gone).map(|(lane, _)| lane).collect();
        lanes.into_iter().for_each(|lane| self.change(lane, index, at, None));
        self.frozen(index, at, snapshot.stall.frozen());
    }

    fn add_step(&mut self, index: usize, at: u64, turn: &Turn) {
        match &turn.input {
            Input::Health(health::Input::PathUp(spec)) => {
                let usable = spec.bandwidth_gbps.is_finite() && spec.bandwidth_gbps > 0.0;
                let known = self.lane_state(index, &spec.id).is_some();
                if usable && !known {
                    self.set_path_state(index, at, &spec.id, PathState::Healthy);
                }
            }
            Input::Policy(input) => self.policy(index, at, input),
            Input::Health(_) | Input::Ledger(_) | Input::Mesh(_) => {}
        }
        self.add_outputs(index, at, &turn.said);
    }

    fn add_outputs(&mut self, index: usize, at: u64, outputs: &[Said]) {
        for output in outputs {
            match output {
                Said::Transition { path, to, .. } => self.set_path_state(index, at, path, *to),
                Said::Gone(path) => self.path_gone(index, at, path),
                Said::Frozen(frozen) => self.frozen(index, at, *frozen),
                Said::Decided(record) => self.decided(index, at, record),
                Said::OverrideEnded(target) => self.override_ended(index, at, target),
                Said::Member { member, state } => {
                    let here = *state != MemberState::Down;
                    self.member(index, at, &member.name, member.generation, here);
                }
                Said::NodeGone { node, generation } => self.member(index, at, node, *generation, false),
                Said::Renewed(_) => {
                    if self.reserve_change()
                        && let Some(incarnation) = self.incarnations.get_mut(index)
                    {
                        incarnation.renewed.push(at);
                    }
                }
                Said::Staged { .. } => {}
            }
        }
    }

    fn policy(&mut self, index: usize, at: u64, input: &policy::Input) {
        match input {
            policy::Input::Peer { generation, record } => self.member(index, at, &record.node, *generation, true),
            policy::Input::PeerGone { node, generation } => self.member(index, at, node, *generation, false),
            policy::Input::Override { said, ttl_ms, .. } => self.overridden(index, at, said.clone(), *ttl_ms),
            policy::Input::Withdraw { target, .. } => self.override_ended(index, at, target),
            policy::Input::TransferStart { lease, .. } => {
                let known =
                    self.incarnations.get_mut(index).and_then(|incarnation| incarnation.lease_mut(lease)).copied();
                match known {
                    Some(Leased { lane, transfer: None, .. }) => self.transfer(index, at, lease, lane),
                    Some(_) => {}
                    None => self.unknown_leases += 1,
                }
            }
            policy::Input::TransferFailed { lease, detail, .. } => {
                self.transfer_ended(index, at, lease, Ended::Failed(truncated(detail)));
            }
            policy::Input::TransferEnded { lease, delivered } => {
                let end = if *delivered { Ended::Delivered } else { Ended::Cancelled };
                self.transfer_ended(index, at, lease, end);
            }
            policy::Input::Release { lease, .. } => {
                self.incarnations.get_mut(index).map(|incarnation| incarnation.end_lease(lease));
            }
            policy::Input::Load { .. }
            | policy::Input::Host { .. }
            | policy::Input::Paths { .. }
            | policy::Input::Faults { .. }
            | policy::Input::Report(_)
            | policy::Input::Route { .. }
            | policy::Input::Serve { .. }
            | policy::Input::LeaseAnswer { .. }
            | policy::Input::Renewed { .. }
            | policy::Input::Unheard { .. }
            | policy::Input::TransferWaited { .. }
            | policy::Input::Cancel { .. }
            | policy::Input::Configure(_)
            | policy::Input::Tick => {}
        }
    }

    fn lane_state(&self, index: usize, path: &PathId) -> Option<PathState> {
        let key = (self.node(index)?, path.clone());
        self.lanes.get(*self.lane_of.get(&key)?)?.state()
    }

    fn set_path_state(&mut self, index: usize, at: u64, path: &PathId, state: PathState) {
        let Some(node) = self.node(index) else { return };
        let Some(lane) = self.lane(&node, path, index) else { return };
        self.change(lane, index, at, Some(state));
    }

    fn path_gone(&mut self, index: usize, at: u64, path: &PathId) {
        let Some(node) = self.node(index) else { return };
        let Some(lane) = self.lane(&node, path, index) else { return };
        self.change(lane, index, at, None);
        if let Some(lane) = self.lanes.get_mut(lane)
            && self.requested.from <= at
            && at <= self.requested.to
        {
            lane.gone.push(at);
        }
    }

    /// Records a path's new state. Of the changes before the requested range, only the last is kept.
    fn change(&mut self, lane: usize, incarnation: usize, at: u64, state: Option<PathState>) {
        let from = self.requested.from;
        let Some(known) = self.lanes.get_mut(lane) else { return };
        known.incarnation = incarnation;
        if known.state() == state || at > self.requested.to {
            return;
        }
        let at = at.max(known.changes.last().map_or(0, |(before, _)| *before));
        if let Some(last) = known.changes.last_mut()
            && at <= from
        {
            *last = (at, state);
            return;
        }
        // Once one change has been dropped, drop the later ones too. Drawing them would show a false history.
        if known.cut.is_some() {
            self.left_out += 1;
            return;
        }
        if reserve(&mut self.changes, MAX_CHANGES, &mut self.left_out) {
            known.changes.push((at, state))
        } else {
            known.cut.get_or_insert(at);
        }
    }

    /// Marks all paths of an incarnation as unknown.
    fn forget_paths(&mut self, index: usize, at: u64) {
        let is_known = |(_, lane): &(usize, &Lane)| lane.incarnation == index && lane.state().is_some();
        let lanes: Vec<usize> = self.lanes.iter().enumerate().filter(is_known).map(|(lane, _)| lane).collect();
        lanes.into_iter().for_each(|lane| self.change(lane, index, at, None));
    }

    fn frozen(&mut self, index: usize, at: u64, frozen: bool) {
        let Some(incarnation) = self.incarnations.get_mut(index) else { return };
        match (incarnation.frozen_since, frozen) {
            (None, true) => incarnation.frozen_since = Some(at),
            (Some(since), false) => {
                incarnation.frozen_since = None;
                if self.reserve_change()
                    && let Some(incarnation) = self.incarnations.get_mut(index)
                {
                    incarnation.frozen.push((since, at));
                }
            }
            (None, false) | (Some(_), true) => {}
        }
    }
}

/// The incarnation's monotonic time that corresponds to `at`.
fn policy_time(incarnation: Option<&Incarnation>, at: u64) -> seam_types::core::Mono {
    incarnation.map_or_else(Default::default, |incarnation| incarnation.axis.mono(at))
}
