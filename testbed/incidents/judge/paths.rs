//! The rules about KV paths: strict requests leave a faulty path, tests of that path do not delay the healthy ones, and
//! no healthy path is called gray.

use std::collections::BTreeMap;

use super::{Comparison, Detail, Loss};
use crate::gateway::{PathEnds, Seam};
use crate::incident::{Fault, FaultKind, Server, Setting};
use crate::play::Outcome;
use crate::world::{Call, SECOND, Time, healthy_fetch_time};

/// A transfer is hit if it fails, or takes this many times its healthy time plus `HIT_AFTER`.
const HIT_TIMES: Time = 5;
const HIT_AFTER: Time = SECOND;
/// The time from a pool's first hit until the requests count.
const DETECTION: Time = 10 * SECOND;
/// After that, this many strict requests may be hit, plus the share in percent.
const MAX_HITS: usize = 2;
const MAX_HIT_PERCENT: usize = 3;
/// The longest time for which a request may depend on a transfer that moves nothing.
const MAX_HANGING: Time = 30 * SECOND;

impl Comparison<'_> {
    pub(super) fn judge_paths(&self, losses: &mut BTreeMap<Loss, Detail>) {
        let world = &self.ours.world;
        let is_hit = |call: &Call| {
            let (Some(began), Some(source)) = (call.fetch_began_at, call.source) else { return false };
            let is_late = |at| at > began + HIT_TIMES * healthy_fetch_time(world, call) + HIT_AFTER;
            let is_there = |fault: &Fault| {
                fault.covers(began) && fault.kind.is_of_path() && self.crosses(fault, &world.calls[source], call)
            };
            call.fetch_ended_at.is_some_and(|at| call.has_failed_fetch || is_late(at)) && self.faults().any(is_there)
        };
        let strict =
            || self.requests().filter(|at| !self.ours.requests[*at].is_batch).map(|at| &self.ours.outcomes[at]);
        // A request that a copy has served in time is not hit.
        let answer = |outcome: &Outcome| outcome.relayed.first().or(outcome.calls.last()).map(|it| &world.calls[*it]);
        let hits = Vec::from_iter(strict().filter_map(answer).filter(|call| is_hit(call)).map(|call| call.sent_at));
        let Some(first) = hits.iter().min() else { return };
        let late = hits.iter().filter(|at| **at > first + DETECTION).count();
        let total = strict().count();
        if late > MAX_HITS + total * MAX_HIT_PERCENT / 100 && self.has_healthy_route() {
            losses.insert(
                Loss::GrayPath,
                Detail::count(
                    late,
                    format!("{late} of {total} strict requests took a path that was known to be faulty"),
                ),
            );
        }
    }

    pub(super) fn judge_hanging_transfers(&self, losses: &mut BTreeMap<Loss, Detail>) {
        let is_only_fault =
            self.faults().all(|fault| matches!(fault.kind, FaultKind::SilentPair | FaultKind::SilentNic));
        if !is_only_fault || self.incident.has(Setting::NoRetries) || !self.has_healthy_route() {
            return;
        }
        let has_hung = |outcome: &&Outcome| {
            let calls = outcome.calls.iter().map(|call| &self.ours.world.calls[*call]);
            let relieved_at = calls.clone().skip(1).map(|next| next.sent_at).chain([outcome.ended_at]);
            calls.zip(relieved_at).any(|(call, relieved_at)| {
                let until = call.fetch_ended_at.map_or(relieved_at, |at| at.min(relieved_at));
                call.fetch_began_at.is_some_and(|began| until > began + MAX_HANGING)
            })
        };
        let count = self.requests().map(|at| &self.ours.outcomes[at]).filter(has_hung).count();
        if count > 0 {
            losses.insert(
                Loss::HangingTransfer,
                Detail::count(count, format!("{count} requests stayed on a pair that hangs")),
            );
        }
    }

    pub(super) fn judge_tests(&self, losses: &mut BTreeMap<Loss, Detail>) {
        let calls = &self.ours.world.calls;
        let is_delayed = |call: &Call| {
            let (Some(began), Some(source)) = (call.fetch_began_at, call.source) else { return false };
            let is_there = |fault: &Fault| {
                fault.covers(began) && fault.kind.is_of_path() && self.crosses(fault, &calls[source], call)
            };
            call.wait_behind_tests > HIT_AFTER && !self.faults().any(is_there)
        };
        let total = self.requests().count();
        let outcomes = self.requests().map(|at| &self.ours.outcomes[at]);
        let delayed = outcomes.filter(|outcome| outcome.calls.iter().any(|call| is_delayed(&calls[*call]))).count();
        if delayed > MAX_HITS + total * MAX_HIT_PERCENT / 100 {
            let text = format!("{delayed} of {total} requests had a healthy path, but waited behind Seam's tests");
            losses.insert(Loss::CostlyTests, Detail::count(delayed, text));
        }
    }

    pub(super) fn judge_findings(&self, seam: &Seam, losses: &mut BTreeMap<Loss, Detail>) {
        for &ends in seam.called_gray.keys() {
            if self.faults_behind(ends).is_some_and(|faults| faults.is_empty()) {
                losses.insert(
                    Loss::FalseGray,
                    Detail::count(1, format!("the healthy {} was called gray", self.path_name(ends))),
                );
            }
        }
    }

    /// The faults of the engines that a finding covers; `None` if it is about another pool.
    pub(super) fn faults_behind(&self, (from, to): PathEnds) -> Option<Vec<&Fault>> {
        let world = &self.ours.world;
        let (pool, first) = (&self.incident.pools[self.pool], world.first_engine(self.pool));
        let Some(named) = from.or(to) else {
            // A finding about many pairs does not name their pool.
            let is_split = |pool: usize| self.incident.pools[pool].prefills > 0;
            return is_split(self.pool).then(|| world.faults.iter().filter(|fault| is_split(fault.pool)).collect());
        };
        // A finding about one engine is about its pairs with all others.
        let is_covered = |fault: &&Fault| {
            let end = if fault.engine < pool.engines { to } else { from };
            let is_of_other_sender = fault.kind.is_of_pair() && from.is_some_and(|it| it != first + pool.engines);
            end.is_none_or(|engine| engine == first + fault.engine) && !is_of_other_sender
        };
        (world.engines[named].pool == self.pool).then(|| self.faults().filter(is_covered).collect())
    }

    pub(super) fn path_name(&self, (from, to): PathEnds) -> String {
        let first = self.ours.world.first_engine(self.pool);
        let name = |engine: Option<usize>| engine.map_or("any".to_owned(), |it| (it - first).to_string());
        format!("path from {} to {}", name(from), name(to))
    }

    /// Whether a call went to the engine and the rank of a fault.
    pub(super) fn is_on(&self, fault: &Fault, call: &Call) -> bool {
        call.engine == self.ours.world.first_engine(self.pool) + fault.engine
            && fault.rank.is_none_or(|rank| call.rank == Some(rank))
    }

    /// Whether the transfer between two legs used the NIC or the pair of a fault.
    pub(super) fn crosses(&self, fault: &Fault, prefill: &Call, decode: &Call) -> bool {
        if fault.kind.is_of_nic() {
            return self.is_on(fault, prefill) || self.is_on(fault, decode);
        }
        let first = self.ours.world.first_engine(self.pool);
        (prefill.engine, decode.engine) == (first + self.incident.pools[self.pool].engines, first + fault.engine)
    }

    /// Whether a fault is one of all paths between two engines.
    fn affects(&self, fault: &Fault, from: usize, to: usize) -> bool {
        let first = self.ours.world.first_engine(self.pool);
        let is_first_prefill = from == first + self.incident.pools[self.pool].engines;
        match fault.kind {
            kind if kind.is_of_nic() && fault.rank.is_some() => false,
            kind if kind.is_of_nic() => [from, to].contains(&(first + fault.engine)),
            kind => kind.is_of_path() && is_first_prefill && to == first + fault.engine,
        }
    }

    /// Whether the pairs and engines that never have a fault could carry the whole load at four fifths of their capacity.
    fn has_healthy_route(&self) -> bool {
        let (pool, first) = (&self.incident.pools[self.pool], self.ours.world.first_engine(self.pool));
        let is_up = |engine: &usize| self.faults().all(|fault| fault.engine != *engine || fault.kind.is_of_path());
        let is_good =
            |from: usize, to: usize| !self.faults().any(|fault| self.affects(fault, first + from, first + to));
        let (decodes, prefills) = ((0..pool.engines).filter(is_up), (pool.engines..pool.size()).filter(is_up));
        let bad_ranks = self.faults().filter(|fault| fault.kind.is_of_nic() && fault.rank.is_some()).count();
        let carries = |healthy: usize, all: usize| {
            pool.load as usize * all * pool.ranks <= 80 * (healthy * pool.ranks).saturating_sub(bad_ranks)
        };
        let receivers = decodes.clone().filter(|to| prefills.clone().any(|from| is_good(from, *to))).count();
        let senders = prefills.clone().filter(|from| decodes.clone().any(|to| is_good(*from, to))).count();
        let may_aggregate = pool.server == Server::Vllm && !self.incident.has(Setting::AlwaysSplit);
        carries(receivers, pool.engines) && carries(senders, pool.prefills)
            || may_aggregate && pool.load <= 25 && decodes.count() == pool.engines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incident::Incident;
    use crate::judge::play_seam;

    fn with_send_queues() -> Incident {
        serde_json::from_str(include_str!("../cases/slow-decode-nic-behind-send-queues.json")).unwrap()
    }

    #[test]
    fn no_transfer_waits_behind_a_test_in_a_send_queue() {
        let incident = with_send_queues();
        let requests = crate::traffic::requests(&incident);
        let (play, _) = play_seam(&incident, &requests, None, false);
        assert!(play.world.calls.iter().all(|call| call.wait_behind_tests == 0));
    }

    #[test]
    fn long_waits_behind_tests_are_a_loss() {
        let incident = with_send_queues();
        let requests = crate::traffic::requests(&incident);
        let (mut play, _) = play_seam(&incident, &requests, None, false);
        for (wait, is_loss) in [(HIT_AFTER, false), (HIT_AFTER + 1, true)] {
            play.world.calls.iter_mut().for_each(|call| call.wait_behind_tests = wait);
            let mut losses = BTreeMap::new();
            Comparison { incident: &incident, pool: 0, ours: &play, theirs: &play }.judge_tests(&mut losses);
            assert_eq!(losses.contains_key(&Loss::CostlyTests), is_loss);
        }
    }
}
