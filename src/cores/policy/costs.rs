//! The gateway's cost of a request on each decode host, which decides among candidates that are equal in health.
//!
//! Only the gateway knows where a prompt is cached, and only the agent knows its paths. So the agent first decides
//! without costs, and then switches to the cheapest host whose path is as healthy as the one it chose.

use seam_types::model::{Mover, NodeName, PathId};
use serde::{Deserialize, Serialize};

use super::decide::{Candidate, Decision};
use super::record::DecisionRecord;
use super::rules::{GFS_BAND, LiveRules, banded};
use super::select::{Rank, Skipped};
use super::slow::is_slow;

/// Maximum number of hosts with a cost; the rest are dropped.
const MAX_HOSTS: usize = 1_000;

/// The cost of one request on each decode host, in milliseconds, sorted by host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<(NodeName, u32)>")]
pub struct Costs(Vec<(NodeName, u32)>);

impl From<Vec<(NodeName, u32)>> for Costs {
    /// Of several costs for one host, the lowest counts.
    fn from(mut costs: Vec<(NodeName, u32)>) -> Self {
        costs.sort_unstable();
        costs.dedup_by(|next, kept| next.0 == kept.0);
        costs.truncate(MAX_HOSTS);
        Self(costs)
    }
}

impl Costs {
    pub fn as_slice(&self) -> &[(NodeName, u32)] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.as_slice().is_empty()
    }

    fn of(&self, host: &NodeName) -> Option<u32> {
        let index = self.0.binary_search_by(|(known, _)| known.cmp(host)).ok()?;
        self.0.get(index).map(|(_, ms)| *ms)
    }

    /// The costs of two hosts, if both have one and they differ.
    pub(super) fn unequal(&self, one: &NodeName, other: &NodeName) -> Option<(u32, u32)> {
        self.of(one).zip(self.of(other)).filter(|(one, other)| one != other)
    }
}

/// A candidate that may be chosen on cost. Its path has the same state as the path that was chosen without costs, and
/// the candidate is neither slow nor a last resort.
struct Contender<'a> {
    index: usize,
    path: &'a PathId,
    rank: &'a Rank,
    cost_ms: Option<u32>,
    /// Whether its GFS is also in the same band as the chosen candidate's.
    is_equal: bool,
}

impl Contender<'_> {
    /// The sort key: the cost, with hosts that have none last.
    fn key(&self) -> u64 {
        self.cost_ms.map_or(u64::MAX, u64::from)
    }
}

fn cheapest<'a, 'b>(among: impl Iterator<Item = &'a Contender<'b>>) -> Option<&'a Contender<'b>> {
    among.min_by(|left, right| left.key().cmp(&right.key()).then_with(|| left.rank.compare(right.rank)))
}

/// Changes the choice in `record` to the cheapest candidate that is as healthy as the chosen one, and returns the paths
/// whose hosts are to be asked for a lease. Changes nothing and returns `None` if no such candidate has a cost.
pub(super) fn choose(
    costs: &Costs,
    live: &LiveRules<'_>,
    mover: Mover,
    (candidates, decision): (&[Candidate], &Decision),
    record: &mut DecisionRecord,
) -> Option<Vec<PathId>> {
    let chosen = decision.choice.chosen?;
    let healthy = candidates.get(chosen)?;
    let verdict = decision.assessments.get(chosen)?.verdict.code;
    let band = |candidate: &Candidate| banded(candidate.health.gfs, GFS_BAND);
    let mut contenders = Vec::new();
    for (index, (candidate, assessment)) in candidates.iter().zip(&decision.assessments).enumerate() {
        if let (Some(path), Some(rank)) = (&candidate.target.path, &assessment.rank)
            && !rank.last_resort
            && !is_slow(live, candidate)
            && candidate.health.state == healthy.health.state
            && assessment.verdict.code == verdict
        {
            let cost_ms = costs.of(&path.destination);
            let is_equal = band(candidate) == band(healthy);
            contenders.push(Contender { index, path, rank, cost_ms, is_equal });
        }
    }
    // Change nothing if the chosen candidate is not a contender. It is then slow or a last resort, and was chosen by
    // rules that costs do not override.
    contenders.iter().find(|one| one.index == chosen)?;
    let best = cheapest(contenders.iter().filter(|one| one.is_equal)).filter(|best| best.cost_ms.is_some())?;

    record.choose(best.path, Skipped::SlowerQuote);
    for one in &contenders {
        let Some(candidate_record) = record.candidates.get_mut(one.index) else { continue };
        candidate_record.gateway_cost_ms = one.cost_ms;
        candidate_record.detail = None;
        if one.is_equal && one.index != best.index {
            let is_costlier = one.key() > best.key();
            candidate_record.skipped_reason =
                Some(if is_costlier { Skipped::SlowerQuote } else { one.rank.behind(best.rank) });
            if one.cost_ms.is_none() {
                candidate_record.detail = Some("the gateway sent no cost for it".into());
            }
        }
    }
    // Also ask a second host, if it costs no more than the best. If engines transfer the KV cache themselves, the
    // second host is allowed to be in a different GFS band, so that a millisecond of jitter does not move a
    // conversation away from its prefix cache.
    let second = cheapest(contenders.iter().filter(|one| {
        (one.is_equal || mover == Mover::Engine)
            && one.key() <= best.key()
            && one.path.destination != best.path.destination
    }));
    Some(std::iter::once(best).chain(second).map(|one| one.path.clone()).collect())
}
