//! The Gray Failure Scores of pairs and engines, for metrics and for agents.

use std::collections::{BTreeMap, BTreeSet};

use super::evidence::{MEMORY, PathCondition, Suspect};
use super::part::{Pair, Part, Side};
use super::record::Record;
use crate::cores::health::state::BAD_ABOVE;
use crate::cores::routing::engines::EngineId;
use crate::cores::routing::fleet::Fleet;

use crate::base::model::{NodeName, PathHealth};

/// A pair that is gray, or has lately carried a timely transfer.
#[derive(Clone, Debug, PartialEq)]
pub struct PairView {
    /// The name of the sending engine.
    pub prefill: NodeName,
    /// The name of the receiving engine.
    pub decode: NodeName,
    /// The hosts of the two engines, if both have agents. `None` if only single ranks are gray: an agent's path stands
    /// for a whole host, so it would shun the healthy ones too.
    pub hosts: Option<(NodeName, NodeName)>,
    /// Both engines have agents.
    pub has_agents: bool,
    /// The figures of its worst part. Its latency is the delay that it adds to a transfer.
    pub health: PathHealth,
}

impl Suspect {
    /// A part is degraded exactly if it is gray. Weaker evidence still shows, as a score within the healthy range.
    pub(super) fn health(&self, state: PathCondition) -> PathHealth {
        let round = |value: f64| (value.min(1.0) * 100.0).round() / 100.0;
        if state != PathCondition::Gray {
            return self.harm.health(round(BAD_ABOVE * self.probability * self.harm.gfs()));
        }
        let ratio = if self.example.is_lost() { 0.0 } else { self.example.usual.div_duration_f64(self.example.took) };
        PathHealth { bandwidth_ratio: if self.is_steady() { Some(round(ratio)) } else { None }, ..self.if_gray }
    }
}

fn worse(one: PathHealth, other: PathHealth) -> PathHealth {
    if other.gfs > one.gfs { other } else { one }
}

impl Fleet {
    /// Whether some part of a KV path is suspect or gray.
    #[must_use]
    pub fn has_troubled_pairs(&self) -> bool {
        !self.paths.is_all_clear()
    }

    fn is_measured(&self, record: &Record) -> bool {
        record.timely_at.is_some_and(|at| self.now.since(at) < MEMORY)
    }

    /// The health of the worst part at each end that has a suspect.
    fn health_of_ends(&self) -> BTreeMap<(Side, EngineId), PathHealth> {
        let mut ends = BTreeMap::new();
        for (part, suspect) in &self.paths.evidence.suspects {
            if let Some((side, path)) = part.side().zip(suspect.paths.last()) {
                let known = ends.entry((side, path.end(side).engine)).or_insert(PathHealth::UNKNOWN);
                *known = worse(*known, suspect.health(suspect.state));
            }
        }
        ends
    }

    /// The pairs about which something is known.
    #[must_use]
    pub fn pair_views(&self) -> Vec<PairView> {
        let (ends, mut of_parts) = (self.health_of_ends(), BTreeMap::<(Part, PathCondition), PathHealth>::new());
        let view = |(&(from, to), record): (&Pair, &Record)| {
            let (prefill, decode) = self.engines.by_id(from).zip(self.engines.by_id(to))?;
            let exposures = self.paths.exposures(decode.path_from(prefill.end(None), None));
            let shared = exposures
                .map(|it| *of_parts.entry((it.part, it.state)).or_insert_with(|| it.suspect.health(it.state)))
                .fold(PathHealth { sample_count: 1, ..PathHealth::UNKNOWN }, worse);
            let of_ranks = [(Side::Prefill, from), (Side::Decode, to)].map(|end| ends.get(&end).copied());
            let health = of_ranks.into_iter().flatten().fold(shared, worse);
            let is_known =
                if health.state.is_degraded() { prefill.is_up() && decode.is_up() } else { self.is_measured(record) };
            let hosts = prefill.live_agent().cloned().zip(decode.live_agent().cloned());
            let has_agents = hosts.is_some();
            let hosts = hosts.filter(|_| shared.state.is_degraded() == health.state.is_degraded());
            let (prefill, decode) = (prefill.contact.name.clone(), decode.contact.name.clone());
            if is_known { Some(PairView { prefill, decode, hosts, has_agents, health }) } else { None }
        };
        self.paths.records.iter().filter_map(view).collect()
    }

    /// Each measured engine with its host and its own GFS, which the faults of its partners do not raise. An engine
    /// without an agent stands for its host.
    pub(crate) fn engine_scores(&self) -> Vec<(NodeName, NodeName, f64)> {
        let ends = self.health_of_ends();
        let measured = self.paths.records.iter().filter(|(_, record)| self.is_measured(record));
        let known =
            BTreeSet::from_iter(measured.flat_map(|(&(from, to), _)| [from, to]).chain(ends.keys().map(|(_, id)| *id)));
        let score = |id| {
            let engine = self.engines.by_id(id).filter(|engine| engine.is_up())?;
            let [sending, receiving] =
                [Side::Prefill, Side::Decode].map(|side| ends.get(&(side, id)).map_or(0.0, |it| it.gfs));
            let name = &engine.contact.name;
            Some((name.clone(), engine.last_host.as_ref().unwrap_or(name).clone(), sending.max(receiving)))
        };
        known.into_iter().filter_map(score).collect()
    }
}
