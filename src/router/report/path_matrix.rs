//! Builds two matrices of path health: prefill engines by decode engines, and the prefill ranks by the decode ranks of
//! one pair.

use std::collections::{BTreeMap, BTreeSet};

use seam_engines::connector::Connector;
use seam_types::core::Mono;
use seam_types::model::{Blame, NodeName, PathHealth, Role};

use crate::engines::{EndpointName, Engine, EngineId};
use crate::fleet::Fleet;
use crate::paths::{Connection, End, MEMORY, Part, Path, PathCondition, Side};

/// What is known about the transfers between two engines, or between some of their ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct MatrixCell {
    pub path: Path,
    pub from: EndpointName,
    pub to: EndpointName,
    /// The hosts of the two engines, if both have agents.
    pub hosts: Option<(NodeName, NodeName)>,
    pub connector: Connector,
    /// The start of its latest timely transfer; `None` if there is no recent one.
    pub measured_at: Option<Mono>,
    /// The number of timely transfers between the two engines that are kept as samples.
    pub samples: u32,
    pub fault: Option<CellFault>,
}

/// The worst suspect or gray part of a path.
#[derive(Clone, Debug, PartialEq)]
pub struct CellFault {
    pub health: PathHealth,
    /// When the fault began; `None` if only probes have found it.
    pub since: Option<Mono>,
    pub evidence: String,
    pub blame: Option<Blame>,
}

impl Fleet {
    /// A cell for each pair of engines that are up, and a further one for each gray rank of that pair.
    ///
    /// Returns at most `limit` cells, and the number of cells that were omitted. Cells with faults are omitted last.
    pub fn engine_matrix(&self, limit: usize) -> (Vec<MatrixCell>, usize) {
        let mut gray_ranks = BTreeMap::<(Side, EngineId), BTreeSet<u16>>::new();
        for (part, suspect) in self.paths.gray_parts() {
            let Some(side) = part.side() else { continue };
            if matches!(part, Part::Engine(..)) && !suspect.is_partial {
                continue;
            }
            for end in suspect.paths.iter().map(|path| path.end(side)).filter(|end| end.has_siblings) {
                gray_ranks.entry((side, end.engine)).or_default().extend(end.rank);
            }
        }
        let gray_ends = |side, end: End| {
            gray_ranks.get(&(side, end.engine)).into_iter().flatten().map(move |rank| End { rank: Some(*rank), ..end })
        };
        let paths = self.pairs_up().flat_map(|(prefill, decode)| {
            let whole = decode.path_from(prefill.end(None), None);
            let senders = gray_ends(Side::Prefill, whole.from).map(move |from| Path { from, ..whole });
            let receivers = gray_ends(Side::Decode, whole.to).map(move |to| Path { to, ..whole });
            [whole].into_iter().chain(senders).chain(receivers)
        });
        self.cells(paths, limit)
    }

    /// As [`engine_matrix`](Self::engine_matrix), with a cell for each pair of ranks of two engines.
    pub fn rank_matrix(&self, from: &NodeName, to: &NodeName, limit: usize) -> (Vec<MatrixCell>, usize) {
        let pair =
            self.pairs_up().find(|(prefill, decode)| prefill.contact.name == *from && decode.contact.name == *to);
        let Some((prefill, decode)) = pair else { return (Vec::new(), 0) };
        let ends = prefill.ranks_up().flat_map(|(from, _)| decode.ranks_up().map(move |(to, _)| (from, to)));
        self.cells(ends.filter_map(|(from, to)| self.engines.path(from, to)), limit)
    }

    pub(super) fn pairs_up(&self) -> impl Iterator<Item = (&Engine, &Engine)> {
        let up = move || self.engines.iter().filter(|it| it.is_listed() && it.is_up() && !it.status.aggregated_only);
        up().filter(|it| it.has_role(Role::Prefill))
            .flat_map(move |prefill| up().filter(move |it| prefill.sends_to(it)).map(move |decode| (prefill, decode)))
    }

    fn cells(&self, paths: impl Iterator<Item = Path>, limit: usize) -> (Vec<MatrixCell>, usize) {
        let mut by_state = BTreeMap::<PathCondition, Vec<Path>>::new();
        let mut count = 0_usize;
        for path in paths {
            let alike = by_state.entry(self.paths.condition(path)).or_default();
            if alike.len() < limit {
                alike.push(path);
            }
            count += 1;
        }
        let kept = by_state.into_values().rev().flatten().take(limit);
        (kept.filter_map(|path| self.cell(path)).collect(), count.saturating_sub(limit))
    }

    fn cell(&self, path: Path) -> Option<MatrixCell> {
        let (prefill, decode) = self.engines.by_id(path.from.engine).zip(self.engines.by_id(path.to.engine))?;
        let name = |engine: &Engine, end: End| {
            let number = |rank: u16| {
                engine.endpoints.get(usize::from(rank)).and_then(|it| it.global_rank).unwrap_or(rank.into())
            };
            EndpointName {
                engine: engine.contact.name.clone(),
                rank: if end.has_siblings { end.rank.map(number) } else { None },
            }
        };
        let assessment = self.paths.inspect(path);
        let of_probes = assessment.link_fault().map(|it| (None, format!("the network {}", it.text)));
        let worst = assessment.worst().filter(|it| it.condition == PathCondition::Gray || of_probes.is_none());
        let cause = worst.map(|it| (Some(it.suspect.since), it.suspect.to_string())).or(of_probes);
        Some(MatrixCell {
            path,
            from: name(prefill, path.from),
            to: name(decode, path.to),
            hosts: prefill.live_agent().cloned().zip(decode.live_agent().cloned()),
            connector: prefill.status.pairing.connector,
            measured_at: self.measured_at(path).filter(|at| self.now.since(*at) < MEMORY),
            samples: self.paths.pair(path.pair()).map_or(0, |it| it.timely_samples(self.now)),
            fault: cause.zip(assessment.health()).map(|((since, evidence), health)| CellFault {
                health,
                since,
                evidence,
                // Only the agents can locate what their probes have found.
                blame: since.and(assessment.fault_site()),
            }),
        })
    }

    fn measured_at(&self, path: Path) -> Option<Mono> {
        let record = self.paths.pair(path.pair())?;
        let timely_at = record.timely_at?;
        if [path.from, path.to].iter().all(|end| end.rank.is_none() || !end.has_siblings) {
            return Some(timely_at);
        }
        // The transfers of other ranks say nothing about these two.
        match record.connection(self.now, path)? {
            Connection::Made { used_at } => Some(timely_at.min(used_at)),
            Connection::Pending { .. } => None,
        }
    }
}
