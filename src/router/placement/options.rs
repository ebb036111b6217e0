//! Selects the few paths that a decision record shows: the chosen one, the troubled ones, and some others.

use seam_cores::policy::forecast::{PathEstimate, Unavailable};
use seam_cores::policy::limits::Limits;
use seam_types::model::{Blame, Role};

use super::Placer;
use super::choice::DecodeSearch;
use crate::engines::{Endpoint, EndpointId, EndpointName, Engine};
use crate::health::EndpointHealth;
use crate::paths::{Part, PathCondition, Side};
use crate::report::PathOption;
use crate::request::RequestProfile;
use crate::rules::Policy;

/// The maximum number of candidates that a record lists. The record's `topology` still counts all of them.
const MAX_OPTIONS: usize = 8;

type Ends = (EndpointId, EndpointId);

impl Placer<'_> {
    /// The paths to show in a record: first the path to `chosen`, then other paths from the same prefill endpoint, and
    /// then `others`.
    pub(crate) fn path_options(
        self,
        search: DecodeSearch<'_>,
        chosen: EndpointId,
        others: Vec<Ends>,
    ) -> Vec<PathOption> {
        let admission = search.excluded.admission;
        let (Some(prefill), Some(engine), Some(rank)) = (
            self.engines.by_id(search.prefill.engine),
            self.engines.by_id(chosen.engine),
            self.engines.endpoint(chosen),
        ) else {
            return Vec::new();
        };
        let best = self.judge_engine(search.into(), engine.into()).max(self.judge_rank(search.into(), (chosen, rank)));
        let first = self.estimate(search, engine, best, &|id, _| id == chosen);
        let cost = |estimate: &PathEstimate| self.cost_for(estimate, &search.excluded.limits).unwrap_or(u32::MAX);
        let is_full = |rank: &Endpoint| !rank.has_slot(self.now, admission) || rank.openings(admission) == 0;

        let all =
            self.decode_candidates(search).into_iter().flatten().map(|it| it.engine).filter(|it| it.id != engine.id);
        let mut shown = Vec::new();
        if self.paths.has_gray() {
            let gray = all.clone().filter(|it| self.state_between(search.prefill, it) == PathCondition::Gray);
            shown.extend(gray.take(MAX_OPTIONS / 2));
        }
        for other in all.take(MAX_OPTIONS) {
            if 1 + shown.len() + others.len() < MAX_OPTIONS && shown.iter().all(|it: &&Engine| it.id != other.id) {
                shown.push(other);
            }
        }
        let rest = shown.into_iter().map(|engine| {
            let (id, mut estimate) = self.estimate(search, engine, best, &|_, _| true);
            if self.engines.restrictions.takes_out(prefill, engine) {
                estimate.unavailable = Some(Unavailable::TakenOut);
            } else if cost(&estimate) < cost(&first.1) && self.engines.endpoint(id).is_some_and(is_full) {
                estimate.unavailable = Some(Unavailable::Full);
            }
            (id, estimate)
        });
        let receivers = self.engines.count_engines(engine, Role::Decode);
        let own = [first].into_iter().chain(rest).filter_map(|(id, mut estimate)| {
            if search.policy != Policy::Seam {
                estimate.cost_ms = None;
                estimate.refused_cost_ms = None;
            }
            self.option((search.prefill, id), estimate, receivers)
        });
        own.chain(others.into_iter().filter_map(|ends| self.option_without_cost(search.demand, ends))).collect()
    }

    /// Returns further paths that a decision record should show, because a list of the other decode engines would miss
    /// them. These are the paths over a gray rank, or from a gray prefill engine. If the chosen path's own sender is
    /// gray, one path from a healthy sender is added for comparison.
    pub fn other_paths(self, demand: &RequestProfile, (from, to): Ends) -> Vec<Ends> {
        let mut all = Vec::new();
        for (part, (late_from, late_to)) in self.gray_examples() {
            let ends = match part {
                Part::Nic(Side::Decode, _)
                    if self.engines.by_id(late_to.engine).is_some_and(|it| it.endpoints.len() > 1) =>
                {
                    (from, late_to)
                }
                Part::Nic(Side::Decode, _) | Part::Engine(Side::Decode, _) => continue,
                Part::Nic(..) | Part::Engine(..) => (late_from, to),
                _ if late_from.engine == from.engine => continue,
                _ => (late_from, late_to),
            };
            all.extend(Some(ends).filter(|ends| *ends != (from, to) && self.could_serve(demand, *ends)));
            if all.len() >= MAX_OPTIONS / 4 {
                break;
            }
        }
        if self.blame((from, to)) == Some(Blame::Source) {
            let mut paths = self.engines.iter().flat_map(Engine::ranks).map(|(id, _)| (id, to));
            all.extend(paths.find(|ends| self.could_serve(demand, *ends) && self.blame(*ends).is_none()));
        }
        all.dedup();
        all
    }

    /// The gray paths that could have served the request, but are not admissible.
    pub fn refused_paths(self, demand: &RequestProfile, limits: Limits) -> Vec<PathOption> {
        let is_refused = |(from, to): Ends| {
            self.engines.path(from, to).is_some_and(|it| !self.paths.assess(it, limits.into()).is_admissible)
        };
        let all =
            self.gray_examples().map(|(_, ends)| ends).filter(|it| self.could_serve(demand, *it) && is_refused(*it));
        all.take(MAX_OPTIONS).filter_map(|ends| self.option_without_cost(demand, ends)).collect()
    }

    /// Each gray part, with the ends of its latest late transfer.
    fn gray_examples(self) -> impl Iterator<Item = (Part, Ends)> {
        let last_paths = self.paths.gray_parts().filter_map(|(part, it)| Some((part, it.paths.last()?)));
        last_paths.map(|(part, path)| (part, (path.from.endpoint(), path.to.endpoint())))
    }

    fn could_serve(self, demand: &RequestProfile, (from, to): Ends) -> bool {
        let usable =
            |id| self.engines.by_id(id).filter(|it| self.health.of_engine(self.now, it) == EndpointHealth::Usable);
        usable(from.engine).zip(usable(to.engine)).is_some_and(|(prefill, decode)| {
            prefill.can_prefill(demand, 0)
                && decode.can_decode(demand)
                && prefill.pairs_with(decode, demand, 0)
                && !self.engines.restrictions.takes_out(prefill, decode)
        })
    }

    fn blame(self, (from, to): Ends) -> Option<Blame> {
        if self.paths.is_all_clear() { None } else { self.paths.inspect(self.engines.path(from, to)?).blame() }
    }

    fn option_without_cost(self, demand: &RequestProfile, (from, to): Ends) -> Option<PathOption> {
        let (engine, rank) = self.engines.by_id(to.engine).zip(self.engines.endpoint(to))?;
        let estimate = self.figures(from, (engine, to), demand.tokens - rank.hits(demand).tokens);
        self.option((from, to), estimate, self.engines.count_engines(engine, Role::Decode))
    }

    fn option(self, (from, to): Ends, estimate: PathEstimate, receivers: (u32, u32)) -> Option<PathOption> {
        let (prefill, decode) = self.engines.by_id(from.engine).zip(self.engines.by_id(to.engine))?;
        let name = |engine: &Engine, id: EndpointId| {
            let rank = if engine.endpoints.len() > 1 { engine.endpoints.get(usize::from(id.rank)) } else { None };
            EndpointName { engine: engine.contact.name.clone(), rank: rank.and_then(|it| it.global_rank) }
        };
        let is_clear = self.paths.is_all_clear();
        let blame = if is_clear { None } else { self.paths.inspect(self.engines.path(from, to)?).fault_site() };
        let alternates = match self.blame((from, to)) {
            Some(Blame::Source) => prefill.alternates(self.engines.count_engines(prefill, Role::Prefill)),
            _ => decode.alternates(receivers),
        };
        Some(PathOption {
            from: name(prefill, from),
            to: name(decode, to),
            connector: prefill.status.pairing.connector,
            estimate,
            samples: self.paths.pair((from.engine, to.engine)).map_or(0, |it| it.timely_samples(self.now)),
            blame,
            capacity: decode.sessions(),
            alternates: (alternates.total, alternates.available),
        })
    }
}
