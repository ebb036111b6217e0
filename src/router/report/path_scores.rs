//! The Gray Failure Scores of pairs and engines, for metrics and for agents.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::{Blame, NodeName, PathHealth};

use crate::engines::{EndpointId, EngineId};
use crate::fleet::Fleet;
use crate::paths::{MEMORY, Pair, PairRecord, Part, PathCondition, Side, Suspect};

/// A pair that is gray, or has lately carried a timely transfer.
#[derive(Clone, Debug, PartialEq)]
pub struct PairView {
    /// The name of the sending engine.
    pub prefill: NodeName,
    /// The name of the receiving engine.
    pub decode: NodeName,
    /// The hosts of the two engines, if both have agents. It is also `None` if only individual ranks are gray, because
    /// an agent's path covers a whole host, so the agent would avoid the healthy ranks too.
    pub hosts: Option<(NodeName, NodeName)>,
    /// Both engines have agents.
    pub has_agents: bool,
    /// The health of the pair's worst part. The latency figure is the delay that the part adds to a transfer.
    pub health: PathHealth,
    /// The state is healthy only because the fault is unconfirmed, or is within the limits of all classes in use.
    pub is_suspect: bool,
    /// The part that is at fault, if the pair as a whole is gray.
    pub blame: Option<Blame>,
}

fn worse(one: PathHealth, other: PathHealth) -> PathHealth {
    if other.gfs > one.gfs { other } else { one }
}

impl Fleet {
    fn is_measured(&self, record: &PairRecord) -> bool {
        record.timely_at.is_some_and(|at| self.now.since(at) < MEMORY)
    }

    /// The health to publish for a part. A gray part that is within the limits of all classes in use is scored as a
    /// suspect, so that it raises no alert.
    fn score_of(&self, part: Part, suspect: &Suspect, condition: PathCondition) -> PathHealth {
        let is_harmless = condition == PathCondition::Gray && self.paths.is_harmless(part, suspect);
        suspect.health(if is_harmless { PathCondition::Suspect } else { condition })
    }

    /// For each engine and side (prefill or decode) that has a suspect part, the health of its worst such part.
    fn health_of_ends(&self) -> BTreeMap<(Side, EngineId), PathHealth> {
        let mut ends = BTreeMap::new();
        for (part, suspect) in self.paths.suspects() {
            if let Some((side, path)) = part.side().zip(suspect.paths.last()) {
                let known = ends.entry((side, path.end(side).engine)).or_insert(PathHealth::UNKNOWN);
                *known = worse(*known, self.score_of(*part, suspect, suspect.condition));
            }
        }
        ends
    }

    /// The pairs about which something is known.
    #[must_use]
    pub fn pair_views(&self) -> Vec<PairView> {
        self.views_of(self.paths.pairs())
    }

    /// The pairs that are gray, for reporting to the agents. This visits all pairs only if a fault lies between many
    /// engines.
    #[must_use]
    pub fn gray_pair_views(&self) -> Vec<PairView> {
        let mut pairs = BTreeSet::new();
        let mut is_wide = false;
        for (part, _) in self.paths.gray_parts() {
            match part {
                Part::Nic(Side::Prefill, EndpointId { engine, .. }) | Part::Engine(Side::Prefill, engine) => {
                    pairs.extend(self.paths.pairs_of_sender(engine).map(|(pair, _)| *pair));
                }
                Part::Nic(Side::Decode, EndpointId { engine, .. }) | Part::Engine(Side::Decode, engine) => {
                    pairs.extend(self.engines.iter().map(|prefill| (prefill.id, engine)));
                }
                Part::Pair(pair) => _ = pairs.insert(pair),
                Part::Uplink { .. } | Part::Racks(..) | Part::Fabric { .. } => is_wide = true,
            }
        }
        let known = pairs.iter().filter_map(|pair| Some((pair, self.paths.pair(*pair)?)));
        let mut views = if is_wide { self.pair_views() } else { self.views_of(known) };
        views.retain(|view| view.health.state.is_degraded());
        views
    }

    fn views_of<'a>(&self, pairs: impl Iterator<Item = (&'a Pair, &'a PairRecord)>) -> Vec<PairView> {
        let ends = self.health_of_ends();
        let mut of_parts = BTreeMap::<(Part, PathCondition), PathHealth>::new();
        let view = |(&(from, to), record): (&Pair, &PairRecord)| {
            let prefill = self.engines.by_id(from)?;
            let decode = self.engines.by_id(to)?;
            let path = decode.path_from(prefill.end(None), None);
            let exposures = self.paths.exposures(path);
            let shared = exposures
                .map(|it| {
                    let score = || self.score_of(it.part, it.suspect, it.condition);
                    *of_parts.entry((it.part, it.condition)).or_insert_with(score)
                })
                .fold(PathHealth { sample_count: 1, ..PathHealth::UNKNOWN }, worse);
            let of_ranks = [(Side::Prefill, from), (Side::Decode, to)].map(|end| ends.get(&end).copied());
            let health = of_ranks.into_iter().flatten().fold(shared, worse);
            let is_known =
                if health.state.is_degraded() { prefill.is_up() && decode.is_up() } else { self.is_measured(record) };
            if !is_known {
                return None;
            }
            let hosts = prefill.live_agent().cloned().zip(decode.live_agent().cloned());
            Some(PairView {
                prefill: prefill.contact.name.clone(),
                decode: decode.contact.name.clone(),
                has_agents: hosts.is_some(),
                hosts: if shared.state.is_degraded() == health.state.is_degraded() { hosts } else { None },
                health,
                is_suspect: !health.state.is_degraded() && self.paths.condition(path) != PathCondition::Clear,
                blame: if shared.state.is_degraded() { self.paths.inspect(path).fault_site() } else { None },
            })
        };
        pairs.filter_map(view).collect()
    }

    /// The figures of the path between two ranks. It has no samples if it was not measured.
    pub fn path_health(&self, from: EndpointId, to: EndpointId) -> PathHealth {
        let record = self.paths.pair((from.engine, to.engine));
        let measured =
            PathHealth { sample_count: record.map_or(0, |it| it.timely_samples(self.now)), ..PathHealth::UNKNOWN };
        self.troubled_path(from, to).and_then(|it| it.health()).unwrap_or(measured)
    }

    /// Returns the name, host and GFS of each measured engine. Faults of an engine's partners do not raise its GFS. For
    /// an engine without an agent, the engine's name is used as the host.
    pub fn engine_scores(&self) -> Vec<(NodeName, NodeName, f64)> {
        let ends = self.health_of_ends();
        let measured = self.paths.pairs().filter(|(_, record)| self.is_measured(record));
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
