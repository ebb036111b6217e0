//! The figures of a path, and whether they are within a class's limits.

use super::Paths;
use super::baseline::LARGE_TOKENS;
use super::evidence::{MEMORY, PathCondition, Suspect};
use super::part::{End, Pair, Part, Path, Side};
use crate::base::model::{Blame, Capacity, PathHealth, PathState, Role};
use crate::cores::health::gfs_of_state;
use crate::cores::policy::alternates::Alternates;
use crate::cores::policy::decide::Load;
use crate::cores::policy::limits::Limits;
use crate::cores::policy::score::prs;
use crate::cores::routing::engines::{Endpoint, EndpointId, Engine, Engines};
use crate::cores::routing::fleet::Fleet;

use crate::base::core::Mono;
use crate::engines::LinkFault;

impl LinkFault {
    /// Probes measure no delay of a transfer, so the fault has only a state.
    fn health(&self) -> PathHealth {
        let state = if self.is_severe { PathState::QuarantineCandidate } else { PathState::DegradedRestricted };
        PathHealth { state, gfs: gfs_of_state(state), sample_count: 1, ..PathHealth::UNKNOWN }
    }

    pub(super) fn admits(&self, limits: Limits) -> bool {
        limits.verdict(&self.health(), 0.0, 1.0).admits()
    }
}

impl Engine {
    pub(crate) fn sessions(&self) -> Capacity {
        let sum = |of: fn(&Endpoint) -> u32| self.endpoints.iter().map(of).fold(0, u32::saturating_add);
        let max_capacity = sum(|rank| rank.batch_limit().unwrap_or(rank.load.max_sessions)).max(1);
        Capacity { active_sessions: sum(Endpoint::batch_size), max_capacity, soft_fraction: 0.75 }
    }

    /// The others among these numbers of all and of available engines. A sibling rank is an alternate too.
    pub(crate) fn alternates(&self, (total, available): (u32, u32)) -> Alternates {
        let own = u32::from(self.endpoints.len() <= 1);
        Alternates {
            total: total.saturating_sub(own),
            available: available.saturating_sub(own * u32::from(self.is_available())),
        }
    }
}

impl Paths {
    /// Whether the class tolerates the part's fault, if that is real.
    pub(super) fn tolerates(&self, part: Part, suspect: &Suspect, limits: Limits) -> bool {
        let prs = self.traffic.get(&part).map_or(0.0, |it| it.highest_prs) * limits.criticality;
        limits.verdict(&suspect.if_gray, prs, self.prs_limit).admits()
    }

    pub(crate) fn admits(&self, path: Path, limits: Limits) -> bool {
        self.link_faults.get(&path.pair()).is_none_or(|fault| fault.admits(limits))
            && self
                .exposures(path)
                .all(|it| it.state != PathCondition::Gray || self.tolerates(it.part, it.suspect, limits))
    }

    /// Whether some gray path is not admissible for the class.
    pub(crate) fn refuses_any(&self, limits: Limits) -> bool {
        self.link_faults.values().any(|fault| !fault.admits(limits))
            || self.gray_parts().any(|(part, suspect)| !self.tolerates(*part, suspect, limits))
    }

    /// Whether some gray path is.
    pub(crate) fn tolerates_any(&self, limits: Limits) -> bool {
        self.link_faults.values().any(|fault| fault.admits(limits))
            || self.gray_parts().any(|(part, suspect)| self.tolerates(*part, suspect, limits))
    }

    fn gray_parts(&self) -> impl Iterator<Item = (&Part, &Suspect)> {
        self.evidence.suspects.iter().filter(|(_, it)| it.state == PathCondition::Gray)
    }

    /// Each gray part, with the ends of its latest late transfer.
    pub(crate) fn gray_examples(&self) -> impl Iterator<Item = (Part, (EndpointId, EndpointId))> {
        let id = |end: End| EndpointId { engine: end.engine, rank: end.rank.unwrap_or(0) };
        self.gray_parts()
            .filter_map(move |(part, it)| it.paths.last().map(|path| (*part, (id(path.from), id(path.to)))))
    }

