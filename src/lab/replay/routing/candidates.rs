//! The KV paths that a recorded fleet offers to a request. A baseline picks the prefill endpoint first, and then the
//! decode endpoint, so that the paths of all pairs are never listed.

use seam_cores::policy::decide::{Load, Verdict};
use seam_cores::policy::limits::Limits;
use seam_router::{Fleet, OfferedEndpoint, RequestProfile, engine_path};
use seam_sim::baselines::Choosable;
use seam_types::model::{Capacity, PathHealth};

use super::playback::{RankPath, Request};
use crate::replay::choice::{self, Outcome};

type Candidate = choice::Candidate<'static, RankPath>;

/// Judges a path against the limits of a class. The propagation risk score (PRS) is not checked, because it depends on
/// the other candidates.
pub(super) fn verdict(limits: Limits, health: &PathHealth) -> Verdict {
    limits.verdict(health, 0.0, 1.0)
}

/// Whether two sets of limits disagree about a path that a request could take.
pub(super) fn judge_differently(fleet: &Fleet, demand: &RequestProfile, [one, other]: [Limits; 2]) -> bool {
    if one.is_strict() != other.is_strict() {
        return true;
    }
    for prefill in fleet.engines.offered_prefills(demand) {
        for decode in fleet.engines.offered_decodes(prefill.id, demand) {
            let Some(path) = fleet.engines.path(prefill.id, decode.id) else { continue };
            if fleet.paths.assess(path, one.into()).is_admissible
                != fleet.paths.assess(path, other.into()).is_admissible
            {
                return true;
            }
        }
    }
    false
}

/// A path as it is counted. It has no name and no load, which only a baseline needs.
pub(super) fn of_path(fleet: &Fleet, path: RankPath, limits: Limits) -> Candidate {
    let health = fleet.path_health(path.from, path.to);
    Candidate {
        is_measured: path.health(fleet).is_some(),
        path,
        name: "".into(),
        state: health.state,
        gfs: health.gfs,
        latency_ms: health.p99_latency_ms,
        load: Load::of(&Capacity { active_sessions: 0, max_capacity: 1, soft_fraction: 1.0 }),
        is_admitted: verdict(limits, &health).admits(),
        // A full endpoint counts as up, because the recorded choice for this very request may be what filled it.
        is_up: health.state.carries(),
        outcome: Outcome::Unknown,
    }
}

/// The prefill endpoints. Each is rated by its best path in `view`.
pub(super) fn prefills(fleet: &Fleet, request: &Request, view: Choosable) -> Vec<Candidate> {
    let rank = |path: &Candidate| (path.state.is_degraded(), path.latency_ms);
    let mut all = Vec::new();
    for prefill in fleet.engines.offered_prefills(&request.demand) {
        let mut best = None;
        for path in paths_from(fleet, request, &prefill).filter(|path| path.is_in(view)) {
            if best.as_ref().is_none_or(|best| rank(&path) < rank(best)) {
                best = Some(path);
            }
            if best.as_ref().is_some_and(|best| rank(best) <= (false, 0.0)) {
                break;
            }
        }
        all.extend(best.map(|best| shown_as(&prefill, best)));
    }
    all
}

/// All paths that have the same prefill endpoint as `path`.
pub(super) fn siblings(fleet: &Fleet, request: &Request, path: &RankPath) -> Vec<Candidate> {
    let prefill = fleet.engines.offered_prefills(&request.demand).find(|it| it.id == path.from);
    prefill.iter().flat_map(|prefill| paths_from(fleet, request, prefill)).collect()
}

fn paths_from<'a>(
    fleet: &'a Fleet,
    request: &'a Request,
    prefill: &'a OfferedEndpoint,
) -> impl Iterator<Item = Candidate> {
    fleet.engines.offered_decodes(prefill.id, &request.demand).filter_map(move |decode| {
        let connector = fleet.engines.by_id(prefill.id.engine)?.status.pairing.connector;
        let name = engine_path(&prefill.name, &decode.name);
        let path = RankPath { from: prefill.id, to: decode.id, name, connector };
        Some(shown_as(&decode, of_path(fleet, path, request.limits)))
    })
}

fn shown_as(endpoint: &OfferedEndpoint, path: Candidate) -> Candidate {
    Candidate { name: endpoint.name.to_string().into(), load: Load::of(&endpoint.capacity), ..path }
}
