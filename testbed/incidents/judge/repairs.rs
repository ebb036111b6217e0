//! The rule that every verdict ends: after a repair, traffic returns and no finding about a KV path remains.

use std::collections::BTreeMap;

use super::{Comparison, Detail, Loss, play_seam, seconds};
use crate::gateway::Seam;
use crate::incident::{Agents, Fault, FaultKind};
use crate::observer::RECOVERY;
use crate::play::Play;
use crate::world::{Call, SECOND, Time};

/// The time that Seam has to notice a repair.
const NOTICE: Time = 20 * SECOND;
/// It takes many transfers to show that rare stalls have ended.
const NOTICE_AFTER_STALLS: Time = 120 * SECOND;
/// Fewer requests than this prove nothing.
const MIN_REQUESTS: usize = 10;
/// A repaired part must get this share of the requests that it gets without the fault.
const MIN_SHARE_ONE_IN: usize = 10;

/// The time by which a fault must have no more effect, if it ends.
fn deadline(fault: &Fault) -> Option<Time> {
    let to_s = fault.to_s?;
    let allowed = match fault.kind {
        FaultKind::StallingNic(_) => NOTICE_AFTER_STALLS,
        kind if kind.is_of_path() => NOTICE,
        // An exponential backoff grows to about the length of the fault.
        _ => RECOVERY.min(NOTICE + (to_s - fault.from_s) * SECOND),
    };
    Some(to_s * SECOND + allowed)
}

impl Comparison<'_> {
    /// `seam` and `agents` are those of `self.ours`.
    pub(super) fn judge_repairs(&self, seam: &Seam, agents: Option<Agents>, losses: &mut BTreeMap<Loss, Detail>) {
        let found = [(Loss::NoReturn, self.shunned_part(agents)), (Loss::StaleFinding, self.stale_finding(seam))];
        for (loss, detail) in found {
            if let Some(detail) = detail {
                losses
                    .entry(loss)
                    .or_insert(Detail::count(1, detail + if agents.is_some() { ", with agents" } else { "" }));
            }
        }
    }

    fn shunned_part(&self, agents: Option<Agents>) -> Option<String> {
        let pool = &self.incident.pools[self.pool];
        let applies = |fault: &&Fault| fault.pool == self.pool && (agents.is_some() || !fault.kind.is_of_agent());
        self.incident.faults.iter().filter(applies).find_map(|fault| {
            // An engine with several faults is judged after the last.
            let own = self.incident.faults.iter().chain(self.faults()).filter(applies);
            let since = last_deadline(own.filter(|other| other.engine == fault.engine))?;
            let ours = self.strict_calls(self.ours, fault, since);
            let peers = if fault.engine < pool.engines { pool.engines } else { pool.prefills };
            let even_share = self.arrivals(since, Time::MAX) / peers;
            if !is_shunned(ours, even_share) {
                return None;
            }
            // A router may have other reasons to prefer the peers, such as their speed.
            let mut without = self.incident.clone();
            without.faults.retain(|other| (other.pool, other.engine) != (fault.pool, fault.engine));
            let (control, _) = play_seam(&without, self.ours.requests, agents, false);
            let expected = self.strict_calls(&control, fault, since);
            is_shunned(ours, expected).then(|| {
                let (Fault { engine, kind, .. }, since) = (fault, seconds(since));
                format!("engine {engine} got {ours} strict requests after {since}, against {expected} without {kind:?}")
            })
        })
    }

    /// The legs of strict requests that used the engine, rank or KV path of a fault.
    fn strict_calls(&self, play: &Play<'_>, fault: &Fault, since: Time) -> usize {
        let uses_part = |call: &&Call| {
            if fault.kind.is_of_path() || fault.kind.is_of_pair() {
                call.source.is_some_and(|source| self.crosses(fault, &play.world.calls[source], call))
            } else {
                self.is_on(fault, call)
            }
        };
        let counts = |call: &&Call| call.request.is_some() && !call.body.is_batch && call.sent_at >= since;
        play.world.calls.iter().filter(counts).filter(uses_part).count()
    }

    fn stale_finding(&self, seam: &Seam) -> Option<String> {
        seam.called_gray.iter().find_map(|(&ends, &last_seen)| {
            let faults = self.faults_behind(ends)?;
            let due = last_deadline(faults.iter().copied())?;
            let repaired_at = faults.iter().filter_map(|fault| fault.to_s).max()? * SECOND;
            // A finding may need traffic in order to end.
            let had_traffic = self.arrivals(repaired_at, last_seen.saturating_sub(NOTICE)) >= MIN_REQUESTS;
            (last_seen > due && had_traffic).then(|| {
                format!("the {} was gray {} after the repair", self.path_name(ends), seconds(last_seen - repaired_at))
            })
        })
    }

    fn arrivals(&self, from: Time, to: Time) -> usize {
        self.requests().filter_map(|at| self.ours.outcomes[at].sent_at).filter(|at| (from..to).contains(at)).count()
    }
}

/// `None` if there is no fault, or if one never ends.
fn last_deadline<'a>(faults: impl Iterator<Item = &'a Fault>) -> Option<Time> {
    faults.map(deadline).collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn is_shunned(requests: usize, expected: usize) -> bool {
    expected >= MIN_REQUESTS && requests * MIN_SHARE_ONE_IN < expected
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incident::Incident;

    /// The fault goes on in secret, so the judge sees a router that never notices the repair.
    #[test]
    fn a_verdict_that_never_ends_is_a_loss() {
        let repaired: Incident =
            serde_json::from_str(include_str!("../cases/repaired-nic-without-batch.json")).unwrap();
        let mut lasting = repaired.clone();
        lasting.faults[0].to_s = None;
        let requests = crate::traffic::requests(&lasting);
        let (mut play, seam) = play_seam(&lasting, &requests, None, false);
        play.world.faults.clone_from(&repaired.faults);
        let mut losses = BTreeMap::new();
        Comparison { incident: &repaired, pool: 0, ours: &play, theirs: &play }.judge_repairs(&seam, None, &mut losses);
        assert_eq!(Vec::from_iter(losses.into_keys()), [Loss::NoReturn, Loss::StaleFinding]);
    }
}