    /// The worst figures of the path's gray parts, or else of its suspects; `None` if it has neither.
    pub(crate) fn health(&self, path: Path) -> Option<PathHealth> {
        let state = self.state(path);
        let of_parts = self.exposures(path).filter(|it| it.state == state).map(|it| it.suspect.health(state));
        of_parts
            .chain(self.link_faults.get(&path.pair()).map(LinkFault::health))
            .reduce(|one, other| one.shown_with(&other))
    }

    pub(crate) fn blame(&self, path: Path) -> Option<Blame> {
        Some(match self.worst(path).filter(|it| it.state == PathCondition::Gray)?.part.side() {
            Some(Side::Prefill) => Blame::Source,
            Some(Side::Decode) => Blame::Destination,
            None => Blame::Between,
        })
    }

    /// The delay that a gray path is expected to add to a transfer, in microseconds.
    pub(crate) fn mean_delay_us(&self, path: Path, tokens: u64) -> u64 {
        let Some(suspect) = self.worst(path).filter(|it| it.state == PathCondition::Gray).map(|it| it.suspect) else {
            return 0;
        };
        let delay_s = if suspect.is_steady() && !suspect.example.is_lost() {
            suspect.harm.token_delay.as_secs_f64() * tokens.max(LARGE_TOKENS) as f64
        } else {
            suspect.harm.delay.as_secs_f64()
        };
        (suspect.harm.late_share * delay_s * 1e6) as u64
    }

    /// The number of the pair's timely transfers that are kept; 0 if none is recent.
    pub(crate) fn timely_samples(&self, now: Mono, pair: Pair) -> u32 {
        let record = self.records.get(&pair).filter(|it| it.timely_at.is_some_and(|at| now.since(at) < MEMORY));
        record.map_or(0, |it| it.samples.len().max(1) as u32)
    }
}

impl Fleet {
    /// The figures of the path between two ranks. It has no samples if it was not measured.
    pub(crate) fn path_health(&self, from: EndpointId, to: EndpointId) -> PathHealth {
        let sample_count = self.paths.timely_samples(self.now, (from.engine, to.engine));
        let troubled = self.engines.path(from, to).and_then(|path| self.paths.health(path));
        troubled.unwrap_or(PathHealth { sample_count, ..PathHealth::UNKNOWN })
    }

    /// Computes the PRS of each gray part, so that no request has to count alternates.
    pub(super) fn refresh_risks(&mut self) {
        self.paths.prs_limit = self.health.thresholds.prs_reject_threshold;
        let risk = |(part, suspect): (&Part, &Suspect)| {
            let (path, side) = (suspect.paths.last()?, part.side().unwrap_or(Side::Decode));
            let (engine, decode) = self.engines.by_id(path.end(side).engine).zip(self.engines.by_id(path.to.engine))?;
            let role = if side == Side::Prefill { Role::Prefill } else { Role::Decode };
            let alternates = engine.alternates(self.engines.count_engines(engine, role));
            Some((*part, prs(1.0, suspect.if_gray.state.severity(), &Load::of(&decode.sessions()), &alternates)))
        };
        for (part, prs) in Vec::from_iter(self.paths.gray_parts().filter_map(risk)) {
            self.paths.traffic.entry(part).and_modify(|it| it.highest_prs = prs);
        }
    }
}

impl Engines {
    /// The number of engines with this role and the model of `engine`, and of those that are available.
    pub(crate) fn count_engines(&self, engine: &Engine, role: Role) -> (u32, u32) {
        let model = engine.base_model();
        let peers = self.iter().filter(|it| it.has_role(role) && it.base_model() == model);
        peers.fold((0, 0), |(total, available), it| (total + 1, available + u32::from(it.is_available())))
    }
}
